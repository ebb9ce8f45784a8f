#!/usr/bin/env bash
# The checks that take too long for each change, in groups by what the machine needs. A group installs and builds that first.
# Most need root. `scripts/test.sh --daily` and `--release` call this.
#
#     scripts/groups.sh daily|release [GROUP...]
set -euo pipefail
. "$(dirname "$0")/setup.sh"
. scripts/emulators.sh

GROUP_NAMES=(lints cluster clients simulation upgrades platforms machines)
# Ends a run of tests that hangs.
LIMIT=90m
# For the workload `shared`. Those of `trees` take a fraction of the time.
SIM_SEEDS=${HFCACHE_SIM_SEEDS:-240}
# CI uses fixed seeds, and these runs use new ones. Tests print the seed.
export HFCACHE_SEED=${HFCACHE_SEED:-$(date +%s)}
# The releases before the latest one, from the newest, and a commit with data format 2.
OUTDATED=(976ab60f e3db0810 8b9dbeae 41977857 c8566619 63bd2d5)
FORMAT_2=6097a03
# The tests that do not depend on what only replicas have.
POSIX_ON_LIGHT=(posix::{appends_and_holes,differential,file_data,fsx,lmdb,locks,names,passthrough,sqlite,xattr}::
  posix::delegations:: posix::conformance::pjdfstest jepsen/jepsen::)
CLIENTS_ON_LIGHT=(cache::{clients,hf_client,real_model}::)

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

# Runs tests on light members, also ignored ones, but not those that need no cluster.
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
    grep -o "/[^\"]*/out/$1-[0-9a-f]*" | tail -1
}

# on_kernel KERNEL TESTS OPTION...: runs the demo, restarts, mappings and these tests of `posix` there. The options are for cargo.
on_kernel() {
  local posix faults
  # The guest only has BusyBox.
  local without="gnu_cp_keeps_holes gnu_ls_asks_for_labels"
  # These take minutes under emulation, and test the cluster rather than the kernel.
  without+=" listing_during_changes many_locks polls_write_no_log holder_node_killed"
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
    "$HFCACHE_BIN" "$posix" "$faults" "${posix%/build/*}/hfcache-test-agent"
}

# simulator NAME OPTION...: runs `sim` or `model`. They are built together, so that they share their libraries.
simulator() {
  need_basics
  cargo build --profile sim --locked -p hfcache-sim -p hfcache-model
  limited "$(dirname "$(program sim)")/$1" "${@:2}"
}

simulate() { simulator sim "$@"; }

# tool NAME PACKAGE: installs a package from conda-forge once, and prints the directory of its programs.
tool() {
  [[ -d $TARGET/tools/$1 ]] || micromamba create -y -q -p "$TARGET/tools/$1" -c conda-forge "$2" >&2 || return
  echo "$TARGET/tools/$1/bin"
}

python_clients() { for pins; do scripts/venv.sh "tests/hf/pins/$pins.txt" >/dev/null; done; }

# A test would build it, but beside the other tests that can take longer than it waits.
rust_client() { (cd tests/hf/rust && cargo build --locked --target-dir "$TARGET/hfcache-tests/hub-user"); }

# Each function that is named LEVEL_GROUP or LEVEL_GROUP_PART is one step of that group.

daily_lints() { scripts/lint.sh --daily; }

daily_cluster() {
  build_tests openssh-server
  run_tests --level daily-cluster
}

release_cluster() {
  build_tests
  run_tests --level release-cluster
}

release_cluster_on_light_members() {
  build_tests
  on_light --skip pjdfstest_in_c "${POSIX_ON_LIGHT[@]}"
}

release_cluster_for_longer() {
  build_tests
  HFCACHE_FSX_OPERATIONS=8000 HFCACHE_JEPSEN_SECONDS=300 run_tests posix::fsx:: jepsen/jepsen::
}

