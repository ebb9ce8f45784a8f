"""The axis of a dataset that is imported in place each night, and of which jobs have read a part."""

import itertools
import json
import time
from functools import partial

from . import jobs
from .content import directory
from .operations import download_into_full_cache
from .processes import require

CLASSES = 10
NIGHTS = 3
# Files that one job reads.
SAMPLE = 100


def path_of(number):
    return f"train/class{number % CLASSES}/{number}.JPEG"


def add_picture(tree, number):
    (tree / path_of(number)).write_bytes(b"\0picture %d of %s" % (number, tree.name.encode()))


def read_pictures(hub, repo, numbers):
    for number in numbers:
        require((hub / ".by-name" / repo / path_of(number)).read_bytes(), "an empty file")


def measure_size(site, size):
    store, light, tree = site.store, site.light, site.top / f"pictures{size}"
    repo, numbers = f"datasets/{jobs.OWN}/{tree.name}", itertools.count(size)
    samples = (range(first, size, size // SAMPLE) for first in itertools.count())

    def import_tree():
        add_picture(tree, next(numbers))
        store.cli("import", tree, "--as", repo, "--in-place")

    def inodes():
        return json.loads(store.cli("du", store.hub / directory(repo), "--json"))[0]["inodes"]

    def read(machine, sample):
        machine.job(read_pictures, machine.hub, repo, sample)

    for number in range(CLASSES):
        (tree / path_of(number)).parent.mkdir(parents=True)
    for number in range(size):
        add_picture(tree, number)
    stored = next(samples)
    for _ in range(NIGHTS - 1):
        import_tree()
        read(store, stored[:3])
    site.at(size)
    # It has to look at each file of the tree.
    site.measure_inodes("an import that adds one file", 10, import_tree, inodes)
    # The first absent file of a commit has its list parsed.
    read(store, stored[3:6])
    site.measure("open three absent files", 1, lambda: read(store, next(samples)[:3]), times=2)
    read(store, stored)
    time.sleep(8)
    site.measure("a job reads 100 stored files", 1, partial(read, store, stored), times=2, then=5)
    site.cold("read one stored file", 1, partial(read, light, stored[:1]), times=2, then=8)
    site.command("ls", 1, "ls")
    site.page("catalogue", 1, "/catalogue.json")
    site.page("catalogue, one repository", 1, f"/catalogue.json?name={repo}")
    site.command("space", 10, "space", times=1)
    site.gateway(True)
    download_into_full_cache(site)
    site.gateway(False)
    site.command("rm REPO", 10, "rm", repo, "--yes", "--force", times=1)
    store.cli("trash", "empty", "--yes")


def partly_stored(site, steps):
    for step in steps:
        measure_size(site, step.stop)
