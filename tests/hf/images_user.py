#!/usr/bin/env python3
"""Reads many small images with worker processes, like torch's DataLoader in a training job.

  images_user.py DIR make FIRST LAST                  writes images FIRST to LAST - 1 to DIR, as PNG files of 10 to 60 KiB
  images_user.py DIR read COUNT WORKERS EPOCHS        reads all images in random order in each epoch, and checks their pixels

`read` prints one JSON object: {"wrong": [MESSAGE], "epochs": [{"images": N, "bytes": N, "seconds": S}]}
"""
import argparse
import json
import multiprocessing
import os
import random
import time

from PIL import Image

CLASSES = 20
BATCH = 16
# Number of batches queued per worker.
PREFETCH = 2


def name(i):
    return os.path.join(f"class-{i % CLASSES:02}", f"{i:05}.png")


def pixels(i):
    """Random noise, which PNG cannot compress."""
    numbers = random.Random(i)
    size = numbers.randrange(60, 140), numbers.randrange(60, 140)
    return size, numbers.randbytes(size[0] * size[1] * 3)


def make(root, first, last):
    for i in range(first, last):
        path = os.path.join(root, name(i))
        os.makedirs(os.path.dirname(path), exist_ok=True)
        size, data = pixels(i)
        Image.frombytes("RGB", size, data).save(path, compress_level=1)


def work(root, asked, done):
    """A worker process: receives batches of paths and returns their results."""
    while (paths := asked.get()) is not None:
        results = []
        for path in paths:
            size, wrong = 0, None
            try:
                with open(os.path.join(root, path), "rb") as f:
                    image = Image.open(f).convert("RGB")
                    size = os.fstat(f.fileno()).st_size
                if (image.size, image.tobytes()) != pixels(int(os.path.basename(path)[:-4])):
                    wrong = f"{path}: wrong pixels"
            except Exception as why:  # reported to the test
                wrong = f"{path}: {why!r}"
            results.append((path, size, wrong))
        done.put(results)


def epoch(root, paths, workers, wrong):
    batches = [paths[at : at + BATCH] for at in range(0, len(paths), BATCH)]
    context = multiprocessing.get_context("fork")
    done = context.Queue()
    asked = [context.Queue() for _ in range(workers)]
    processes = [context.Process(target=work, args=(root, queue, done), daemon=True) for queue in asked]
    begin = time.monotonic()
    for process in processes:
        process.start()
    seen, size = set(), 0
    sent = min(len(batches), workers * PREFETCH)
    for at in range(sent):
        asked[at % workers].put(batches[at])
    for _ in batches:
        for path, length, why in done.get(timeout=300):
            seen.add(path)
            size += length
            if why:
                wrong.append(why)
        if sent < len(batches):
            asked[sent % workers].put(batches[sent])
            sent += 1
    for queue in asked:
        queue.put(None)
    for process in processes:
        process.join(60)
        if process.exitcode != 0:
            wrong.append(f"a worker exited with status {process.exitcode}")
    if seen != set(paths):
        wrong.append(f"{len(seen)} of {len(paths)} images were read")
    return {"images": len(seen), "bytes": size, "seconds": time.monotonic() - begin}


def read(root, count, workers, epochs):
    wrong = []
    # Lists the files like torchvision's ImageFolder.
    paths = [os.path.relpath(os.path.join(d, f), root) for d, _, files in os.walk(root) for f in files]
    if sorted(paths) != sorted(map(name, range(count))):
        wrong.append(f"found {len(paths)} images instead of {count}")
    order = random.Random(1)
    seen = []
    for _ in range(epochs):
        order.shuffle(paths)
        seen.append(epoch(root, paths, workers, wrong))
    return {"wrong": wrong[:10], "epochs": seen}


def main():
    arguments = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    arguments.add_argument("root")
    arguments.add_argument("what", choices=["make", "read"])
    arguments.add_argument("numbers", type=int, nargs="+")
    options = arguments.parse_args()
    if options.what == "make":
        make(options.root, *options.numbers)
    else:
        print(json.dumps(read(options.root, *options.numbers)))


if __name__ == "__main__":
    main()
