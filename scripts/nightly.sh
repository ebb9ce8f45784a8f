#!/usr/bin/env bash
# What takes too long for every change, in parts. Each installs and builds what it needs, and then fails if one of its test runs
# takes more than 30 minutes. Most need root.
#
#     scripts/nightly.sh PART...
#     scripts/nightly.sh all
set -euo pipefail
. "$(dirname "$0")/setup.sh"
. scripts/emulators.sh

LIMIT=30m
# For the workload `shared`. Those of `trees` take a fraction of the time.
SIM_SEEDS=${HFCACHE_SIM_SEEDS:-240}
# Commits with cluster versions 11, 9, 8 and 7, and with data format 2.
VERSION_11=41977857
VERSION_9=c8566619
VERSION_8=63bd2d5
VERSION_7=69920f1
FORMAT_2=6097a03
# The tests that do not depend on what only replicas have.
POSIX_ON_LIGHT=(posix::{appends_and_holes,differential,file_data,fsx,lmdb,locks,names,passthrough,sqlite,xattr}::
  posix::delegations:: posix::conformance::pjdfstest jepsen/jepsen::)
CLIENTS_ON_LIGHT=(cache::{clients,hf_client,real_model}::)
# The tests that start with the program in HFCACHE_PREVIOUS.
UPGRADES=(what_the_release_has_stored a_held_upgrade_is_taken_back during_a_rolling_upgrade what_a_killed_process_has_lost)

PARTS="\
long         the tests that .ci/levels.txt keeps out of CI because of their time: the cache, clients, simulations
long-cluster the same for administration, faults and POSIX, with the rolling upgrade
clients      all clients of the Hub, on the mount and through the endpoint
tools        libraries, the crate hf-hub and transformers.js with only the one line; needs Node.js 20 with npm
vllm         vLLM answers a prompt with a real model, starting from an empty cache
llama        llama.cpp and Ollama load a model by name; needs micromamba
containers   jobs of Slurm load a model in Apptainer; needs micromamba
programs     compilers and databases that share files between nodes
faults       kills, frozen leaders, damage, full disks and many nodes
busy-day     a busy day in 15 minutes, in a cache with a quota
busy-disks   the same on disks that are full
light        200 light members, and 2,000 simulated ones
light-posix  files, locks, databases, pjdfstest and histories on light members
light-hub    clients of the Hub on light members
hosts        packages, Ansible and the quick start, on hosts with their own Debian
kubernetes   the Helm chart and its pages of the manual, on a real Kubernetes; needs micromamba, GitHub and cgroup v1
kernels      the demo, names, locks, appends, mappings and restarts on Linux 5.10 and 6.1 without AVX2
arm64        the unit tests; the demo, appends, mappings and restarts with pages of 16 KiB
cargo        the demo of a program from cargo install
conformance  pjdfstest and stress-ng, compared with ext4; also the C suite in HFCACHE_PJDFSTEST_C, if you set that
upgrades     upgrades and migrations from earlier versions
fsx          random operations on one file
jepsen       long histories under faults
sim-shared   new seeds of the simulator, with shared files
sim-trees    new seeds of the simulator, with delegated directories
sim-light    new seeds of the simulator, with light members
sim-planted  the simulator finds each planted bug
model        100,000 steps of random histories against the model of a managed cache
model-real   such histories on real nodes, with huggingface_hub and the commands
fuzz         every fuzz target for a minute"

names() { cut -d ' ' -f 1 <<<"$PARTS"; }

limited() { timeout --verbose "$LIMIT" "$@"; }

# Tests use the binary that is shipped, unless HFCACHE_BIN names another.
build_program() {
  [[ -v HFCACHE_BIN ]] || cargo build --release --locked
  HFCACHE_BIN=$(realpath "${HFCACHE_BIN-$(program release)}")
  export HFCACHE_BIN
}

build_tests() {
  need_test_packages "$@"
  build_program
  cargo test --workspace --locked --no-run
}

# Runs tests. A skip is a failure, and so is a name that matches nothing.
run_tests() { CI=true limited .ci/tests.py --hfcache "$HFCACHE_BIN" "$@"; }

# Runs the tests that are marked for a part.
marked() { run_tests --level "$@"; }

# Runs tests on light members, also nightly ones, but not those that need no cluster.
on_light() { HFCACHE_LIGHT=1 run_tests --include-ignored --skip local_file_system --skip local_cache "$@"; }

# Boots a kernel, where the runner is not available, and applies its rules to what the test programs print.
in_guest() {
  local log=$TARGET/guest.log
  limited tests/machine/boot-kernel.sh "$@" | tee "$log"
  if grep -E 'SKIPPED|running 0 tests' "$log"; then fail "A test was skipped, or a name has matched no test."; fi
}

