"""Checks that what others have done to the cache never changes a job's result.

results.py publish REPOS --seeds FIRST COUNT --client NAME=PYTHON...
results.py run REPOS --hub URL    with the same options; as root, on a gateway with a managed cache, alice and bob

Alice's job gets the result that it would get with an empty private cache and a healthy Hub at the same commit. By a
path, it gets that of a complete download. Or else it fails, which it may only do if it is offline, or if the source
cannot deliver the commit. The status is 1 if there is a third outcome, or if too few cases give the same result.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from pathlib import Path

from cases import PREFIXES
from compare import HOME, PLAIN_IMPORTS, WELL_DEADLINE, Client, Comparison, essence, hfcache, in_parallel, succeed
from histories import CALLS, DOWNLOADS, LIBRARIES, NAMES, PATHS, files_of, make_case, publish, write

# A call would otherwise import these again and again.
LIBRARY_IMPORTS = ["sentence_transformers", "datasets", "datasets.packaged_modules.json.json"]
LIBRARY_IMPORTS += [f"transformers.models.gpt2.{part}_gpt2" for part in ("modeling", "tokenization")]
CACHE = Path("/hf/hub")
TREES = Path("/var/trees")
COMPLETE = Path("/var/complete")
LOCK = Path("/var/cases.lock")
# It is pinned, and fills the quota that causes the pressure.
BALLAST, BALLAST_SIZE = "acme/ballast", 1 << 20
PRELUDES = {
    "private": "export HF_ENDPOINT={hub}",
    "shared": 'eval "$(hfcache env)"',
    "offline": 'eval "$(hfcache env)"; export HF_HUB_OFFLINE=1',
    "lock": f'eval "$(hfcache env --lock {LOCK})"',
}
# In seconds. A job that waits out a fault is ended, which is a failure that its user can see.
FAULT_DEADLINE = 60
CANCEL_AFTER = 2
# Calls that meet a fault mostly sleep.
BUSY_THREADS, SLEEPING_THREADS = 5, 64


class Site(Comparison):
    """Runs calls, and notes for each case what a report needs."""

    def __init__(self, hub, pythons, repos):
        super().__init__(hub, pythons)
        self.repos, self.paths, self.disagreements = repos, {}, defaultdict(list)
        self.starts = defaultdict(threading.Lock)

    def client(self, environment, side, user):
        key = environment, side, user
        with self.lock:
            start = self.starts[key]
        with start:
            if key not in self.clients:
                prelude = PRELUDES[side].format(hub=self.hub) + "; export HF_HUB_DISABLE_UPDATE_CHECK=1"
                more = LIBRARY_IMPORTS if CALLS[environment] is LIBRARIES else []
                self.clients[key] = Client(user, prelude, self.pythons[environment], PLAIN_IMPORTS + more)
            return self.clients[key]

    def ask(self, case, call, name, client="hub2", side="shared", user="alice", deadline=WELL_DEADLINE, **options):
        if case.kind == "dataset":
            options["repo_type"] = "dataset"
        request = {"call": call, "name": str(name), "options": {"revision": None, **options}, "deadline": deadline}
        log = f"{'private' if side == 'private' else 'shared'}-{case.seed}.log"
        try:
            return self.client(client, side, user).ask({**request, "log": log})
        except TimeoutError:
            return {"error": "has crashed, or cannot be ended", "is_lost": True}

    def as_bob(self, case, call, **options):
        return self.ask(case, call, case.name, user="bob", **options)


def stored(case):
    return CACHE / f"{case.kind}s--{case.name.replace('/', '--')}"


def by_name(case):
    return CACHE / ".by-name" / case.repo


def tree(case):
    return TREES / str(case.seed)


def weak_file(case):
    """The file that a fault hits: one that a loader could go on without."""
    names = [name for name in files_of(case, 1) if name != "config.json"]
    word = "generation" if case.call == "causal_model" else "-of-"
    choose = case.choices("fault")
    return choose.choice(choose.random() < 0.7 and [name for name in names if word in name] or names)


def make_folder(case):
    command = ["setpriv", "--reuid=alice", "--regid=alice", "--init-groups", "env", f"HOME={HOME}"]
    done = subprocess.run([*command, "hfcache", "folder", case.repo], capture_output=True, text=True, check=False)
    return {"error": done.stderr} if done.returncode else {"result": done.stdout.strip()}


def import_tree(case):
    hfcache("import", tree(case), *(["--in-place"] if case.before[0] == "import in place" else []))


def take_step(site, case, step, choose):
    """Returns Bob's answer if the step is one of his."""
    names = list(files_of(case, 1))
    if step == "look":
        return site.as_bob(case, "copy", paths=["config.json" if case.kind == "model" else "README.md"])
    if step == "some files":
        return site.as_bob(case, "copy", paths=choose.sample(names, choose.randrange(1, len(names))))
    if step == "main files":
        # These are the files of AutoModel, or the first split of a dataset.
        starts = "config.json", "model.", "model-", "pytorch_model", "data/train"
        return site.as_bob(case, "copy", paths=[name for name in names if name.startswith(starts)])
    if step == "load":
        client = choose.choice([case.client, "hub2"])
        calls = [call for call in CALLS[client][case.kind] if call != "copy_tree"]
        return site.as_bob(case, choose.choice(calls), client=client)
    if step == "cancel":
        site.get(f"/_cut?file={case.repo}/{weak_file(case)}&after=0&times=1000000")
        call = "globbing_server" if case.call == "globbing_server" else "download"
        return site.as_bob(case, call, deadline=CANCEL_AFTER)
    if step == "pull":
        done = subprocess.run(["hfcache", "pull", case.repo], capture_output=True, text=True, check=False)
        return {"error": done.stderr} if done.returncode else {"result": None}
    if step == "bundle":
        other = choose.choice(["model", "pytorch_model"])
        paths = [name for name in names if not name.startswith((f"{other}.", f"{other}-"))]
        laptop, bundle = f"/var/home/bob/laptop-{case.seed}", f"bundle-{case.seed}"
        succeed(case, site.as_bob(case, "download", side="private", cache_dir=laptop, allow_patterns=paths))
        hfcache("bundle", "create", case.repo, "--cache", laptop, "--partial", "-o", bundle, HF_ENDPOINT=site.hub)
        hfcache("bundle", "import", bundle, "--unsigned")
    else:
        write(case, 1, tree(case) / case.repo)
        import_tree(case)
    return {"result": None}


