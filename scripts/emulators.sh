# Functions that unpack kernels and QEMU below target/tools. They are not installed, because they would replace what the machine has.
# Source setup.sh first.
# shellcheck shell=bash

debian_mirror() { apt-get indextargets --format "\$(REPO_URI)" 'Origin: Debian' 'Label: Debian' | sed -n 1p; }

# unpack RELEASE ARCHITECTURE DIR PATTERN...: unpacks packages of a Debian release into DIR, unless it exists. Of the packages that
# match a pattern, it takes the newest.
unpack() (
  release=$1 architecture=$2 dir=$3
  shift 3
  [[ ! -d $dir ]] || return 0
  downloads=$(mktemp -d)
  trap 'rm -rf "$downloads"' EXIT
  cd "$downloads" && mkdir -p lists/partial cache || exit
  echo "deb $(debian_mirror) $release main" >sources.list
  own=(-o "Dir::Etc::sourcelist=$downloads/sources.list" -o Dir::Etc::sourceparts=- -o "Dir::State::lists=$downloads/lists"
    -o "Dir::Cache=$downloads/cache" -o Dir::State::status=/dev/null -o APT::Sandbox::User=root
    -o "APT::Architecture=$architecture" -o "APT::Architectures=$architecture")
  apt-get "${own[@]}" -qq update || exit
  for pattern; do
    package=$(apt-cache "${own[@]}" pkgnames | grep -xE "$pattern" | sort -V | tail -1)
    apt-get "${own[@]}" -qq download "${package:?Debian $release has no $pattern}" || exit
  done
  for package in *.deb; do dpkg -x "$package" root || exit; done
  mkdir -p "${dir%/*}" && mv root "$dir"
)

# Unpacks a kernel, and prints its directory: 5.10, 6.1 or 6.12 for x86-64, or arm64, which is 6.12 with pages of 16 KiB.
kernel() {
  local dir=$TARGET/tools/linux-$1
  case $1 in
    5.10) unpack bullseye amd64 "$dir" 'linux-image-5\.10\.0-[0-9]+-cloud-amd64-unsigned' busybox-static ;;
    6.1) unpack bookworm amd64 "$dir" 'linux-image-6\.1\.0-[0-9]+-cloud-amd64-unsigned' busybox-static ;;
    6.12) unpack trixie amd64 "$dir" 'linux-image-6\.12\.[0-9]+\+deb13-cloud-amd64-unsigned' busybox-static ;;
    arm64) unpack trixie arm64 "$dir" 'linux-image-6\.12\..*-arm64-16k-unsigned' busybox-static ;;
    *) fail "There is no kernel '$1'. Choose 5.10, 6.1, 6.12 or arm64." ;;
  esac >&2 && echo "$dir"
}

# qemu KERNEL: unpacks a QEMU that can boot this kernel, and prints its directory.
qemu() {
  local dir=$TARGET/tools/emulators
  need_packages cpio kmod libaio1 libbpf1 libcapstone4 libfdt1 libfuse3-3 libglib2.0-0 libibverbs1 libjpeg62-turbo libnuma1 \
    libpixman-1-0 libpmem1 libpng16-16 librdmacm1 libsasl2-2 libslirp0 liburing2 libvdeplug2 xz-utils >&2
  if [[ $1 == 6.12 ]]; then
    # It panics under the QEMU of Debian 12.
    dir+=-backports
    unpack bookworm-backports amd64 "$dir" qemu-system-{x86,common,data} seabios
  else
    unpack bookworm amd64 "$dir" qemu-system-{x86,arm,common,data} seabios qemu-user-static
  fi >&2 && echo "$dir"
}

# initramfs KERNEL DIR: prints an archive of DIR, after adding BusyBox and the directories that every init needs.
initramfs() {
  local linux
  linux=$(kernel "$1") || return
  mkdir -p "$2"/{bin,dev,etc,proc,sys,tmp}
  find "$linux/" -path '*/bin/busybox' -exec cp {} "$2/bin" \;
  chmod 755 "$2" "$2/init"
  (cd "$2" && find . | cpio --quiet -o -H newc)
}
