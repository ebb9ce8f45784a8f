"""What is measured. Each group writes on one client and reads on the other, and yields (what, unit, value).

All data is random, and everything that is read is checked, so a wrong answer is an error and not a fast result.
"""

import fcntl
import hashlib
import io
import mmap
import multiprocessing
import os
import statistics
import subprocess
import tarfile
import tempfile
import time

from systems import drop_page_cache

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30


def seconds(work, *args):
    start = time.monotonic()
    work(*args)
    return time.monotonic() - start


def stamp(number):
    return number.to_bytes(8, "little")


def small(system, writer, reader):
    """10,000 files of 16 KiB in 100 directories."""
    names = [f"{directory}/{file}" for directory in range(100) for file in range(100)]
    size = 16 * KIB
    content = bytearray(os.urandom(size))

    def create():
        for directory in range(100):
            os.mkdir(f"{writer}/{directory}")
        for number, name in enumerate(names):
            content[:8] = stamp(number)
            file = os.open(f"{writer}/{name}", os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o644)
            os.write(file, content)
            os.close(file)

    def stat():
        for name in names:
            assert os.stat(f"{reader}/{name}").st_size == size, name

    def list_all():
        assert subprocess.check_output(["ls", "-lR", reader]).count(b"\n-r") == len(names)

    def read():
        for number, name in enumerate(names):
            file = os.open(f"{reader}/{name}", os.O_RDONLY)
            found = os.read(file, size)
            os.close(file)
            assert len(found) == size and found[:8] == stamp(number), name

    cpu = system.cpu_seconds()
    yield "10,000 files of 16 KiB: create", "files/s", len(names) / seconds(create)
    yield "… CPU of all daemons for creating", "s", system.cpu_seconds() - cpu
    system.make_cold()
    yield "… `stat` on another node, cold", "files/s", len(names) / seconds(stat)
    system.make_cold()
    yield "… `ls -lR`, cold", "s", seconds(list_all)
    system.make_cold()
    cpu = system.cpu_seconds()
    yield "… read, cold", "files/s", len(names) / seconds(read)
    yield "… CPU of all daemons for reading them", "s", system.cpu_seconds() - cpu
    yield "… read again", "files/s", len(names) / seconds(read)
    yield "… `rm -rf`", "files/s", len(names) / seconds(subprocess.check_call, ["rm", "-rf", writer])


def creates(_system, writer, reader):
    """New small files, written directly and by tar. The times include an `fsync` of their directory."""

    def write(top, files):
        for name, content in files.items():
            with open(f"{top}/{name}", "xb", buffering=0) as file:
                file.write(content)

    def rate(name, files, work):
        top = f"{writer}/{name}"
        start = time.monotonic()
        os.mkdir(top)
        work(top)
        directory = os.open(top, os.O_RDONLY)
        os.fsync(directory)
        os.close(directory)
        elapsed = time.monotonic() - start
        for path, content in files.items():
            with open(f"{reader}/{name}/{path}", "rb") as file:
                assert file.read() == content, path
        return len(files) / elapsed

    flat = {str(number): os.urandom(16 * KIB) for number in range(2000)}
    yield "2,000 files of 16 KiB: create", "files/s", rate("flat", flat, lambda top: write(top, flat))
    tree = {f"{n // 100}/{n // 10}/{n}.py": os.urandom(256 << n % 9) for n in range(2000)}
    with tempfile.NamedTemporaryFile(suffix=".tar") as archive:
        with tarfile.open(archive.name, "w") as tar:
            for name, content in tree.items():
                member = tarfile.TarInfo(name)
                member.size = len(content)
                tar.addfile(member, io.BytesIO(content))
        speed = rate("tar", tree, lambda top: subprocess.check_call(["tar", "xf", archive.name, "-C", top]))
    yield "`tar x`: 2,000 files of up to 64 KiB in 220 directories", "files/s", speed


