#!/usr/bin/env bash
# Builds hfcache with the quick profile of the tests, and runs its demo with real clients. Installs what is missing: Debian
# packages, and below target/ `hf`, `transformers` and `torch`. Arguments are those of `hfcache demo`. With HFCACHE_BIN, runs that
# program instead of building one.
set -euo pipefail
caller=$PWD
. "$(dirname "$0")/setup.sh"

echo "The first run takes about 11 minutes on two cores, and later ones take one minute."
echo "It downloads missing Debian packages, 50 MB of Rust crates, and Python clients that take 6 GB below $TARGET."
need_basics
step "build hfcache and install its clients"
scripts/venv.sh tests/hf/pins/torch.txt >/dev/null &
installing=$!
[[ -n ${HFCACHE_BIN:-} ]] || build_debug
wait "$installing"
clients=$(scripts/venv.sh tests/hf/pins/torch.txt)/bin
hfcache=${HFCACHE_BIN:-$(program debug)}

step "demo"
[[ -n ${HFCACHE_BIN:-} ]] || echo "This build is not optimised, so it is several times slower than the program that you install."
cd "$caller"
PATH=$clients:$PATH exec "$hfcache" demo "$@"
