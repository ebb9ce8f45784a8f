#!/usr/bin/env python3
"""Times loads on compute nodes without a disk, with an old kernel, or with a slow disk. See docs/benchmarks.md.

Needs root. HFCACHE_BIN is the hfcache to measure. For each kind of node, it starts a managed cache of three storage
nodes and some light members, in network namespaces of its own, and imports a model of eight shards. Then all members
load it at once, each with --ranks processes that share the shards and map every page. With --loads 2, they load it
again. With --pause, each member starts so many seconds after the one before.

disk   copies on this machine's disk
none   copies.size = 0
old    as disk, with HFCACHE_AS_ON_LINUX_5_10=1 (none-old: without a disk, too)
150    any number: copies on a disk that writes so many MB/s (needs the cgroup v1 controller blkio)
"""

import argparse
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

HFCACHE, NS, SHARDS, MIB = os.path.realpath(os.environ["HFCACHE_BIN"]), f"nb{os.getpid()}", 8, 1 << 20
STORAGE = ["n1", "n2", "n3"]
RANK = """
import mmap, sys
for shard in sys.argv[1:]:
    with open(shard, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped:
        for at in range(0, len(mapped), 1 << 20):
            assert mapped[at : at + 4] == (at >> 20).to_bytes(4, "little")
            mapped[at : at + (1 << 20) : 4096]
"""


def run(*command: object) -> str:
    return subprocess.run(
        list(map(str, command)), check=True, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    ).stdout.strip()


def on(node: str, *command: object) -> list[str]:
    return ["nsenter", f"--net=/run/netns/{NS}-{node}", "--", *map(str, command)]


def sent(nodes: list[str]) -> int:
    tables = (run(*on(node, "cat", "/proc/self/net/dev")) for node in nodes)
    return sum(int(line.split()[9]) for table in tables for line in table.splitlines() if "eth0" in line)


def peak_mib(process: subprocess.Popen) -> int:
    return int(Path(f"/proc/{process.pid}/status").read_text().split("VmHWM:")[1].split()[0]) >> 10


