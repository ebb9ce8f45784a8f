#!/bin/sh
# Process 1 of a machine of the tests, in namespaces of its own: it has the host's programs, and a name, a network and
# state of its own. Its disk is in DIR and outlives it.
set -eu
dir=$1 name=$2 hfcache=$3 systemctl=$4

# A copy of a mount keeps the file system alive: those of other tests must go when they end.
while read -r _ at kind _; do
  case $kind in fuse*) umount --lazy "$at" || true ;; esac
done </proc/mounts
hostname "$name"
mount -t tmpfs -o mode=755 machine /run
root=/run/root
mkdir "$root"
for path in /*; do
  case $path in /dev | /proc | /sys | /run | /var | /hf | /lost+found) continue ;; esac
  if [ -L "$path" ]; then
    cp -P "$path" "$root$path"
  elif [ -d "$path" ]; then
    mkdir "$root$path"
    mount --bind "$path" "$root$path"
  fi
done
mkdir -p "$dir/var/lib" "$dir/var/log" "$root/dev" "$root/proc" "$root/sys" "$root/run" "$root/var" "$root/programs"
mount --rbind /dev "$root/dev"
mount -t proc proc "$root/proc"
mount -t sysfs sysfs "$root/sys"
mount --bind "$dir/var" "$root/var"
# It may be on a mount of its own, which the binds above leave out.
workspace=${0%/tests/machine/*}
mkdir -p "$root$workspace"
mount --rbind "$workspace" "$root$workspace"
for program in "$hfcache" "$systemctl"; do
  touch "$root/programs/${program##*/}"
  mount --bind "$program" "$root/programs/${program##*/}"
done
ip link set lo up
# It also waits for processes whose parents have ended. The directory is there for whoever clears away.
exec chroot "$root" sh -c 'touch /var/up; while :; do sleep 1000; done' "$dir/"
