#!/usr/bin/env python3
"""Loads a model from hfcache and from a directory of the site, and says what limited each load.

The first node loads it alone, and then all other nodes load it together. Without --ssh, the nodes are those of the
current Slurm job. Each node needs python3 and hfcache in its PATH. You do not need root.

examples:
  salloc --nodes 9 --exclusive python3 measure-site.py org/model /lustre/models/model
  python3 measure-site.py org/model /lustre/models/model --ssh gpu1,gpu2,gpu3 --watch store1,store2
"""

# RHEL 8 has Python 3.6, which lacks the newer spellings that these rules ask for.
# ruff: noqa: UP006, UP021, UP022, UP035, UP045

import argparse
import contextlib
import fnmatch
import functools
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Dict, List, NamedTuple, Optional, Tuple

Json = Dict[str, Any]

# A resource counts as a limit if this share of it was in use.
FULL = 0.8
# A load is cold if this share of the model had to be fetched.
COLD = 0.95
# The kernel counts busy time in steps of 10 ms, so the counters say little about a load of fewer seconds.
SHORTEST = 0.3
# For half a minute, other nodes would get a model from the first reader instead of from the storage nodes.
PASSES_ON = 35
THREADS = 8
BUFFER = 8 << 20
# Nodes get this file on their standard input, so they need no shared directory.
AGENT = ["python3", "-c", "import json, sys; exec(json.loads(sys.stdin.readline()))", "--agent"]
# Tells replies from whatever a login prints.
REPLY = "measure-site reply: "


class Failure(Exception):
    """An error whose message is meant for the user."""


def run(command: List[str], advice: str, accepted: Tuple[int, ...] = (0,)) -> str:
    pipe = subprocess.PIPE
    try:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, timeout=120)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Failure(f"cannot run {command[0]}: {error}. {advice}") from None
    if done.returncode not in accepted or not done.stdout:
        said = (done.stderr or done.stdout).decode(errors="replace").strip()
        raise Failure(f"`{' '.join(command)}` failed: {said}\n{advice}")
    return done.stdout.decode(errors="replace")


# The counters of one machine.


def read(path: Path) -> str:
    """Returns nothing for a file that this machine lacks or hides."""
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""


def number(path: Path) -> float:
    found = re.match(r"[\d.]+", read(path))
    return float(found.group()) if found else 0


def links() -> Dict[str, List[float]]:
    """Returns the bytes that each link has received and sent, and the bytes per second that it can carry, or 0."""
    found = {}
    # RDMA bypasses the counters of network interfaces. Those of its ports count in units of four bytes.
    for port in Path("/sys/class/infiniband").glob("*/ports/*"):
        traffic = [4 * number(port / "counters" / name) for name in ("port_rcv_data", "port_xmit_data")]
        found[f"{port.parent.parent.name}:{port.name}"] = [*traffic, number(port / "rate") * 1e9 / 8]
    has_ports = bool(found)
    for link in Path("/sys/class/net").glob("*"):
        # Bonds, VLANs, bridges and IP over InfiniBand repeat the traffic of the links below them.
        is_repeated = any(link.glob("lower_*")) or (has_ports and read(link / "type") == "32")
        if link.name != "lo" and not is_repeated:
            traffic = [number(link / "statistics" / name) for name in ("rx_bytes", "tx_bytes")]
            found[link.name] = [*traffic, number(link / "speed") * 1e6 / 8]
    return found


@functools.lru_cache(maxsize=1)
def throttles() -> Dict[str, float]:
    """Returns the bytes per second that `tc` lets each throttled link send."""
    try:
        shown = run(["sh", "-c", "PATH=$PATH:/usr/sbin:/sbin tc qdisc show"], "")
    except Failure:
        return {}
    found = re.findall(r"^qdisc tbf \S+ dev (\S+) root .*?rate (\d+)([KMGT]?)bit", shown, re.MULTILINE)
    return {link: int(rate) * 1000 ** ["", "K", "M", "G", "T"].index(unit) / 8 for link, rate, unit in found}


