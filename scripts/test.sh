#!/usr/bin/env bash
# Lints and tests. Installs what is missing. Tests that need root are skipped for other users, which is a failure
# if CI is set. Options after --full are those of .ci/tests.py.
#
#     scripts/test.sh          format, clippy, the tests of each crate, a few simulations and one real cluster
#     scripts/test.sh --full   what CI runs: also the other lints, the demo, real clients, faults and an upgrade
set -euo pipefail
. "$(dirname "$0")/setup.sh"

if [[ ${1-} != --full ]]; then
  (($# == 0)) || fail "Usage: scripts/test.sh [--full [OPTION...]]. To choose tests, see .ci/tests.py --help."
  need_basics git iproute2 minisign
  scripts/lint.sh --quick
  step "tests"
  exec .ci/tests.py --level quick
fi
shift

step "what this machine needs"
need_test_packages shellcheck
rustc --version
uname -sr
# The download takes minutes, so it runs during the build.
scripts/venv.sh tests/hf/pins/torch.txt >/dev/null &
installing=$!

scripts/lint.sh

step "the released version, to upgrade from"
HFCACHE_PREVIOUS=$(program_at "$(release)")
export HFCACHE_PREVIOUS

step "build"
cargo test --workspace --locked --no-run
binary=$(program debug)
linked=$(ldd "$binary" 2>&1 || true)
grep -Eq 'statically linked|not a dynamic executable' <<<"$linked" || fail "$binary is not statically linked: $linked"
wait "$installing"

HFCACHE_BIN=$binary timeout 300 scripts/demo.sh </dev/null | tee "$TARGET/demo.log"
if grep -q skipped "$TARGET/demo.log"; then fail "The demo skipped a step, although its clients are installed."; fi

step "tests"
.ci/tests.py --level full "$@"
