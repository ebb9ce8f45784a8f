#!/bin/sh
# Builds packages from a static binary: build.sh BINARY DIR writes to DIR
#   hfcache-VERSION-ARCH.tar.gz   with install.sh and the Ansible playbooks
#   hfcache_VERSION_ARCH.deb      needs dpkg-deb
#   hfcache-VERSION-1.ARCH.rpm    needs rpmbuild
#   hfcache-VERSION-py3-none-PLATFORMS.whl   the program alone, for pip and uv
#   hfcache-VERSION-ARCH-image.tar   the container image localhost/hfcache:VERSION
#   hfcache-VERSION.tgz           the Helm chart
#   SHA256SUMS
# A format whose tool is missing is skipped.
set -eu
umask 022
[ $# = 2 ] || { echo "usage: $0 BINARY DIR" >&2; exit 2; }
here=$(cd "$(dirname "$0")" && pwd)
repository=$here/../..
mkdir -p "$2"
out=$(cd "$2" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

version=$("$1" --version | cut -d' ' -f2)
arch=$(uname -m)
case $arch in x86_64) deb_arch=amd64 ;; aarch64) deb_arch=arm64 ;; *) deb_arch=$arch ;; esac
# Reproducible: the same commit gives the same packages.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$repository" log -1 --format=%ct)}
export SOURCE_DATE_EPOCH

# files PREFIX ZSH_DIRECTORY [FIXED] puts all files below a prefix, except for those that other programs only look for in one place.
# These go below FIXED. This is the only list of the files.
files() {
  share=$work/root$1/share
  install -D -m 755 "$binary" "$work/root$1/bin/hfcache"
  install -D -m 644 -t "$work/root$1/lib/systemd/system" "$repository"/deploy/systemd/*.service \
    "$repository"/deploy/systemd/*.timer
  sed -i "s|/usr/local/bin/|$1/bin/|" "$work/root$1"/lib/systemd/system/*
  install -D -m 644 -t "$work/root${3-}/etc/needrestart/conf.d" "$repository/deploy/needrestart/hfcache.conf"
  install -D -m 755 -t "$work/root${3-}/usr/lib/systemd/system-sleep" "$repository/deploy/systemd/hfcache-sleep"
  install -D -m 644 "$repository/deploy/systemd/slurmd.conf" "$share/doc/hfcache/slurmd.conf"
  install -D -m 644 "$repository/LICENSE" "$share/doc/hfcache/copyright"
  install -D -m 644 -t "$share/doc/hfcache" "$repository/README.md" "$repository/CHANGELOG.md" \
    "$repository/SECURITY.md" "$work/THIRD_PARTY_LICENSES"
  # With the files that its pages link to, at the same relative paths.
  (cd "$repository" && find docs deploy/monitoring deploy/recipes deploy/systemd deploy/helm/values.yaml \
    deploy/ansible/roles/hfcache/meta scripts/measure-site.py -type f ! -name '*_test.yml' \
    -exec install -D -m 644 {} "$share/doc/hfcache/{}" \;)
  mkdir -p "$share/bash-completion/completions" "$share/zsh/$2" "$share/fish/vendor_completions.d"
  "$binary" completions bash >"$share/bash-completion/completions/hfcache"
  "$binary" completions zsh >"$share/zsh/$2/_hfcache"
  "$binary" completions fish >"$share/fish/vendor_completions.d/hfcache.fish"
  "$binary" man "$share/man/man1"
  gzip -9n "$share"/man/man1/*
}

binary=$work/hfcache
# Debug information is of no use to users.
strip -o "$binary" "$1"
"$here/licenses.py" >"$work/THIRD_PARTY_LICENSES"

has() { command -v "$1" >/dev/null || { echo "skipping the $2, because $1 is missing" >&2; false; }; }
built=

if has dpkg-deb .deb; then
  files /usr vendor-completions
  mkdir "$work/root/DEBIAN"
  find "$work/root/etc" -type f -printf '/etc/%P\n' >"$work/root/DEBIAN/conffiles"
  sed -e "s/@VERSION@/$version/" -e "s/@ARCH@/$deb_arch/" "$here/control" >"$work/root/DEBIAN/control"
  install -m 755 "$here/postinst" "$here/prerm" "$here/postrm" "$work/root/DEBIAN"
  dpkg-deb --root-owner-group --build "$work/root" "$out/hfcache_${version}_$deb_arch.deb"
  rm -r "$work/root"
  built="$built hfcache_${version}_$deb_arch.deb"
fi

if has rpmbuild .rpm; then
  files /usr site-functions
  rpmbuild -bb --quiet --target "$arch" --buildroot "$work/buildroot" --define "_topdir $work/rpm" \
    --define "_rpmdir $out" --define "_rpmfilename %{name}-%{version}-%{release}.%{arch}.rpm" \
    --define "version $version" --define "tree $work/root" --define "here $here" "$here/hfcache.spec"
  rm -r "$work/root"
  built="$built hfcache-$version-1.$arch.rpm"
fi

files /usr/local site-functions /usr/local/fixed
name=hfcache-$version-$arch
mv "$work/root/usr/local" "$work/$name"
install -m 755 "$here/install.sh" "$work/$name"
install -m 644 "$here/README.txt" "$work/$name"
cp -rL "$repository/deploy/ansible" "$work/$name/ansible"
rm -r "$work/$name/ansible/playbooks/roles"
ln -s ../roles "$work/$name/ansible/playbooks/roles"
tar --create --gzip --file "$out/$name.tar.gz" --directory "$work" --sort=name --owner=0 --group=0 --numeric-owner \
  --mtime="@$SOURCE_DATE_EPOCH" "$name"

"$here/image.sh" "$binary" "localhost/hfcache:$version" "$out/$name-image.tar"
mkdir "$work/chart"
cp -r "$repository/deploy/helm" "$work/chart/hfcache"
install -m 644 "$repository/LICENSE" "$work/chart/hfcache"
sed -i -E "s/^(version|appVersion): .*/\1: $version/" "$work/chart/hfcache/Chart.yaml"
tar --create --gzip --file "$out/hfcache-$version.tgz" --directory "$work/chart" --sort=name --owner=0 --group=0 \
  --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" hfcache
wheel=$("$here/wheel.py" "$binary" "$version" "$work/THIRD_PARTY_LICENSES" "$out")

cd "$out"
sha256sum $built "$wheel" "$name.tar.gz" "$name-image.tar" "hfcache-$version.tgz" >SHA256SUMS
cat SHA256SUMS
