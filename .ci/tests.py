#!/usr/bin/env python3
"""Runs the tests of the workspace, several test programs at a time.

`cargo test` runs one program after the other, although cluster tests mostly wait: for leases, elections, disks. Here,
each module of an integration test runs in a process of its own, the longest first. Tests that need the machine for
themselves run at the end. levels.txt says which modules belong to which level.

Each test runs once. Skips are listed at the end, and fail if CI is set. It is also a failure if a name, a level or a
line of levels.txt matches no test.

    .ci/tests.py --level quick
    .ci/tests.py posix::locks raft/raft::consensus
    .ci/tests.py --level full --part 2/3
    .ci/tests.py --level full --level daily-cluster --record
"""

import argparse
import collections
import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
import zlib

AT_ONCE = 4
# Modules and tests that need the machine for themselves.
ALONE = ["stall", "light_crowd", "conformance"]
LEVELS = os.path.join(os.path.dirname(os.path.abspath(__file__)), "levels.txt")
# Their integration tests have the level `full` unless they are listed. All other tests are `quick`.
SLOW_CRATES = ["tests", "jepsen"]
# A module without a recorded time may be long, so it starts early.
UNKNOWN_SECONDS = 60

Line = collections.namedtuple("Line", "level wall cpu")
Test = collections.namedtuple("Test", "full_name name label level is_ignored program folder")
Job = collections.namedtuple("Job", "label tests")
Result = collections.namedtuple("Result", "job wall cpu passed output")


def build():
    """Builds everything before any test starts, because a test may run any program of the workspace.

    Returns the test programs, and the paths of the other programs by name.
    """
    command = ["cargo", "test", "--workspace", "--locked", "--no-run", "--message-format=json-render-diagnostics"]
    cargo = subprocess.run(command, stdout=subprocess.PIPE)
    if cargo.returncode:
        sys.exit("the build has failed")
    programs, others = [], {}
    for message in map(json.loads, cargo.stdout.splitlines()):
        if not message.get("executable"):
            continue
        name = message["target"]["name"]
        if message["profile"]["test"]:
            folder = os.path.dirname(message["manifest_path"])
            programs.append((name, message["target"]["kind"][0], message["executable"], folder))
        else:
            others[name] = message["executable"]
    return programs, others


def read_levels():
    """The comments of levels.txt, and its other lines by label."""
    with open(LEVELS, encoding="utf-8") as file:
        text = file.read().splitlines()
    rows = [line.split() for line in text if line and not line.startswith("#")]
    for row in rows:
        if len(row) != 4:
            sys.exit(f"{LEVELS}: expected LEVEL WALL CPU NAME, found: {' '.join(row)}")
    return [line for line in text if line.startswith("#")], {row[3]: Line(*row[:3]) for row in rows}


def record(results, all_tests):
    """Writes the times of the modules that have passed as a whole into levels.txt."""
    comments, lines = read_levels()
    for job, wall, cpu, passed, _ in results:
        if passed and job.tests == [test for test in all_tests if test.label == job.label and not test.is_ignored]:
            lines[job.label] = Line(job.tests[0].level, f"{wall:.0f}", f"{cpu:.0f}")
    rows = [f"{line.level:16} {line.wall:>4} {line.cpu:>4}  {label}" for label, line in sorted(lines.items())]
    with open(LEVELS, "w", encoding="utf-8") as file:
        print(*comments, *rows, sep="\n", file=file)


def marked_levels(folder):
    """The level of each test in a folder that is ignored with one, by the name of its function."""
    marked = re.compile(r'#\[ignore = "((?:daily|release) \w+):[^"]*"\]\s*(?:#.*\s*)*(?:async )?fn (\w+)')
    found = {}
    for parent, _, files in os.walk(folder):
        for file in files:
            if file.endswith(".rs"):
                with open(os.path.join(parent, file), encoding="utf-8") as source:
                    found.update((name, level.replace(" ", "-")) for level, name in marked.findall(source.read()))
    return found


def listed(program, *options):
    listing = subprocess.run([program, "--list", *options], stdout=subprocess.PIPE, text=True, check=True)
    return re.findall(r"^(\S+): test$", listing.stdout, re.MULTILINE)