def thread_times(pid: int) -> Dict[str, List[float]]:
    """Returns the seconds for which each thread has run, and for which it has waited for a core."""
    found = {}
    with contextlib.suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            fields = read(thread / "stat").rpartition(")")[2].split()
            if fields:
                running = (float(fields[11]) + float(fields[12])) / os.sysconf("SC_CLK_TCK")
                found[thread.name] = [running, float((read(thread / "schedstat") or "0 0").split()[1]) / 1e9]
    return found


def counters(node_pid: int) -> Json:
    ours = {f"cpu{core}" for core in os.sched_getaffinity(0)}
    lines = [line.split() for line in read(Path("/proc/stat")).splitlines()]
    cores = [[float(ticks) for ticks in line[1:9]] for line in lines if line[0] in ours]
    # Volumes and RAID arrays have no device, and repeat the traffic of their disks.
    disks = {disk.parent.name: read(disk.parent / "stat").split() for disk in Path("/sys/block").glob("*/device")}
    own = re.search(r"^read_bytes: (\d+)", read(Path("/proc/self/io")), re.MULTILINE)
    return {
        "time": time.monotonic(),
        "links": links(),
        # The bytes read, and the seconds with a request in flight.
        "disks": {name: [float(stat[2]) * 512, float(stat[9]) / 1000] for name, stat in disks.items() if stat},
        "own_reads": int(own.group(1)) if own else 0,
        "ticks": sum(sum(core) for core in cores),
        "idle_ticks": sum(core[3] + core[4] for core in cores),
        "the script": thread_times(os.getpid()),
        "hfcache": thread_times(node_pid),
    }


def usage(before: Json, after: Json, size: int) -> Json:
    """Says what a machine has moved between two readings, and how full each of its resources was."""
    seconds = after["time"] - before["time"]

    def growth(group: str, field: int) -> Dict[str, float]:
        return {key: now[field] - before[group].get(key, now)[field] for key, now in after[group].items()}

    used: List[Tuple[str, float, str]] = []
    received, sent, disk_reads = growth("links", 0), growth("links", 1), growth("disks", 0)
    throttled = throttles()
    for link, (_, _, speed) in after["links"].items():
        for verb, moved, rate in ("received", received[link], speed), ("sent", sent[link], throttled.get(link, speed)):
            if rate and moved >= size / 100:
                used.append(("network", moved / seconds / rate, f"{link} {verb} at {{}} of {rate * 8e-6:g} Mbit/s"))
    demand = 0.0
    for program in "the script", "hfcache":
        running = growth(program, 0).values()
        demand += sum(running) + sum(growth(program, 1).values())
        used.append(("processor", max(running, default=0) / seconds, f"a thread of {program} was {{}} busy"))
    # Cores that other programs keep busy are no limit for a load that hardly asks for one.
    if demand >= FULL * seconds:
        idle = (after["idle_ticks"] - before["idle_ticks"]) / max(after["ticks"] - before["ticks"], 1)
        used.append(("processor", 1 - idle, "the cores were {} busy"))
    # A disk that only writes, for example a local copy, does not hold up a load.
    for disk, busy in growth("disks", 1).items():
        if disk_reads[disk] >= size / 100:
            used.append(("disk", busy / seconds, f"{disk} was {{}} busy"))
    return {
        "seconds": seconds,
        "received_bytes": int(sum(received.values())),
        "sent_bytes": int(sum(sent.values())),
        "disk_bytes": int(sum(disk_reads.values())),
        "resources": [
            {"kind": kind, "used": round(share, 3), "text": text.format(f"{min(share, 1):.0%}")}
            for kind, share, text in used
        ],
    }


# What runs on each node.


def hfcache(*arguments: str) -> Any:
    if arguments[0] == "status":
        advice, accepted = "Check that hfcache is in the PATH there, and run `hfcache doctor`.", (0, 1)
        status = json.loads(run(["hfcache", *arguments, "--json"], advice, accepted))
        if "error" in status:
            raise Failure(f"`hfcache status` failed: {status['error']}")
        return status
    return json.loads(run(["hfcache", *arguments, "--json"], "`hfcache ls` lists the models in the cache."))


