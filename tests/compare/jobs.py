"""What jobs do with a cache: they read the same data again and again, also after a restart of their node."""

import json
import math
import mmap
import multiprocessing
import os
import pathlib
import random
import statistics
import time

from measurements import GIB, MIB, seconds, stamp
from systems import drop_page_cache, run

SAMPLES = int(os.environ.get("SAMPLES", "10000"))
# Many more files are smaller, so that they fit on the disk.
SIZES = range(20_000, 100_000) if SAMPLES <= 10_000 else range(5_000, 10_000)
BLOB = f"models--acme--large/blobs/{'a' * 64}"
BLOCKS = range(1024)


def in_each_state(system, what, read):
    states = {
        "cold": system.make_cold,
        "again": lambda: None,
        "page cache dropped": drop_page_cache,
        "after a restart": system.restart,
    }
    for state, prepare in states.items():
        prepare()
        before, cpu = system.received_bytes(), system.cpu_seconds()
        yield f"{what}, {state}", "s", seconds(read)
        if state == "cold":
            yield f"{what}, {state}, CPU of all daemons", "s", system.cpu_seconds() - cpu
        yield f"{what}, {state}, received", "MiB", round((system.received_bytes() - before) / MIB)
        if state in ("page cache dropped", "after a restart"):
            yield f"{what}, {state}, peak memory", "MiB", round(system.peak_bytes() / MIB)
        # Caches are written in the background.
        time.sleep(2)


def write_model(root):
    incomplete = pathlib.Path(root, f"{BLOB}.incomplete")
    incomplete.parent.mkdir(parents=True)
    with incomplete.open("wb") as file:
        for number in BLOCKS:
            file.write(stamp(number) + os.urandom(MIB - 8))
    incomplete.rename(f"{root}/{BLOB}")


def read_model(root, blocks=BLOCKS):
    with open(f"{root}/{BLOB}", "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped:
        for number in blocks:
            assert mapped[number * MIB : number * MIB + 8] == stamp(number)
            assert len(mapped[number * MIB : (number + 1) * MIB : 4096]) == 256


def model(system, writer, reader):
    """Maps a blob in a Hub cache and touches every page, as safetensors does."""
    write_model(writer)
    yield from in_each_state(system, "model of 1 GiB", lambda: read_model(reader))


def direct_speed(engine, path):
    options = "--name=load --readonly --rw=read --direct=1 --bs=1M --iodepth=32 --output-format=json"
    report = run("fio", *options.split(), f"--ioengine={engine}", f"--filename={path}")
    return json.loads(report)["jobs"][0]["read"]["bw_bytes"] / 1e6


def direct(system, writer, reader):
    """fio reads a hot model with O_DIRECT and 32 reads in flight, while the first load still has it open."""
    write_model(writer)
    system.make_cold()
    path = f"{reader}/{BLOB}"
    with open(path, "rb"):
        read_model(reader)
        # Caches are completed in the background.
        time.sleep(8)
        os.sync()
        # The speed of a virtual disk changes with time and place, so the same blocks are read in turn.
        copies = [file for file in system.root.glob("reader/data/hot/**/*") if file.stat().st_size == GIB]
        for engine in ["libaio", "io_uring"]:
            speeds, ratios, cpu = [], [], []
            for _ in range(9):
                before = system.cpu_seconds()
                speeds.append(direct_speed(engine, path))
                cpu.append(system.cpu_seconds() - before)
                ratios.append(speeds[-1] / direct_speed(engine, copies[0]) if copies else math.nan)
            yield f"O_DIRECT, {engine}", "MB/s", statistics.median(speeds)
            yield f"O_DIRECT, {engine}, against the local copy itself", "×", statistics.median(ratios)
            yield f"O_DIRECT, {engine}, CPU of all daemons", "s/GiB", statistics.mean(cpu)
    yield "O_DIRECT, peak memory", "MiB", round(system.peak_bytes() / MIB)


def slices(system, writer, reader):
    """One rank of eight maps its part of each tensor of a cold model."""
    write_model(writer)
    for size in [16, 4]:
        what = f"{size} of every {8 * size} MiB"
        blocks = [number for number in BLOCKS if number // size % 8 == 3]
        system.make_cold()
        before = system.received_bytes()
        read_model(reader, blocks)
        # What is fetched in the background counts, too.
        time.sleep(8)
        yield f"{what}, received", "times", (system.received_bytes() - before) / MIB / len(blocks)
        yield f"{what}, peak memory", "MiB", round(system.peak_bytes() / MIB)


def reload(system, writer, reader):
    """Loads a model, and again after a minute."""
    write_model(writer)
    system.make_cold()
    yield "first load", "s", seconds(read_model, reader)
    before = system.received_bytes()
    time.sleep(60)
    yield "a minute of rest, received", "MiB", round((system.received_bytes() - before) / MIB)
    drop_page_cache()
    before = system.received_bytes()
    read_model(reader)
    yield "second load, received", "MiB", round((system.received_bytes() - before) / MIB)
    yield "both loads, peak memory", "MiB", round(system.peak_bytes() / MIB)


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


JOBS = {group.__name__: group for group in [model, direct, slices, reload, dataset]}
