#!/bin/sh
# Writes a container image with a static binary, without a container engine. The archive has the layouts of OCI and of Docker.
#
#     image.sh BINARY NAME:TAG FILE
set -eu
umask 022
[ $# = 3 ] || { echo "usage: $0 BINARY NAME:TAG FILE" >&2; exit 2; }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
case $(uname -m) in x86_64) arch=amd64 ;; aarch64) arch=arm64 ;; *) arch=$(uname -m) ;; esac

pack() { tar --create --directory "$1" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@${SOURCE_DATE_EPOCH:-0}" .; }
digest() { sha256sum <"$1" | cut -d ' ' -f 1; }
# Stores a file as a blob, and prints the fields of its descriptor.
blob() {
  cp "$work/$1" "$work/image/blobs/sha256/$(digest "$work/$1")"
  printf '"mediaType":"application/vnd.oci.image.%s","digest":"sha256:%s","size":%s' "$2" "$(digest "$work/$1")" "$(wc -c <"$work/$1")"
}

install -D -m 755 "$1" "$work/root/usr/bin/hfcache"
install -D -m 644 "$(dirname "$0")/../../LICENSE" "$work/root/usr/share/doc/hfcache/copyright"
"$(dirname "$0")/licenses.py" >"$work/root/usr/share/doc/hfcache/THIRD_PARTY_LICENSES"
install -d -m 1777 "$work/root/tmp"
mkdir -p "$work/root/run" "$work/root/var/run" "$work/image/blobs/sha256"
# A gateway needs the public certificate authorities. The image gets those of this machine.
for authorities in /etc/ssl/certs/ca-certificates.crt /etc/pki/tls/certs/ca-bundle.crt /etc/ssl/ca-bundle.pem ''; do
  [ ! -s "$authorities" ] || break
done
[ -n "$authorities" ] || { echo "The image needs the package ca-certificates on this machine." >&2; exit 1; }
install -D -m 644 "$authorities" "$work/root/etc/ssl/certs/ca-certificates.crt"

pack "$work/root" >"$work/layer"
gzip -nk "$work/layer"
printf '{"architecture":"%s","os":"linux","config":%s,"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
  "$arch" '{"Entrypoint":["hfcache"],"Env":["PATH=/usr/bin"]}' "$(digest "$work/layer")" >"$work/config"
printf '{"schemaVersion":2,"mediaType":"application/vnd.oci.image.manifest.v1+json","config":{%s},"layers":[{%s}]}' \
  "$(blob config config.v1+json)" "$(blob layer.gz layer.v1.tar+gzip)" >"$work/manifest"
printf '{"schemaVersion":2,"manifests":[{%s,"annotations":{"io.containerd.image.name":"%s","org.opencontainers.image.ref.name":"%s"}}]}' \
  "$(blob manifest manifest.v1+json)" "$2" "${2##*:}" >"$work/image/index.json"
printf '{"imageLayoutVersion":"1.0.0"}' >"$work/image/oci-layout"
printf '[{"Config":"blobs/sha256/%s","RepoTags":["%s"],"Layers":["blobs/sha256/%s"]}]' \
  "$(digest "$work/config")" "$2" "$(digest "$work/layer.gz")" >"$work/image/manifest.json"
pack "$work/image" >"$3"
