#!/usr/bin/env bash
# The test bed: three storage nodes and a compute node under QEMU, on a network that leads nowhere else. Needs root, but no KVM.
# docs/dev/test-bed.md describes it.
#
#     tests/machine/bed/run.sh shell            installs a cluster, and gives you a shell beside it
#     tests/machine/bed/run.sh PART [STEP...]   runs the tests of a file in parts/, or some of them
#
# It tests the optimised program of this checkout, or the one in HFCACHE_BIN.
set -euo pipefail
. "$(dirname "$0")/../../../scripts/setup.sh"
here=tests/machine/bed

# Builds the packages unless they exist for this program and these files, and prints their directory.
packages() {
  local dir
  dir=$TARGET/bed/packages-$({ cat "$HFCACHE_BIN" && find deploy -type f | sort | xargs cat; } | sha256sum | cut -c -12)
  exec 7>"$TARGET/bed/packages.lock"
  flock 7
  if [[ ! -d $dir ]]; then
    DPKG_DEB_COMPRESSOR_LEVEL=0 deploy/packages/build.sh "$HFCACHE_BIN" "$work/packages"
    mkdir "$work/packages/unpacked"
    tar -xf "$work"/packages/hfcache-*.tar.gz -C "$work/packages/unpacked" --strip-components 1
    # Each has the disks of a cluster. A run that has begun within the last hour may still need them.
    find "$TARGET/bed" -maxdepth 1 -name 'packages-*' -mmin +60 -exec rm -r {} +
    mv -T "$work/packages" "$dir"
  fi >&2
  touch "$dir"
  echo "$dir"
}

# Prints a directory with the program and the playbooks of the latest release.
latest_release() {
  local dir program
  dir=$TARGET/bed/release-$(release)/unpacked
  if [[ ! -d $dir ]]; then
    program=${HFCACHE_PREVIOUS:-$(program_at "$(release)")}
    mkdir -p "$work/release/bin" "${dir%/*}"
    git archive "$(release):deploy" | tar -x -C "$work/release"
    strip -o "$work/release/bin/hfcache" "$program"
    mv -T "$work/release" "$dir"
  fi >&2
  echo "$dir"
}

shopt -s inherit_errexit
[[ -f $here/parts/${1-}.py ]] || fail "Usage: $0 PART [STEP...], with one of these parts:" "$(basename -s .py $here/parts/*.py)"
((EUID == 0)) || fail "The test bed needs root."
need_packages binutils gcc git libc6-dev python3 python3-venv rpm util-linux
[[ -v HFCACHE_BIN ]] || cargo build --release --locked
HFCACHE_BIN=${HFCACHE_BIN-$(program release)}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

image=$($here/image.sh 6.1 6.12)
packages=$(packages)
ansible=$(scripts/venv.sh tests/hf/pins/ansible.txt)
# With Mitogen, all tasks on a host share one Python. Under emulation, it takes seconds to start another one.
mitogen=$(scripts/venv.sh tests/hf/pins/mitogen.txt)
ANSIBLE_STRATEGY_PLUGINS=$(echo "$mitogen"/lib/python3*/site-packages/ansible_mitogen/plugins/strategy)
[[ $1 != upgrade ]] || LATEST_RELEASE=$(latest_release)
export ANSIBLE_STRATEGY=mitogen_linear ANSIBLE_STRATEGY_PLUGINS LATEST_RELEASE PATH=$ansible/bin:$PATH
# The machines and their network end with the first process of these namespaces.
unshare --net --pid --fork --kill-child \
  python3 -B -u $here/main.py "$work" "$image" "$packages" "$TARGET/hfcache-tests/failed/bed-$1" "$@"
