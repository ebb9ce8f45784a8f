#!/usr/bin/env bash
# Turns a tag into a release. docs/dev/releasing.md describes the whole procedure.
#
#     scripts/release.sh build TAG DIR   builds the program of this checkout, and writes all packages into a new directory
#     scripts/release.sh sign DIR        signs SHA256SUMS with the secret key whose text is in MINISIGN_KEY, if that is set.
#                                        The key's password is in MINISIGN_PASSWORD.
#     scripts/release.sh draft TAG DIR   uploads the files to a draft of a release on GitHub; needs gh
set -euo pipefail
dir=$(realpath -m -- "${!#}")
. "$(dirname "$0")/setup.sh"

build() {
  local tag=$1 version
  version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
  [[ $tag == "v$version" ]] || fail "Cargo.toml has the version $version, so the tag must be v$version, not $tag."
  [[ ! -e $dir ]] || fail "$dir already exists. Name a new directory."
  need_packages binutils ca-certificates gcc git libc6-dev python3 rpm
  [[ $(git rev-parse --verify --quiet "refs/tags/$tag^{commit}") == "$(git rev-parse HEAD)" ]] ||
    fail "This checkout is not at the tag $tag."
  [[ -z $(git status --porcelain) ]] || fail "This checkout has changes that are not committed."
  cargo build --release --locked
  deploy/packages/build.sh "$(program release)" "$dir"
}

sign() {
  if [[ -z ${MINISIGN_KEY-} ]]; then
    echo "The checksums are NOT SIGNED, because MINISIGN_KEY is not set." >&2
    return
  fi
  command -v minisign >/dev/null || need_packages minisign
  minisign -S -s <(echo "$MINISIGN_KEY") -m "$dir/SHA256SUMS" <<<"${MINISIGN_PASSWORD-}"
}

draft() {
  local tag=$1
  gh release create "$tag" "$dir"/* --draft --verify-tag --title "hfcache ${tag#v}" \
    --notes "Read CHANGELOG.md before you upgrade. docs/packages.md says how to verify and install these files."
}

if [[ $# == 3 && $1 == build ]]; then
  build "$2"
elif [[ $# == 2 && $1 == sign ]]; then
  sign
elif [[ $# == 3 && $1 == draft ]]; then
  draft "$2"
else
  fail "Usage: scripts/release.sh build TAG DIR | sign DIR | draft TAG DIR"
fi