def own_facts(status: Json) -> Json:
    node = status["light"] or next(node for node in status["nodes"] if node["id"] == status["node"])
    return dict(node["facts"])


def fail(error: OSError) -> None:
    raise error


def read_file(path: str) -> int:
    total = 0
    with open(path, "rb", buffering=0) as file:
        buffer = bytearray(min(BUFFER, os.fstat(file.fileno()).st_size + 1))
        for count in iter(lambda: file.readinto(buffer), 0):
            total += count
    return total


class Agent:
    """Each method answers the request of the same name."""

    def __init__(self) -> None:
        self.paths: Dict[str, List[str]] = {}
        self.pid = 0
        self.size = 0
        self.before: Json = {}

    def hello(self) -> None:
        throttles()
        # A file server has no hfcache.
        with contextlib.suppress(Failure):
            self.pid = own_facts(hfcache("status"))["pid"]

    def find(self, model: str, directory: str, patterns: List[str]) -> Json:
        """Returns the ID of this node, and the sizes of the files in both sources."""
        status = hfcache("status")
        repo = hfcache("ls", model if "@" in model else f"{model}@main")[0]
        revision = repo["revisions"][0]
        folder = ("models/" if repo["kind"] == "models" else "") + repo["repo"]
        snapshot = Path(status["mount"]["path"], "hub", folder.replace("/", "--"), "snapshots", revision["commit"])
        if not os.path.isdir(directory):
            raise Failure(f"{directory} is not a directory that you can read. Name one that all nodes have.")
        walk = os.walk(directory, onerror=fail, followlinks=True)
        theirs = [os.path.relpath(os.path.join(parent, name), directory) for parent, _, names in walk for name in names]
        ours = [file["path"] for file in revision["files"]]
        found = {"id": status["node"]}
        for source, root, names in ("directory", Path(directory), theirs), ("hfcache", snapshot, ours):
            visible = sorted(name for name in names if "/." not in f"/{name}")
            chosen = [name for name in visible if any(fnmatch.fnmatch(name, pattern) for pattern in patterns)]
            self.paths[source] = [str(root / name) for name in chosen]
            found[source] = {name: (root / name).stat().st_size for name in chosen}
        return found

    def copies(self, model: str) -> Any:
        return hfcache("ls", model, "--copies")[0]["copies"]

    def drop(self, source: str) -> None:
        """Removes the files from the page cache of this machine."""
        for path in self.paths[source]:
            with open(path, "rb", buffering=0) as file:
                # The kernel keeps pages that it has not written yet.
                with contextlib.suppress(OSError):
                    os.fdatasync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def fetched(self) -> List[int]:
        """Returns what hfcache has fetched for readers: from other nodes, and from the shards on this one."""
        totals = own_facts(hfcache("status"))["counters"]
        return [totals[f"hfcache_read_from_{place}_bytes_total"] for place in ("nodes", "disk")]

    def begin(self, size: int) -> None:
        self.size, self.before = size, counters(self.pid)

    def end(self) -> Json:
        return usage(self.before, counters(self.pid), self.size)

    def load(self, source: str, size: int) -> Json:
        with ThreadPoolExecutor(THREADS) as pool:
            # Only threads that exist at both readings are counted, so all of them start here.
            together = threading.Barrier(THREADS)
            list(pool.map(lambda _: together.wait(), range(THREADS)))
            before = counters(self.pid)
            start = time.monotonic()
            total = sum(pool.map(read_file, self.paths[source]))
            before["time"], end = start, time.monotonic()
            after = dict(counters(self.pid), time=end)
        if total != size:
            raise Failure(f"{total} bytes came from {source} instead of {size}. Try again when no file changes.")
        return dict(usage(before, after, size), own_disk_bytes=after["own_reads"] - before["own_reads"])


