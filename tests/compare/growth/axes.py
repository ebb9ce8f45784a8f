"""What grows, and what is measured at each size. An axis gets a site, and the two ranges of things to add."""

import itertools
import math
import os
import shutil
import time
from functools import partial

from . import jobs
from .content import commit_of, directory, write_cache
from .operations import backup, download_into_full_cache, remove_and_restore
from .partial import partly_stored
from .processes import in_parallel, wait_for
from .repositories import absent, repositories

FIRST_USER = 62_000


def write_step(hub, repo, source, number):
    """Each one was used a little later than the one before."""
    write_cache(hub, repo, 30 - number / 1e4, number + 1, source)


def commits(site, steps):
    """A training run: each commit changes one or two of ten files."""
    store, light, repo = site.store, site.light, f"{jobs.OWN}/run"
    checkpoint = partial(jobs.push_new, "run", {"model.txt": 2_000, "state.json": 200})
    store.job(jobs.upload, "run", {f"part{i}.json": 100 for i in range(8)})
    store.job(checkpoint)
    for step in steps:
        in_parallel(partial(write_step, store.hub, repo, "upload"), step)
        site.at(step.stop)
        site.job("one more commit", 1, checkpoint, times=3)
        site.member("one more commit", 1, checkpoint)
        site.member("load main by name", 1, jobs.load, light.view, repo, "main", ["model.txt"], times=2, then=8)
        site.command("ls", 1, "ls")
        site.command("ls REPO", 10, "ls", repo)
        site.command("log REPO", 10, "log", repo)
        site.command("why FILE", 1, "why", store.hub / ".by-name" / repo / "model.txt")
        site.command("space", 10, "space", times=1)
        site.page("catalogue, one repository", 10, f"/catalogue.json?name={repo}", times=1)
        backup(site, 10)
        kept = len(os.listdir(store.hub / directory(repo) / "snapshots")) - 1
        # To keep the newest commits, it has to know the time of each.
        site.command("prune, one commit goes", 10, "prune", repo, "--keep", kept, "--yes", times=1)
        remove_and_restore(site, repo, 10)


def branches(site, steps):
    """Published checkpoints: each branch has a commit of its own, and a gateway has downloaded them all."""
    store, light, repo, numbers = site.store, site.light, "lab/checkpoints", itertools.count(10**6)
    add = partial(write_step, store.hub, repo, "upstream")

    snapshots = store.hub / directory(repo) / "snapshots"

    def evict_up_to(commit):
        site.fill(91)
        wait_for(lambda: os.getxattr(snapshots, f"user.hfcache.presence.{commit}") != b"\0", "eviction")

    site.gateway(True)
    for step in steps:
        add(step[0])
        in_parallel(add, step[1:])
        site.at(step.stop)
        last = f"step{step.stop}"
        site.measure("download one more", 1, lambda: store.job(jobs.load, store.view, repo, f"step{next(numbers)}"), 2)
        site.member("load one branch", 1, jobs.load, light.view, repo, last, times=2, then=8)
        site.command("ls", 1, "ls", times=1)
        site.command("ls REPO@BRANCH", 1, "ls", f"{repo}@{last}", times=1)
        site.command("space", 10, "space", times=1)
        # It has to read the record of each commit, to know that it can leave that out.
        backup(site, 10, also="hub")
        site.command("rm REPO@BRANCH", 1, "rm", f"{repo}@{last}", "--yes", "--force", times=1)
        oldest = sorted(os.listdir(snapshots), key=lambda commit: commit[34:])[: math.ceil(0.03 * step.stop)]
        site.measure("eviction of 3% of the branches", 10, partial(evict_up_to, oldest[-1]), then=5)
        site.fill(None)


def files(site, steps):
    """One repository with many files."""
    for step in steps:
        name = f"rows{step.stop}"
        repo = f"{jobs.OWN}/{name}"
        site.size = step.stop
        if site.wants("import it"):
            site.measure("import it", 10, partial(site.add, repo))
        else:
            site.add(repo)
        site.at(step.stop)
        site.member("load one file", 1, jobs.load, site.light.view, repo, "main", ["data/0/1.json"], times=2, then=8)
        site.command("ls", 1, "ls")
        site.command("space", 10, "space", times=1)
        site.page("catalogue", 1, "/catalogue.json", times=1)
        # Each snapshot has a link for each of its files.
        site.job("a commit that adds one file", 10, jobs.push_new, name, {"more.json": 100})
        site.command("rm REPO", 10, "rm", repo, "--yes", "--force", times=1)
        site.store.cli("trash", "empty", "--yes")


def users(site, steps):
    """Each has a quota, has loaded a model on both machines, and has written a file beside it."""
    store, light, repo, numbers = site.store, site.light, "org/model", itertools.count(FIRST_USER + 5_000)

    def load_and_write(view):
        jobs.load(view, repo)
        (view / directory(repo) / "snapshots" / commit_of(repo) / "notes.txt").write_text("mine")

    def first_job(machine, uid):
        machine.env(uid)
        machine.job(load_and_write, machine.hub / f".uid-{uid}", uid=uid)

    def add_user(uid):
        store.cli("quota", "set", "--uid", uid, "--bytes", "1GiB")
        first_job(store, uid)
        first_job(light, uid)

    site.add(repo)
    for step in steps:
        in_parallel(add_user, [FIRST_USER + number for number in step])
        # The member gives back the directories in which it has written.
        time.sleep(30)
        site.at(step.stop)
        site.idle("30 idle seconds", 30)
        site.cold("a new user's first job", 1, lambda: first_job(light, next(numbers)), 2)
        site.cold("hfcache env", 1, partial(light.env, FIRST_USER), 2)
        site.measure("upload a new model", 1, lambda: store.job(jobs.upload, f"run{next(numbers)}", {"a": 99}), 2)
        site.command("status", 1, "status")
        site.command("space", 10, "space")
        site.page("/metrics", 1, "/metrics")
        site.measure("restart", 1, store.restart, then=3)


def trash(site, steps):
    """Somebody has deleted many small files that have nothing to do with the cache."""
    store = site.store

    def delete_a_hundred(first):
        folder = store.mount / f"scratch{first}"
        folder.mkdir()
        for number in range(99):
            os.symlink("x", folder / str(number))
        shutil.rmtree(folder)

    site.gateway(True)
    site.add("org/model")
    for number, step in enumerate(steps):
        in_parallel(delete_a_hundred, step[::100])
        site.at(step.stop)
        site.idle("30 idle seconds", 30)
        site.command("status", 1, "status")
        site.command("space", 1, "space")
        site.measure("space (member)", 1, partial(site.light.cli, "space"), also="wire")
        remove_and_restore(site, "org/model", 1)
        repo = f"fresh/model{number}"
        store.job(jobs.load, store.view, repo)
        site.command("rm of a download", 1, "rm", repo, "--yes", "--force", times=1)
        download_into_full_cache(site)


# Each with its N.
AXES = {
    "repositories": (repositories, 200),
    "absent": (absent, 20),
    "commits": (commits, 30),
    "branches": (branches, 100),
    "files": (files, 1_000),
    "partial": (partly_stored, 10_000),
    "users": (users, 30),
    "trash": (trash, 3_000),
}
