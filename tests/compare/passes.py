#!/usr/bin/env python3
"""Profiles a load, and prints the CPU seconds that each kind of node spends on a GiB. See docs/dev/passes.md.

Needs root, perf, and a Python with huggingface_hub. The programs need their symbols, which a release build has.
"""

import argparse
import collections
import contextlib
import multiprocessing
import pathlib
import re
import signal
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator

from first_load import ROWS, Site
from jobs import BLOCKS, read_model, write_model
from origin import publish
from systems import LightHfcache, run

SAMPLES_PER_SECOND = 2_000
RANKS = 8
# The first pattern that matches the name of a function decides.
PASSES = {
    "SHA-256": "sha256|sha2::",
    "encryption": "aes|gcm|ghash",
    "CRC-32C": "crc32c",
    "erasure code and compression": "galois|hfcache_compress|ZSTD|HUF_|HIST_",
    "copies in the program": "memcpy|memmove|memset",
    "copies in the kernel": "rep_movs|copy_(to|from)_(user|iter)|copy_user|copy_mc",
    "clearing fresh pages": "clear_page|clear_highpage|init_pages|rep_stos",
}
KERNEL, PROGRAM = "the rest of the kernel", "the rest of the program"
TOTAL, THREAD = "in all", "the busiest thread"
# Work in the kernel that may be limited to one thread at a time, by a function that it passes through.
STAGES = {
    "writing files": "sys_pwrite",
    "polling the sockets": "sys_epoll",
    "taking requests from FUSE": "fuse_dev_do_read|fuse_dev_read",
}
ROLES = {"gateway": ["server1"], "other storage nodes": ["server2", "server3"], "reader": ["reader"]}

Load = tuple[LightHfcache, Callable[[], object]]


def read_as_ranks(root: str) -> None:
    with multiprocessing.Pool(RANKS) as pool:
        pool.starmap(read_model, [(root, BLOCKS)] * RANKS)


def loads(kind: str, program: str, directory: str) -> Iterator[Load]:
    """Starts a cluster, and prepares one load after the other."""
    base = Site if kind == "first" else LightHfcache
    system = type("Profiled", (base,), {"binary": program})(pathlib.Path(tempfile.mkdtemp(dir=directory)))
    try:
        system.start()
        if kind == "first":
            system.start_hub(ROWS["gigabit"])
        else:
            write_model(system.writer)
        for number in range(100):
            repo = f"acme/model{number}"
            if kind == "first":
                publish(system.root / "models" / repo, len(BLOCKS))
                yield system, lambda repo=repo: system.time_job("hfcache", "snapshot", repo)
            else:
                system.make_cold()
                yield system, lambda: (read_as_ranks if kind == "ranks" else read_model)(str(system.reader))
    finally:
        system.stop()


def profile(system: LightHfcache, load: Callable[[], object]) -> collections.Counter[tuple[str, str]]:
    """The number of samples by role and pass."""
    roles = {pid: role for role, nodes in ROLES.items() for node in nodes for pid in system.processes(node)}
    data = system.root / "perf.data"
    options = ["--quiet", "--all-cpus", "-g", "--event=cpu-clock", f"--freq={SAMPLES_PER_SECOND}", f"--output={data}"]
    with subprocess.Popen(["perf", "record", *options]) as perf:
        time.sleep(1)
        load()
        perf.send_signal(signal.SIGINT)
    found: collections.Counter[tuple[str, str]] = collections.Counter()
    threads: collections.Counter[tuple[str, str]] = collections.Counter()
    for sample in run("perf", "script", f"--input={data}", "--fields=pid,tid,ip,sym").strip().split("\n\n"):
        ids, *frames = map(str.strip, sample.strip().splitlines())
        pid, thread = ids.split("/")
        role = roles.get(int(pid))
        if role and frames:
            rest = KERNEL if frames[0].startswith("ffff") else PROGRAM
            what = next((what for what, pattern in PASSES.items() if re.search(pattern, frames[0])), rest)
            found.update({(role, what): 1, (role, TOTAL): 1})
            found.update((role, stage) for stage, pattern in STAGES.items() if re.search(pattern, sample))
            threads[role, thread] += 1
    for (role, _), samples in threads.items():
        found[role, THREAD] = max(found[role, THREAD], samples)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("load", choices=["first", "cold", "ranks"], help=f"`ranks` is a cold load by {RANKS} processes")
    parser.add_argument("programs", nargs="+", metavar="HFCACHE", help="they take turns")
    parser.add_argument("--rounds", type=int, default=3, help="the table shows their median (default: 3)")
    parser.add_argument("--dir", default="/var/tmp", help="where all nodes keep their data (default: /var/tmp)")
    arguments = parser.parse_args()
    profiles = collections.defaultdict(list)
    with contextlib.ExitStack() as cleanup:
        clusters = {
            program: cleanup.enter_context(contextlib.closing(loads(arguments.load, program, arguments.dir)))
            for program in arguments.programs
        }
        for _ in range(arguments.rounds):
            for program, cluster in clusters.items():
                profiles[program].append(profile(*next(cluster)))
    for program, rounds in profiles.items():
        print(f"\n| {program} | {' | '.join(ROLES)} |\n{'|---' * (1 + len(ROLES))}|")
        for what in [*PASSES, KERNEL, PROGRAM, TOTAL, THREAD, *STAGES]:
            medians = (statistics.median(one[role, what] for one in rounds) / SAMPLES_PER_SECOND for role in ROLES)
            print(f"| {what} | {' | '.join(f'{median:.3f}' for median in medians)} |")


if __name__ == "__main__":
    main()
