#!/usr/bin/env bash
# Lints and tests. Installs what is missing. Tests that need root are skipped for other users, which is a failure
# if CI is set. docs/dev/testing.md describes the levels and the groups.
#
#     scripts/test.sh                       the tests of each crate, a few simulations and one real cluster; then the lints for Rust
#     scripts/test.sh --full [OPTION...]    what CI runs for each change: also the other lints, real clients, faults and
#                                           the data of earlier releases. The options are those of .ci/tests.py
#     scripts/test.sh --daily [GROUP...]    the slower tests, with the optimised program
#     scripts/test.sh --release [GROUP...]  those, and what is only checked before a release
set -euo pipefail
. "$(dirname "$0")/setup.sh"

quick() {
  local status=0
  echo "On two cores, this takes about 20 minutes after scripts/demo.sh, 10 more without it, and 5 once everything is built."
  echo "It downloads missing Debian packages and 50 MB of Rust crates. It builds everything, and then runs the tests and the lints."
  need_basics git iproute2 minisign
  step "build and test"
  .ci/tests.py --level quick || status=$?
  scripts/lint.sh --quick || status=$?
  ((status == 0)) || fail "A test or a lint has failed, see above."
}

full() {
  local installing linting binary linked status=0
  echo "On a new machine with two cores, this takes about 35 minutes."
  echo "It downloads missing Debian packages, Rust crates, Python clients and the tools of the lints."
  step "build"
  need_basics git libssl-dev
  rustc --version
  uname -sr
  # Without a terminal, this is quiet and runs during the build. With one, it may have to ask for a password first.
  [[ ! -t 0 ]] || need_test_packages shellcheck
  need_test_packages shellcheck &
  installing=$!
  cargo test --workspace --locked --no-run
  wait "$installing"
  binary=$(program debug)
  linked=$(ldd "$binary" 2>&1 || true)
  grep -Eq 'statically linked|not a dynamic executable' <<<"$linked" || fail "$binary is not statically linked: $linked"

  step "demo"
  timeout 300 "$binary" demo </dev/null

  step "tests"
  # Cluster tests often wait, so the lints get the processor time that they leave.
  if [[ $* == *--part* ]]; then
    echo "A part of the tests comes without the lints. scripts/lint.sh runs them."
  else
    chrt --idle 0 scripts/lint.sh
  fi >"$TARGET/lint.log" 2>&1 &
  linting=$!
  .ci/tests.py --level full "$@" | tee "$TARGET/tests.log" || status=$?

  step "lints, which began with the tests"
  wait "$linting" || status=$?
  cat "$TARGET/lint.log"
  step "done"
  # Services show the end of a long log, so the failures stand there.
  sed -n '/^FAILED: /,$p' "$TARGET/tests.log"
  ((status == 0)) || fail "A test or a lint has failed, see above."
}

case ${1-} in
  "") quick ;;
  --full) full "${@:2}" ;;
  --daily | --release) exec scripts/groups.sh "${1#--}" "${@:2}" ;;
  *) fail "Usage: scripts/test.sh [--full [OPTION...] | --daily [GROUP...] | --release [GROUP...]]" ;;
esac