daily_clients() {
  build_tests openmpi-bin openssh-server pdsh
  python_clients libraries0 libraries1 libraries2 polars olah jupyter deepspeed vllm
  rust_client
  # A mirror may answer under the name of the Hub.
  if curl -sI --max-time 20 https://huggingface.co/api/models/openai-community/gpt2 | grep -qi '^x-powered-by: huggingface'; then
    run_tests --level daily-clients
  else
    echo "huggingface.co is out of reach, so the stand-in for it is not compared with it."
    run_tests --level daily-clients --skip the_real_hub_answers
  fi
}

daily_clients_in_the_demo() {
  build_program
  limited scripts/demo.sh --torch </dev/null | tee "$TARGET/demo.log"
  if grep -q skipped "$TARGET/demo.log"; then fail "The demo skipped a step, although its clients are installed."; fi
}

release_clients() {
  build_tests g++ libnuma1
  python_clients vllm
  HFCACHE_LLAMA=$(tool llama 'llama.cpp=*=cpu*')
  HFCACHE_OLLAMA=$(tool ollama 'ollama=*=cpu*')
  HFCACHE_APPTAINER=$(tool apptainer apptainer)/apptainer
  export HFCACHE_LLAMA HFCACHE_OLLAMA HFCACHE_APPTAINER
  run_tests --level release-clients
}

release_clients_on_light_members() {
  build_tests
  on_light --skip vllm "${CLIENTS_ON_LIGHT[@]}"
}

release_clients_against_the_model() {
  local python model
  build_tests
  python=$(scripts/venv.sh tests/hf/pins/newest.txt)/bin/python
  # It was built with the tests. `cargo run` would compile the libraries again, with other features.
  model=$(dirname "$(program debug)")/model
  # These histories mostly wait.
  limited "$model" --real "$HFCACHE_BIN" --python "$python" --jobs 6 --seconds 900 --at-least 2000
}

daily_simulation() {
  build_tests
  run_tests --level daily-simulation
}

daily_simulation_with_new_seeds() {
  simulate --count "$SIM_SEEDS" --workload shared
  simulate --count $((SIM_SEEDS * 4)) --workload trees
  simulate --count "$SIM_SEEDS" --workload growth
  simulate --count $((SIM_SEEDS / 2)) --workload shared --light
  simulate --count $((SIM_SEEDS * 2)) --workload trees --light
}

daily_simulation_of_the_model() { simulator model --seconds 1500 --at-least 100000 --keep-going; }

release_simulation() {
  build_tests
  run_tests --level release-simulation
}

release_simulation_of_planted_bugs() { simulate --planted; }

release_simulation_by_fuzzing() {
  need_basics g++
  tests/fuzz/run.py --build
  HFCACHE_FUZZ_SECONDS=60 limited tests/fuzz/run.py
}

daily_upgrades() {
  local commit older
  HFCACHE_PREVIOUS=$(program_at "$(release)")
  HFCACHE_OUTDATED=$(program_at "${OUTDATED[0]}")
  HFCACHE_FORMAT_2=$(program_at $FORMAT_2)
  export HFCACHE_PREVIOUS HFCACHE_OUTDATED HFCACHE_FORMAT_2
  build_tests jq
  run_tests --level daily-upgrades
  for commit in "${OUTDATED[@]}"; do
    older=$(program_at "$commit")
    HFCACHE_PREVIOUS=$older run_tests --include-ignored what_the_release_has_stored
  done
}

daily_platforms() {
  build_tests stress-ng
  if [[ -v HFCACHE_PJDFSTEST_C ]]; then
    run_tests --level daily-platforms
  else
    run_tests --level daily-platforms --skip pjdfstest_in_c
  fi
}

daily_platforms_from_cargo_install() {
  local installed repository=file://$PWD
  installed=$(mktemp -d)
  cd "$installed"
  RUSTFLAGS="-C target-feature=+crt-static" cargo install --locked --target host-tuple --git "$repository" hfcache \
    --root "$installed" --target-dir "$TARGET"
  limited bin/hfcache demo </dev/null
  rm -r "$installed"
}

