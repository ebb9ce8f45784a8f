#!/usr/bin/env python3
"""Writes into the cache as clients and loaders do, and checks what it reads back.

writing_user.py CASE SNAPSHOT
"""

import errno
import fcntl
import os
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

SNAPSHOT = Path(sys.argv[2])
REPO = SNAPSHOT.parent.parent
CACHE = REPO.parent
BLOB = (SNAPSHOT / "model.bin").resolve()
ME = os.environ["HOME"]


def fails(code, call, *args):
    try:
        call(*args)
    except OSError as error:
        if error.errno != code:
            raise
    else:
        raise AssertionError(f"{call} has succeeded")


def bookkeeping():
    """Tests the cache for writing, takes a lock, and downloads over a blob."""
    tempfile.NamedTemporaryFile(dir=CACHE).close()
    with tempfile.TemporaryFile(dir=CACHE) as file:
        file.write(b"test")
        file.seek(0)
        assert file.read() == b"test"
    lock = CACHE / ".locks" / REPO.name / "commit.lock"
    with lock.open("w") as first, lock.open("w") as second:
        fcntl.flock(first, fcntl.LOCK_EX)
        fails(errno.EAGAIN, fcntl.flock, second, fcntl.LOCK_EX | fcntl.LOCK_NB)
        first.close()
        fcntl.flock(second, fcntl.LOCK_EX)
    published = BLOB.read_bytes()
    download = BLOB.with_suffix(".downloadInProgress")
    download.write_bytes(bytes(20 << 20))
    fails(errno.ENODATA, download.read_bytes)
    fails(errno.EDQUOT, download.rename, BLOB.with_suffix(".kept"))
    fails(errno.EXDEV, download.rename, CACHE / "kept")
    download.rename(BLOB)
    assert BLOB.read_bytes() == published
    assert not download.exists()
    fails(errno.EACCES, BLOB.with_name("0" * 64 + ".incomplete").touch)


def limits():
    fails(errno.EDQUOT, (CACHE / "version.txt").write_bytes, bytes(100_000))
    fails(errno.EACCES, (CACHE / "tmp_results").write_bytes, bytes(100_000))
    fails(errno.EDQUOT, BLOB.with_suffix(".old").write_bytes, bytes(100_000))
    with tempfile.NamedTemporaryFile(dir=CACHE) as download:
        download.write(bytes(100_000))
    with tempfile.TemporaryDirectory(dir=CACHE) as name:
        fails(errno.EDQUOT, Path(name, "large").write_bytes, bytes(100_000))
        fails(errno.EDQUOT, lambda: [Path(name, str(n)).write_bytes(bytes(60_000)) for n in range(40)])
    with tempfile.TemporaryDirectory(dir=CACHE) as name:
        Path(name, "again").write_bytes(bytes(60_000))


def crowd():
    """Ranks of one user, while other users do the same."""
    ref = REPO / "refs/main"
    published = BLOB.read_bytes()

    def rank(number):
        for _ in range(8):
            assert ref.read_text() == SNAPSHOT.name
            ref.write_text("0" * 40)
            ref.with_suffix(".tmp").write_text("1" * 40)
            ref.with_suffix(".tmp").rename(ref)
            assert ref.read_text() == SNAPSHOT.name
            BLOB.with_suffix(f".{number}").write_text(ME)
            BLOB.with_suffix(f".{number}").rename(BLOB)
            assert (SNAPSHOT / "model.bin").read_bytes() == published
            with (SNAPSHOT / ".lock").open("a") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                for derived in SNAPSHOT / "adapter_config.json", SNAPSHOT / "modeling.py":
                    if not derived.exists():
                        derived.write_text(ME)
                    assert derived.read_text() == ME

    with ThreadPoolExecutor(3) as ranks:
        list(ranks.map(rank, range(3)))


def bystander():
    """Only reads, until there is a file called `end` in its home."""
    published = BLOB.read_bytes()
    while True:
        assert (REPO / "refs/main").read_text() == SNAPSHOT.name
        assert (SNAPSHOT / "model.bin").read_bytes() == published
        assert not (SNAPSHOT / "adapter_config.json").exists()
        assert not (SNAPSHOT / "modeling.py").exists()
        assert sorted(os.listdir(SNAPSHOT)) == ["config.json", "model.bin", "onnx"]
        if Path(ME, "end").exists():
            return
        time.sleep(0.02)


{case.__name__: case for case in (bookkeeping, limits, crowd, bystander)}[sys.argv[1]]()
