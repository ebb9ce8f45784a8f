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

linux=$(kernel "$1")
emulator=$(qemu)
if [[ $1 == arm64 ]]; then
  strip=aarch64-linux-gnu-strip console=ttyAMA0
  machine=("$emulator/usr/bin/qemu-system-aarch64" -M virt -cpu neoverse-n1)
else
  strip=strip console=ttyS0
  machine=("$emulator/usr/bin/qemu-system-x86_64" -L "$emulator/usr/share/qemu" -L "$emulator/usr/share/seabios" -cpu Westmere)
fi
command=$2
shift 2
root=$(mktemp -d)
trap 'rm -rf "$root" "$root".*' EXIT

mkdir -p "$root"/{bin,dev,etc,proc,sys,tmp}
find "$linux/" -path '*/bin/busybox' -exec cp {} "$root/bin" \;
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
chmod 755 "$root" "$root/init"
(cd "$root" && find . | cpio --quiet -o -H newc) >"$root.cpio"

"${machine[@]}" -accel tcg -smp 1 -m 4096 -icount shift=0,sleep=off -nodefaults -nic none -display none -serial stdio -no-reboot \
  -kernel "$linux"/boot/vmlinuz-* -initrd "$root.cpio" -append "console=$console quiet panic=-1 mitigations=off" </dev/null | tee "$root.log"
grep -q '^the command has ended with 0' "$root.log"
