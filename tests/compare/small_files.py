#!/usr/bin/env python3
"""Times the first job after an import in place, for a model and for many small files. See docs/benchmarks.md.

Needs root. HFCACHE_BIN is the hfcache to measure. Eight threads read on a light member of three storage nodes, after
the page cache was dropped. "Again" is the same job on that member after it has lost its local copies.
"""

import argparse
import os
import random
import time
from concurrent.futures import ThreadPoolExecutor

from managed import ManagedHfcache
from systems import drop_page_cache

FILE_BYTES = 110_000
ROWS = ["in-order", "random", "mirror"]


class Site(ManagedHfcache):
    def read(self, folder, names, size):
        """Returns the seconds of a job, and the CPU time of all nodes until they have finished its background work."""
        drop_page_cache()
        began, before = time.monotonic(), self.cpu_seconds()
        with ThreadPoolExecutor(8) as pool:
            assert set(pool.map(read_file, (folder / name for name in names))) == {size}
        seconds = time.monotonic() - began
        self.settle("reader")
        return seconds, self.cpu_seconds() - before


def read_file(path):
    buffer = bytearray(1 << 20)
    with open(path, "rb", buffering=0) as file:
        return sum(iter(lambda: file.readinto(buffer), 0))


def measure(site, row, arguments):
    """Prints a row. Returns the CPU time of its first job for each byte."""
    if row == "model":
        repo, size = "lab/model", (arguments.mib << 20) // 4
        names = [f"model-{number:05}-of-00004.safetensors" for number in range(1, 5)]
    else:
        repo, size = f"datasets/lab/{row}", FILE_BYTES
        names = [f"train/{number:06}.jpg" for number in range(arguments.files)]
    tree = site.root / "trees" / row
    (tree / names[0]).parent.mkdir(parents=True)
    for name in names:
        (tree / name).write_bytes(os.urandom(size))
    if row != "in-order":
        random.Random(1).shuffle(names)
    if row == "mirror":
        site.hfcache("server1", "import", tree, "--in-place")
        folder = site.reader / "imported" / tree.relative_to("/")
    else:
        site.hfcache("server1", "import", tree, "--in-place", "--as", repo)
        folder = site.reader / "hub/.by-name" / repo
    direct, _ = site.read(tree, names, size)
    first, cpu = site.read(folder, names, size)
    site.make_cold()
    again, cpu_again = site.read(folder, names, size)
    times = [f"{seconds:.2f} s" for seconds in (direct, first, cpu, again, cpu_again)]
    print("|", " | ".join([row, f"{len(names):,}", *times]), end=" | ")
    return cpu / (len(names) * size)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--files", type=int, default=30_000, help="how many of 110 kB (default: 30000)")
    parser.add_argument("--mib", type=int, default=1024, help="the size of the model (default: 1024)")
    parser.add_argument("--dir", default="/var/tmp", help="where all nodes keep their data (default: /var/tmp)")
    arguments = parser.parse_args()
    if os.geteuid():
        parser.error("network namespaces need root")
    with Site.running_in(arguments.dir) as site:
        print("| row | files | the tree | first job | CPU time | again | CPU time | first job, CPU time per byte |")
        print("|---" * 8 + "|")
        of_model = measure(site, "model", arguments)
        print("1 |", flush=True)
        for row in arguments.rows:
            print(f"{measure(site, row, arguments) / of_model:.1f} |", flush=True)


if __name__ == "__main__":
    main()
