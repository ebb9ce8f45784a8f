#!/usr/bin/env python3
"""Measures an import in place on one node: in_place.py HFCACHE [--repos N] [--mib N] [--rounds N]

It imports a cache of many repositories, and compares a repeated import with `rsync -an`. Then it compares the first
load of a model with reading it in a directory that delivers 100 MB/s. It needs root, and Debian's python3-fusepy.
"""

import argparse
import hashlib
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

RATE = 100_000_000
SHARDS = 4


def serve_slowly(source, point):
    import fusepy

    lock, due = threading.Lock(), [0.0]

    class Slow(fusepy.Operations):
        def getattr(self, path, fh=None):
            about = os.lstat(source + path)
            return {f"st_{key}": getattr(about, f"st_{key}") for key in ("mode", "size", "nlink", "mtime", "ctime")}

        def readdir(self, path, fh):
            return os.listdir(source + path)

        def read(self, path, size, offset, fh):
            with open(source + path, "rb", buffering=0) as file:
                data = os.pread(file.fileno(), size, offset)
            with lock:
                due[0] = end = max(due[0], time.monotonic() - 0.01) + len(data) / RATE
            time.sleep(max(0.0, end - time.monotonic()))
            return data

    fusepy.FUSE(Slow(), point, foreground=True, direct_io=True)


def wait_for(check):
    while not check():
        time.sleep(0.1)


def make_cache(hub, count):
    """Each repository has 1 GiB of weights, which is a hole."""
    for number in range(count):
        repo, commit = hub / f"models--org{number % 50}--m{number}", hashlib.sha1(b"%d" % number).hexdigest()
        blob = hashlib.sha256(commit.encode()).hexdigest()
        for name in ("blobs", "refs", f"snapshots/{commit}"):
            (repo / name).mkdir(parents=True)
        with open(repo / "blobs" / blob, "wb") as file:
            file.truncate(1 << 30)
        (repo / "snapshots" / commit / "model.safetensors").symlink_to(f"../../blobs/{blob}")
        (repo / "refs/main").write_text(commit)


def timed(script, *arguments):
    """The seconds, and the bytes that it has read."""
    began = time.monotonic()
    script = f"{script} >/dev/null; sed -n 's/rchar: //p' /proc/$$/io"
    read = subprocess.check_output(["sh", "-euc", script, "-", *arguments])
    return time.monotonic() - began, int(read)


def measure(options, top):
    run_import = f'{options.hfcache} import "$1" --in-place --quiet --data {top}/data 2>/dev/null'
    make_cache(top / "cache/hub", options.repos)
    for what in ("import of the cache", "repeated"):
        seconds, read = timed(run_import, top / "cache")
        print(f"{what}: {seconds:.1f} s, {read / 1e6:.1f} MB read of {options.repos} GiB", flush=True)
    subprocess.run(["cp", "-a", top / "cache", top / "copy"], check=True)
    scripts = [run_import, 'rsync -an "$1"/ "$2"/']
    pairs = [[timed(script, top / "cache", top / "copy")[0] for script in scripts] for _ in range(options.rounds)]
    ours, theirs = (statistics.median(times) for times in zip(*pairs, strict=True))
    print(f"repeated: {ours:.2f} s; rsync -an: {theirs:.2f} s; ratio: {ours / theirs:.1f}", flush=True)

    for number in range(options.rounds):
        folder = top / f"models/lab/m{number}"
        folder.mkdir(parents=True)
        for shard in range(1, SHARDS + 1):
            content = os.urandom((options.mib << 20) // SHARDS)
            (folder / f"model-{shard:05}-of-{SHARDS:05}.safetensors").write_bytes(content)
    for what in ("import of the folders", "repeated"):
        seconds, read = timed(run_import, top / "slow")
        print(f"{what}: {seconds:.1f} s, {read / 1e6:.1f} MB read of {options.rounds * options.mib} MiB", flush=True)
    ratios = []
    for number in range(options.rounds):
        places = [top / "slow", top / "hf/hub/.by-name"]
        there, here = (timed('cat "$1"/*.safetensors', place / f"lab/m{number}")[0] for place in places)
        print(f"in the directory: {there:.2f} s; first load: {here:.2f} s", flush=True)
        ratios.append(here / there)
    print(f"median ratio: {statistics.median(ratios):.2f}")


def main():
    if sys.argv[1:2] == ["--serve"]:
        return serve_slowly(*sys.argv[2:])
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("hfcache")
    parser.add_argument("--repos", type=int, default=2_000)
    parser.add_argument("--mib", type=int, default=1_024)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        top = Path(name)
        (top / "slow").mkdir()
        (top / "models").mkdir()
        places = ["--data", top / "data", "--mount", top / "hf", "--listen", "127.0.0.1:17946", "--http", "off"]
        commands = [
            [options.hfcache, "node", "init", *places],
            [sys.executable, __file__, "--serve", top / "models", top / "slow"],
        ]
        running = [subprocess.Popen(one, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) for one in commands]
        try:
            wait_for(lambda: (top / "hf/hub/.managed").exists() and os.path.ismount(top / "slow"))
            measure(options, top)
        finally:
            subprocess.run(["umount", "--lazy", top / "slow"], check=False)
            for process in running:
                process.terminate()
                process.wait()
    return None


main()
