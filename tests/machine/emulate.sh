#!/usr/bin/env bash
# Becomes a QEMU that boots one of Debian's kernels, without KVM. The console is on standard output, and a reboot ends QEMU.
#
#     tests/machine/emulate.sh 5.10|6.1|6.12|arm64 KERNEL_OPTIONS QEMU_OPTION...
set -euo pipefail
. "$(dirname "$0")/../../scripts/setup.sh"
. scripts/emulators.sh

linux=$(kernel "$1")
emulator=$(qemu "$1")
if [[ $1 == arm64 ]]; then
  console=ttyAMA0
  machine=("$emulator/usr/bin/qemu-system-aarch64" -M virt -cpu neoverse-n1)
else
  console=ttyS0
  machine=("$emulator/usr/bin/qemu-system-x86_64" -L "$emulator/usr/share/qemu" -L "$emulator/usr/share/seabios" -cpu Westmere)
fi
exec "${machine[@]}" -accel tcg -smp 1 -nodefaults -nic none -display none -serial stdio -no-reboot \
  -kernel "$linux"/boot/vmlinuz-* -append "console=$console panic=-1 mitigations=off $2" "${@:3}"
