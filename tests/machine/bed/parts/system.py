"""A node gets along with the rest of its system: signals, the journal, pauses, suspend and shutdown."""

import re
import subprocess

from jobs import AS_ALICE, MODEL, Reader, add_model, check_model, go_on, running
from waiting import HANGS_AFTER, eventually

SAVING_SERVICE = f"""\
[Unit]
After=remote-fs.target
RequiresMountsFor=/hf
[Service]
User=alice
ExecStartPre=mountpoint /hf
ExecStartPre=+sh -c 'until hfcache status --nhc --strict; do sleep 1; done'
ExecStart=job save {MODEL} /hf/assets/service
[Install]
WantedBy=multi-user.target
"""
RETRIES = """
import sys
for _ in range(4000):
    try:
        open(sys.argv[1])
    except PermissionError:
        continue
    sys.exit("it can be opened")
"""


def start(bed):
    bed.start_installed()


def a_hangup_ends_nothing(bed):
    processes = "pgrep hfcache"
    before = bed.gpu.sh(processes)
    with running(Reader(bed.gpu)):
        bed.gpu.sh("systemctl kill --signal HUP hfcache")
    assert bed.gpu.sh(processes) == before


def refusals_do_not_silence_the_audit_log(bed):
    for model in ["org/bad", "org/removed"]:
        add_model(bed.node1, model)
    path = bed.gpu.sh("echo /hf/hub/models--org--bad/snapshots/*/model.safetensors")
    bed.node1.sh("hfcache withdraw org/bad --reason test")
    bed.gpu.wait_until(f"! ({AS_ALICE} head -c 1 {path} >/dev/null)")
    bed.gpu.sh(f"{AS_ALICE} python3 - {path}; hfcache rm org/removed --yes", input=RETRIES)

    def audit_log(machine):
        return machine.sh("journalctl --unit hfcache --output cat --grep hfcache_audit || true")

    def has_counted_all():
        lines = [line for line in audit_log(bed.gpu).splitlines() if "refused" in line]
        counts = [int(found[1]) if (found := re.search(r"repeats=(\d+)", line)) else 1 for line in lines]
        assert len(lines) < 400, lines[-1]
        return sum(counts) >= 4000

    eventually("the removal is logged", lambda: re.search("remove.*org/removed", "".join(map(audit_log, bed.machines))))
    eventually("the refusals are counted", has_counted_all)


def pause(bed, times):
    """The machine stands still until the cluster has given it up."""
    with running(Reader(bed.gpu)) as jobs:
        for _ in range(times):
            bed.gpu.monitor("stop")
            eventually("the cluster misses it", lambda: bed.status()["light_members"]["running"] == 0)
            bed.gpu.monitor("cont")
            bed.gpu.set_clock()
            go_on(jobs)
            eventually("it is back", lambda: bed.status()["light_members"]["running"] == 1)
            go_on(jobs)


def suspend(bed):
    """A job waits for a file of a tree that is not mounted, while another one reads."""
    model, tree = f"lab/linux-{bed.gpu.kernel}", f"/srv/{bed.gpu.kernel}"
    bed.node1.sh(
        f"mkdir -p {tree} {tree}-away; mount -t tmpfs -o mode=755 tree {tree}; job make {tree}/{model} {model}\n"
        f"hfcache import {tree} --in-place; mount --bind {tree} {tree}-away; umount {tree}"
    )
    with running(Reader(bed.gpu)):
        command = bed.gpu.command(f"{AS_ALICE} job check /hf/hub/.by-name/{model} {model}")
        waiting = subprocess.Popen(command, stdin=subprocess.DEVNULL)
        waits = "grep -q request_wait_answer /proc/$(pgrep -u alice -f 'job [c]heck')/wchan"
        bed.gpu.wait_until(f"{waits} && sleep 2 && {waits}")
        # The connection is silent while the machine sleeps, so nothing may wait for it.
        asking = subprocess.Popen(bed.gpu.command("systemctl suspend"), stdin=subprocess.DEVNULL)

        def sleeps():
            assert "refusing to freeze" not in bed.gpu.console.read_text()
            return bed.gpu.monitor("query-status")["status"] == "suspended"

        eventually("the machine sleeps", sleeps)
        eventually("the cluster misses it", lambda: bed.status()["light_members"]["running"] == 0)
        bed.gpu.monitor("system_wakeup")
        assert asking.wait(HANGS_AFTER) == 0 and waiting.poll() is None
        bed.node1.sh(f"mount --bind {tree}-away {tree}")
        assert waiting.wait(HANGS_AFTER) == 0
    bed.wait_until_healthy()


def a_mapped_job_survives_pauses_with_passthrough(bed):
    pause(bed, times=1)


def the_machine_suspends_with_passthrough(bed):
    suspend(bed)


def jobs_save_at_shutdown_and_find_the_mount_at_boot(bed):
    def content(name):
        return bed.node2.sh(f"cat /hf/assets/{name} || true")

    bed.gpu.write("/etc/systemd/system/saving.service", SAVING_SERVICE)
    bed.gpu.sh("systemctl enable --now saving")
    bed.gpu.sh(f"setsid job save {MODEL} /hf/assets/session </dev/null >/dev/null 2>&1 &", user="alice")
    eventually("both have started", lambda: content("service") == content("session") == "started")
    bed.gpu.shut_down()
    assert (content("service"), content("session")) == ("saved", "saved")
    # The other steps need a kernel without passthrough.
    bed.gpu.kernel = "6.1"
    bed.gpu.power_on()
    bed.gpu.wait_for_boot()
    assert bed.gpu.unit("saving", "ActiveState") == "active"
    check_model(bed.gpu, MODEL)


def a_mapped_job_survives_pauses_without_passthrough(bed):
    assert bed.gpu.sh("uname -r").startswith("6.1.")
    pause(bed, times=2)


def the_machine_suspends_without_passthrough(bed):
    assert bed.gpu.sh("uname -r").startswith("6.1.")
    suspend(bed)


STEPS = [
    start,
    a_hangup_ends_nothing,
    refusals_do_not_silence_the_audit_log,
    a_mapped_job_survives_pauses_with_passthrough,
    the_machine_suspends_with_passthrough,
    jobs_save_at_shutdown_and_find_the_mount_at_boot,
    a_mapped_job_survives_pauses_without_passthrough,
    the_machine_suspends_without_passthrough,
]
