"""An administrator follows the manual by hand, from the quick start to a restore, with another package on each node."""

import re

import job
from bed import boot, each, manual
from checks import has_no_trace, let_night_come, needrestart_spares_the_node, runs_only_the_installed_program
from jobs import MODEL, Reader, add_model, check_model, load_model, running
from waiting import eventually, run

# The pattern of the file, and words of the commands that install and remove it.
DEB = ("*.deb", "dpkg --install", "dpkg --purge")
RPM = ("*.rpm", "rpm --upgrade", "rpm --erase")
ARCHIVE = ("*.tar.gz", "tar -xzf", "install.sh --uninstall")
KINDS = {"node1": DEB, "node2": RPM, "node3": ARCHIVE, "gpu": DEB}
BACKUP = "/data/backup"
# Ordered as for NFS.
EARLY_SERVICE = """\
[Unit]
After=remote-fs.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=mountpoint /hf
[Install]
WantedBy=multi-user.target
"""


def install(machine):
    # On Debian, rpm does not know of /bin/sh.
    machine.sh(manual("packages.md", KINDS[machine.name][1]).replace("--upgrade", "--upgrade --nodeps"))


def follow_the_quick_start(bed):
    bed.start_bare()
    each(bed.machines, lambda machine: machine.put(next(bed.packages.glob(KINDS[machine.name][0])), "/root"))
    each(bed.machines, install)
    token = re.search(r"hfc2\.\S+", bed.node1.sh(manual("quick-start.md", "node init")))[0]
    bed.node1.wait_until("test -d /hf/hub")
    for machine in [bed.node2, bed.node3]:
        machine.sh(manual("quick-start.md", "node join").replace("TOKEN", token))
    bed.wait_until_healthy(bed.storage)
    facts = {node["name"]: node["facts"]["passthrough"] for node in bed.status()["nodes"]}
    assert facts == {"node1": False, "node2": True, "node3": False}, facts


def a_bundle_is_carried_in_and_loaded(bed):
    outside = bed.work / "outside"
    job.make(outside / "folder", MODEL)
    hfcache = ["env", "-C", outside, f"HOME={outside}", "HF_HUB_OFFLINE=1", bed.release / "bin/hfcache", "bundle"]
    run(*hfcache, "keygen")
    run(*hfcache, "create", "--folder", "folder", "--as", MODEL, "--sign", "hfcache-bundle.key", "-o", "first")
    bed.node2.put(outside / "first", "/media/usb")
    bed.node2.put(outside / "hfcache-bundle.pub", "/root")
    bed.node2.sh(f"{manual('bundles.md', 'bundle import /media/usb/first')} --public")
    load_model(bed.node3, MODEL)


def a_compute_node_boots_from_an_image(bed):
    token = bed.node1.sh(manual("ansible.md", "--ttl 365d"))
    bed.gpu.write("/etc/hfcache/token", token)
    bed.gpu.write("/etc/systemd/system/early.service", EARLY_SERVICE)
    bed.gpu.sh("chmod 600 /etc/hfcache/token; systemctl enable hfcache hfcache-join early")
    bed.gpu.shut_down()
    bed.gpu.save_disks(bed.work)
    boot(bed.gpu)
    if bed.gpu.unit("early", "ActiveState") != "active":
        # Only a join that exceeds its share of the boot may come too late.
        times = ["InactiveExitTimestampMonotonic", "ActiveEnterTimestampMonotonic"]
        began, gave_up = (int(bed.gpu.unit("hfcache-join", key)) for key in times)
        assert gave_up - began >= 30_000_000, "the mount has come after a service that needs it"
    bed.gpu.wait_until("test -d /hf/hub")
    load_model(bed.gpu, MODEL)

    bed.gpu.cut_power()
    bed.gpu.load_disks(bed.work)
    each(bed.storage, lambda machine: machine.sh("systemctl stop hfcache"))
    boot(bed.gpu)
    assert not bed.gpu.succeeds("test -e /var/lib/hfcache/format")
    each(bed.storage, lambda machine: machine.sh("systemctl start hfcache"))
    bed.gpu.wait_until("test -d /hf/hub")
    check_model(bed.gpu, MODEL)


def one_line_turns_on_the_nightly_import(bed):
    node = bed.node3
    assert let_night_come(node, "import") == "skipped"
    node.sh("job make '/srv/a tree/lab/nightly' lab/nightly")
    lines = "# Ours\n/srv/missing --in-place \n/srv/bob's\n\n'/srv/a tree' --in-place"
    node.write("/etc/hfcache/nightly-import", lines)
    assert let_night_come(node, "import") == "failed"
    check_model(bed.node1, "lab/nightly")


def one_line_turns_on_the_nightly_backup(bed):
    add_model(bed.node2, "lab/own")
    for machine in [bed.node1, bed.node2]:
        machine.write("/etc/hfcache/nightly-backup", "/proc/nowhere\n")
        assert let_night_come(machine, "backup") == "failed"
    assert bed.status()["backup_overdue"]
    bed.node1.sh(manual("bundles.md", "nightly-backup").replace("/mnt/backup/hfcache", BACKUP))
    assert let_night_come(bed.node1, "backup") == "inactive"
    eventually("the status knows of the backup", lambda: not bed.status()["backup_overdue"])


def only_the_exception_keeps_needrestart_away(bed):
    node = bed.node1
    each([bed.node2, bed.node3], lambda machine: machine.sh("test -s /etc/needrestart/conf.d/hfcache.conf"))
    with running(Reader(node)):
        install(node)
        needrestart_spares_the_node(node)
        node.sh(
            "mv /etc/needrestart/conf.d/hfcache.conf .; needrestart -l -r a; mv hfcache.conf /etc/needrestart/conf.d"
        )
        runs_only_the_installed_program(node)
    bed.wait_until_healthy()


def the_old_membership_of_the_compute_node_goes(bed):
    eventually("it counts once", lambda: bed.status()["light_members"] == {"running": 1, "off": 0})


def uninstalling_leaves_no_trace(bed):
    def uninstall(machine):
        machine.sh(manual("packages.md", KINDS[machine.name][2]))
        machine.sh(manual("packages.md", "chattr -i /hf"))
        has_no_trace(machine)

    uninstall(bed.gpu)
    each(bed.storage, uninstall)


def a_new_cluster_restores_the_backup(bed):
    each([bed.node1, bed.gpu], install)
    bed.node1.sh(manual("packages.md", "node init"))
    bed.node1.wait_until("test -d /hf/hub")
    bed.node1.sh(manual("operations.md", "bundle import /mnt/backup").replace("/mnt/backup/hfcache", BACKUP))
    token = bed.node1.sh("hfcache token create")
    bed.gpu.sh(manual("quick-start.md", "node join").replace("TOKEN", token).replace("--no-run", "--no-run --light"))
    bed.gpu.wait_until("test -d /hf/hub")
    for model in [MODEL, "lab/own"]:
        check_model(bed.gpu, model)


STEPS = [
    follow_the_quick_start,
    a_bundle_is_carried_in_and_loaded,
    a_compute_node_boots_from_an_image,
    one_line_turns_on_the_nightly_import,
    one_line_turns_on_the_nightly_backup,
    only_the_exception_keeps_needrestart_away,
    the_old_membership_of_the_compute_node_goes,
    uninstalling_leaves_no_trace,
    a_new_cluster_restores_the_backup,
]
