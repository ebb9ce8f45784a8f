"""What jobs do with a cache: they read the same data again and again, also after a restart of their node."""

import mmap
import multiprocessing
import os
import pathlib
import random
import time

from measurements import MIB, seconds, stamp
from systems import drop_page_cache

SAMPLES = int(os.environ.get("SAMPLES", "10000"))
# Many more files are smaller, so that they fit on the disk.
SIZES = range(20_000, 100_000) if SAMPLES <= 10_000 else range(5_000, 10_000)


def in_each_state(system, what, read):
    states = {
        "cold": system.make_cold,
        "again": lambda: None,
        "page cache dropped": drop_page_cache,
        "after a restart": system.restart,
    }
    for state, prepare in states.items():
        prepare()
        before = system.received_bytes()
        yield f"{what}, {state}", "s", seconds(read)
        yield f"{what}, {state}, received", "MiB", round((system.received_bytes() - before) / MIB)
        if state in ("page cache dropped", "after a restart"):
            yield f"{what}, {state}, peak memory", "MiB", round(system.peak_bytes() / MIB)
        # Caches are written in the background.
        time.sleep(2)


def model(system, writer, reader):
    """Maps a blob in a Hub cache and touches every page, as safetensors does."""
    blob, blocks = f"models--acme--large/blobs/{'a' * 64}", range(1024)
    incomplete = pathlib.Path(writer, f"{blob}.incomplete")
    incomplete.parent.mkdir(parents=True)
    with incomplete.open("wb") as file:
        for number in blocks:
            file.write(stamp(number) + os.urandom(MIB - 8))
    incomplete.rename(f"{writer}/{blob}")

    def read():
        with open(f"{reader}/{blob}", "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped:
            for number in blocks:
                assert mapped[number * MIB : number * MIB + 8] == stamp(number)
                assert len(mapped[number * MIB : (number + 1) * MIB : 4096]) == 256

    yield from in_each_state(system, "model of 1 GiB", read)


def sample(root, number):
    return pathlib.Path(f"{root}/{number // 100}/{number}.wav")


def write_sample(root, number):
    sample(root, number).parent.mkdir(exist_ok=True)
    sample(root, number).write_bytes(stamp(number) + os.urandom(random.Random(number).choice(SIZES)))


def read_sample(root, number):
    assert sample(root, number).read_bytes()[:8] == stamp(number)


def for_samples(work, root, numbers):
    with multiprocessing.Pool(4) as pool:
        pool.starmap(work, [(root, number) for number in numbers], 100)


def dataset(system, writer, reader):
    """Four processes read small files in random order, as one epoch of a data loader does."""
    for_samples(write_sample, writer, range(SAMPLES))

    def read():
        for_samples(read_sample, reader, random.sample(range(SAMPLES), SAMPLES))

    yield from in_each_state(system, f"{SAMPLES:,} small files", read)


JOBS = {group.__name__: group for group in [model, dataset]}
