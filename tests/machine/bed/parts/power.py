"""Storage nodes reboot, lose their power and come back in any order."""

from bed import boot, each
from jobs import MODEL, Reader, Writer, add_model, check_model, go_on, running
from machine import Machine
from waiting import eventually

# Three blocks of the spare disk: one is flushed, one only reaches the disk's cache, and one stays in the page cache.
WRITE_BLOCKS = """
exec 3</dev/vdc
echo flushed | dd of=/dev/vdc bs=4k seek=0 conv=sync,fsync oflag=direct
echo written | dd of=/dev/vdc bs=4k seek=1 conv=sync oflag=direct
echo cached | dd of=/dev/vdc bs=4k seek=2 conv=sync
dd if=/dev/vdc bs=4k count=2 iflag=direct | tr -d '\\0'
# The last close would write the page cache.
sleep infinity >/dev/null 2>&1 &
"""
# The check of the data disk lasts until the test ends it.
SLOW_CHECK = "/etc/systemd/system/systemd-fsck@dev-vdb.service.d/slow.conf"
UNTIL_RELEASED = "[Service]\nExecStartPre=sh -c 'until [ -e /run/checked ]; do sleep 1; done'\n"


def start(bed):
    bed.start_installed()


def jobs_go_on_while_a_storage_node_reboots(bed):
    writer = Writer(bed.gpu)
    with running(Reader(bed.gpu), Reader(bed.node2), writer):
        bed.node1.reboot()
        bed.wait_until_healthy()
    writer.verify(bed.node1)


def the_leader_loses_its_power(bed):
    leader = eventually(
        "there is a leader", lambda: [n["name"] for n in bed.status()["nodes"] if n["role"] == "leader"]
    )[0]
    victim = next(machine for machine in bed.storage if machine.name == leader)
    survivor = next(machine for machine in bed.storage if machine != victim)
    add_model(victim, "org/before")
    local, remote = Writer(victim), Writer(bed.gpu)
    with running(Reader(bed.gpu), remote) as jobs:
        local.goes_on()
        # Without this control, a power cut that loses nothing would pass.
        assert victim.sh(WRITE_BLOCKS).split() == ["flushed", "written"]
        victim.cut_power()
        go_on(jobs)
        check_model(bed.gpu, "org/before")
        local.verify(survivor)
        add_model(survivor, "org/meanwhile")
        boot(victim)
        assert victim.sh("tr -d '\\0' </dev/vdc") == "flushed"
        bed.wait_until_healthy()
    remote.verify(victim)
    check_model(victim, "org/meanwhile")


def all_lose_their_power_and_boot_one_by_one(bed):
    writers = [Writer(bed.gpu), Writer(bed.node2)]
    add_model(bed.node3, "org/last")
    go_on(writers)
    for machine in bed.machines:
        machine.qemu.kill()
    each(bed.machines, Machine.cut_power)
    # The first two end their boots without a majority, and the first without any storage node.
    boot(bed.gpu)
    assert not bed.gpu.succeeds("hfcache status --nhc --strict")
    mounts = bed.gpu.sh("findmnt --noheadings --output ID /hf")
    boot(bed.node3)
    boot(bed.node1)
    bed.gpu.wait_until("test -d /hf/hub/.by-name/org/last")
    check_model(bed.gpu, "org/last")
    assert bed.gpu.sh("findmnt --noheadings --output ID /hf") == mounts
    boot(bed.node2)
    bed.wait_until_healthy()
    for writer in writers:
        writer.verify(bed.node3)
    check_model(bed.node2, "org/last")


def all_disks_come_late_after_a_power_cut(bed):
    writer = Writer(bed.node1)
    add_model(bed.node2, "org/late")
    for machine in bed.storage:
        machine.write(SLOW_CHECK, UNTIL_RELEASED)
        machine.sh("sync")
    writer.goes_on()
    each(bed.storage, Machine.cut_power)
    each(bed.storage, Machine.power_on)
    for machine in bed.storage:
        machine.wait_for_login()
        machine.wait_until("hfcache status | grep -q 'no disk is mounted'")
    for machine in bed.storage:
        machine.sh(f"rm {SLOW_CHECK}; touch /run/checked")
    bed.wait_until_healthy()
    writer.verify(bed.gpu)
    check_model(bed.gpu, "org/late")
    check_model(bed.node3, MODEL)


STEPS = [
    start,
    jobs_go_on_while_a_storage_node_reboots,
    the_leader_loses_its_power,
    all_lose_their_power_and_boot_one_by_one,
    all_disks_come_late_after_a_power_cut,
]
