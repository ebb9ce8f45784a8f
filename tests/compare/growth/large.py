"""Measures one large cache against fixed limits, and how long its upgrade takes."""

import json
import re
import statistics
import sys
import time
from functools import partial

from . import jobs
from .content import UPSTREAM_PORT, write_model
from .processes import in_parallel, wait_for
from .site import Site

REPOSITORIES = 10_000
DATASET_FILES = 2_000
ROUNDS = 3
OVERVIEW_MS_MAX = 1_000
LOAD_RATIO_MAX = 1.1
UPGRADE_SECONDS_MAX = 1_800
# What the storage node logs at the end of each step of an upgrade.
LOGGED = {
    "the index is complete": "built the index of the metadata",
    "the records are made": "finished making the records of commits",
}


def note(rows, name, value, limit=None):
    rows.append({"name": name, "value": value, "limit": limit})
    print(f"  large: {name}: {value:.2f}", file=sys.stderr, flush=True)


def measure(undo, options, rows):
    size = int(REPOSITORIES * options.scale)
    site = Site(undo, "large", options.previous or options.program, options, rows)
    in_parallel(partial(write_model, site.store.hub), range(size))
    note(rows, "repositories", size)
    if options.previous:
        upgrade(site, rows)
    site.at(size)
    overviews(site, rows)
    first_loads(site, Site(undo, "empty", options.program, options, rows), rows)


def upgrade(site, rows):
    """Restarts one node after the other with the new program. Times count from when both run it."""
    store, program = site.store, site.install(site.options.program)
    newest = int(re.search(r"cluster version (\d+)", store.run(program, "--version"))[1])
    store.stop()
    old_log, cpu_before = store.log.stat().st_size, store.node_ms()
    store.program = site.light.program = program
    store.boot()
    site.light.restart()
    start = time.monotonic()

    def has_risen():
        return json.loads(store.cli("status", "--json"))["cluster_version"] == newest

    def has_logged(text):
        return text.encode() in store.log.read_bytes()[old_log:]

    awaited = {"the cluster version has risen": has_risen}
    awaited |= {event: partial(has_logged, text) for event, text in LOGGED.items()}

    def is_over():
        for event, has_happened in list(awaited.items()):
            if has_happened():
                note(rows, f"upgrade: seconds until {event}", time.monotonic() - start)
                del awaited[event]
        return not awaited

    wait_for(is_over, "the upgrade", max(60, UPGRADE_SECONDS_MAX * site.options.scale))
    note(rows, "upgrade: CPU seconds of the node", (store.node_ms() - cpu_before) / 1e3)
    note(rows, "upgrade: peak MiB of the node", store.peak_mib())


def overviews(site, rows):
    """Each one follows a restart, so that it gains nothing from the others."""
    store = site.store
    for name, work in [
        ("ls", partial(store.cli, "ls")),
        ("space", partial(store.cli, "space")),
        ("catalogue", partial(store.job, jobs.read_catalogue)),
    ]:
        store.restart()
        time.sleep(5)
        for turn in "first", "again":
            cost = site.spent(work)
            note(rows, f"{name}, {turn}: CPU ms", cost["node"] + cost["command"], OVERVIEW_MS_MAX)
        note(rows, f"{name}: peak MiB of the node", store.peak_mib())


def first_load(site, repo):
    # The mock Hub makes the content at the first request, which must not count.
    site.store.job(partial(jobs.ask, f"/api/{repo}", port=UPSTREAM_PORT))
    cost = site.spent(partial(site.store.job, jobs.load_dataset, site.store.view, repo))
    # So that an empty cache stays empty.
    site.store.cli("rm", repo, "--yes", "--force")
    time.sleep(10)
    return cost


def first_loads(large, empty, rows):
    """The two caches take turns, so that both meet the same load on the machine."""
    files = max(1, int(DATASET_FILES * large.options.scale))
    costs = {large: [], empty: []}
    for site in costs:
        site.gateway(True)
    empty.at(0)
    for turn in range(ROUNDS):
        for site in costs:
            costs[site].append(first_load(site, f"datasets/round{turn}/images{files}"))
    name = f"first load of {files} files"
    for unit, label, limit in ("seconds", "seconds", LOAD_RATIO_MAX), ("node", "CPU ms of the node", None):
        medians = {site: statistics.median(cost[unit] for cost in costs[site]) for site in costs}
        for site, median in medians.items():
            note(rows, f"{name}, {label}: {site.axis} cache", median)
        note(rows, f"{name}, {label}: ratio", medians[large] / medians[empty], limit)
    note(rows, f"{name}: peak MiB of the node", large.store.peak_mib())


def print_table(rows):
    """Returns the number of rows that fail."""
    failed = 0
    print(f"\n{'':<62}{'value':>10}{'limit':>8}")
    for row in rows:
        fails = row["limit"] is not None and row["value"] > row["limit"]
        failed += fails
        print(f"{row['name']:<62}{row['value']:>10.2f}{row['limit'] or '':>8} {'FAIL' if fails else ''}".rstrip())
    return failed
