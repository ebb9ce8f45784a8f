#!/usr/bin/env python3
"""Runs the tests of the workspace, several test programs at a time.

`cargo test` runs one program after the other, although cluster tests mostly wait: for leases, elections, disks. This
takes about half the time. Each module of an integration test runs in a process of its own. Tests that measure how long something takes run alone, at the end. The simulator also tries
seeds that no one has tried before, for a minute.

Each test runs once. Tests that lack root or a tool print SKIPPED; they are listed at the end, and fail if CI is set.

    .ci/tests.py [--nightly HFCACHE --part PART]

With --nightly, it runs tests that take minutes instead: those ignored with a reason that begins with "nightly PART". They
test the given binary.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import threading
import time

AT_ONCE = 3
# Modules that need the machine for themselves.
ALONE = ["stall", "light_crowd"]
# Long ones first, so that they don't run on after all others.
LONG = ["managed_crowd", "managed", "libraries", "managed_upkeep", "upstream", "imports", "outage"]
LONG += ["operations", "damage", "node_loss", "locks", "conformance", "fsx", "hf_client", "endpoint", "clients", "register"]
LONG += ["gateway", "consensus", "manual", "scripts", "large_dir", "names", "fence", "full_disk", "remove", "trash"]
LONG += ["open_files"]


def build():
    """Builds everything. Returns the test programs, and the paths of the other programs by name."""
    command = ["cargo", "test", "--workspace", "--locked", "--no-run", "--message-format=json-render-diagnostics"]
    built = subprocess.run(command, stdout=subprocess.PIPE, check=True)
    programs, others = [], {}
    for line in built.stdout.splitlines():
        message = json.loads(line)
        if not message.get("executable"):
            continue
        if not message["profile"]["test"]:
            others[message["target"]["name"]] = message["executable"]
        else:
            folder = os.path.dirname(message["manifest_path"])
            name = message["target"]["name"]
            kind = message["target"]["kind"][0]
            programs.append((name, kind, message["executable"], folder))
    return programs, others


def new_seeds(simulator, workload):
    """Simulates clusters with seeds that depend on the commit, so that a failure can be repeated."""
    found = subprocess.run(["git", "rev-parse", "HEAD"], stdout=subprocess.PIPE, text=True)
    # Without a repository, any new seeds will do.
    first = int(found.stdout[:8], 16) if found.returncode == 0 else int(time.time())
    command = [simulator, "--workload", workload, "--from", str(first), "--seconds", "30", "--trouble", "20", "--jobs", "1"]
    command += ["--light"] * (first % 2)
    return f"sim/new_seeds_{workload}", command, "."


def nightly_tests(folder, part):
    """The names of the tests in a folder that are ignored as a part of the nightly tests."""
    marked = re.compile(rf'#\[ignore = "nightly {part}:[^"]*"\]\s*(?:async )?fn (\w+)')
    for parent, _, files in os.walk(folder):
        for file in files:
            if file.endswith(".rs"):
                with open(os.path.join(parent, file), encoding="utf-8") as source:
                    yield from marked.findall(source.read())


def jobs(programs, part):
    """What to run: name, command, folder."""
    found = []
    for name, kind, path, folder in programs:
        if kind == "bench":
            continue
        label = f"{os.path.basename(folder)}/{name}"
        # Without this, what tests print is lost when they pass, also SKIPPED.
        command = [path, "--show-output"]
        modules = {}
        if kind == "test":
            nightly = set(nightly_tests(f"{folder}/tests", part)) if part else None
            listing = [path, "--list", "--ignored"] if part else [path, "--list"]
            listed = subprocess.run(listing, stdout=subprocess.PIPE, text=True, check=True).stdout
            for test in re.findall(r"^(\S+): test$", listed, re.MULTILINE):
                if not part or test.split("::")[-1] in nightly:
                    modules.setdefault("::" + test.split("::")[0] if "::" in test else "", []).append(test)
        if part:
            command += ["--ignored", "--nocapture", "--test-threads=1"]
        elif not modules:
            found.append((label, command, folder))
        found += [(label + module, [*command, "--exact", *tests], folder) for module, tests in modules.items()]
    return found


def module_of(job):
    return re.split("/|::", job[0])[-1]


def order(job):
    return LONG.index(module_of(job)) if module_of(job) in LONG else len(LONG)


def panics(output):
    """Where a test program panicked and why, without backtraces, and what the simulator found."""
    panic = r"thread .* panicked at .*(?:\n(?!stack backtrace|note: ).+){0,6}"
    return re.findall(rf"^(?:{panic}|VIOLATION .*(?:\n.+){{0,6}})", output, re.MULTILINE)


def skipped(output):
    """What a test program has left out."""
    return sorted(set(re.findall(r"SKIPPED[: ].*", output)))


def run(job, hfcache, scratch, results, lock):
    label, command, folder = job
    start = time.monotonic()
    # Cluster tests with the same temporary directory take turns.
    variables = {**os.environ, "CARGO_MANIFEST_DIR": folder, "HFCACHE_BIN": hfcache, "TMPDIR": scratch}
    done = subprocess.run(
        command, cwd=folder, env=variables, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    seconds = time.monotonic() - start
    with lock:
        print(f"\n--- {label}: {seconds:.0f} s", flush=True)
        sys.stdout.buffer.write(done.stdout)
        sys.stdout.flush()
        results.append((seconds, label, done.returncode, done.stdout.decode(errors="replace")))


def main():
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--nightly", type=os.path.abspath, metavar="HFCACHE")
    options.add_argument("--part")
    chosen = options.parse_args()
    nightly = chosen.nightly
    if bool(nightly) != bool(chosen.part):
        options.error("--nightly and --part must be given together")
    programs, others = build()
    hfcache = nightly or others["hfcache"]
    all_jobs = sorted(jobs(programs, chosen.part), key=order)
    if not all_jobs:
        sys.exit("there are no tests to run")
    if not nightly:
        all_jobs += [new_seeds(others["sim"], workload) for workload in ["shared", "trees"]]
    alone = [job for job in all_jobs if module_of(job) in ALONE]
    shared = [job for job in all_jobs if job not in alone]
    results, lock = [], threading.Lock()

    def work():
        with tempfile.TemporaryDirectory(prefix="hfcache-ci-", ignore_cleanup_errors=True) as scratch:
            os.chmod(scratch, 0o755)
            while True:
                with lock:
                    if not shared:
                        return
                    job = shared.pop(0)
                run(job, hfcache, scratch, results, lock)

    workers = [threading.Thread(target=work) for _ in range(AT_ONCE)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    for job in alone:
        run(job, hfcache, tempfile.gettempdir(), results, lock)

    print("\nslowest:")
    for seconds, label, _, _ in sorted(results, reverse=True)[:12]:
        print(f"{seconds:6.0f} s  {label}")
    # Whatever ended a worker, its tests did not pass.
    failed = len(all_jobs) - len(results)
    for _, label, code, output in sorted(results, key=lambda result: result[1]):
        left_out = skipped(output)
        if code or (left_out and os.environ.get("CI")):
            failed += 1
            print(f"\nFAILED: {label}", *panics(output), *left_out, sep="\n")
        elif left_out:
            print(f"\nincomplete: {label}", *left_out, sep="\n")
    # The closing line that test runners print.
    print(f"\n{len(all_jobs) - failed} passed, {failed} failed")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
