"""Runs the steps of one part, in the namespaces and with the files that run.sh has prepared."""

import importlib
import os
import signal
import sys
import time
from pathlib import Path

from bed import Bed


def main(work, image, packages, logs, name, *chosen):
    part = importlib.import_module(f"parts.{name}")
    start, *steps = part.STEPS
    unknown = set(chosen) - {step.__name__ for step in steps}
    assert not unknown, f"{name} has no steps {unknown}"
    bed = Bed(Path(work), Path(image), Path(packages))
    began = time.monotonic()
    for step in [start, *(step for step in steps if step.__name__ in chosen or not chosen)]:
        print(f"{time.monotonic() - began:5.0f} s  {step.__name__}")
        try:
            step(bed)
        except Exception:
            print(f"FAILED: {name} {step.__name__}. The logs are in {logs}")
            bed.keep_logs(Path(logs))
            raise
    print(f"{time.monotonic() - began:5.0f} s  {name} has passed")


if __name__ == "__main__":
    # The first process of a namespace ignores signals for which it has no handler.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(1))
    main(*sys.argv[1:])
