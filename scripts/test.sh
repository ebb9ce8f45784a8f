#!/usr/bin/env bash
# Everything that must hold before a change lands: lints, the demo and the tests. Installs what is missing: Debian packages, and
# below target/ the clients of the Hub. Tests that need root are skipped for other users, which is a failure if CI is set.
set -euo pipefail
. "$(dirname "$0")/setup.sh"

step "what this machine needs"
need_test_packages shellcheck
rustc --version
uname -sr
# The download takes minutes, so it runs during the build.
scripts/venv.sh tests/hf/pins/libraries2.txt >/dev/null &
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
.ci/tests.py
