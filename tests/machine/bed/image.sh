#!/usr/bin/env bash
# Prints the directory of the system disk that all machines of the test bed start from, and builds it first if necessary.
# The directory also has an initramfs for each kernel, and the SSH key of root and alice. Needs root and a Debian mirror.
#
#     tests/machine/bed/image.sh KERNEL...
set -euo pipefail
. "$(dirname "$0")/../../../scripts/setup.sh"
. scripts/emulators.sh

PACKAGES=systemd,systemd-sysv,udev,dbus,libpam-systemd,kmod,openssh-server,python3,iproute2,procps,e2fsprogs,needrestart,rpm
CLIENT=tests/hf/pins/hub2.txt

# add_kernel KERNEL: installs its modules, and writes an initramfs with those for the disks.
add_kernel() {
  local linux modules early=$work/initramfs-$1
  linux=$(kernel "$1")
  modules=$(find "$linux/" -type d -path '*/lib/modules/*' -prune)
  mkdir -p "$root/usr/lib/modules" "$early"
  cp -a "$modules" "$root/usr/lib/modules"
  depmod --basedir "$root" "${modules##*/}"
  modprobe --dirname "$root" --set-version "${modules##*/}" --show-depends --all virtio_pci virtio_blk |
    awk '$1 == "insmod" && !seen[$2]++ { print 100 + NR, $2 }' |
    while read -r order module; do xz -dcf "$module" >"$early/$order.ko"; done
  cat >"$early/init" <<'INIT'
#!/bin/busybox sh
set -e
for module in /*.ko; do /bin/busybox insmod $module; done
/bin/busybox mount -t devtmpfs dev /dev
/bin/busybox mount -t ext4 /dev/vda /tmp
exec /bin/busybox switch_root /tmp /sbin/init
INIT
  initramfs "$1" "$early" >"$work/image/initramfs-$1"
}

configure() {
  local number
  tests/machine/set-up-debian.sh "$root" "$work/image/key"
  chroot "$root" useradd --create-home --uid 2001 --shell /bin/bash alice
  install -D -m 644 "$work/image/key.pub" "$root/home/alice/.ssh/authorized_keys"
  : >"$root/etc/resolv.conf"
  : >"$root/etc/apt/sources.list"
  printf '%s\n' '/dev/vda / ext4 defaults 0 0' '/dev/vdb /data ext4 nofail 0 2' >"$root/etc/fstab"
  mkdir "$root/data"
  for number in {1..9}; do
    printf '%s\n' '[Match]' "MACAddress=52:54:00:00:00:0$number" '[Network]' "Address=10.0.0.$number/24" LinkLocalAddressing=no \
      >"$root/etc/systemd/network/$number.network"
  done
  chroot "$root" systemctl --quiet unmask systemd-networkd.service
  chroot "$root" systemctl --quiet enable systemd-networkd.service
  cp -a "$(scripts/venv.sh $CLIENT)"/lib/python3*/site-packages/. "$root"/usr/local/lib/python3*/dist-packages
}

# set_for PATH LINE...: adds settings to a unit or another file below /etc/systemd.
set_for() {
  mkdir -p "$root/etc/systemd/$1.d"
  printf '%s\n' "${@:2}" >"$root/etc/systemd/$1.d/emulated.conf"
}

# Leaves out what makes a boot slow, and lifts the time limits that a busy machine could exceed. The units of hfcache keep theirs.
adapt_to_emulation() {
  local service
  chroot "$root" systemctl --quiet mask getty.target {e2scrub_all,fstrim}.timer {dev-hugepages,dev-mqueue}.mount \
    sys-kernel-{config,debug,tracing}.mount proc-sys-fs-binfmt_misc.automount {modprobe@,user@}.service \
    systemd-{binfmt,update-utmp,update-utmp-runlevel}.service
  set_for system.conf '[Manager]' ShowStatus=error Default{TimeoutStart,TimeoutStop,DeviceTimeout}Sec=10min
  set_for system/systemd-udev-trigger.service '[Service]' ExecStart= 'ExecStart=udevadm trigger -c add -s block -s net -s virtio'
  for service in journald logind networkd udevd; do
    set_for "system/systemd-$service.service" '[Service]' WatchdogSec=0 SystemCallFilter= SystemCallArchitectures= RestrictAddressFamilies=
  done
}

need_packages debootstrap e2fsprogs iproute2 openssh-client >&2
for version; do
  qemu "$version"
  kernel "$version"
done >/dev/null
image=$TARGET/bed/image-$({ echo "$@" && cat tests/machine/{bed/image,set-up-debian}.sh $CLIENT; } | sha256sum | cut -c -12)
mkdir -p "$TARGET/bed"
exec 8>"$TARGET/bed/image.lock"
flock 8
if [[ ! -d $image ]]; then
  work=$(mktemp -d "$TARGET/bed/work-XXXXXX")
  trap 'rm -rf --one-file-system "$work"' EXIT
  root=$work/root
  mkdir "$work/image"
  # Its mounts end with it, also if it is interrupted.
  unshare --mount debootstrap --variant=minbase --include=$PACKAGES bookworm "$root" "$(debian_mirror)" >/dev/null
  configure
  adapt_to_emulation
  for version; do add_kernel "$version"; done
  mke2fs -q -t ext4 -E lazy_itable_init=0 -d "$root" "$work/image/system" 4G
  rm -rf "$TARGET"/bed/image-*
  mv "$work/image" "$image"
fi >&2
echo "$image"