def hub(system, writer, reader):
    """The calls of huggingface_hub for a repository with 500 files of 4 KiB."""
    commit = "c" * 40
    files = {f"part{number % 5}/{number}.json": os.urandom(4 * KIB) for number in range(500)}

    def download():
        for directory in ["blobs", "refs", *(f"snapshots/{commit}/part{part}" for part in range(5))]:
            os.makedirs(f"{writer}/{directory}")
        with open(f"{writer}/refs/main", "w", encoding="ascii") as ref:
            ref.write(commit)
        for name, content in files.items():
            blob = f"blobs/{hashlib.sha256(content).hexdigest()}"
            with open(f"{writer}/{blob}.incomplete", "wb") as file:
                file.write(content)
            os.rename(f"{writer}/{blob}.incomplete", f"{writer}/{blob}")
            os.symlink(f"../../../{blob}", f"{writer}/snapshots/{commit}/{name}")

    def look_up():
        for name, content in files.items():
            assert os.path.isdir(reader) and "main" in os.listdir(f"{reader}/refs")
            with open(f"{reader}/refs/main", encoding="ascii") as ref:
                assert ref.read() in os.listdir(f"{reader}/snapshots")
            path = f"{reader}/snapshots/{commit}/{name}"
            assert os.path.isfile(path)
            with open(os.path.realpath(path), "rb") as file:
                assert file.read(KIB) == content[:KIB], name

    yield "Hub layout: write 4 KiB, rename, link", "files/s", len(files) / seconds(download)
    system.make_cold()
    yield "… find and read a file, cold", "ms", seconds(look_up) * 1000 / len(files)
    yield "… again", "ms", seconds(look_up) * 1000 / len(files)


def lock_and_unlock(file):
    fcntl.flock(file, fcntl.LOCK_EX)
    fcntl.flock(file, fcntl.LOCK_UN)


def wait_for_lock(path):
    """Returns when the lock was granted."""
    with open(path, "r+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return time.monotonic()


def count_locks(path):
    """Locks and unlocks for three seconds. Returns how often per second."""
    count, end = 0, time.monotonic() + 3
    with open(path, "r+b") as file:
        while time.monotonic() < end:
            lock_and_unlock(file)
            count += 1
    return count / 3


def locks(_system, writer, reader):
    """flock on one node and on two."""
    paths = [f"{writer}/lock", f"{reader}/lock"]
    with multiprocessing.Pool(2) as others, open(paths[0], "w+b") as file:
        alone = statistics.median(seconds(lock_and_unlock, file) for _ in range(1000))
        yield "`flock` and unlock, uncontended", "µs", alone * 1e6
        delays = []
        for _ in range(20):
            fcntl.flock(file, fcntl.LOCK_EX)
            waiter = others.apply_async(wait_for_lock, [paths[1]])
            time.sleep(0.1)
            released = time.monotonic()
            fcntl.flock(file, fcntl.LOCK_UN)
            delays.append(waiter.get() - released)
        assert min(delays) > 0, "the lock does not exclude the other node"
        yield "… hand-over to a waiter on another node", "ms", statistics.median(delays) * 1000
        yield "… two nodes in a loop", "locks/s", sum(others.map(count_locks, paths, chunksize=1))


def large(system, writer, reader):
    """A file of 1 GiB."""
    blocks = [bytearray(os.urandom(MIB)) for _ in range(32)]

    def write():
        with open(f"{writer}/file", "xb") as file:
            for number in range(GIB // MIB):
                block = blocks[number % len(blocks)]
                block[:8] = stamp(number)
                file.write(block)
            file.flush()
            os.fsync(file.fileno())

    def read():
        block = bytearray(MIB)
        with open(f"{reader}/file", "rb") as file:
            for number in range(GIB // MIB):
                assert file.readinto(block) == MIB and block[:8] == stamp(number), number

    def touch_pages():
        with open(f"{reader}/file", "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as pages:
            assert pages[::4096][:: MIB // 4096] == bytes(number % 256 for number in range(GIB // MIB))

    def speed(work):
        return GIB / 1e6 / seconds(work)

    stored, cpu = system.stored_bytes(), system.cpu_seconds()
    yield "1 GiB: write, fsync, close", "MB/s", speed(write)
    yield "… CPU of all daemons for that", "s", system.cpu_seconds() - cpu
    yield "… bytes on disk per byte", "×", (system.stored_bytes() - stored) / GIB
    system.make_cold()
    cpu = system.cpu_seconds()
    yield "… read on another node, cold", "MB/s", speed(read)
    yield "… CPU of all daemons for reading", "s", system.cpu_seconds() - cpu
    yield "… read again from the page cache", "MB/s", speed(read)
    drop_page_cache()
    yield "… read again, page cache dropped", "MB/s", speed(read)
    system.make_cold()
    yield "… mapped, all pages in order, cold", "MB/s", speed(touch_pages)
    yield "… mapped again", "MB/s", speed(touch_pages)


GROUPS = {group.__name__: group for group in [small, creates, hub, locks, large]}