def begin_history(site, case):
    choose = case.choices("before")
    for step in case.before:
        succeed(case, take_step(site, case, step, choose))
    if case.is_on_hub:
        site.commits[case.seed] = site.get(f"/api/{case.kind}s/{case.name}")["sha"]
    else:
        site.commits[case.seed] = (stored(case) / "refs/main").read_text().strip()
    if case.way == "old folder":
        site.paths[case] = succeed(case, make_folder(case))
    elif case.way == "old download":
        site.paths[case] = succeed(case, site.ask(case, "download", case.name))
    elif case.way == "old path":
        site.paths[case] = f"/hf/imported{tree(case) / case.repo}"
    elif case.way == ".by-name":
        site.paths[case] = by_name(case)
    elif case.way == "snapshot":
        site.paths[case] = stored(case) / "snapshots" / site.commits[case.seed]


def evict(cases, how):
    def is_stored(case):
        blobs = stored(case) / "blobs"
        return blobs.is_dir() and os.listdir(blobs)

    if how == "pressure":
        hfcache("pull", BALLAST)
        hfcache("pin", BALLAST)
        hfcache("managed", "set", "--unused-for", "10s")
        hfcache("quota", "set", CACHE, "--bytes", str(BALLAST_SIZE))
    # For each number of cases that are left, when it was first seen.
    since = {}
    while cases := [case for case in cases if is_stored(case)]:
        waited = time.monotonic() - since.setdefault(len(cases), time.monotonic())
        assert waited < FAULT_DEADLINE, f"not evicted by {how}: {cases}"
        time.sleep(1)
        if how == "command":
            subprocess.run(["hfcache", "evict", "--unused-for", "1s", "--yes"], capture_output=True, check=False)
    if how == "pressure":
        hfcache("quota", "clear", CACHE)
        hfcache("managed", "set", "--unused-for", "1h")


