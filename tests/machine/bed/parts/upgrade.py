"""The role upgrades a cluster of the latest release under jobs, turns its nightly jobs on, and removes it."""

import os
from pathlib import Path

from bed import each
from checks import has_no_trace, let_night_come, needrestart_spares_the_node, runs_only_the_installed_program
from jobs import MODEL, Reader, Writer, add_model, check_model, load_model, running
from waiting import eventually


def install_the_latest_release(bed):
    bed.start_installed(Path(os.environ["LATEST_RELEASE"]))


def jobs_go_on_through_a_rolling_upgrade(bed):
    before = bed.status()["cluster_version"]
    writer = Writer(bed.gpu)
    with running(Reader(bed.node1), Reader(bed.gpu), writer):
        bed.play("upgrade.yml")
    bed.wait_until_healthy()
    each(bed.machines, runs_only_the_installed_program)
    newest = min(node["facts"]["max_cluster_version"] for node in bed.status()["nodes"])
    eventually("the cluster has the new version", lambda: bed.status()["cluster_version"] == newest)
    print(f"  the cluster version was {before}, and is {newest}")
    writer.verify(bed.node3)
    add_model(bed.node2, "org/later")
    load_model(bed.gpu, "org/later")
    check_model(bed.node3, MODEL)


def the_first_node_runs_the_nightly_jobs(bed):
    has_settings = each(bed.machines, lambda machine: machine.succeeds("ls /etc/hfcache/nightly-*"))
    assert has_settings == [True, False, False, False], has_settings
    bed.node1.sh("job make /srv/tree/lab/nightly lab/nightly")
    assert let_night_come(bed.node1, "import") == "inactive"
    check_model(bed.gpu, "lab/nightly")
    assert let_night_come(bed.node1, "backup") == "inactive"
    bed.node1.sh("hfcache bundle verify /var/backups/cache")
    assert "org/later" in bed.node1.sh("hfcache bundle inspect /var/backups/cache")


def the_role_keeps_needrestart_away(bed):
    bed.gpu.sh("cd /usr/local/bin; cp hfcache new; mv new hfcache")
    needrestart_spares_the_node(bed.gpu)


def the_role_removes_everything(bed):
    bed.play("remove.yml", "--limit", "hfcache", "-e", "hfcache_discard=true")
    # Either may be the mount point of a disk, so the role only empties them.
    left = each(bed.machines, lambda machine: machine.sh("find /var/lib/hfcache /data -mindepth 1"))
    assert set(left) == {"/data/lost+found"}, left
    each(bed.machines, lambda machine: machine.sh("rmdir /var/lib/hfcache"))
    bed.node1.sh("rm -r /var/backups/cache")
    each(bed.machines, has_no_trace)


STEPS = [
    install_the_latest_release,
    jobs_go_on_through_a_rolling_upgrade,
    the_first_node_runs_the_nightly_jobs,
    the_role_keeps_needrestart_away,
    the_role_removes_everything,
]
