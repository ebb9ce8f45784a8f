#!/bin/sh
# Prepares a new Debian in ROOT for many machines of the tests, and creates the SSH key of their administrator.
#
#     set-up-debian.sh ROOT KEY
set -eu
root=$1 key=$2

rm -f "$key" "$key.pub"
ssh-keygen -q -t ed25519 -N '' -C admin -f "$key"
install -D -m 600 "$key.pub" "$root/root/.ssh/authorized_keys"
# These only slow down booting.
for unit in console-getty.service e2scrub_reap.service systemd-networkd.service systemd-resolved.service \
  systemd-timesyncd.service apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer; do
  ln -sf /dev/null "$root/etc/systemd/system/$unit"
done
rm -rf "$root"/var/cache/apt/archives/*.deb "$root"/var/lib/apt/lists/*
rm -f "$root/etc/hostname"
: >"$root/etc/machine-id"
