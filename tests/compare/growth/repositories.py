"""The axis of the number of repositories."""

import itertools
import os
import time
from functools import partial

from . import jobs
from .content import directory, model_name, write_cache, write_model
from .operations import backup, download_into_full_cache, remove_and_restore
from .processes import in_parallel, require, wait_for

ONE = model_name(0)


def repositories(site, steps):
    numbers = itertools.count()
    for step in steps:
        in_parallel(partial(write_model, site.store.hub), step)
        site.at(step.stop)
        site.idle("60 idle seconds", 60)
        loads(site)
        changes(site, numbers)
        commands(site)
        pages(site)
        listings(site)
        backup(site, 10)
        site.fill(92)
        time.sleep(12)
        site.idle("30 idle seconds, full, nothing evictable", 30)
        site.fill(None)
        air_gap(site)
        # At the unmount, the kernel frees each name that the rows above have used. The second time, there are none.
        site.measure("restart", 10, site.store.restart, then=3)
        site.measure("restart again", 1, site.store.restart, then=3)
        site.gateway(True)
        downloads(site, numbers)
        if step is not steps[-1]:
            site.gateway(False)


def absent(site, steps):
    """For each stored model, ten were evicted."""
    store, numbers = site.store, itertools.count()
    site.gateway(True)
    for step in steps:
        evicted = [f"past{number // 4}/model{number}" for number in range(10 * step.start, 10 * step.stop)]
        in_parallel(partial(write_model, store.hub), step)
        in_parallel(lambda repo: write_cache(store.hub, repo, 300, source="upstream"), evicted)
        store.cli("ls")
        store.cli("evict", "--unused-for", "200d", "--yes")
        # Otherwise, the member would only have been used at the second size. The node gives back its directories.
        site.light.restart()
        time.sleep(30)
        site.at(step.stop)
        site.idle("30 idle seconds", 30)
        site.job("load by name", 1, jobs.load, store.view, ONE, times=3)
        site.member("load by name", 1, jobs.load, site.light.view, ONE, times=2)
        # The first two also make the kernel drop the names that the set-up has used.
        site.measure("load an evicted model by path", 1, partial(read_last, store, evicted), 3)
        commands(site)
        pages(site)
        listings(site)
        backup(site, 10)
        downloads(site, numbers)


def read_last(machine, repos):
    machine.job(jobs.read_by_path, machine.hub, repos.pop())


def middle_model(hub):
    """A model of the organisation that a search of `hub` finds after half of the names."""
    listed = [name.split("--") for name in os.listdir(hub) if name.startswith("models--org")]
    first = {}
    for place, (_, organisation, model) in enumerate(listed):
        first.setdefault(organisation, (abs(place - len(listed) // 2), f"{organisation}/{model}"))
    return min(first.values())[1]


def loads(site):
    store, light, middle = site.store, site.light, middle_model(site.store.hub)
    site.cold("hfcache env", 1, light.env, 2)
    site.job("load by name", 1, jobs.load, store.view, ONE, times=3)
    site.member("load by name", 1, jobs.load, light.view, ONE, times=2)
    site.member("load offline in a view", 1, jobs.read, light.view, ONE, times=2)
    site.member("load by path", 1, jobs.read_by_path, light.hub, middle, times=2)
    site.member("ask for a missing model", 1, lambda: jobs.miss(f"none/model{os.getpid()}"), times=2)
    store.cli("wanted", "--clear", "--yes")


def changes(site, numbers):
    name, shards = "upload a new model, 5 files", {f"shard{i}.txt": 70_000 for i in range(5)}
    site.measure("import one more", 1, lambda: site.add(f"more/model{next(numbers)}"), 2)
    site.measure(name, 1, lambda: site.store.job(jobs.upload, f"run{next(numbers)}", shards), 2)
    site.member(name, 1, jobs.upload, f"run{next(numbers)}", shards)
    remove_and_restore(site, model_name(1), 1)


def commands(site):
    site.command("ls", 10, "ls", times=1)
    site.command("ls --json", 10, "ls", "--json", times=1)
    site.command("ls REPO", 1, "ls", ONE, times=3)
    site.command("status", 1, "status", times=3)
    site.command("du", 1, "du", site.store.hub, times=3)
    site.command("why REPO", 1, "why", site.store.hub / directory(ONE), times=3)
    site.command("log REPO", 1, "log", ONE, times=3)
    site.command("space", 10, "space", times=1)


def pages(site):
    site.page("/metrics", 1, "/metrics")
    site.page("/status.json", 10, "/status.json")
    site.measure("/status.json again (member)", 10, lambda: site.light.job(jobs.ask, "/status.json"), 3, "wire")
    site.job("catalogue", 10, jobs.read_catalogue)
    site.page("catalogue, one repository", 1, f"/catalogue.json?name={ONE}")
    site.page("list_models(limit=10)", 1, "/api/models?limit=10")


def listings(site):
    store, by_name, python = site.store, site.store.hub / ".by-name", site.options.python
    site.job("list /hf/hub", 10, os.listdir, store.hub, times=2)
    site.member("list a view", 10, os.listdir, site.light.view)
    site.job("list .by-name", 10, os.listdir, by_name)
    site.job("list .by-name/*/", 10, lambda: list(by_name.glob("*/*")))
    if not python:
        return
    env = {"HF_HUB_CACHE": str(store.view), "HF_HUB_OFFLINE": "1"}

    def scan():
        script = "from huggingface_hub import scan_cache_dir; print(len(scan_cache_dir().repos))"
        require(int(store.run(python, "-c", script, env=env)) >= site.size, "the scan has missed repositories")

    site.measure("scan_cache_dir", 10, scan)
    site.measure("hf cache ls", 10, lambda: store.run(python, "-m", "huggingface_hub.cli.hf", "cache", "ls", env=env))


def air_gap(site):
    """Jobs have asked for a tenth as many models as there are."""
    store, wanted = site.store, site.size // 10
    store.job(jobs.miss, *(f"none/model{number}" for number in range(wanted)))
    wait_for(lambda: len(list(store.hub.glob(".wanted/models--*"))) >= wanted, "the list of wanted models")
    site.command("wanted, N/10 entries", 10, "wanted", times=1)
    # The node gives up after a second, which caps these rows.
    site.page("/metrics, N/10 wanted", 10, "/metrics", times=1)
    site.page("/status.json, N/10 wanted", 10, "/status.json", times=1)
    store.cli("wanted", "--clear", "--yes")


def downloads(site, numbers):
    store, name = site.store, "first download, 10 files"
    site.measure(name, 1, lambda: store.job(jobs.load, store.view, f"fresh/new{next(numbers)}"), 2, "hub")
    site.member(name, 1, jobs.load, site.light.view, f"fresh/new{next(numbers)}")
    if site.wants("evict --free"):
        site.add(f"old/large-{site.size}", age=400)
        site.command("evict --free, one repository goes", 10, "evict", "--free", "1MiB", "--yes", times=1)
    download_into_full_cache(site)
