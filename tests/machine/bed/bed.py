"""Three storage nodes and a compute node on one switch, and the machine of their administrator, which is this one."""

import json
import os
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from clock import Clock
from jobs import MODEL, add_model
from machine import HERE, SWITCH, Machine
from waiting import HANGS_AFTER, run

REPOSITORY = HERE.parents[2]
# Only 6.12 has FUSE passthrough.
KERNELS = {"node1": "6.1", "node2": "6.12", "node3": "6.1", "gpu": "6.12"}
SSH_CONFIG = """\
IdentityFile {image}/key
IdentitiesOnly yes
IdentityAgent none
BatchMode yes
StrictHostKeyChecking no
UserKnownHostsFile /dev/null
LogLevel error
User root
# A login takes seconds, so all commands share one.
ControlMaster auto
ControlPersist yes
ControlPath {work}/%n-%r
KexAlgorithms curve25519-sha256
"""
INVENTORY = """\
[hfcache]
node[1:3] hfcache_disks='["/data"]'
gpu hfcache_light=true
[hfcache:vars]
hfcache_binary={binary}
hfcache_managed=true
hfcache_nightly_backup=/var/backups/cache
hfcache_nightly_import=["/srv/tree --in-place"]
"""


def each(machines, action):
    """Does something on several machines at the same time."""
    with ThreadPoolExecutor() as pool:
        return list(pool.map(action, machines))


def boot(*machines):
    each(machines, Machine.power_on)
    each(machines, Machine.wait_for_boot)


def manual(page, words):
    """The first block of commands on a page of the manual that has these words."""
    blocks = (REPOSITORY / "docs" / page).read_text().split("\n```")[1::2]
    return next(block.split("\n", 1)[1] for block in blocks if block.startswith("sh") and words in block)


class Bed:
    def __init__(self, work, image, packages):
        self.work, self.image, self.packages = work, image, packages
        self.release = packages / "unpacked"
        run("ip", "link", "set", "lo", "up")
        run("ip", "link", "add", SWITCH, "up", "address", "52:54:00:00:00:fe", "type", "bridge")
        run("ip", "address", "add", "10.0.0.254/24", "dev", SWITCH)
        (work / "ssh").write_text(SSH_CONFIG.format(image=image, work=work))
        self.clock = clock = Clock(work)
        self.machines = [Machine(name, n, KERNELS[name], work, image, clock) for n, name in enumerate(KERNELS, 1)]
        self.node1, self.node2, self.node3, self.gpu = self.machines
        self.storage = self.machines[:3]

    def start_bare(self):
        """Boots machines that have never seen hfcache."""
        each(self.machines, Machine.new_disks)
        boot(*self.machines)
        self.copy_job()

    def copy_job(self):
        script = "cat >/usr/local/bin/job; chmod 755 /usr/local/bin/job; sync"
        each(self.machines, lambda machine: machine.sh(script, input=(HERE / "job.py").read_text()))

    def start_installed(self, release=None):
        """Boots a cluster that the role of a release has installed, with one model. Its disks are kept for later."""
        release = release or self.release
        saved = release.with_name(f"cluster-of-{self.image.name}")
        if saved.exists():
            each(self.machines, lambda machine: machine.load_disks(saved))
            boot(*self.machines)
            self.copy_job()
        else:
            self.start_bare()
            self.play("site.yml", release=release)
            self.wait_until_healthy()
            add_model(self.node1, MODEL)
            self.save(saved)
        self.wait_until_healthy()

    def save(self, folder):
        """Saves what all disks would have after a power cut at one moment."""
        unfinished = folder.with_name(f"unfinished-{self.work.name}")
        unfinished.mkdir()
        each(self.machines, lambda machine: machine.sh("sync"))
        with ExitStack() as stack:
            for machine in self.machines:
                for disk in machine.disks:
                    stack.enter_context(disk.flushing)
            each(self.machines, lambda machine: machine.save_disks(unfinished))
        unfinished.rename(folder)

    def play(self, playbook, *options, release=None):
        release = release or self.release
        (self.work / "hosts").write_text(INVENTORY.format(binary=release / "bin/hfcache"))
        settings = {
            "ANSIBLE_HOME": str(self.work / "ansible"),
            "ANSIBLE_PYTHON_INTERPRETER": "/usr/bin/python3",
            "ANSIBLE_SSH_ARGS": f"-F {self.work}/ssh",
            "ANSIBLE_TIMEOUT": str(HANGS_AFTER),
            "LC_ALL": "C.UTF-8",
        }
        command = ["ansible-playbook", "-i", self.work / "hosts", release / "ansible/playbooks" / playbook, *options]
        log, start = self.work / "ansible.log", time.monotonic()
        with log.open("w") as output:
            done = subprocess.run(
                command, env=os.environ | settings, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        assert done.returncode == 0, log.read_text()[-4000:]
        print(f"  {playbook} took {time.monotonic() - start:.0f} s")

    def wait_until_healthy(self, machines=None):
        """Waits until each machine says so, and has a mount that works."""
        for machine in machines or self.machines:
            machine.wait_until("hfcache status --data /var/lib/hfcache --wait 1m && test -d /hf/hub")

    def status(self):
        return json.loads(self.node1.sh("hfcache status --json || true"))

    def keep_logs(self, folder):
        folder.mkdir(parents=True, exist_ok=True)
        for machine in self.machines:
            shutil.copy(machine.console, folder / f"{machine.name}-console.log")
            if machine.qemu:
                with Path(folder, f"{machine.name}-journal.log").open("w") as log:
                    command = machine.command("journalctl --output short-precise")
                    subprocess.run(["timeout", "120", *command], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
