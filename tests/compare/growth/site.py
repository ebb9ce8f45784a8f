"""A cluster of one storage node and one light member with a mock Hub, and what an operation costs there."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from .content import UPSTREAM, write_cache
from .hub import MockHub
from .jobs import ask
from .machine import Machine


class Site:
    def __init__(self, undo, axis, program, options, rows):
        self.axis, self.options, self.rows = axis, options, rows
        self.size, self.idle_rate = 0, {}
        self.top = Path(tempfile.mkdtemp(prefix="growth."))
        undo.callback(self.top.rmdir)
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8g,mode=755", "tmpfs", self.top], check=True)
        undo.callback(subprocess.run, ["umount", "-l", self.top])
        (self.top / "home").mkdir()
        program = self.install(program)
        self.store = Machine(self.top, "store", "10.9.0.1", program)
        undo.callback(self.store.destroy)
        self.light = Machine(self.top, "light", "10.9.0.2", program)
        undo.callback(self.light.destroy)
        self.connect()
        self.hub = MockHub()
        server = self.store.start(self.hub.serve)
        undo.callback(os.waitpid, server, 0)
        undo.callback(os.kill, server, signal.SIGKILL)
        self.start_nodes()

    def install(self, program):
        """Returns a path at which ordinary users can run a program, wherever it was built."""
        folder = Path(tempfile.mkdtemp(dir=self.top))
        folder.chmod(0o755)
        installed = folder / "hfcache"
        installed.touch()
        subprocess.run(["mount", "--bind", program, installed], check=True)
        return installed

    def connect(self):
        self.store.run(*f"ip link add eth0 type veth peer name eth0 netns {self.light.holder.pid}".split())
        for machine in self.store, self.light:
            script = f"ip link set lo up; ip link set eth0 up; ip address add {machine.address}/24 dev eth0"
            machine.run("sh", "-ec", script)

    def start_nodes(self):
        store, light = self.store, self.light
        listen = f"{store.address}:7946"
        store.cli("node", "init", "--name", "store", "--mount", store.mount, "--listen", listen, "--no-run")
        store.boot()
        token = max(store.cli("token", "create").split(), key=len)
        light.cli("node", "join", token, "--light", "--name", "light", "--mount", light.mount, "--no-run")
        light.boot()

    def gateway(self, is_on):
        self.light.stop()
        self.store.cli("config", "set", f'hub.upstream="{UPSTREAM if is_on else ""}"')
        self.store.restart()
        self.light.boot()
        # Nothing is evicted in the first seconds.
        time.sleep(12)

    def add(self, repo, age=0):
        """Imports a repository that was last used so many days ago."""
        source = Path(tempfile.mkdtemp(dir=self.top))
        source.chmod(0o755)
        write_cache(source, repo, age)
        self.store.cli("import", source, "--public")
        shutil.rmtree(source)

    def used(self):
        return json.loads(self.store.cli("du", self.store.hub, "--json"))[0]["bytes"]

    def fill(self, percent):
        """Sets the quota of the cache so that it is this full. None removes it."""
        limit = ["set", "--bytes", int(self.used() * 100 / percent)] if percent else ["clear"]
        self.store.cli("quota", *limit, self.store.hub)

    def counters(self):
        return {
            "node": self.store.node_ms(),
            "member": self.light.node_ms(),
            "command": self.store.commands_ms + self.light.commands_ms,
            "wire": self.light.wire_kb(),
            "hub": self.hub.requests.value,
            "seconds": time.monotonic(),
        }

    def spent(self, work, then=0, is_idle=False):
        """What some work and so many seconds after it cost. Unless `is_idle`, what idle nodes take is left out."""
        before = self.counters()
        work()
        time.sleep(then)
        cost = {name: value - before[name] for name, value in self.counters().items()}
        rate = {} if is_idle else self.idle_rate
        return {name: max(0, value - rate.get(name, 0) * cost["seconds"]) for name, value in cost.items()}

    def at(self, size):
        """Begins the measurements at a size."""
        self.size = size
        # This gives their records to the commits that root has written into the mount.
        self.store.cli("ls")
        time.sleep(8)
        cost = self.spent(lambda: time.sleep(4), is_idle=True)
        self.idle_rate = {name: cost[name] / cost["seconds"] for name in ("node", "member")}

    def wants(self, name):
        return re.search(self.options.only, name) and not re.search(self.options.skip, name)

    def measure(self, name, need, work, times=1, also=None, cold=False, then=0, is_idle=False):
        """Takes the cheapest of some runs.

        `also` is "wire" or "hub", for a second row. Requests to the Hub need never grow, except that backups ask
        about each commit once a month.
        `then` are seconds for the work that follows in the background.
        """
        if not self.wants(name):
            return
        costs = []
        for _ in range(times):
            if cold:
                self.light.restart()
                time.sleep(1)
            self.store.forget_peak()
            self.light.forget_peak()
            cost = self.spent(work, then, is_idle)
            cost["cpu"] = cost["node"] + cost["command"] + (cost["member"] if also == "wire" else 0)
            costs.append(
                cost | {"size": self.size, "peak": self.store.peak_mib(), "member_peak": self.light.peak_mib()}
            )
        cheapest = self.record(name, need, "cpu", costs)
        if also:
            self.record(name, 1 if also == "hub" and not name.startswith("backup") else need, also, costs)
        figures = " ".join(f"{key} {value:.0f}" for key, value in cheapest.items())
        print(f"  {self.axis} {self.size}: {name}: {figures}", file=sys.stderr, flush=True)

    def measure_inodes(self, name, need, work, count):
        """Does some work, even if its row is not wanted. A second row has the inodes that it adds to `count`."""
        before = count()
        if not self.wants(name):
            work()
            return
        self.measure(name, need, work)
        self.record(name, 1, "inodes", [{"size": self.size, "inodes": count() - before}])

    def record(self, name, need, unit, costs):
        """Adds the cheapest run to its row, and returns it."""
        row = next((row for row in self.rows if (row["name"], row["unit"]) == (name, unit)), None)
        if not row:
            row = {"axis": self.axis, "name": name, "unit": unit, "need": need, "costs": []}
            self.rows.append(row)
        row["costs"].append(min(costs, key=lambda cost: cost[unit]))
        return row["costs"][-1]

    def command(self, name, need, *arguments, times=2):
        self.measure(name, need, lambda: self.store.cli(*arguments), times)

    def job(self, name, need, work, *arguments, times=1):
        self.measure(name, need, lambda: self.store.job(work, *arguments), times)

    def page(self, name, need, path, times=3):
        self.job(name, need, ask, path, times=times)

    def member(self, name, need, work, *arguments, times=1, then=0):
        self.cold(name, need, lambda: self.light.job(work, *arguments), times, then)

    def cold(self, name, need, work, times, then=0):
        self.measure(f"{name} (member, cold)", need, work, times, "wire", cold=True, then=then)

    def idle(self, name, seconds):
        self.measure(name, 1, lambda: time.sleep(seconds), also="wire", is_idle=True)
