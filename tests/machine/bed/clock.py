"""The time of the machines. It slows down while one of them cannot keep up, so that leases and timeouts hold.

QEMU could count instructions instead, but then the clocks of several machines would drift apart.
"""

import itertools
import mmap
import struct
import threading
import time
from contextlib import suppress
from pathlib import Path

from waiting import run

# As in slow_clock.c: one byte says which of the paces after it is the current one.
PACE = struct.Struct("qqd")
FIRST_PACE, PACES = 8, 256
LOWEST_RATE = 1 / 20
# A machine keeps up if it needs a processor for less than this share of the time.
BUSY = 0.85


def demands():
    """For each thread of our child processes, how many nanoseconds it has run or waited for a processor."""
    found = {}
    for children in Path("/proc/self/task").glob("*/children"):
        # Threads and processes end at any time.
        with suppress(OSError):
            for child in children.read_text().split():
                with suppress(OSError):
                    for thread in Path("/proc", child, "task").iterdir():
                        found[thread] = sum(map(int, (thread / "schedstat").read_text().split()[:2]))
    return found


class Clock:
    def __init__(self, work):
        self.library, path = work / "slow_clock.so", work / "clock"
        source = Path(__file__).with_name("slow_clock.c")
        run("gcc", "-O2", "-shared", "-fPIC", f'-DCLOCK="{path}"', "-o", self.library, source)
        path.write_bytes(bytes(FIRST_PACE + PACES * PACE.size))
        with path.open("r+b") as file:
            self.shared = mmap.mmap(file.fileno(), 0)
        start = time.monotonic_ns()
        self.epoch = time.time_ns() - start
        self.publish(0, (start, start, LOWEST_RATE))
        threading.Thread(target=self.regulate, daemon=True).start()

    def publish(self, slot, pace):
        self.pace = pace
        PACE.pack_into(self.shared, FIRST_PACE + slot * PACE.size, *pace)
        self.shared[0] = slot

    def shown_at(self, moment):
        real, shown, rate = self.pace
        return shown + int((moment - real) * rate)

    def regulate(self):
        before = {}
        for turn in itertools.count(1):
            time.sleep(0.25)
            after, moment = demands(), time.monotonic_ns()
            real, _, rate = self.pace
            highest = max((after[thread] - before[thread] for thread in after.keys() & before.keys()), default=0)
            rate *= 0.6 if highest > BUSY * (moment - real) else 1.25
            self.publish(turn % PACES, (moment, self.shown_at(moment), min(max(rate, LOWEST_RATE), 1)))
            before = after

    def now(self):
        return (self.epoch + self.shown_at(time.monotonic_ns())) / 1e9

    def options(self):
        """Gives a machine a hardware clock that also runs while it is paused."""
        return ["-rtc", time.strftime("clock=rt,base=%Y-%m-%dT%H:%M:%S", time.gmtime(self.now()))]