def serve() -> None:
    agent = Agent()
    for line in sys.stdin:
        name, arguments, timeout = json.loads(line)
        # Ends this process if it hangs, because ssh would leave it behind.
        signal.alarm(timeout + 5)
        try:
            reply = {"result": getattr(agent, name)(*arguments)}
        except Failure as error:
            reply = {"error": str(error)}
        except OSError as error:
            reply = {"error": f"{error}. Check that you can read the model on this node."}
        signal.alarm(0)
        print(REPLY + json.dumps(reply), flush=True)


# What runs where the user has started the script.


class Node:
    def __init__(self, name: str, uses_ssh: bool, timeout: int) -> None:
        self.name, self.timeout = name, timeout
        if uses_ssh:
            launcher = ["ssh", "-T", "-o", "BatchMode=yes", "--", name]
            command = [*launcher, " ".join(shlex.quote(word) for word in AGENT)]
            self.check = f"ssh {name} python3 --version"
        else:
            launcher = ["srun", "--nodes=1", "--ntasks=1", "--ntasks-per-node=1", f"--nodelist={name}"]
            command = [*launcher, "--cpu-bind=none", *AGENT]
            self.check = f"srun -N1 -w {name} python3 --version"
        self.unsent = json.dumps(Path(__file__).read_text(encoding="utf-8")) + "\n"
        self.reply: Optional[Json] = None
        # Older versions of Slurm would refuse --overlap, but they ignore the variable.
        environment = dict(os.environ, SLURM_OVERLAP="1")
        try:
            self.process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=environment
            )
        except OSError as error:
            raise Failure(f"cannot start {command[0]} for {name}: {error}. Check PATH and `ulimit -n`.") from None

    def exchange(self, request: str) -> None:
        assert self.process.stdin and self.process.stdout
        # If the process has ended, its output says why.
        with contextlib.suppress(BrokenPipeError):
            self.process.stdin.write((self.unsent + request + "\n").encode())
            self.process.stdin.flush()
        self.unsent = ""
        said = []
        for line in self.process.stdout:
            other, is_reply, reply = line.decode(errors="replace").partition(REPLY)
            if is_reply:
                self.reply = json.loads(reply)
                return
            said.append(other)
        self.reply = {"error": f"the connection ended.\n{''.join(said[-5:])}Check that `{self.check}` works."}


def ask(nodes: List[Node], name: str, *arguments: Any) -> List[Any]:
    """Sends a request to all these nodes at once, and returns their results."""
    threads = []
    for node in nodes:
        node.reply = None
        request = json.dumps([name, arguments, node.timeout])
        threads.append(threading.Thread(target=node.exchange, args=(request,), daemon=True))
        threads[-1].start()
    start = time.monotonic()
    results = []
    for node, thread in zip(nodes, threads):  # noqa: B905
        thread.join(max(start + node.timeout - time.monotonic(), 0))
        if node.reply is None:
            raise Failure(f"{node.name} has not answered within {node.timeout} s. Leave it out, or raise --timeout.")
        if "error" in node.reply:
            raise Failure(f"{node.name}: {node.reply['error']}")
        results.append(node.reply["result"])
    return results


def ask_by_name(nodes: List[Node], name: str, *arguments: Any) -> Json:
    return {nodes[index].name: result for index, result in enumerate(ask(nodes, name, *arguments))}


def stop(nodes: List[Node]) -> None:
    for node in nodes:
        if node.reply is None or "error" in node.reply:
            node.process.terminate()
        elif node.process.stdin:
            with contextlib.suppress(OSError):
                node.process.stdin.close()
    deadline = time.monotonic() + 10
    for node in nodes:
        try:
            node.process.wait(max(deadline - time.monotonic(), 0))
        except subprocess.TimeoutExpired:
            node.process.kill()


class Model(NamedTuple):
    name: str
    size: int
    # The IDs that hfcache has for the nodes, by their names.
    ids: Dict[str, int]


