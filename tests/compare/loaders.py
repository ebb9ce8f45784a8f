"""How long the usual libraries take to load 1 GiB that another node has written."""

import multiprocessing
import os
import random

import lmdb
import safetensors.torch
import torch

from measurements import GIB, KIB, MIB, seconds, stamp
from systems import drop_page_cache

TENSORS = 64
RECORD = 100 * KIB
RECORDS = GIB // RECORD


def check(tensors):
    """Touches every page, because a loader may only map the file."""
    assert len(tensors) == TENSORS
    for name, tensor in tensors.items():
        assert bool((tensor[::4096] == int(name)).all()), name


def read_records(path, seed):
    numbers = random.Random(seed).sample(range(RECORDS), RECORDS // 4)
    with lmdb.open(path, subdir=False, readonly=True, lock=False, readahead=False) as database, database.begin() as records:
        for number in numbers:
            assert records.get(stamp(number))[:8] == stamp(number), number


def write(directory):
    tensors = {str(number): torch.randint(256, [GIB // TENSORS], dtype=torch.uint8) for number in range(TENSORS)}
    for name, tensor in tensors.items():
        tensor[::4096] = int(name)
    safetensors.torch.save_file(tensors, f"{directory}/model.safetensors")
    torch.save(tensors, f"{directory}/model.bin")
    options = {"subdir": False, "lock": False, "map_size": GIB + 256 * MIB}
    with lmdb.open(f"{directory}/data.mdb", **options) as database, database.begin(write=True) as records:
        for number in range(RECORDS):
            records.put(stamp(number), stamp(number) + os.urandom(RECORD - 8))
    # Like the blobs of a Hub cache, these files never change.
    for name in os.listdir(directory):
        os.chmod(f"{directory}/{name}", 0o444)


def loaders(system, writer, reader):
    with multiprocessing.Pool(4) as workers:
        write(writer)
        loads = {
            "`safetensors.torch.load_file`": lambda: check(safetensors.torch.load_file(f"{reader}/model.safetensors")),
            "`torch.load`": lambda: check(torch.load(f"{reader}/model.bin")),
            "LMDB, random reads by 4 processes": lambda: workers.starmap(
                read_records, [(f"{reader}/data.mdb", seed) for seed in range(4)]
            ),
        }
        for name, load in loads.items():
            system.make_cold()
            yield f"{name}: cold", "s", seconds(load)
            yield f"{name}: a second time", "s", seconds(load)
            drop_page_cache()
            yield f"{name}: page cache dropped", "s", seconds(load)
            yield f"{name}: from the page cache", "s", seconds(load)
