"""One emulated machine, with its disks, its network port and the switches on its case."""

import json
import shlex
import socket
import subprocess
from pathlib import Path

from disk import Disk
from waiting import HANGS_AFTER, eventually, run

HERE = Path(__file__).resolve().parent
SWITCH = "switch"
# They are /dev/vda, /dev/vdb and /dev/vdc. The second is mounted at /data, and the third has no file system.
DISKS = ["system", "data", "spare"]


def copy_disk(source, target):
    run("cp", "--sparse=always", source, target)


class Machine:
    def __init__(self, name, number, kernel, work, image, clock):
        self.name, self.number, self.kernel, self.image, self.clock = name, number, kernel, image, clock
        self.dir = work / name
        self.dir.mkdir()
        self.console = self.dir / "console.log"
        self.ssh = ["ssh", "-F", str(work / "ssh")]
        self.qemu = None
        with (work / "ssh").open("a") as config:
            config.write(f"Host {name}\n  HostName 10.0.0.{number}\n")
        run("ip", "tuntap", "add", name, "mode", "tap")
        run("ip", "link", "set", name, "master", SWITCH, "up")

    def new_disks(self):
        copy_disk(self.image / "system", self.dir / "system")
        run("mke2fs", "-qF", "-t", "ext4", "-E", "lazy_itable_init=0", self.dir / "data", "8G")
        (self.dir / "spare").write_bytes(bytes(1 << 20))

    def save_disks(self, folder):
        for disk in DISKS:
            copy_disk(self.dir / disk, folder / f"{self.name}-{disk}")

    def load_disks(self, folder):
        assert self.qemu is None
        for disk in DISKS:
            copy_disk(folder / f"{self.name}-{disk}", self.dir / disk)

    def power_on(self):
        assert self.qemu is None
        self.disks = [Disk(self.dir / disk) for disk in DISKS]
        ours, monitor = socket.socketpair()
        sockets = [monitor, *(disk.theirs for disk in self.disks)]
        # The kernel's checks of timers and its self-tests take long, or fail on a busy machine.
        options = "loglevel=4 no_timer_check cryptomgr.notests init_on_alloc=0 audit=0 norandmaps systemd.log_color=0"
        # The processor's own counter does not slow down with the clock.
        options += " tsc=unstable clocksource=acpi_pm"
        options += f" systemd.hostname={self.name} systemd.machine_id={self.number:032}"
        command = ["env", f"LD_PRELOAD={self.clock.library}", HERE.parent / "emulate.sh", self.kernel, options]
        command += ["-m", "1536", "-device", "virtio-rng-pci"]
        command += ["-initrd", self.image / f"initramfs-{self.kernel}", *self.clock.options()]
        command += ["-netdev", f"tap,id=net,ifname={self.name},script=no,downscript=no"]
        command += ["-device", f"virtio-net-pci,netdev=net,romfile=,mac=52:54:00:00:00:0{self.number}"]
        command += ["-chardev", f"socket,id=monitor,fd={monitor.fileno()}", "-mon", "monitor,mode=control"]
        command += [option for disk in self.disks for option in disk.options()]
        with self.console.open("a") as log:
            inherited = [end.fileno() for end in sockets]
            self.qemu = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, pass_fds=inherited)
        for end in sockets:
            end.close()
        with ours:
            self.control = ours.makefile("rw")
        self.monitor("qmp_capabilities")

    def monitor(self, command):
        """Gives a command to QEMU, such as stop, cont or system_wakeup."""
        print(json.dumps({"execute": command}), file=self.control, flush=True)
        for answer in map(json.loads, self.control):
            assert "error" not in answer, answer
            if "return" in answer:
                return answer["return"]
        raise AssertionError(f"QEMU has ended: {self.console.read_text()[-2000:]}")

    def wait_for_login(self):
        def answers():
            assert self.qemu.poll() is None, f"{self.name} is off: {self.console.read_text()[-2000:]}"
            return self.succeeds("true")

        eventually(f"{self.name} lets root in", answers)

    def wait_for_boot(self):
        self.wait_for_login()
        self.sh("systemctl is-system-running --wait || systemctl is-active multi-user.target")

    def cut_power(self):
        self.qemu.kill()
        self.qemu.wait()
        self.qemu = None
        self.control.close()
        for disk in self.disks:
            disk.thread.join()
        for user in ["root", "alice"]:
            subprocess.run([*self.ssh, "-l", user, "-O", "exit", self.name], capture_output=True)

    def shut_down(self):
        # The connection may end before the answer comes.
        self.succeeds("systemctl --no-block poweroff")
        self.qemu.wait(HANGS_AFTER)
        self.cut_power()

    def reboot(self):
        self.shut_down()
        self.power_on()
        self.wait_for_boot()

    def set_clock(self):
        """Does what NTP would do after a pause."""
        self.sh(f"date --set @{self.clock.now()}")

    def command(self, script, user="root"):
        return [*self.ssh, "-l", user, self.name, f"set -e\n{script}"]

    def sh(self, script, user="root", **options):
        """Runs commands that must succeed, and returns their output."""
        return run(*self.command(script, user), **options)

    def succeeds(self, script):
        done = subprocess.run(self.command(script), stdin=subprocess.DEVNULL, capture_output=True, timeout=HANGS_AFTER)
        return done.returncode == 0

    def wait_until(self, script):
        self.sh(f"until {script}; do sleep 1; done")

    def put(self, path, folder):
        """Copies a file or a directory into a folder of the machine."""
        with subprocess.Popen(["tar", "-c", "-C", path.parent, path.name], stdout=subprocess.PIPE) as tar:
            self.sh(f"mkdir -p {folder}; tar -x --touch --no-same-owner -C {folder}", stdin=tar.stdout)
        assert tar.returncode == 0

    def write(self, path, text):
        self.sh(f"mkdir -p {Path(path).parent}; printf %s {shlex.quote(text)} >{path}")

    def unit(self, unit, key):
        return self.sh(f"systemctl show {unit} -P {key}")
