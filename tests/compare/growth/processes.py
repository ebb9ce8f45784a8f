"""Child processes, and waiting for them."""

import os
import sys
import time
import traceback

BUILDERS = 12


class Broken(Exception):
    """The set-up has failed, so there is nothing to measure."""


def require(condition, what):
    if not condition:
        raise Broken(what)


def wait_for(condition, what, seconds=600):
    end = time.monotonic() + seconds
    while not condition():
        require(time.monotonic() < end, f"timeout: {what}")
        time.sleep(0.2)


def fork(work, *arguments):
    """Runs a function in a child process, and returns its ID."""
    if pid := os.fork():
        return pid
    status = 1
    try:
        work(*arguments)
        status = 0
    except BaseException as error:
        print(error if isinstance(error, Broken) else traceback.format_exc(), file=sys.stderr, flush=True)
    finally:
        os._exit(status)


def in_parallel(work, items):
    def work_on(share):
        for item in share:
            work(item)

    children = [fork(work_on, items[first::BUILDERS]) for first in range(BUILDERS)]
    statuses = [os.waitpid(pid, 0)[1] for pid in children]
    require(not any(statuses), "building the site has failed")
