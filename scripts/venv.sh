#!/usr/bin/env bash
# Prints the directory of a Python environment with the packages that a file pins. Creates it first if there is none for these
# pins yet.
#
#     scripts/venv.sh PINS
set -euo pipefail
pins=$(realpath "${1:?name a file with pinned packages, such as tests/hf/torch.txt}")
. "$(dirname "$0")/setup.sh"

venv=$TARGET/hfcache-tests/venv-$(sha256sum <"$pins" | cut -c -12)
mkdir -p "${venv%/*}"
exec 9>"$venv.lock"
flock 9
if [[ ! -e $venv/complete ]]; then
  rm -rf "$venv"
  # The system's Python, because other users can run it, too.
  PATH=/usr/bin:$PATH python3 -m venv "$venv" >&2 || fail "Cannot create a Python environment: apt-get install python3-venv"
  "$venv/bin/python" -m pip install --quiet --disable-pip-version-check -r "$pins" >&2 ||
    fail "Cannot install the packages in $pins. This needs a package index and free space in $TARGET."
  touch "$venv/complete"
fi
echo "$venv"