def find_tests(programs, lines):
    """All tests. Those with the same label run in one process. Measurements have no level."""
    for target, kind, program, folder in programs:
        if kind == "bench":
            continue
        crate = os.path.basename(folder)
        is_integration = kind == "test"
        default = "full" if is_integration and crate in SLOW_CRATES else "quick"
        ignored = listed(program, "--ignored")
        marked = marked_levels(f"{folder}/tests" if is_integration else f"{folder}/src")
        for name in listed(program):
            full_name = f"{crate}/{target}::{name}"
            module = full_name.rsplit("::", 1)[0] if is_integration else f"{crate}/{target}"
            label = full_name if full_name in lines else module
            level = lines[label].level if label in lines else default
            if name in ignored:
                level = marked.get(name.split("::")[-1])
            yield Test(full_name, name, label, level, name in ignored, program, folder)


def select(tests, chosen):
    """The tests that the command line asks for."""
    levels = chosen.level or ([] if chosen.names else ["full"])
    if levels:
        tests = [test for test in tests if test.level in levels or (test.level == "quick" and "full" in levels)]
    elif not chosen.include_ignored:
        tests = [test for test in tests if not test.is_ignored]
    tests = [test for test in tests if not any(name in test.full_name for name in chosen.skip)]
    return [test for test in tests if not chosen.names or any(name in test.full_name for name in chosen.names)]


def check_choice(all_tests, lines, chosen):
    """Exits if a line of levels.txt, a level or a name matches no test."""
    stale = lines.keys() - {test.label for test in all_tests}
    if stale:
        sys.exit(f"{LEVELS} names tests that do not exist: {', '.join(sorted(stale))}")
    for level in chosen.level or []:
        if not any(test.level == level for test in all_tests):
            sys.exit(f"no test has the level {level}")
    selected = select(all_tests, chosen)
    for name in chosen.names:
        if not any(name in test.full_name for test in selected):
            sys.exit(f"no test matches {name}")
    if not selected:
        sys.exit("there are no tests to run")


def seconds(label, lines):
    return int(lines[label].wall) if label in lines and lines[label].wall != "-" else UNKNOWN_SECONDS


def parse_part(text):
    number, _, count = text.partition("/")
    if not (number.isdigit() and count.isdigit() and 1 <= int(number) <= int(count)):
        raise argparse.ArgumentTypeError("expected a part such as 2/3")
    return int(number), int(count)


def is_in_part(label, lines, part):
    """The listed modules of a level are dealt out by their times, so that the parts take about equally long."""
    number, count = part
    if label not in lines:
        return zlib.crc32(label.encode()) % count == number - 1
    peers = [other for other in lines if lines[other].level == lines[label].level]
    peers.sort(key=lambda other: (seconds(other, lines), other))
    return peers.index(label) % count == number - 1


def jobs(tests, lines, part):
    by_label = {}
    for test in tests:
        by_label.setdefault(test.label, []).append(test)
    return [Job(label, some) for label, some in by_label.items() if is_in_part(label, lines, part)]


def panics(output):
    """Where a test program panicked and why, without backtraces, and what the simulator found."""
    panic = r"thread .* panicked at .*(?:\n(?!stack backtrace|note: ).+){0,6}"
    return re.findall(rf"^(?:{panic}|VIOLATION .*(?:\n.+){{0,6}})", output, re.MULTILINE)


def skipped(output):
    """What a test program has left out."""
    return sorted(re.findall(r"SKIPPED[: ].*", output))


def cpu_below(root):
    """CPU seconds of a process, its descendants, and the children that they have waited for."""
    children = collections.defaultdict(list)
    ticks = {}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError, IndexError), open(f"/proc/{pid}/stat", "rb") as stat:
            fields = stat.read().rsplit(b")", 1)[1].split()
            children[int(fields[1])].append(pid)
            ticks[pid] = sum(map(int, fields[11:15]))
    tree = [root]
    for pid in tree:
        tree += children.pop(pid, [])
    return sum(ticks.get(pid, 0) for pid in tree) / os.sysconf("SC_CLK_TCK")


def wait(process):
    """Returns its CPU seconds. Nobody waits for the nodes on simulated machines, so it also takes samples."""
    sampled = last = 0
    next_sample = time.monotonic() + 1
    while True:
        has_ended, status, usage = os.wait4(process.pid, os.WNOHANG)
        if has_ended:
            process.returncode = os.waitstatus_to_exitcode(status)
            return max(sampled, usage.ru_utime + usage.ru_stime)
        if time.monotonic() > next_sample:
            next_sample = time.monotonic() + 1
            now = cpu_below(process.pid)
            sampled += max(0, now - last)
            last = now
        time.sleep(0.05)


