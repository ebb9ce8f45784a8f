#!/bin/sh
# Gives a new mount namespace its own /etc and trust store. The changes are kept in memory, on the empty directory DIR.
#
#     own-etc.sh DIR
set -eu
mount -t tmpfs etc "$1"
mkdir -m 755 "$1/changes" "$1/work"
# These may be mounts, which the overlay would hide.
cp /etc/passwd /etc/group "$1/changes"
echo '127.0.0.1 localhost' >"$1/changes/hosts"
echo 'nameserver 127.0.0.1' >"$1/changes/resolv.conf"
mount -t overlay -o "lowerdir=/etc,upperdir=$1/changes,workdir=$1/work" etc /etc
for dir in /usr/local/share/ca-certificates /etc/ca-certificates/update.d /var/lib/ca-certificates; do
  [ ! -d "$dir" ] || mount -t tmpfs -o mode=755 empty "$dir"
done
