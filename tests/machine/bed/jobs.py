"""Starts the jobs of job.py as alice. What they print is kept outside, where no power cut loses it."""

import itertools
import subprocess
from contextlib import contextmanager

from waiting import HANGS_AFTER, eventually

MODEL = "org/model"
AS_ALICE = "cd /; setpriv --reuid alice --regid alice --init-groups --reset-env"
NUMBERS = itertools.count()


def add_model(machine, model):
    machine.sh(f"job make /srv/{model} {model}; hfcache import /srv/{model} --as {model} --public")


def check_model(machine, model):
    machine.sh(f"{AS_ALICE} job check /hf/hub/.by-name/{model} {model}")


def load_model(machine, model):
    """Loads it with the real client, after the one line of the manual."""
    machine.sh(f'eval "$(hfcache env)" || exit 1\njob load {model}', user="alice")


class Job:
    def __init__(self, machine, arguments):
        self.name = f"`job {arguments}` on {machine.name}"
        number = next(NUMBERS)
        self.output, self.errors = machine.dir / f"job-{number}.out", machine.dir / f"job-{number}.log"
        with self.output.open("w") as output, self.errors.open("w") as errors:
            command = machine.command(f"{AS_ALICE} job {arguments}")
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=errors)

    def steps(self):
        return self.output.read_text().split("\n")[:-1]

    def goes_on(self):
        """Waits for a step that has begun after this call."""
        goal = len(self.steps()) + 2

        def has_reached_it():
            assert self.process.poll() is None, self.how_it_ended()
            return len(self.steps()) >= goal

        eventually(f"{self.name} goes on", has_reached_it)

    def how_it_ended(self):
        return f"{self.name} has ended with {self.process.returncode}: {self.errors.read_text()}"

    def finish(self):
        self.process.stdin.close()
        assert self.process.wait(HANGS_AFTER) == 0, self.how_it_ended()


class Reader(Job):
    def __init__(self, machine):
        super().__init__(machine, f"map {MODEL}")


class Writer(Job):
    def __init__(self, machine):
        self.folder = f"/hf/assets/written-{next(NUMBERS)}"
        super().__init__(machine, f"write {self.folder}")

    def verify(self, machine):
        """Compares all confirmed files on a machine."""
        confirmed = self.steps()
        assert confirmed
        machine.sh(f"job verify {self.folder} {' '.join(confirmed)}")
        failed = self.errors.read_text().count("was not confirmed")
        print(f"  {self.name}: {len(confirmed)} confirmed files are intact, {failed} writes had failed")


def go_on(jobs):
    for job in jobs:
        job.goes_on()


@contextmanager
def running(*jobs):
    """The jobs work before and after the block, and none of them ends in between."""
    go_on(jobs)
    yield jobs
    go_on(jobs)
    for job in jobs:
        job.finish()
