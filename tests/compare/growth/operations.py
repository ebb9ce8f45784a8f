"""Measurements that several axes have."""

import os
import time

from .content import MIB, directory
from .jobs import load
from .processes import require


def backup(site, need, also=None):
    command = "bundle", "create", "--backup", "-o", site.top / "backup"
    if site.wants("backup"):
        site.store.cli(*command)
        site.measure("backup, nothing changed", need, lambda: site.store.cli(*command), also=also)


def remove_and_restore(site, repo, need):
    site.command("rm REPO", need, "rm", repo, "--yes", "--force", times=1)
    site.command("trash restore REPO", need, "trash", "restore", site.store.hub / directory(repo), times=1)


def download_into_full_cache(site):
    """The model takes the place of one other, which is the oldest."""
    if not site.wants("download into a full cache"):
        return
    store, old, new = site.store, f"old/large{site.size}", f"fresh/large{site.size}"
    site.add(old, age=400)
    store.cli("managed", "set", "--evict-above", 99, "--evict-to", 98)
    store.cli("quota", "set", "--bytes", site.used() + 2 * MIB, store.hub)
    time.sleep(7)
    site.job("download into a full cache", 1, load, store.view, new)
    require(directory(old) not in os.listdir(store.hub), "the oldest model was not evicted")
    site.fill(None)
    store.cli("managed", "set", "--evict-above", 89, "--evict-to", 88)
    store.cli("rm", new, "--yes", "--force")
