# Functions that install what the other scripts need. They source this file, which also changes to the root of the repository.
# shellcheck shell=bash

cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit
# Programs such as `ip` are not on the path of ordinary users, nor is cargo right after its installation.
PATH=$PATH:/usr/sbin:/sbin:${CARGO_HOME:-$HOME/.cargo}/bin
TARGET=$(realpath -m "${CARGO_TARGET_DIR:-target}")

step() { printf '\n=== %s (%s)\n' "$1" "$(date -u +%H:%M:%S)"; }

fail() {
  printf '%s\n' "$@" >&2
  exit 1
}

# Installs the Debian packages that are missing, or names the command if this user may not.
need_packages() {
  local package missing=() as_root=()
  if ! command -v dpkg-query >/dev/null; then
    echo "This is not Debian, so nothing is installed. These packages are needed, maybe under other names: $*" >&2
    return
  fi
  for package; do
    [[ $(dpkg-query -W -f='${Status}' "$package" 2>/dev/null) == *'ok installed' ]] || missing+=("$package")
  done
  ((${#missing[@]})) || return 0
  if ((EUID != 0)); then
    as_root=(sudo)
    # Only a terminal can answer the question for a password.
    sudo -n true 2>/dev/null || { [[ -t 0 ]] && command -v sudo >/dev/null && sudo -v; } ||
      fail "Some packages are missing. Run this as root, then try again:" \
        "  apt-get update && apt-get install -y --no-install-recommends ${missing[*]}"
  fi
  echo "installing ${missing[*]}"
  "${as_root[@]}" apt-get update -qq
  "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
}

# What it takes to build the program, mount with it and install its clients, and the given packages.
need_basics() {
  command -v cargo >/dev/null || fail "cargo is missing. Install Rust with rustup (https://rustup.rs), then try again."
  [[ -c /dev/fuse ]] ||
    fail "/dev/fuse is missing. Run 'modprobe fuse' as root. A container needs --device /dev/fuse --cap-add SYS_ADMIN."
  need_packages ca-certificates fuse3 gcc libc6-dev pkg-config python3 python3-venv util-linux "$@"
}

# The same, with everything that tests run.
need_test_packages() {
  need_basics acl chromium-driver curl e2fsprogs fish git git-lfs iproute2 libssl-dev lmod make minisign nginx-light \
    pkg-config procps prometheus rpm rsync slurm-client slurmctld slurmd strace tcsh wget zsh "$@"
}

# Builds the program for the demo and the tests. Naming a test gives all dependencies the features that they have in
# `cargo test --workspace`, so that nothing is compiled twice.
build_debug() { cargo build --workspace --locked --bin hfcache --test cli; }

# Prints where cargo puts the program in a profile: debug or release.
program() { echo "$TARGET/$(rustc --print host-tuple)/$1/hfcache"; }

# Builds the program of an earlier commit once, and prints its path. Fails if this checkout lacks the history.
program_at() (
  commit=$1 built=$TARGET/previous/$1/hfcache
  if [[ ! -x $built ]]; then
    git cat-file -e "$commit^{commit}" 2>/dev/null ||
      fail "This checkout lacks commit $commit. Run 'git fetch --unshallow', or clone the whole repository."
    source=$(mktemp -d)
    trap 'rm -rf "$source"' EXIT
    git archive "$commit" | tar -x -C "$source" || exit
    # It gets the profiles of the tests, and with --examples their features, so that cargo can reuse compiled
    # dependencies. A dependency is compiled again if it, or any crate that it uses, differs between the commits.
    # Its own crates are kept apart by their version, and from those of other commits by the time of their files.
    [[ $(grep '^version' "$source/Cargo.toml") != "$(grep '^version' Cargo.toml)" ]] ||
      fail "Commit $commit was released with this version. Raise the version in Cargo.toml."
    sed -i '/^\[profile\./,$d' "$source/Cargo.toml"
    sed -n '/^\[profile\./,$p' Cargo.toml >>"$source/Cargo.toml"
    find "$source" -type f -exec touch {} +
    (cd "$source" && cargo build --workspace --bin hfcache --examples --locked --target-dir "$TARGET" \
      --config profile.dev.package.hfcache-raft.opt-level=0) || exit
    mkdir -p "${built%/*}" && mv "$(program debug)" "$built" || exit
  fi
  echo "$built"
)

# The commit of the latest release, from which clusters must be able to upgrade.
release() { cat tests/released/commit; }
