#!/usr/bin/env bash
# Boots a kernel under QEMU, without a network or a disk, and runs a shell command there as root. Exits with its status.
#
#     tests/machine/boot-kernel.sh 5.10|6.1 COMMAND PROGRAM...
#
# The static programs are in the guest under their own paths, and on its PATH. Its processor has no AVX2. Its clock counts
# instructions, so that leases and timeouts hold however slow the emulation is.
set -euo pipefail
. "$(dirname "$0")/../../scripts/setup.sh"
. scripts/emulators.sh

linux=$(kernel "$1")
emulator=$(qemu)
command=$2
shift 2
root=$(mktemp -d)
trap 'rm -rf "$root" "$root".*' EXIT

mkdir -p "$root"/{bin,dev,etc,proc,sys,tmp}
cp "$linux/bin/busybox" "$root/bin"
find "$linux" -name fuse.ko -exec cp {} "$root" \;
for program; do
  mkdir -p "$root/${program%/*}"
  strip -o "$root/$program" "$program"
  ln -s "$program" "$root/bin"
done
printf '%s\n' "$command" >"$root/command"
cat >"$root/init" <<'INIT'
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mount -t tmpfs -o size=16g tmp /tmp
insmod /fuse.ko
ip link set lo up
uname -sr
# The pipe turns progress bars off.
(HOME=/tmp sh -e /command; echo "the command has ended with $?") 2>&1 </dev/null | cat
poweroff -f
INIT
chmod 755 "$root" "$root/init"
(cd "$root" && find . | cpio --quiet -o -H newc) >"$root.cpio"

"$emulator/usr/bin/qemu-system-x86_64" -L "$emulator/usr/share/qemu" -L "$emulator/usr/share/seabios" -accel tcg -cpu Westmere \
  -smp 1 -m 4096 -icount shift=0,sleep=off -nodefaults -nic none -display none -serial stdio -no-reboot \
  -kernel "$linux"/boot/vmlinuz-* -initrd "$root.cpio" -append "console=ttyS0 quiet panic=-1 mitigations=off" </dev/null | tee "$root.log"
grep -q '^the command has ended with 0' "$root.log"