def make_model(cache: Path, mib: int) -> Path:
    repo, commit = cache / "models--bench--model", "1" * 40
    snapshot = repo / "snapshots" / commit
    for folder in (repo / "blobs", repo / "refs", snapshot):
        folder.mkdir(parents=True)
    for shard in range(SHARDS):
        data = b"".join(index.to_bytes(4, "little") + os.urandom(MIB - 4) for index in range(mib // SHARDS))
        digest = hashlib.sha256(data).hexdigest()
        (repo / "blobs" / digest).write_bytes(data)
        (snapshot / f"model-{shard}.safetensors").symlink_to(f"../../blobs/{digest}")
    (repo / "refs/main").write_text(commit)
    return snapshot.relative_to(cache)


def make_network(undo: ExitStack, nodes: list[str]) -> None:
    for node in ["sw", *nodes]:
        run("ip", "netns", "add", f"{NS}-{node}")
        undo.callback(run, "ip", "netns", "del", f"{NS}-{node}")
    run(*on("sw", "ip", "link", "add", "br0", "up", "type", "bridge"))
    for number, node in enumerate(nodes, 11):
        run(
            "ip", "-n", f"{NS}-{node}", "link", "add", "eth0", "type", "veth", "peer", "name", node, "netns", f"{NS}-sw"
        )
        run(*on("sw", "ip", "link", "set", node, "master", "br0", "up"))
        run(*on(node, "sh", "-c", f"ip addr add 10.77.0.{number}/24 dev eth0; ip link set eth0 up; ip link set lo up"))


def make_disk(undo: ExitStack, folder: Path, mib: int, speed: int) -> Path:
    image, disk = folder / "image", folder / "disk"
    run("mkfs.ext4", "-q", image, f"{mib * 3 // 2 + 512}M")
    run("mount", "--mkdir", "-o", "loop", image, disk)
    undo.callback(run, "umount", "-l", disk)
    device = run("mountpoint", "--fs-devno", disk)
    throttle, cache = Path("/sys/fs/cgroup/blkio/blkio.throttle.write_bps_device"), Path("/sys/class/bdi", device)
    for path, value, usual in [
        (throttle, f"{device} {speed * 10**6}", f"{device} 0"),
        (cache / "strict_limit", "1", "0"),
    ]:
        path.write_text(value)
        undo.callback(path.write_text, usual)
    (cache / "max_bytes").write_text(str(64 * MIB))
    undo.callback((cache / "max_ratio").write_text, "100")
    return disk


def stop(process: subprocess.Popen, mount: Path) -> None:
    process.terminate()
    try:
        process.wait(20)
    except subprocess.TimeoutExpired:
        process.kill()
    subprocess.run(["sh", "-c", 'umount -l "$0"; chattr -i "$0"', mount], stderr=subprocess.DEVNULL)


def measure(undo: ExitStack, top: Path, snapshot: Path, kind: str, args: argparse.Namespace) -> None:
    members, processes = [f"c{n}" for n in range(args.members)], {}
    root = top / kind
    undo.callback(shutil.rmtree, root, ignore_errors=True)
    make_network(undo, STORAGE + members)
    for number, node in enumerate(STORAGE + members, 11):
        data, mount, env = root / node / "data", root / node / "hf", dict(os.environ)
        mount.mkdir(parents=True)
        if node in STORAGE and args.storage_in_memory:
            run("mount", "--mkdir", "-t", "tmpfs", "-o", "mode=700", "storage", data)
            undo.callback(run, "umount", "-l", data)
        how = (
            ["init"]
            if node == "n1"
            else ["join", run(*on("n1", HFCACHE, "token", "create", "--data", root / "n1/data"))]
        )
        how += ["--light"] if node in members else []
        run(
            *on(
                node,
                HFCACHE,
                "node",
                *how,
                "--data",
                data,
                "--mount",
                mount,
                "--listen",
                f"10.77.0.{number}:7946",
                "--no-run",
            )
        )
        if node in members and kind.isdigit():
            run(
                *on(
                    node,
                    HFCACHE,
                    "config",
                    "set",
                    f'copies.dirs=["{make_disk(undo, root / node, args.mib, int(kind))}"]',
                    "--data",
                    data,
                )
            )
        if node in members and kind.startswith("none"):
            run(*on(node, HFCACHE, "config", "set", "copies.size=0", "--data", data))
        if node in members and kind.endswith("old"):
            env["HFCACHE_AS_ON_LINUX_5_10"] = "1"
        processes[node] = subprocess.Popen(
            on(node, HFCACHE, "node", "run", "--data", data),
            env=env,
            stderr=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
        )
        undo.callback(stop, processes[node], mount)
        run("timeout", 60, "sh", "-c", 'until test -d "$0"/hub; do sleep 0.2; done', mount)
    time.sleep(5)
    run(*on("n1", HFCACHE, "import", top / "source", "--complete", "--public", "--cache", root / "n1/hf/hub"))
    for node in STORAGE + members if args.mbit else []:
        for where, device in (node, "eth0"), ("sw", node):
            run(
                *on(where, *f"tc qdisc add dev {device} root tbf rate {args.mbit}mbit burst 256kb latency 50ms".split())
            )
    os.sync()
    for load in range(args.loads):
        before, start, ranks = sent(STORAGE), time.perf_counter(), []
        for node in members:
            time.sleep(args.pause if ranks else 0)
            shards = sorted((root / node / "hf/hub" / snapshot).glob("*.safetensors"))
            assert len(shards) == SHARDS
            ranks += [
                subprocess.Popen([sys.executable, "-S", "-c", RANK, *shards[rank :: args.ranks]])
                for rank in range(args.ranks)
            ]
        assert [rank.wait(600) for rank in ranks] == [0] * len(ranks), "a rank has failed"
        took, size = time.perf_counter() - start, args.mib * MIB
        limit = f"{took / (size * 8 / args.mbit / 1e6):.2f}" if args.mbit else ""
        peak = max(peak_mib(processes[node]) for node in members)
        print(
            f"| {kind} | {load + 1} | {took:.2f} | {limit} | {(sent(STORAGE) - before) / size:.2f} | {peak} |",
            flush=True,
        )
        time.sleep(3)


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("kinds", nargs="+")
    for name, default in dict(members=8, mib=256, mbit=0, ranks=1, loads=1, pause=0).items():
        options.add_argument("--" + name, type=int, default=default)
    options.add_argument("--storage-in-memory", action="store_true", help="leave this machine's disk to the members")
    args = options.parse_args()
    with tempfile.TemporaryDirectory() as top:
        snapshot = make_model(Path(top, "source"), args.mib)
        print(
            "| kind | load | seconds | times size ÷ link | storage nodes sent, times the model | peak MiB |\n"
            "|---|---|---|---|---|---|"
        )
        for kind in args.kinds:
            with ExitStack() as undo:
                measure(undo, Path(top), snapshot, kind, args)


if __name__ == "__main__":
    main()
