#!/bin/sh
# Installs hfcache into /usr/local or another directory, or removes it again: ./install.sh [--prefix DIR] [--uninstall]
# Data in /var/lib/hfcache always stays. A running node keeps its old program until it is restarted.
set -eu
umask 022
usage() { echo "usage: $0 [--prefix DIR] [--uninstall]" >&2; exit 2; }
prefix=/usr/local
uninstall=
while [ $# -gt 0 ]; do
  case $1 in
    --prefix) [ $# -gt 1 ] || usage; prefix=$2; shift ;;
    --prefix=*) prefix=${1#*=} ;;
    --uninstall) uninstall=yes ;;
    *) usage ;;
  esac
  shift
done
[ -n "$prefix" ] || usage
prefix=$(realpath -ms "$prefix")
case $prefix in
  *[!A-Za-z0-9_./+@-]*) echo "The prefix becomes part of a systemd unit, so it may only have letters, digits and _./+@-" >&2; exit 2 ;;
esac
cd "$(dirname "$0")"
list() { find bin lib share -type f; }
# needrestart and systemd only look for these in one place, whatever the prefix.
list_fixed() { find fixed -type f -printf '/%P\n'; }
has_systemd() { [ -d /run/systemd/system ] && [ "$(id -u)" = 0 ]; }
if [ -z "$uninstall" ]; then
  list | while read -r file; do
    mkdir -p "$prefix/${file%/*}"
    # A running program cannot be written to, but replaced.
    cp "$file" "$prefix/$file.new"
    case $file in *.service) sed -i "s|/usr/local/bin/|$prefix/bin/|" "$prefix/$file.new" ;; esac
    mv -f "$prefix/$file.new" "$prefix/$file"
  done
  echo "Installed $prefix/bin/hfcache. The next steps are in $prefix/share/doc/hfcache/docs/quick-start.md"
  case $prefix in
    /usr | /usr/local)
      if has_systemd; then
        list_fixed | while read -r file; do install -D -m "$(stat -c %a "fixed$file")" "fixed$file" "$file"; done
      fi
      ;;
    *)
      echo "Add $prefix/bin to your PATH. For the services, run as root:"
      echo "  systemctl link $prefix/lib/systemd/system/hfcache*"
      echo "  cp -r $PWD/fixed/. /"
      ;;
  esac
else
  # The service may belong to another installation.
  if has_systemd && systemctl cat hfcache 2>/dev/null | grep -qF "=$prefix/bin/hfcache "; then
    systemctl stop 'hfcache-backup.*' 'hfcache-import.*' hfcache hfcache-join
    # This also removes the links of `systemctl link`.
    systemctl disable $(ls lib/systemd/system)
    systemctl reset-failed 'hfcache-*'
    rm -f $(list_fixed)
  fi
  list | while read -r file; do rm -f "$prefix/$file"; done
  rm -rf "$prefix/share/doc/hfcache"
  echo "Removed hfcache from $prefix. The data of a node stays where it is."
fi
if has_systemd; then systemctl daemon-reload; fi