def run(job, hfcache, scratch, results, lock):
    folder = job.tests[0].folder
    command = [job.tests[0].program, "--show-output", "--exact", *(test.name for test in job.tests)]
    if any(test.is_ignored for test in job.tests):
        command += ["--include-ignored", "--nocapture", "--test-threads=1"]
    start = time.monotonic()
    # Cluster tests with the same temporary directory take turns.
    variables = {**os.environ, "CARGO_MANIFEST_DIR": folder, "HFCACHE_BIN": hfcache or "", "TMPDIR": scratch}
    with tempfile.TemporaryFile() as log:
        process = subprocess.Popen(command, cwd=folder, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        cpu = wait(process)
        log.seek(0)
        output = log.read().decode(errors="replace")
    wall = time.monotonic() - start
    passed = process.returncode == 0 and f"test result: ok. {len(job.tests)} passed;" in output
    with lock:
        print(f"\n--- {job.label}: {wall:.0f} s, {cpu:.0f} s of CPU\n{output}", end="", flush=True)
        results.append(Result(job, wall, cpu, passed, output))


def print_times(results):
    print("\n  wall   CPU  level")
    for job, wall, cpu, _, _ in sorted(results, key=lambda result: -result.cpu):
        print(f"{wall:6.0f}{cpu:6.0f}  {job.tests[0].level or '-':16} {job.label}")
    for level in dict.fromkeys(result.job.tests[0].level for result in results):
        some = [result for result in results if result.job.tests[0].level == level]
        print(f"{sum(one.wall for one in some):6.0f}{sum(one.cpu for one in some):6.0f}  {level or '-':16} in total")


def main():
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("names", nargs="*", metavar="NAME", help="only tests with this in CRATE/PROGRAM::MODULE::TEST")
    options.add_argument("--level", action="append", help="quick, full (includes quick), daily-GROUP or release-GROUP")
    options.add_argument("--skip", action="append", default=[], metavar="NAME", help="no tests with this in their name")
    options.add_argument("--include-ignored", action="store_true", help="let names match ignored tests, too")
    options.add_argument("--hfcache", type=os.path.abspath, metavar="PATH", help="test this binary")
    options.add_argument("--record", action="store_true", help="write the times into levels.txt")
    options.add_argument("--part", type=parse_part, default=(1, 1), metavar="N/M", help="only this part of the tests")
    chosen = options.parse_intermixed_args()
    _, lines = read_levels()
    programs, others = build()
    hfcache = chosen.hfcache or others.get("hfcache")
    all_tests = list(find_tests(programs, lines))
    check_choice(all_tests, lines, chosen)
    all_jobs = jobs(select(all_tests, chosen), lines, chosen.part)
    alone = [job for job in all_jobs if any(module in job.label.split("::") for module in ALONE)]
    # Long ones first, so that they don't run on after all others.
    ready = sorted((job for job in all_jobs if job not in alone), key=lambda job: -seconds(job.label, lines))
    results, lock = [], threading.Lock()

    def work():
        with tempfile.TemporaryDirectory(prefix="hfcache-ci-", ignore_cleanup_errors=True) as scratch:
            os.chmod(scratch, 0o755)
            while True:
                with lock:
                    if not ready:
                        return
                    job = ready.pop(0)
                run(job, hfcache, scratch, results, lock)

    workers = [threading.Thread(target=work) for _ in range(AT_ONCE)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    for job in alone:
        run(job, hfcache, tempfile.gettempdir(), results, lock)

    print_times(results)
    if chosen.record:
        record(results, all_tests)
    # Whatever ended a worker, its tests did not pass.
    failed = len(all_jobs) - len(results)
    skips = 0
    for (label, _), _, _, passed, output in sorted(results, key=lambda result: result.job.label):
        left_out = skipped(output)
        skips += len(left_out)
        if not passed or (left_out and os.environ.get("CI")):
            failed += 1
            print(f"\nFAILED: {label}", *panics(output), *left_out, sep="\n")
        elif left_out:
            print(f"\nincomplete: {label}", *left_out, sep="\n")
    # The closing line that test runners print.
    print(f"\n{len(all_jobs) - failed} passed, {failed} failed, {skips} skipped")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