def find_model(nodes: List[Node], options: argparse.Namespace) -> Model:
    found = ask_by_name(nodes, "find", options.model, os.path.abspath(options.directory), options.include or ["*"])
    size = sum(found[nodes[0].name]["hfcache"].values())
    if not size:
        raise Failure(f"there is nothing to load. Compare --include with `hfcache ls {options.model}`.")
    for name, sources in found.items():
        ours, theirs = sources["hfcache"], sources["directory"]
        if sum(ours.values()) != size or sum(theirs.values()) != size:
            differing = sorted({file for file, _ in set(ours.items()) ^ set(theirs.items())})
            raise Failure(
                f"{name}: hfcache has {sum(ours.values())} bytes, but the directory has {sum(theirs.values())}. "
                f"Files that differ: {', '.join(differing[:5])}\n"
                "Choose files that both have, for example with --include '*.safetensors'."
            )
    return Model(options.model, size, {name: sources["id"] for name, sources in found.items()})


def limit(machines: Json) -> Tuple[str, str]:
    """Names the resource that was full, and the evidence."""
    resources = [(name, resource) for name, machine in machines.items() for resource in machine["resources"]]
    # In the order of certainty: a full link cannot carry more, but a busy disk may take more requests.
    for kind in "network", "processor", "disk":
        full = [(of["used"], f"{name}: {of['text']}") for name, of in resources if of["kind"] == kind]
        if full and max(full)[0] >= FULL:
            return kind, max(full)[1]
    return "unknown", f"nothing that was watched was {FULL:.0%} full"


def load(readers: List[Node], everybody: List[Node], source: str, model: Model) -> Json:
    """Returns a row of the table for a load that is not meant to be cold."""
    others = [node for node in everybody if node not in readers]
    ask(others, "begin", model.size)
    loads = ask_by_name(readers, "load", source, model.size)
    # A machine that has sent next to nothing was busy with something else.
    servers = {name: of for name, of in ask_by_name(others, "end").items() if of["sent_bytes"] >= model.size / 100}
    slowest = max(loads, key=lambda name: float(loads[name]["seconds"]))
    seconds = loads[slowest]["seconds"]
    kind, evidence = limit({slowest: loads[slowest], **servers})
    if seconds < SHORTEST:
        kind, evidence = "unknown", "the load was too short to tell"
    return {
        "source": source,
        "nodes": len(readers),
        "load": "again",
        "seconds": seconds,
        "bytes_per_second": int(model.size * len(readers) / seconds),
        "received_bytes": sum(of["received_bytes"] for of in loads.values()),
        "limit": kind,
        "evidence": evidence,
        "notes": [],
        "readers": loads,
        "servers": servers,
    }


def first_load(readers: List[Node], everybody: List[Node], source: str, model: Model) -> Json:
    """Makes a load as cold as a user can, and checks afterwards whether it was."""
    ask(readers, "drop", source)
    reasons: Dict[str, List[str]] = {}
    if source == "directory":
        row = load(readers, everybody, source, model)
        for name, of in row["readers"].items():
            if of["received_bytes"] + min(of["own_disk_bytes"], of["disk_bytes"]) < COLD * model.size:
                reason = (
                    "less than the model came from the network and the disks. The file system may have a cache of its "
                    "own, or a program may be using the files. Use nodes that have not read them."
                )
                reasons.setdefault(reason, []).append(name)
    else:
        copies = {copy["node"]: copy["bytes"] for copy in ask(readers[:1], "copies", model.name)[0]}
        before = ask_by_name(readers, "fetched")
        row = load(readers, everybody, source, model)
        for name, (from_nodes, from_shards) in ask_by_name(readers, "fetched").items():
            from_nodes, from_shards = from_nodes - before[name][0], from_shards - before[name][1]
            has_copy = copies.get(model.ids[name], 0) > (1 - COLD) * model.size
            if has_copy or from_nodes + from_shards < COLD * model.size:
                reason = (
                    "hfcache had some of the model there already. Use a model that these nodes have not loaded "
                    "(see `hfcache ls --copies`), or ask root to stop hfcache there and delete its local copies."
                )
            elif from_nodes + min(from_shards, row["readers"][name]["disk_bytes"]) < COLD * model.size:
                reason = "a storage node had its own part of the model in memory. Use compute nodes instead."
            else:
                continue
            reasons.setdefault(reason, []).append(name)
    notes = [f"The first load from {source} was not cold on {', '.join(on)}: {why}" for why, on in reasons.items()]
    return dict(row, load="not cold" if reasons else "cold", notes=notes)


