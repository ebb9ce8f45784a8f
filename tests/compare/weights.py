#!/usr/bin/env python3
"""Measures compression with real weights, and prints a table. See docs/benchmarks.md.

`cluster` compares two clusters, with compression on and off. It needs root; HFCACHE_BIN is the hfcache to measure.
`decoders` compares with ZipNN and zstd on one core. It needs `pip install zipnn`, and the program zstd.
"""

import argparse
import collections
import contextlib
import os
import pathlib
import re
import statistics
import sys
import tempfile
import time

from systems import LightHfcache, run

MIB = 1 << 20
LINK_MBIT = 400
KINDS = ["bf16", "fp32", "random"]
DECODE = ["cargo", "run", "-q", "--release", "-p", "hfcache-compress", "--example", "decode"]
MANIFEST = pathlib.Path(__file__).resolve().parents[2] / "Cargo.toml"


def shards(system):
    return set(system.root.glob("server*/data/shards/*/*"))


def write(path, data):
    began = time.monotonic()
    with path.open("wb", buffering=0) as file:
        for start in range(0, len(data), MIB):
            file.write(memoryview(data)[start : start + MIB])
        os.fsync(file.fileno())
    return time.monotonic() - began


def load(path, data):
    began = time.monotonic()
    with path.open("rb", buffering=0) as file:
        for start in range(0, len(data), MIB):
            assert data.startswith(file.read(MIB), start)
        assert file.tell() == len(data)
    return time.monotonic() - began


@contextlib.contextmanager
def slow_link(system):
    qdisc = ["tc", "-n", system.namespace("switch"), "qdisc"]
    limit = ["tbf", "rate", f"{LINK_MBIT}mbit", "burst", "128kb", "latency", "100ms"]
    run(*qdisc, "add", "dev", "reader", "root", *limit)
    yield
    run(*qdisc, "delete", "dev", "reader", "root")


def write_and_load(system, data):
    """The reader has not seen the file, and holders read past their page cache, so the load is cold."""
    os.sync()
    old = shards(system)
    cpu = system.cpu_seconds()
    yield "write, s", write(system.writer / "file", data)
    os.sync()
    yield "cold load, s", load(system.reader / "file", data)
    yield "CPU of all nodes for both, s", system.cpu_seconds() - cpu
    yield "on the disks / size", sum(path.stat().st_blocks * 512 for path in shards(system) - old) / len(data)
    (system.writer / "file").unlink()


def load_slowly(system, data):
    write(system.writer / "slow", data)
    os.sync()
    with slow_link(system):
        return load(system.reader / "slow", data) * LINK_MBIT * 1e6 / 8 / len(data)


def cluster(arguments):
    with contextlib.ExitStack() as cleanup:
        root = pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir=arguments.dir))).resolve()
        systems = {name: LightHfcache(root / name) for name in ["on", "off"]}
        plain = systems["off"]
        plain.binary = arguments.older or plain.binary
        for system in systems.values():
            cleanup.callback(system.stop)
            system.start()
        if not arguments.older:
            plain.stop_node("writer")
            plain.hfcache("writer", "config", "set", "compression=false")
            plain.mount("writer")
        for kind in arguments.kinds:
            data = os.urandom(256 * MIB) if kind == "random" else getattr(arguments, kind).read_bytes()
            if kind == "bf16":
                for name, system in systems.items():
                    yield f"bf16: cold load at {LINK_MBIT} Mbit/s / (size / speed)", name, load_slowly(system, data)
            for number in range(arguments.rounds):
                for name in sorted(systems, reverse=number % 2 == 0):
                    for what, value in write_and_load(systems[name], data):
                        yield f"{kind}: {what}", name, value


def with_zipnn(data, dtype):
    import torch

    # Newer versions lack it. ZipNN only decorates functions for lossy compression with it.
    vars(torch.jit).setdefault("script", lambda function: function)
    from zipnn import ZipNN

    # It needs whole numbers from the first byte on, so it gets the file without its header.
    data = data[8 + int.from_bytes(data[:8], "little") :]
    coder = ZipNN(input_format="byte", bytearray_dtype=dtype, threads=1)
    # It changes its input.
    compressed = coder.compress(bytearray(data))
    began = time.monotonic()
    decoded = coder.decompress(compressed)
    seconds = time.monotonic() - began
    assert bytes(decoded) == data
    return len(compressed), seconds


def decoders(arguments):
    decode = [arguments.decode.resolve()] if arguments.decode else [*DECODE, "--manifest-path", MANIFEST]
    for kind, path, dtype in [("bf16", arguments.bf16, "bfloat16"), ("fp32", arguments.fp32, "float32")]:
        data = path.read_bytes()
        size, new, reused = (f"{kind}: {what}" for what in ["size, %", "GB/s, new memory", "GB/s, reused memory"])
        for _ in range(arguments.rounds):
            length, first, second = map(float, run(*decode, path.resolve()).split())
            yield size, "hfcache", 100 * length / len(data)
            yield new, "hfcache", len(data) / first / 1e9
            yield reused, "hfcache", len(data) / second / 1e9
            length, seconds = with_zipnn(data, dtype)
            yield size, "ZipNN", 100 * length / len(data)
            yield new, "ZipNN", len(data) / seconds / 1e9
            report = run("zstd", "-q", "-b1", "-i1", f"-B{MIB}", path.resolve())
            length, speed = map(float, re.search(r"(\d+) \(.*MB/s +([\d.]+) MB/s", report).groups())
            yield size, "zstd -1", 100 * length / len(data)
            yield reused, "zstd -1", speed / 1e3


def main():
    parts = {"cluster": cluster, "decoders": decoders}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=parts)
    parser.add_argument("bf16", type=pathlib.Path, help="a safetensors file")
    parser.add_argument("fp32", type=pathlib.Path, help="another one")
    parser.add_argument("--rounds", type=int, default=3, help="the table shows their median (default: 3)")
    parser.add_argument("--dir", default="/var/tmp", help="where all nodes keep their data (default: /var/tmp)")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS, help="the data for the clusters")
    parser.add_argument("--older", help="an hfcache without compression, for the second cluster")
    parser.add_argument("--decode", type=pathlib.Path, help="the example of hfcache-compress, if it is built")
    arguments = parser.parse_args()
    rows = collections.defaultdict(lambda: collections.defaultdict(list))
    for what, name, value in parts[arguments.part](arguments):
        print(f"{name}: {what}: {value:.3f}", file=sys.stderr)
        rows[what][name].append(value)
    names = list(next(iter(rows.values())))
    print(f"| what | {' | '.join(names)} |")
    print("|---" * (1 + len(names)) + "|")
    for what, values in rows.items():
        medians = (f"{statistics.median(values[name]):.3f}" if values[name] else "" for name in names)
        print(f"| {what} | {' | '.join(medians)} |")


if __name__ == "__main__":
    main()
