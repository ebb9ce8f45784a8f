"""Checks that several parts make."""

from waiting import eventually

# All that has the name, apart from what the tests have brought and systemd's logs.
FILES = "find / -xdev -path /root -prune -o -name '*hfcache*' -print"
OLD_PROCESSES = "find /proc/[0-9]*/exe -lname '*/hfcache (deleted)' 2>/dev/null || true"


def let_night_come(machine, job):
    """Lets the timer of a nightly job ring now, and returns the state of its service afterwards."""
    timer, service = f"hfcache-{job}.timer", f"hfcache-{job}.service"
    assert machine.unit(timer, "NextElapseUSecRealtime"), f"{timer} is not running"
    before = machine.unit(service, "ConditionTimestampMonotonic")
    machine.write(f"/run/systemd/system/{timer}.d/now.conf", "[Timer]\nOnActiveSec=1\nAccuracySec=1\n")
    machine.sh(f"systemctl daemon-reload; systemctl restart {timer}")
    eventually(f"{timer} rings", lambda: machine.unit(service, "ConditionTimestampMonotonic") not in [before, "0"])
    machine.wait_until(f'[ -z "$(systemctl show {service} -P Job)" ]')
    machine.sh(f"rm -r /run/systemd/system/{timer}.d")
    return machine.unit(service, "ActiveState") if machine.unit(service, "ConditionResult") == "yes" else "skipped"


def needrestart_spares_the_node(machine):
    """The node must be running a program that has been replaced."""
    assert machine.sh(OLD_PROCESSES)
    before = machine.unit("hfcache", "MainPID")
    said = machine.sh("needrestart -l -r a 2>&1")
    assert "hfcache.service" in said.partition("deferred")[2], said
    assert machine.unit("hfcache", "MainPID") == before, said


def runs_only_the_installed_program(machine):
    eventually(f"the old guard of {machine.name} has ended", lambda: not machine.sh(OLD_PROCESSES))
    assert "hfcache" not in machine.sh("needrestart -l -b")


def has_no_trace(machine):
    machine.sh("systemctl daemon-reload")
    assert not (left := machine.sh(f"{FILES}; systemctl list-units --all --plain --no-legend 'hfcache*'")), left
    machine.wait_until("! pgrep hfcache")
    machine.sh("test ! -e /hf")
