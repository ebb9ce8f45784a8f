#!/usr/bin/env python3
"""Measures how the cost of each operation grows with the size of a site. See docs/dev/scale.md.

Needs root. HFCACHE_BIN is the hfcache to measure. Each axis gets a new cluster in namespaces of its own: one storage
node, one light member and a mock Hub. The script grows one thing to N, measures, grows it to 10 N, and measures again.
All files are tiny. To save time, root writes the bulk of the repositories and commits into the mount, and `hfcache ls`
gives them their records. All that is measured goes the usual way.

CPU time is that of the storage node, the command and, in rows with "wire", the light member, less what idle nodes take
meanwhile. Where this script plays the client itself, only the nodes count. "wire" is what crosses the link of the light
member, and "hub" counts requests to the upstream Hub. No row uses wall time. "cold" means that the member has just
started. It is in much the same state after ten minutes in which no job has used these names.

"need" is the ratio that the job needs: 1 if it concerns one thing, 10 if it has to look at everything once. A row fails
if its cost at 10 N exceeds 1.5 x need x its cost at N by more than the noise.

The status is 0 if no row fails, 1 if some do, and 2 if the set-up has failed.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from growth import large
from growth.axes import AXES
from growth.machine import UNSHARE, hide_other_nodes
from growth.processes import Broken
from growth.report import print_table
from growth.site import Site

PASSED, FAILED, BROKEN = 0, 1, 2
LARGE = "large"


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("axes", nargs="*", metavar="AXIS", help=", ".join(AXES))
    parser.add_argument("--scale", type=float, default=1, help="multiplies every N")
    parser.add_argument("--jobs", type=int, default=1, help="how many axes run side by side")
    parser.add_argument("--json", type=Path, help="a file for all figures")
    parser.add_argument("--only", default="", metavar="REGEX", help="the rows to measure")
    parser.add_argument("--skip", default="^$", metavar="REGEX", help="rows to leave out")
    parser.add_argument("--python", help="a Python with huggingface_hub 2; without it, its rows are left out")
    parser.add_argument("--large", action="store_true", help="instead of the axes, measure 10,000 repositories")
    parser.add_argument("--previous", metavar="PROGRAM", help="with --large: fill the cache with this, then upgrade")
    parser.add_argument("--inside", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if os.geteuid() != 0 or "HFCACHE_BIN" not in os.environ:
        parser.error("needs root and HFCACHE_BIN")
    if unknown := set(options.axes) - set(AXES):
        parser.error(f"there is no axis {min(unknown)}")
    if options.large and options.axes:
        parser.error("--large has no axes")
    if options.previous and not options.large:
        parser.error("--previous needs --large")
    options.program = os.environ["HFCACHE_BIN"]
    return options


def run_inside(options):
    """Runs one part in the namespaces of this process, and saves the rows that it gets."""
    part, output = options.inside
    hide_other_nodes()
    os.umask(0o022)
    rows = []
    try:
        with ExitStack() as undo:
            if part == LARGE:
                large.measure(undo, options, rows)
            else:
                axis, size = AXES[part]
                size = max(1, int(size * options.scale))
                axis(Site(undo, part, options.program, options, rows), [range(size), range(size, 10 * size)])
    except (Broken, OSError) as error:
        print(f"BROKEN growth, {part}: {error}")
        return BROKEN
    finally:
        Path(output).write_text(json.dumps(rows))
    return PASSED


def run_apart(folder, part):
    """Runs one part in a process and namespaces of its own. Returns whether it came to its end, and its rows."""
    output = Path(folder, part)
    command = [*UNSHARE, sys.executable, *sys.argv, "--inside", part, output]
    status = subprocess.run(command).returncode
    return status == PASSED, json.loads(output.read_text()) if output.exists() else []


def main():
    options = parse_options()
    if options.inside:
        return run_inside(options)
    parts = [LARGE] if options.large else [axis for axis in AXES if axis in options.axes or not options.axes]
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(options.jobs) as pool:
        results = list(pool.map(partial(run_apart, folder), parts))
    rows = [row for _, rows_of_part in results for row in rows_of_part]
    if options.json:
        options.json.write_text(json.dumps(rows, indent=1))
    failed = large.print_table(rows) if options.large else print_table(rows)
    if failed:
        print(f"\nFAIL growth: {failed} of {len(rows)} rows exceed their limit")
    if not all(has_ended for has_ended, _ in results):
        print("\nBROKEN growth")
        return BROKEN
    if not failed:
        print("\nno row fails")
    return FAILED if failed else PASSED


if __name__ == "__main__":
    sys.exit(main())