release_platforms() {
  build_tests debootstrap openssh-client systemd-container
  run_tests --level release-platforms
}

release_platforms_on_kubernetes() {
  local previous
  build_program
  previous=$(program_at "$(release)")
  tests/machine/kubernetes.sh install "$TARGET/tools/kubernetes"
  limited tests/kubernetes/run.py "$TARGET/tools/kubernetes" "$HFCACHE_BIN" "$previous"
}

release_platforms_on_old_kernels() {
  build_program
  for linux in ${HFCACHE_KERNELS:-5.10 6.1}; do
    on_kernel "$linux" "names_are_the_same locks_exclude appends_and_holes::"
  done
}

release_platforms_as_on_rhel() {
  local posix faults
  build_program
  posix=$(test_program posix --test posix)
  faults=$(test_program faults --test faults)
  for rhel in 8.9 9.5; do
    limited tests/machine/as_on_rhel.py "$rhel" sh -euc "
      $HFCACHE_BIN doctor
      $HFCACHE_BIN demo
      $faults restarts_need_nothing
      HFCACHE_CHECK=map_ $posix bytes_are_the_same
      $posix --skip local_file_system names_are_the_same locks_exclude appends_and_holes::"
  done
}

release_platforms_on_arm64() {
  local target=aarch64-unknown-linux-gnu rust=$TARGET/tools/arm64 hub net
  local options=(--exclude hfcache-fuzz --profile sim --target "$target")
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
  HFCACHE_BIN=$TARGET/$target/sim/hfcache on_kernel arm64 appends_and_holes:: "${options[@]}"
  options+=(--exclude=hfcache-{tests,jepsen,sim,model})
  CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER=$(qemu arm64)/usr/bin/qemu-aarch64-static
  export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER
  # Erasure coding, compression and checksums have their own code for each kind of processor.
  limited cargo test --workspace --locked --test storage "${options[@]}" -- galois:: compression:: golden::
  options+=(--lib)
  hub=$(test_program hfcache_endpoint "${options[@]}")
  net=$(test_program hfcache_net "${options[@]}")
  # Two unit tests need the guest: one for sock_diag, the other for its clock. Others need files and programs that it lacks.
  local diag=the_kernel_lists_this_connection timed=heads_are_held_within_a_budget
  in_guest arm64 "$hub $diag; $net $timed" "$hub" "$net"
  limited cargo test --workspace --locked --no-fail-fast "${options[@]}" -- --skip $diag --skip $timed
}

on_test_bed() {
  build_program
  limited tests/machine/bed/run.sh "$1"
}

daily_machines_by_hand() { on_test_bed packages; }

daily_machines_through_an_upgrade() { on_test_bed upgrade; }

daily_machines_without_power() { on_test_bed power; }

daily_machines_and_their_systems() { on_test_bed system; }

# A single step, which is how to repeat one that has failed.
if [[ ${1-} == --step ]]; then
  declare -F "${2-}" >/dev/null || fail "There is no step '${2-}'."
  step "$2"
  need_basics git
  "$2"
  exit
fi

case ${1-} in
  daily) levels=(daily) ;;
  release) levels=(daily release) ;;
  *) fail "Usage: scripts/groups.sh daily|release [GROUP...]" ;;
esac
shift
(($#)) || set -- "${GROUP_NAMES[@]}"
for group; do
  [[ " ${GROUP_NAMES[*]} " == *" $group "* ]] || fail "There is no group '$group'. Choose from: ${GROUP_NAMES[*]}"
done
failed=()
for group; do
  for level in "${levels[@]}"; do
    # Each step has a process of its own, so that a failure ends only that one.
    for name in $(compgen -A function "${level}_$group" || true); do
      scripts/groups.sh --step "$name" || failed+=("  scripts/groups.sh --step $name")
    done
  done
done
((${#failed[@]} == 0)) || fail "These steps failed:" "${failed[@]}"
