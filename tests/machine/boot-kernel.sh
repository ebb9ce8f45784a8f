#!/usr/bin/env bash
# Boots a kernel under QEMU, without a network or a disk, and runs a shell command there as root. Exits with its status.
#
#     tests/machine/boot-kernel.sh 5.10|6.1|arm64 COMMAND PROGRAM...
#
# The static programs are in the guest under their own paths, and on its PATH. On x86-64, its processor has no AVX2. Its clock
# counts instructions, so that leases and timeouts hold however slow the emulation is.
set -euo pipefail
. "$(dirname "$0")/../../scripts/setup.sh"
. scripts/emulators.sh

version=$1
linux=$(kernel "$version")
need_packages cpio xz-utils
if [[ $version == arm64 ]]; then strip=aarch64-linux-gnu-strip; else strip="strip"; fi
command=$2
shift 2
root=$(mktemp -d)
trap 'rm -rf "$root" "$root".*' EXIT

mkdir "$root/bin"
for module in fuse inet_diag tcp_diag; do
  find "$linux/" -name "$module.ko*" -exec xz -dcf {} + >"$root/$module.ko"
done
for program; do
  mkdir -p "$root/${program%/*}"
  "$strip" -o "$root/$program" "$program"
  ln -s "$program" "$root/bin"
done
printf '%s\n' "$command" >"$root/command"
cat >"$root/init" <<'INIT'
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
# Programs may be below it.
(cd /tmp && mount -t tmpfs -o size=16g tmp /tmp && cp -R . /tmp)
for module in /*.ko; do [ ! -s $module ] || insmod $module; done
ip link set lo up
uname -srm
# The pipe turns progress bars off.
(HOME=/tmp sh -e /command; echo "the command has ended with $?") 2>&1 </dev/null | cat
poweroff -f
INIT
initramfs "$version" "$root" >"$root.cpio"

tests/machine/emulate.sh "$version" quiet -m 4096 -icount shift=0,sleep=off -initrd "$root.cpio" </dev/null | tee "$root.log"
grep -q '^the command has ended with 0' "$root.log"