# test_program NAME OPTION...: builds tests with these options of cargo, and prints the path of one program.
test_program() {
  cargo test --workspace --locked --no-run --message-format json-render-diagnostics "${@:2}" |
    grep -o "/[^\"]*/deps/$1-[0-9a-f]*" | tail -1
}

# on_kernel KERNEL TESTS OPTION...: runs the demo, restarts, mappings and these tests of `posix` there. The options are for cargo.
on_kernel() {
  local posix faults
  # The guest only has BusyBox.
  local without="gnu_cp_keeps_holes gnu_ls_asks_for_labels"
  # These take minutes under emulation, and test the cluster rather than the kernel.
  without+=" ten_thousand_names many_locks contended_polls polls_write_no_log holder_node_killed leader_killed"
  # Its FUSE lacks ZERO_RANGE and O_TMPFILE.
  [[ $1 != 5.10 ]] || without+=" zero_range nameless"
  posix=$(test_program posix --test posix "${@:3}")
  faults=$(test_program faults --test faults "${@:3}")
  in_guest "$1" "
    export HFCACHE_BIN=$HFCACHE_BIN HFCACHE_CHECKS_WITHOUT='$without'
    hfcache doctor
    hfcache demo
    $faults --nocapture restarts_need_nothing || failed=1
    HFCACHE_CHECK=map_ $posix --nocapture bytes_are_the_same || failed=1
    for name in $2; do $posix --nocapture --skip local_file_system \$name || failed=1; done
    exit \${failed-0}" \
    "$HFCACHE_BIN" "$posix" "$faults" "${posix%/deps/*}/hfcache-test-agent"
}

arm64() {
  local target=aarch64-unknown-linux-gnu rust=$TARGET/tools/arm64 hub net
  local options=(--exclude hfcache-fuzz --profile emulated --target "$target")
  need_basics gcc-aarch64-linux-gnu libc6-dev-arm64-cross
  if [[ -d $rust ]] || ! rustup target add $target; then
    # Old packages of the standard library do not name their compiler, so they would be paired with the newest one.
    [[ -d $rust ]] || micromamba create -y -q -p "$rust" -c conda-forge rust "rust-std-$target>=1.94"
    # It may be a release behind.
    export RUSTC=$rust/bin/rustc
    options+=(--ignore-rust-version)
  fi
  export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
  cargo build --workspace --locked --bin hfcache "${options[@]}"
  HFCACHE_BIN=$TARGET/$target/emulated/hfcache on_kernel arm64 appends_and_holes:: "${options[@]}"
  options+=(--exclude=hfcache-{tests,jepsen,sim,model})
  CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER=$(qemu)/usr/bin/qemu-aarch64-static
  export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER
  # Erasure coding, compression and checksums have their own code for each kind of processor.
  limited cargo test --workspace --locked --test storage "${options[@]}" -- galois:: compression:: golden::
  options+=(--lib)
  hub=$(test_program hfcache_hub "${options[@]}")
  net=$(test_program hfcache_net "${options[@]}")
  # Two unit tests need the guest: one for sock_diag, the other for its clock. Others need files and programs that it lacks.
  local diag=the_kernel_lists_this_connection timed=heads_are_held_within_a_budget
  in_guest arm64 "$hub $diag; $net $timed" "$hub" "$net"
  limited cargo test --workspace --locked --no-fail-fast "${options[@]}" -- --skip $diag --skip $timed
}

simulate() {
  need_basics
  cargo build --profile sim --locked -p hfcache-sim
  limited cargo run --profile sim --locked -p hfcache-sim -- "$@"
}

run() {
  case $1 in
    long)
      HFCACHE_PREVIOUS=$(program_at "$(release)")
      export HFCACHE_PREVIOUS
      build_tests
      scripts/venv.sh tests/hf/pins/libraries2.txt >/dev/null
      marked long
      ;;
    long-cluster)
      HFCACHE_PREVIOUS=$(program_at "$(release)")
      export HFCACHE_PREVIOUS
      build_tests
      marked long-cluster
      ;;
    clients)
      build_tests
      for pins in libraries0 libraries1 polars olah; do scripts/venv.sh "tests/hf/pins/$pins.txt" >/dev/null; done
      marked clients
      ;;
    tools)
      build_tests
      scripts/venv.sh tests/hf/pins/libraries0.txt >/dev/null
      scripts/venv.sh tests/hf/pins/libraries2.txt >/dev/null
      marked tools
      ;;
    programs)
      build_tests
      marked programs
      ;;
    faults)
      build_tests
      marked faults
      ;;
    busy-day)
      build_tests
      marked busy-day
      ;;
    busy-disks)
      build_tests
      marked busy-disks
      ;;
    light)
      build_tests
      marked light
      ;;
    light-posix)
      build_tests
      on_light --skip pjdfstest_in_c "${POSIX_ON_LIGHT[@]}"
      ;;
    light-hub)
      build_tests
      on_light --skip vllm "${CLIENTS_ON_LIGHT[@]}"
      ;;
    vllm)
      build_tests g++ libnuma1
      scripts/venv.sh tests/hf/pins/vllm.txt >/dev/null
      marked vllm
      ;;
    llama)
      build_tests
      [[ -d $TARGET/tools/llama ]] || micromamba create -y -q -p "$TARGET/tools/llama" -c conda-forge 'llama.cpp=*=cpu*'
      [[ -d $TARGET/tools/ollama ]] || micromamba create -y -q -p "$TARGET/tools/ollama" -c conda-forge 'ollama=*=cpu*'
      HFCACHE_LLAMA=$TARGET/tools/llama/bin HFCACHE_OLLAMA=$TARGET/tools/ollama/bin marked llama
      ;;
    containers)
      build_tests
      [[ -d $TARGET/tools/apptainer ]] || micromamba create -y -q -p "$TARGET/tools/apptainer" -c conda-forge apptainer
      HFCACHE_APPTAINER=$TARGET/tools/apptainer/bin/apptainer marked containers
      ;;
    hosts)
      build_tests debootstrap openssh-client systemd-container
      marked hosts
      ;;
    kubernetes)
      need_basics git
      build_program
      HFCACHE_PREVIOUS=$(program_at "$(release)")
      tests/machine/kubernetes.sh install "$TARGET/tools/kubernetes"
      limited tests/kubernetes/run.py "$TARGET/tools/kubernetes" "$HFCACHE_BIN" "$HFCACHE_PREVIOUS"
      ;;
    kernels)
      build_program
      for linux in ${HFCACHE_KERNELS:-5.10 6.1}; do
        on_kernel "$linux" "names_are_the_same locks_exclude appends_and_holes::"
      done
      ;;
    arm64) arm64 ;;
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
      if [[ -v HFCACHE_PJDFSTEST_C ]]; then
        marked conformance
      else
        marked conformance --skip pjdfstest_in_c
      fi
      ;;
    upgrades)
      HFCACHE_PREVIOUS=$(program_at "$(release)")
      version_11=$(program_at $VERSION_11)
      HFCACHE_VERSION_9=$(program_at $VERSION_9)
      HFCACHE_VERSION_8=$(program_at $VERSION_8)
      HFCACHE_VERSION_7=$(program_at $VERSION_7)
      HFCACHE_FORMAT_2=$(program_at $FORMAT_2)
      export HFCACHE_PREVIOUS HFCACHE_VERSION_9 HFCACHE_VERSION_8 HFCACHE_VERSION_7 HFCACHE_FORMAT_2
      build_tests jq rsync
      marked upgrades
      # Its nodes record no uses.
      HFCACHE_PREVIOUS=$HFCACHE_VERSION_9 run_tests --include-ignored nodes_of_both_releases shows_its_version
      for older in "$version_11" "$HFCACHE_VERSION_9" "$HFCACHE_VERSION_8"; do
        HFCACHE_PREVIOUS=$older run_tests "${UPGRADES[@]}"
      done
      ;;
    fsx)
      build_tests
      HFCACHE_FSX_OPERATIONS=8000 run_tests posix::fsx::
      ;;
    jepsen)
      build_tests
      HFCACHE_JEPSEN_SECONDS=300 run_tests jepsen/jepsen::
      ;;
    sim-shared) simulate --count "$SIM_SEEDS" --workload shared ;;
    sim-trees) simulate --count $((SIM_SEEDS * 4)) --workload trees ;;
    sim-light)
      simulate --count $((SIM_SEEDS / 2)) --workload shared --light
      simulate --count $((SIM_SEEDS * 2)) --workload trees --light
      ;;
    sim-planted) simulate --planted ;;
    model)
      need_basics
      cargo build --profile sim --locked -p hfcache-model
      limited cargo run --profile sim --locked -p hfcache-model -- --seconds 1500 --at-least 100000 --keep-going
      ;;
    model-real)
      build_tests
      python=$(scripts/venv.sh tests/hf/pins/newest.txt)/bin/python
      # It was built with the tests. `cargo run` would compile the libraries again, with other features.
      model=$(dirname "$(program debug)")/model
      # These histories mostly wait.
      limited "$model" --real "$HFCACHE_BIN" --python "$python" --jobs 6 --seconds 900 --at-least 2000
      ;;
    fuzz)
      need_basics g++
      tests/fuzz/run.py --build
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
