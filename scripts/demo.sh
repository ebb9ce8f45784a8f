#!/usr/bin/env bash
# Runs the demo with the real `hf`. Installs what is missing: Debian packages, and the clients below target/.
#
#     scripts/demo.sh [--installed] [--torch] [OPTIONS OF hfcache demo]
#
# --installed   uses the hfcache on the path, instead of building one with the quick profile of the tests. HFCACHE_BIN names another.
# --torch       also loads the model with transformers and torch, which take 6 GB
set -euo pipefail
caller=$PWD
hfcache=${HFCACHE_BIN:-} pins=tests/hf/pins/hub2.txt options=()
. "$(dirname "$0")/setup.sh"

for option; do
  case $option in
    --installed) hfcache=$(cd "$caller" && realpath -es "$(command -v hfcache)" 2>/dev/null) || fail "There is no hfcache on the path." ;;
    --torch) pins=tests/hf/pins/torch.txt ;;
    *) options+=("$option") ;;
  esac
done

if [[ -z $hfcache ]]; then
  echo "The first run takes about 11 minutes on two cores, and later ones take one minute. With --installed, it builds nothing."
  echo "It downloads missing Debian packages, 50 MB of Rust crates, and Python clients below $TARGET."
  need_basics
  step "build hfcache and install its clients"
  scripts/venv.sh "$pins" >/dev/null &
  installing=$!
  build_debug
  wait "$installing"
  hfcache=$(program debug)
  echo "This build is not optimised, so it is several times slower than the program that you install."
else
  need_packages fuse3 python3-venv
  step "install the clients below $TARGET"
fi
clients=$(scripts/venv.sh "$pins")/bin

step "demo"
cd "$caller"
PATH=$clients:$PATH exec "$hfcache" demo "${options[@]}"
