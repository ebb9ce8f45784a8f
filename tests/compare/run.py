#!/usr/bin/env python3
"""Measures file systems side by side on this machine and prints a table. See docs/benchmarks.md.

Needs root. HFCACHE_BIN is the hfcache to measure, by default the one in PATH.
"""

import argparse
import collections
import contextlib
import os
import pathlib
import shutil
import statistics
import sys
import tempfile

from jobs import JOBS
from measurements import GROUPS
from systems import SYSTEMS


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("systems", nargs="+", choices=SYSTEMS)
    parser.add_argument("--groups", nargs="+", choices=[*GROUPS, *JOBS, "loaders"], default=list(GROUPS))
    parser.add_argument("--rounds", type=int, default=3, help="the table shows their median (default: 3)")
    parser.add_argument("--dir", default="/var/tmp", help="where all nodes keep their data (default: /var/tmp)")
    arguments = parser.parse_args()
    if os.geteuid():
        parser.error("network namespaces and dropping the page cache need root")
    for program in (program for name in arguments.systems for program in SYSTEMS[name].programs):
        if not shutil.which(program):
            parser.error(f"{program} is not installed: see docs/benchmarks.md")
    return arguments


def find_group(name):
    if name != "loaders":
        return (GROUPS | JOBS)[name]
    try:
        from loaders import loaders
    except ImportError as error:
        sys.exit(f"{error}: pip install lmdb numpy safetensors torch")
    return loaders


def measure(systems, groups, rounds):
    """Returns the values by row and system. The systems take turns, so that a slow minute of the machine affects all of them."""
    results = collections.defaultdict(lambda: collections.defaultdict(list))
    for group in groups:
        for number in range(rounds):
            for name, system in systems.items():
                writer, reader = (mount / f"{group.__name__}-{number}" for mount in [system.writer, system.reader])
                writer.mkdir()
                for what, unit, value in group(system, str(writer), str(reader)):
                    print(f"{name}: {what}: {figure(value)} {unit}", file=sys.stderr)
                    results[what, unit][name].append(value)
                if writer.exists():
                    shutil.rmtree(writer)
    return results


def figure(value):
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def print_table(systems, results):
    print(f"| what | unit | {' | '.join(systems)} |")
    print("|---" * (2 + len(systems)) + "|")
    for (what, unit), values in results.items():
        medians = (figure(statistics.median(values[name])) for name in systems)
        print(f"| {what} | {unit} | {' | '.join(medians)} |")


def main():
    arguments = parse_arguments()
    groups = [find_group(name) for name in arguments.groups]
    with contextlib.ExitStack() as cleanup:
        root = pathlib.Path(tempfile.mkdtemp(prefix="hfcache-compare-", dir=arguments.dir)).resolve()
        cleanup.callback(root.rmdir)
        systems = {name: SYSTEMS[name](root / name) for name in arguments.systems}
        for system in systems.values():
            cleanup.callback(system.stop)
            system.start()
        print_table(systems, measure(systems, groups, arguments.rounds))


if __name__ == "__main__":
    main()