def change_source(site, case):
    if case.change in ("moved", "squashed", "replaced"):
        write(case, 2, site.repos / case.repo)
        site.get(f"/_reload?repo={case.repo}{'' if case.change == 'moved' else '&squash=1'}")
    elif case.change == "purged":
        (tree(case) / case.repo / weak_file(case)).unlink()
    elif case.change == "edited":
        with (tree(case) / case.repo / weak_file(case)).open("ab") as file:
            file.write(b"\n")
    elif case.change == "imported again":
        write(case, 2, tree(case) / case.repo)
        import_tree(case)


def end_history(site, case):
    """These steps may fail, because the source may have changed."""
    choose = case.choices("after")
    for step in case.after:
        take_step(site, case, step, choose)


def make_histories(site, cases):
    for how in ("command", "pressure", None):
        some = [case for case in cases if case.eviction == how]
        in_parallel(lambda case: begin_history(site, case), some, BUSY_THREADS)
        if how and some:
            hfcache("node", "settle")
            evict(some, how)
    in_parallel(lambda case: change_source(site, case), cases, BUSY_THREADS)
    in_parallel(lambda case: end_history(site, case), cases, 2 * BUSY_THREADS)
    # The gateway gives up the downloads of cancelled jobs before the Hub would let them finish.
    hfcache("node", "settle")
    for case in cases:
        if "cancel" in case.after:
            site.get(f"/_cut?file={case.repo}/{weak_file(case)}&after=0&times=0")
    LOCK.write_text("".join(f"{case.repo}@main {site.commits[case.seed]}\n" for case in cases if case.way == "lock"))


def side_of(case):
    return case.way if case.way in PRELUDES else "shared"


def check_listings(site, case):
    options = {"commit": site.commits[case.seed], "paths": list(files_of(case, 1))}
    options["folders"] = [str(by_name(case)), str(site.paths.get(case, by_name(case)))]
    answer = site.ask(case, "disagreements", stored(case), side=side_of(case), **options)
    site.disagreements[case] += answer.get("result", [answer.get("error")])


def run_job(site, case):
    check_listings(site, case)
    if case.way == "folder":
        if "error" in (answer := make_folder(case)):
            return answer
        site.paths[case] = answer["result"]
    options = {"client": case.client, "side": side_of(case)}
    options["deadline"] = WELL_DEADLINE if case.must_succeed else FAULT_DEADLINE
    options["revision"] = site.commits[case.seed] if case.way == "revision" else None
    answer = site.ask(case, case.call, case.name if case.way in NAMES else site.paths[case], **options)
    # An offline call reports no download. It only finds a path, which has to give the right files or an error.
    if case.way == "offline" and case.call in DOWNLOADS and "result" in answer:
        answer = site.ask(case, "read", answer["result"], side="offline", deadline=FAULT_DEADLINE)
    check_listings(site, case)
    return answer


def run_jobs(site, cases):
    """The Hub's faults come last, because the gateway remembers them for a while."""
    answers = {}
    for state in ("well", "damaged", "down"):
        some = [case for case in cases if case.hub == state]
        for case in some if state == "damaged" else []:
            site.get(f"/_trouble?file={case.repo}/{weak_file(case)}&kind=corrupt&times=1000000")
        site.set_hub("drop" if state == "down" else "well")
        threads = BUSY_THREADS if state == "well" else SLEEPING_THREADS
        answers |= zip(some, in_parallel(lambda case: run_job(site, case), some, threads), strict=True)
    # All sources are gone now, so only what a download has brought can be read.
    shutil.rmtree(TREES, ignore_errors=True)
    some = [case for case in cases if case.call in DOWNLOADS and case.way != "offline" and "result" in answers[case]]
    read = in_parallel(lambda case: site.ask(case, "read", answers[case]["result"]), some, SLEEPING_THREADS)
    for case, answer in zip(some, read, strict=True):
        answers[case] = answer if "result" in answer else {"result": {"without the source": answer["error"]}}
    site.set_hub("well")
    return answers


