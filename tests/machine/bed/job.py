#!/usr/bin/python3
"""The jobs that run on the machines. All content follows from its name, so they compare every byte.

job make FOLDER MODEL      writes the files of a model
job check FOLDER MODEL     compares them once
job load MODEL             the same, for what huggingface_hub finds under that name
job map MODEL              keeps comparing a mapping of the weights and a new read, both without the page cache
job write FOLDER           keeps writing files, and prints the name of each one that fsync has confirmed
job verify FOLDER NAME...  compares such files
job save MODEL FILE        at SIGTERM, takes a while to compare the weights, and then writes FILE

Those that keep running end with their standard input.
"""

import itertools
import mmap
import os
import random
import select
import signal
import sys
import time
from pathlib import Path

WEIGHTS = "model.safetensors"
# A file in the metadata, a small one and a larger one.
SIZES = [900, 30_000, 300_000]


def model_files(model):
    return {"config.json": f'{{"name": "{model}"}}'.encode(), WEIGHTS: random.Random(model).randbytes(2 << 20)}


def written(path):
    return random.Random(str(path)).randbytes(SIZES[int(path.name) % len(SIZES)])


def by_name(model):
    return Path("/hf/hub/.by-name", model)


def steps():
    for step in itertools.count():
        yield step
        if select.select([sys.stdin], [], [], 1)[0]:
            return


def make(folder, model):
    Path(folder).mkdir(parents=True)
    for name, content in model_files(model).items():
        Path(folder, name).write_bytes(content)


def check(folder, model):
    for name, content in model_files(model).items():
        assert Path(folder, name).read_bytes() == content, f"{folder}/{name} has wrong bytes"


def load(model):
    from huggingface_hub import snapshot_download

    check(snapshot_download(model), model)


def keep_mapped(model):
    expected, path = model_files(model)[WEIGHTS], by_name(model) / WEIGHTS
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as weights:
        for step in steps():
            weights.madvise(mmap.MADV_DONTNEED)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            assert weights[:] == expected, "the mapping has wrong bytes"
            assert path.read_bytes() == expected, "the file has wrong bytes"
            print(step, flush=True)


def store(path, content):
    with path.open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    folder = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)


def write(folder):
    Path(folder).mkdir()
    for step in steps():
        path = Path(folder, str(step))
        try:
            store(path, written(path))
        except OSError as error:
            # A write may fail in an outage. Only those that were confirmed must last.
            print(f"{path} was not confirmed: {error}", file=sys.stderr, flush=True)
        else:
            print(step, flush=True)


def verify(folder, *names):
    for path in (Path(folder, name) for name in names):
        assert path.read_bytes() == written(path), f"{path} has wrong bytes"


def save(model, path):
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM, signal.SIGHUP])
    store(Path(path), b"started")
    signal.sigwait([signal.SIGTERM])
    # A node that stops together with the job has unmounted by then.
    time.sleep(10)
    check(by_name(model), model)
    store(Path(path), b"saved")


if __name__ == "__main__":
    jobs = {"make": make, "check": check, "load": load, "map": keep_mapped, "write": write, "verify": verify}
    (jobs | {"save": save})[sys.argv[1]](*sys.argv[2:])
