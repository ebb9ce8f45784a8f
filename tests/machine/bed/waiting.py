"""Commands and waits. Their only time limit tells a hang from slow emulation."""

import subprocess
import time

HANGS_AFTER = 900


def run(*command, **options):
    """Runs a command that must succeed, and returns its output."""
    if "input" not in options:
        options.setdefault("stdin", subprocess.DEVNULL)
    options.setdefault("timeout", HANGS_AFTER)
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, errors="replace", **options)
    assert done.returncode == 0, f"{command[-2:]}: status {done.returncode}\n{done.stdout[-4000:]}{done.stderr[-2000:]}"
    return done.stdout.strip()


def eventually(what, check):
    """Repeats a check until it returns something true."""
    end = time.monotonic() + HANGS_AFTER
    while not (result := check()):
        assert time.monotonic() < end, f"waited in vain until {what}"
        time.sleep(1)
    return result