def truth(site, case, version):
    name = case.twin(version)
    if case.way in PATHS:
        name = COMPLETE / PREFIXES[case.kind] / name
        write(case, version, name)
    call = "snapshot" if case.call in DOWNLOADS else case.call
    return essence(succeed(case, site.ask(case, call, name, client=case.client, side="private")))


def judge(site, case, answer):
    """Returns the verdict, in capitals if it is a third outcome, and the lines that explain it."""
    if "error" in answer:
        is_wrong = case.must_succeed or "is_lost" in answer
        return "FAILS WITHOUT NEED" if is_wrong else "fails", [f"error: {answer['error']}"]
    result, lines = essence(answer["result"]), []
    for version in case.versions:
        wanted = truth(site, case, version)
        if result == wanted:
            return "same", []
        names = sorted(name for name in result | wanted if result.get(name) != wanted.get(name))
        lines += [f"version {version}, {name}: {result.get(name)} instead of {wanted.get(name)}" for name in names]
    if "without the source" in result:
        return "HAS NOT BROUGHT THE FILES", [f"without the source: {result['without the source']}"]
    return "ANOTHER RESULT", lines


def report(site, cases, judgements):
    verdicts = Counter()
    for case, (verdict, lines) in zip(cases, judgements, strict=True):
        found = [(verdict, lines)]
        if site.disagreements[case]:
            found.append(("LISTING AND LOOKUP DISAGREE", sorted(set(site.disagreements[case]))))
        for title, details in found:
            verdicts[title] += 1
            if title.isupper():
                print(f"\n{title}: HFCACHE_CASE={case.seed}\n  {case}\n  a fault hits {weak_file(case)}")
                print("".join(f"  {line}\n" for line in details), end="")
        log = HOME / f"shared-{case.seed}.log"
        if verdict.isupper() and log.exists():
            print("".join(f"  | {line}\n" for line in log.read_text()[-1500:].splitlines()), end="")
    print(f"\n{len(cases)} cases: {json.dumps(verdicts)}")
    # A cache that always failed would have no other result either.
    has_too_few = verdicts["same"] < len(cases) // 2
    if has_too_few:
        print("Too few cases give the same result.")
    return has_too_few or any(verdict.isupper() for verdict in verdicts)


def compare(site, cases):
    def timed(what, work, *arguments):
        began, result = time.monotonic(), work(*arguments)
        print(f"{what}: {time.monotonic() - began:.0f} s", flush=True)
        return result

    timed("histories", make_histories, site, cases)
    answers = timed("jobs", run_jobs, site, cases)
    judgements = timed("truth", in_parallel, lambda case: judge(site, case, answers[case]), cases, BUSY_THREADS)
    return report(site, cases, judgements)


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("command", choices=["publish", "run"])
    parser.add_argument("repos", type=Path)
    parser.add_argument("--hub")
    parser.add_argument("--seeds", type=int, nargs=2, required=True)
    parser.add_argument("--client", action="append", required=True)
    options = parser.parse_args()
    pythons = dict(client.split("=", 1) for client in options.client)
    first, count = options.seeds
    cases = [make_case(seed, sorted(pythons)) for seed in range(first, first + count)]
    if options.command == "run":
        # The users read the trees, the complete downloads and the lock file.
        os.umask(0o022)
        sys.exit(compare(Site(options.hub, pythons, options.repos), cases))
    for case in cases:
        publish(case, options.repos)
    (options.repos / BALLAST).mkdir(parents=True)
    (options.repos / BALLAST / "model.safetensors").write_bytes(os.urandom(BALLAST_SIZE))


if __name__ == "__main__":
    main()
