#!/usr/bin/env bash
# What takes too long for every change, in parts. Each installs and builds what it needs, and then fails if it runs for more than
# 30 minutes. Most need root.
#
#     scripts/nightly.sh PART...
#     scripts/nightly.sh all
set -euo pipefail
. "$(dirname "$0")/setup.sh"

LIMIT=30m
SIM_SECONDS=${HFCACHE_SIM_SECONDS:-1500}
# The last commits with cluster version 7 and with data format 2.
VERSION_7=69920f1
FORMAT_2=6097a03

PARTS="\
clients      all clients of the Hub, on the mount and through the endpoint
vllm         vLLM answers a prompt with a real model, starting from an empty cache
llama        llama.cpp loads a model by name; needs micromamba
programs     compilers and databases that share files between nodes
faults       kills, frozen leaders, damage, full disks and many nodes
hosts        packages, Ansible and the quick start, on hosts with their own Debian
kernels      the demo, restarts, appends and mappings on Linux 5.10 and 6.1 without AVX2
cargo        the demo of a program from cargo install
conformance  pjdfstest and stress-ng, compared with ext4
upgrades     upgrades and migrations from earlier versions
fsx          random operations on one file
jepsen       long histories under faults
sim-shared   new seeds of the simulator, with shared files
sim-trees    new seeds of the simulator, with delegated directories
sim-planted  the simulator finds each planted bug
fuzz         every fuzz target for a minute"

names() { cut -d ' ' -f 1 <<<"$PARTS"; }

limited() { timeout --verbose "$LIMIT" "$@"; }

# Tests use the binary that is shipped.
build_tests() {
  need_test_packages "$@"
  cargo build --release --locked
  cargo test --workspace --locked --no-run
  HFCACHE_BIN=$(program release)
  export HFCACHE_BIN
}

# Runs the tests that are marked for a part.
marked() { limited .ci/tests.py --nightly "$HFCACHE_BIN" --part "$1"; }

# Prints the path of a test program of hfcache-tests.
test_program() {
  cargo test --workspace --locked --no-run --test "$1" 2>&1 | sed -n 's/^ *Executable.*(\(.*\))$/\1/p' | xargs realpath
}

# on_kernel VERSION CHECKS: runs tests on a kernel, without the checks that cannot work there.
on_kernel() {
  local posix faults agent
  posix=$(test_program posix)
  faults=$(test_program faults)
  agent=$(dirname "$(program debug)")/hfcache-test-agent
  limited tests/machine/boot-kernel.sh "$1" "
    export HFCACHE_BIN=$HFCACHE_BIN HFCACHE_CHECKS_WITHOUT='$2'
    hfcache doctor
    hfcache demo
    $faults --test-threads 1 restarts_need_nothing
    $posix --test-threads 1 --skip local_file_system appends_and_holes::" \
    "$HFCACHE_BIN" "$posix" "$faults" "$agent"
}

simulate() {
  need_basics
  cargo build --profile sim --locked -p hfcache-sim
  limited cargo run --profile sim --locked -p hfcache-sim -- "$@"
}

run() {
  case $1 in
    clients)
      build_tests
      marked clients
      ;;
    programs)
      build_tests
      marked programs
      ;;
    faults)
      build_tests
      marked faults
      ;;
    vllm)
      build_tests g++ libnuma1
      scripts/venv.sh tests/hf/pins/vllm.txt >/dev/null
      marked vllm
      ;;
    llama)
      build_tests
      [[ -d $TARGET/tools/llama ]] || micromamba create -y -q -p "$TARGET/tools/llama" -c conda-forge 'llama.cpp=*=cpu*'
      HFCACHE_LLAMA=$TARGET/tools/llama/bin marked llama
      ;;
    hosts)
      build_tests debootstrap openssh-client systemd-container
      marked hosts
      ;;
    kernels)
      build_tests
      # The first needs GNU cp. FUSE on 5.10 lacks ZERO_RANGE and O_TMPFILE.
      on_kernel 5.10 "holes_are_found room_and_holes nameless"
      on_kernel 6.1 holes_are_found
      ;;
    cargo)
      need_basics
      installed=$(mktemp -d)
      repository=file://$PWD
      cd "$installed"
      RUSTFLAGS="-C target-feature=+crt-static" cargo install --locked --target host-tuple --git "$repository" hfcache \
        --root "$installed" --target-dir "$TARGET"
      limited bin/hfcache demo </dev/null
      rm -r "$installed"
      ;;
    conformance)
      build_tests stress-ng
      marked conformance
      ;;
    upgrades)
      HFCACHE_PREVIOUS=$(program_at "$(release)")
      HFCACHE_VERSION_7=$(program_at $VERSION_7)
      HFCACHE_FORMAT_2=$(program_at $FORMAT_2)
      export HFCACHE_PREVIOUS HFCACHE_VERSION_7 HFCACHE_FORMAT_2
      build_tests jq rsync
      marked upgrades
      ;;
    fsx)
      build_tests
      HFCACHE_FSX_OPERATIONS=8000 limited cargo test --workspace --locked --test posix fsx:: -- --nocapture
      ;;
    jepsen)
      build_tests
      HFCACHE_JEPSEN_SECONDS=300 limited cargo test -p hfcache-jepsen --locked -- --nocapture
      ;;
    sim-shared | sim-trees) simulate --seconds "$SIM_SECONDS" --workload "${1#sim-}" ;;
    sim-planted) simulate --planted ;;
    fuzz)
      need_basics g++
      HFCACHE_FUZZ_SECONDS=60 limited tests/fuzz/run.py
      ;;
  esac
}

if [[ $* == all ]]; then
  mapfile -t all < <(names)
  set -- "${all[@]}"
fi
(($#)) || fail "Name the parts to run, or 'all':" "" "$PARTS"
for part; do
  names | grep -xF -- "$part" >/dev/null || fail "There is no part '$part'. Choose from:" "" "$PARTS"
done
if (($# == 1)); then
  step "$1"
  need_basics git
  run "$1"
  exit
fi
# Each part in a process of its own, so that a failure ends only that one.
failed=()
for part; do
  scripts/nightly.sh "$part" || failed+=("$part")
done
((${#failed[@]} == 0)) || fail "These parts failed: ${failed[*]}"
