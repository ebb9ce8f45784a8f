#!/usr/bin/env python3
"""Looks for inputs that break the targets of hfcache-fuzz, with libFuzzer, and keeps those that reach new code.

    tests/fuzz/run.py [TARGET…]
    tests/fuzz/run.py --build    # only builds the fuzzer

Runs all targets for HFCACHE_FUZZ_SECONDS each (default 3600), as many at a time as there are cores. Needs g++. Fails if a target
does, and prints how to repeat that.
"""

import json
import operator
import os
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import reduce
from itertools import islice
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
CORPUS = HERE / "corpus"
WORK = ROOT / "target/fuzz/work"
SECONDS = os.environ.get("HFCACHE_FUZZ_SECONDS", "3600")
# Larger inputs reach nothing new, but take longer.
LENGTH_MAX = 4096
# The saved inputs of a target have at most so many bytes. Each file counts as some more.
BYTES_MAX = 10 << 10
FILE_COST = 100
# What `cargo fuzz` sets, as far as stable Rust has it. libFuzzer cannot be linked statically.
COVERAGE = ["level=4", "inline-8bit-counters", "pc-table", "trace-compares"]
FLAGS = ["-Cpasses=sancov-module", *(f"-Cllvm-args=-sanitizer-coverage-{flag}" for flag in COVERAGE), "--cfg", "fuzzing"]


def build():
    """The path of the fuzzer. The profile has debug assertions and checks for overflows."""
    command = ["cargo", "build", "--profile", "sim", "--locked", "-p", "hfcache-fuzz", "--features", "libfuzzer"]
    command += ["--target-dir", ROOT / "target/fuzz", "--message-format=json-render-diagnostics"]
    variables = {**os.environ, "CARGO_ENCODED_RUSTFLAGS": "\x1f".join(FLAGS)}
    built = subprocess.run(command, cwd=ROOT, env=variables, stdout=subprocess.PIPE, check=True)
    paths = [json.loads(line).get("executable") for line in built.stdout.splitlines()]
    return next(path for path in paths if path)


def run(fuzzer, target, *arguments, seeds=None):
    variables = {**os.environ, "HFCACHE_FUZZ_TARGET": target}
    if seeds:
        variables["HFCACHE_FUZZ_SEEDS"] = str(seeds)
    # Some targets need files.
    variables.setdefault("TMPDIR", "/dev/shm")
    command = [fuzzer, f"-max_len={LENGTH_MAX}", *map(str, arguments)]
    return subprocess.run(command, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)


def is_regression(path):
    """Others are named by their hash."""
    return not re.fullmatch("[0-9a-f]{40}", path.name)


def reached(fuzzer, target, inputs):
    """Which code each file in these directories reaches, as a bit mask.

    Sets would take gigabytes after an hour. A fuzzer inherits the peak memory of this process, and would report that as a finding.
    """
    work = WORK / target
    control, none = work / "reached", work / "none"
    control.unlink(missing_ok=True)
    none.mkdir(exist_ok=True)
    run(fuzzer, target, "-set_cover_merge=1", "-use_counters=0", f"-merge_control_file={control}", none, *inputs)
    bits, code = {}, {}
    with control.open() as lines:
        count = int(next(lines))
        paths = [Path(line.rstrip("\n")) for line in islice(lines, 1, 1 + count)]
        for _, number, *parts in (line.split() for line in lines if line.startswith("FT ")):
            code[paths[int(number)]] = union(1 << bits.setdefault(part, len(bits)) for part in parts)
    return code


def union(masks):
    return reduce(operator.or_, masks, 0)


def keep(fuzzer, target, found, seeds):
    """Saves the inputs that reach most code for their size, in addition to the seeds. Returns how much of it is new."""
    saved = CORPUS / target
    code = reached(fuzzer, target, [saved, found, seeds])
    old = {path for path in code if path.parent == saved and not is_regression(path)}
    always = [path for path in code if path.parent == seeds or path.parent == saved and path not in old]
    known = union(code[path] for path in always)
    before = (known | union(code[path] for path in old)).bit_count()
    cost = {path: path.stat().st_size + FILE_COST for path in code}
    others, chosen, left = code, [], BYTES_MAX
    while others := {path: parts & ~known for path, parts in others.items() if parts & ~known}:
        best = max(others, key=lambda path: others[path].bit_count() / cost[path])
        left -= cost[best]
        if left < 0:
            break
        known |= others[best]
        chosen.append((best.name, best.read_bytes()))
    # Not everything depends on the input only, such as what is computed once.
    if known.bit_count() <= before * 1.01:
        return 0
    for path in old:
        path.unlink()
    for name, content in chosen:
        (saved / name).write_bytes(content)
    return known.bit_count() - before


def fuzz(fuzzer, target):
    """Returns whether the target is right, as far as anybody knows."""
    work = WORK / target
    shutil.rmtree(work, ignore_errors=True)
    found, seeds = work / "found", work / "seeds"
    for directory in [found, seeds]:
        directory.mkdir(parents=True)
    run(fuzzer, target, seeds=seeds)
    limits = [f"-max_total_time={SECONDS}", "-timeout=20", "-rss_limit_mb=2048"]
    corpora = [found, seeds, CORPUS / target]
    done = run(fuzzer, target, *limits, "-print_final_stats=1", f"-artifact_prefix={work}/", *corpora)
    log = done.stdout.decode(errors="replace")
    (work / "log").write_text(log)
    runs = re.search(r"number_of_executed_units: (\d+)", log)
    if done.returncode == 0:
        news = keep(fuzzer, target, found, seeds)
        print(f"{target}: {int(runs[1]):,} runs, {news} new places in the code", flush=True)
        return True
    inputs = [path for path in work.iterdir() if re.match("crash|oom|timeout|leak", path.name)]
    print(f"\nFAILED: {target}\n{log[-4000:]}", flush=True)
    for path in inputs:
        print(f"input: {path}\nagain: HFCACHE_FUZZ_TARGET={target} {fuzzer} {path}", flush=True)
    return False


def main():
    targets = sys.argv[1:] or sorted(os.listdir(CORPUS))
    fuzzer = build()
    if targets == ["--build"]:
        return 0
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        results = list(pool.map(lambda target: fuzz(fuzzer, target), targets))
    print(f"\n{sum(results)} targets passed, {len(results) - sum(results)} failed")
    return not all(results)


if __name__ == "__main__":
    sys.exit(main())
