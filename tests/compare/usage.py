#!/usr/bin/env python3
"""Measures what the record of use costs. See docs/benchmarks.md.

Needs root. HFCACHE_BIN is the hfcache to measure, and --baseline one without the record. Each runs one node with a
managed cache. New processes load a cached model from both in turn. Then the first gets a year of jobs to report on.
"""

import argparse
import datetime
import json
import os
import random
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from nodes import HFCACHE, RANK, make_model, run, stop

DAYS, MODELS, USERS = 360, 2_000, 500


class Node:
    def __init__(self, undo: ExitStack, program: str, top: Path, address: str) -> None:
        self.program, self.data, self.mount = program, top / "data", top / "hf"
        self.mount.mkdir(parents=True)
        self.call("node", "init", "--mount", self.mount, "--listen", f"{address}:7946", "--no-run")
        self.call("config", "set", f"hub.listen={address}:8610", "copies.keep_free=0")
        self.process = subprocess.Popen([program, "node", "run", "--data", self.data], stderr=subprocess.DEVNULL)
        undo.callback(stop, self.process, self.mount)
        while not (self.mount / "hub/.managed").exists():
            time.sleep(0.2)

    def call(self, *words: object) -> str:
        return run(self.program, *words, "--data", self.data)

    def cpu(self) -> float:
        """Seconds of the node and of all commands that have ended."""
        ticks = Path(f"/proc/{self.process.pid}/stat").read_text().split(")")[1].split()[11:13]
        return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK") + sum(os.times()[2:4])


def number(value: int) -> bytes:
    if value < 251:
        return bytes([value])
    return struct.pack("<BH", 251, value) if value < 1 << 16 else struct.pack("<BQ", 253, value)


def text(value: str) -> bytes:
    return number(len(value)) + value.encode()


def sheet(dice: random.Random, day: int, jobs: range) -> bytes:
    """As docs/formats/cache.md says. Each job loads one model, by Zipf's law."""
    models = dice.choices(range(MODELS), [1 / rank for rank in range(1, MODELS + 1)], k=len(jobs))
    places = {model: place for place, model in enumerate(dict.fromkeys(models))}
    loaded = [
        text(f"models--org--m{model}") + text(f"org/m{model}@main") + text(f"{model:040}") + b"\1" + text("mit") + b"\0"
        for model in places
    ]
    rows = [
        number(1_000 + dice.randrange(USERS))
        + text(str(job))
        + number(places[model])
        + struct.pack("<BI", 252, day * 86_400 + dice.randrange(86_000))
        + number(dice.randrange(300))
        + number((model + 5) << 30)
        + b"\0\0"
        for job, model in zip(jobs, models, strict=True)
    ]
    return b"".join([b"\x0d", number(len(loaded)), *loaded, number(len(rows)), *rows])


def time_loads(nodes: list[Node], top: Path, mib: int, rounds: int) -> None:
    snapshot = make_model(top / "cache", mib)
    times: list[list[float]] = [[] for _ in nodes]
    for node in nodes:
        run(node.program, "import", top / "cache", "--public", "--cache", node.mount / "hub")
        node.call("warm", node.mount / "hub" / snapshot)
    for turn in range(rounds):
        for node, own in list(zip(nodes, times, strict=True))[:: 1 if turn % 2 else -1]:
            shards = sorted((node.mount / "hub" / snapshot).iterdir())
            began = time.monotonic()
            subprocess.run([sys.executable, "-c", RANK, *shards], env={"SLURM_JOB_ID": str(turn)}, check=True)
            own.append(time.monotonic() - began)
    assert json.loads(nodes[0].call("usage", "--json"))["total"]["jobs"] == rounds
    new, old = map(statistics.median, times)
    print(f"a cached load of {mib} MiB: {new:.4f} s with the record, {old:.4f} s without, ratio {new / old:.3f}")


def time_reports(node: Node, jobs: int) -> None:
    folder, dice = node.mount / "hub/.evicted/.usage", random.Random(1)
    folder.mkdir(parents=True, exist_ok=True)
    for back in range(DAYS):
        day = int(time.time()) // 86_400 - 1 - back
        name = f"{datetime.date(1970, 1, 1) + datetime.timedelta(day)}.0.merged"
        (folder / name).write_bytes(sheet(dice, day, range(10**7 + back, 10**7 + jobs, DAYS)))
    print(f"{jobs} jobs take {sum(file.stat().st_size for file in folder.iterdir()) / 2**20:.1f} MiB")
    time.sleep(10)
    for options in ("--by model", "--by user", "--by job", "org/m1", "--job 10000007 --lock"):
        before = node.cpu()
        node.call("usage", *options.split())
        print(f"usage {options}: {node.cpu() - before:.2f} s of CPU time")
    assert json.loads(node.call("usage", "--json"))["total"]["jobs"] >= jobs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--baseline", required=True)
    parser.add_argument("--mib", type=int, default=1_024)
    parser.add_argument("--rounds", type=int, default=101)
    parser.add_argument("--jobs", type=int, default=1_000_000)
    args = parser.parse_args()
    with ExitStack() as undo:
        top = Path(undo.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        programs = enumerate([HFCACHE, args.baseline], 1)
        nodes = [Node(undo, program, top / str(at), f"127.77.0.{at}") for at, program in programs]
        time_loads(nodes, top, args.mib, args.rounds)
        time_reports(nodes[0], args.jobs)


if __name__ == "__main__":
    main()
