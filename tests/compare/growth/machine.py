"""A machine is a network namespace with one node."""

import ctypes
import os
import re
import signal
import subprocess
import tempfile
import time
from pathlib import Path

from .content import ALICE
from .jobs import ENDPOINT_PORT
from .processes import fork, require, wait_for

# Nodes look at all processes, and commands at all nodes in /run/hfcache. Everything ends with the parent.
UNSHARE = ["setpriv", "--pdeathsig", "KILL", "unshare", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
MNT_DETACH = 2
LIBC = ctypes.CDLL(None)


def hide_other_nodes():
    """For a process that `UNSHARE` has started. It changes only the mounts of its own namespace."""
    require(os.getpid() == 1, "this process has no namespaces of its own")
    os.makedirs("/run/hfcache", exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run/hfcache"], check=True)
    # Copies of the mounts of other nodes would keep those in use.
    for line in reversed(Path("/proc/self/mounts").read_text().splitlines()):
        _, point, kind, *_ = line.split()
        if kind == "fuse.hfcache":
            LIBC.umount2(point.encode(), MNT_DETACH)


def milliseconds(usage):
    return (usage.ru_utime + usage.ru_stime) * 1e3


class Machine:
    def __init__(self, top, name, address, program):
        self.top, self.name, self.address, self.program = top, name, address, program
        self.data, self.mount, self.log = top / name, top / f"{name}-hf", top / f"{name}.log"
        self.hub = self.mount / "hub"
        self.view = self.hub / f".uid-{ALICE}"
        # The process of the node, and the CPU time of those before it and of commands.
        self.node, self.earlier_nodes_ms, self.commands_ms = None, 0.0, 0.0
        self.mount.mkdir()
        self.holder = subprocess.Popen(["unshare", "--net", "sleep", "86400"])
        self.net = f"/proc/{self.holder.pid}/ns/net"
        wait_for(lambda: os.readlink(self.net) != os.readlink("/proc/self/ns/net"), "a namespace")

    def start(self, work, *arguments, uid=0):
        """Runs a function in a child process on this machine. Returns its ID."""

        def enter_and_work():
            require(LIBC.setns(os.open(self.net, os.O_RDONLY), 0) == 0, "setns")
            os.setgroups([])
            os.setgid(uid)
            os.setuid(uid)
            os.chdir(self.top)
            work(*arguments)

        return fork(enter_and_work)

    def execute(self, command, output, uid=0, env=None):
        def become_command():
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
            usual = {"PATH": os.environ["PATH"], "HOME": str(self.top / "home")}
            os.execvpe(command[0], list(map(str, command)), (env or {}) | usual)

        return self.start(become_command, uid=uid)

    def job(self, work, *arguments, uid=ALICE):
        """Runs a function. Its CPU time does not count."""
        _, status = os.waitpid(self.start(work, *arguments, uid=uid), 0)
        require(status == 0, f"a job on {self.name} has failed")

    def run(self, *command, uid=0, env=None):
        """Runs a command, and returns its output. Its CPU time counts."""
        with tempfile.TemporaryFile("w+", dir=self.top) as output:
            _, status, usage = os.wait4(self.execute(command, output, uid, env), 0)
            self.commands_ms += milliseconds(usage)
            output.seek(0)
            text = output.read()
        require(status == 0, f"{' '.join(map(str, command))}: {text[-400:]}")
        return text

    def cli(self, *arguments):
        return self.run(self.program, *arguments, "--data", self.data)

    def env(self, uid=ALICE):
        self.run(self.program, "env", "--mount", self.mount, uid=uid)

    def node_ms(self):
        """The CPU time of all its nodes and their children so far."""
        if not self.node:
            return self.earlier_nodes_ms
        fields = Path(f"/proc/{self.node}/stat").read_text().rpartition(")")[2].split()
        children = (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")
        # This is what clock_getcpuclockid returns. It is finer than the ticks in that file.
        own = time.clock_gettime(~self.node << 3 | 2)
        return self.earlier_nodes_ms + (own + children) * 1e3

    def peak_mib(self):
        return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{self.node}/status").read_text())[1]) / 1024

    def forget_peak(self):
        Path(f"/proc/{self.node}/clear_refs").write_text("5")

    def wire_kb(self):
        fields = re.search(r"eth0:(.*)", Path(f"/proc/{self.holder.pid}/net/dev").read_text())[1].split()
        return (int(fields[0]) + int(fields[8])) / 1e3

    def is_up(self):
        listening = f":{ENDPOINT_PORT:04X} 00000000:0000 0A"
        return listening in Path(f"/proc/{self.holder.pid}/net/tcp").read_text() and self.hub.is_dir()

    def boot(self):
        with self.log.open("a") as log:
            self.node = self.execute([self.program, "node", "run", "--data", self.data], log)
        wait_for(self.is_up, f"the start of {self.name}", 120)

    def stop(self, how=signal.SIGTERM):
        if self.node:
            os.kill(self.node, how)
            self.earlier_nodes_ms += milliseconds(os.wait4(self.node, 0)[2])
            self.node = None

    def restart(self):
        self.stop()
        self.boot()

    def destroy(self):
        self.stop(signal.SIGKILL)
        for command in ["umount", "-cl"], ["chattr", "-i"]:
            subprocess.run([*command, self.mount], stderr=subprocess.DEVNULL)
        self.holder.kill()
        self.holder.wait()
