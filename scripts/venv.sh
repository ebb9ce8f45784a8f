#!/usr/bin/env bash
# Prints the directory of a Python environment with the packages that a file pins. Creates it first if there is none for these
# pins yet. If the first line is "# On top of OTHER", it also has the packages of that file, without another copy.
#
#     scripts/venv.sh PINS
set -euo pipefail
pins=$(realpath "${1:?name a file with pinned packages, such as tests/hf/pins/torch.txt}")
. "$(dirname "$0")/setup.sh"

below=$(sed -n '1s/^# On top of //p' "$pins")
[[ -z $below ]] || below=$(scripts/venv.sh "${pins%/*}/$below")
venv=$TARGET/hfcache-tests/venv-$({ cat "$pins" && printf %s "$below"; } | sha256sum | cut -c -12)
mkdir -p "${venv%/*}"
exec 9>"$venv.lock"
flock 9
if [[ ! -e $venv/complete ]]; then
  rm -rf "$venv"
  # The system's Python, because other users can run it, too.
  PATH=/usr/bin:$PATH python3 -m venv "$venv" >&2 || fail "Cannot create a Python environment: apt-get install python3-venv"
  if [[ -n $below ]]; then
    packages=$(cd "$venv" && echo lib/python3*/site-packages)
    echo "$below/$packages" >"$venv/$packages/below.pth"
  fi
  options=()
  if grep -q '^# Without dependency checks' "$pins"; then options+=(--no-deps); fi
  "$venv/bin/python" -m pip install "${options[@]}" --quiet --disable-pip-version-check -r "$pins" >&2 ||
    fail "Cannot install the packages in $pins. This needs a package index and free space in $TARGET."
  touch "$venv/complete"
fi
echo "$venv"