def print_table(model: Model, rows: List[Json]) -> None:
    print(f"{model.name}, {model.size / 1e6:,.0f} MB\n")
    line = "{:<9}  {:>5}  {:<8}  {:>7}  {:>7}  {:>11}  {}"
    print(line.format("SOURCE", "NODES", "LOAD", "SECONDS", "MB/S", "RECEIVED MB", "LIMIT"))
    for row in rows:
        figures = (
            f"{row['seconds']:.2f}",
            f"{row['bytes_per_second'] / 1e6:,.0f}",
            f"{row['received_bytes'] / 1e6:,.0f}",
        )
        print(line.format(row["source"], row["nodes"], row["load"], *figures, f"{row['limit']} ({row['evidence']})"))
    for row in rows:
        for note in row["notes"]:
            print(f"\n{note}")


def hosts(text: str) -> List[str]:
    return list(dict.fromkeys(name for name in text.split(",") if name))


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("model", help="a model in hfcache: org/name, or org/name@REVISION")
    add("directory", help="a directory with the same files, at the same path on all nodes")
    add("--ssh", type=hosts, metavar="HOST,...", help="load on these nodes, through ssh")
    add("--watch", type=hosts, default=[], metavar="HOST,...", help="also read the counters of these servers, by ssh")
    add("--include", action="append", metavar="PATTERN", help="only load files that match; can be repeated")
    add("--timeout", type=int, default=900, metavar="SECONDS", help="time limit for each step (default: 900)")
    add("--json", action="store_true", help="print JSON")
    options = parser.parse_args()
    if not 0 < options.timeout <= 86400:
        parser.error("--timeout must be between 1 and 86400")
    if not options.ssh and (options.ssh is not None or "SLURM_JOB_NODELIST" not in os.environ):
        parser.error("name the nodes with --ssh, or run this in a Slurm job, for example with `salloc --nodes 3`")
    return options


def measure(options: argparse.Namespace, nodes: List[Node]) -> None:
    names = options.ssh or run(["scontrol", "show", "hostnames"], "Name the nodes with --ssh instead.").split()
    for name in dict.fromkeys(names + options.watch):
        nodes.append(Node(name, bool(options.ssh) or name not in names, options.timeout))
    readers = nodes[: len(names)]
    ask(nodes, "hello")
    model = find_model(readers, options)
    rows: List[Json] = []
    # hfcache comes last, so that a fault of the directory does not use up the only cold load of a node.
    for source in "directory", "hfcache":
        for group in filter(None, [readers[:1], readers[1:]]):
            if rows and rows[-1]["source"] == "hfcache" and rows[-2]["received_bytes"] >= model.size / 100:
                print(f"waiting {PASSES_ON} s until {names[0]} no longer passes the model on", file=sys.stderr)
                time.sleep(PASSES_ON)
            place = group[0].name if len(group) == 1 else f"{len(group)} nodes"
            print(f"loading from {source} on {place}", file=sys.stderr, flush=True)
            rows += [first_load(group, nodes, source, model), load(group, nodes, source, model)]
    if options.json:
        print(json.dumps({"model": model.name, "bytes": model.size, "rows": rows}, indent=2))
    else:
        print_table(model, rows)


def main() -> int:
    if sys.argv[1:] == ["--agent"]:
        serve()
        return 0
    options = parse_options()
    nodes: List[Node] = []
    try:
        measure(options, nodes)
    except Failure as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    finally:
        stop(nodes)
    return 0


if __name__ == "__main__":
    sys.exit(main())
