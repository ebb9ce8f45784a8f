"""What one user does on a busy day, after `hfcache env`: user.py DIR load|train USER

Prints events as lines of JSON. After "ready", it reads the time at which the day begins. Each job is a fork, because
importing the client costs more than loading a small model.
"""

import errno
import gc
import hashlib
import json
import mmap
import os
import random
import signal
import subprocess
import sys
import threading
import time
import traceback
from pathlib import Path

from huggingface_hub import HfApi, get_session, hf_hub_download, snapshot_download


def report(event, **fields):
    # One write, so that the lines of several processes do not mix.
    os.write(1, json.dumps({"event": event, "time": time.monotonic(), **fields}).encode() + b"\n")


def check(path, sha256):
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as content:
        assert hashlib.sha256(content).hexdigest() == sha256, f"wrong bytes in {path}"


def load_snapshot(job, hashes):
    report("asked", repo=job["repo"], files=list(hashes))
    folder = Path(snapshot_download(job["repo"]))
    for name, sha256 in hashes.items():
        time.sleep(job["pause"])
        check(folder / name, sha256)
    report("saved", repo=job["repo"], commit=folder.name)


def saved_commit(repo):
    """Waits for the job that loads it first, which may be late."""
    while True:
        for line in Path(sys.argv[1], "log").read_text().split("\n")[:-1]:
            if '"saved"' in line and (event := json.loads(line))["repo"] == repo:
                return event["commit"]
        time.sleep(0.5)


def load_saved(job, hashes):
    """Never asks the endpoint."""
    snapshot = f"models--{job['repo'].replace('/', '--')}/snapshots/{saved_commit(job['repo'])}"
    view = Path(os.environ["HF_HUB_CACHE"])
    folder = view / snapshot if job["kind"] == "saved snapshot" else view.parent / ".by-name" / job["repo"]
    for name, sha256 in hashes.items():
        report("asked", repo=job["repo"], files=[name])
        check(folder / name, sha256)
        time.sleep(job["pause"])


def load_files(job, hashes):
    """Like transformers: it asks for one file after the other, and opens them when it has all."""
    paths = {}
    for index, name in enumerate(hashes):
        report("asked", repo=job["repo"], files=[name])
        if job["kind"] == "killed" and index == len(hashes) // 2:
            threading.Timer(job["pause"], os.kill, [os.getpid(), signal.SIGKILL]).start()
            check(hf_hub_download(job["repo"], name), hashes[name])
            signal.pause()
        paths[name] = hf_hub_download(job["repo"], name)
    for name, path in paths.items():
        time.sleep(job["pause"])
        check(path, hashes[name])
    report("saved", repo=job["repo"], commit=Path(paths["config.json"]).parent.name)


def load_offline(job, hashes):
    for name, sha256 in hashes.items():
        check(hf_hub_download(job["repo"], name, local_files_only=True), sha256)


def explanation(error):
    """A file that was imported in place is refused when it is opened. That gives no reason, so a user asks `why`."""
    if not isinstance(error, OSError) or error.errno != errno.ENOSPC or not error.filename:
        return ""
    command = ["hfcache", "why", error.filename, "--mount", Path(os.environ["HF_HUB_CACHE"]).parents[1]]
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False).stdout


def run_job(job, hashes):
    """Returns its exit status."""
    if child := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    try:
        # Like a command of a shell, each job is a process group.
        os.setpgid(0, 0)
        report("began", **job, uid=os.getuid(), group=os.getpid())
        loaders = {"snapshot": load_snapshot, "files": load_files, "killed": load_files, "offline": load_offline}
        loaders.get(job["kind"], load_saved)(job, hashes)
    except Exception as error:
        report("error", number=job["number"], text=traceback.format_exc(limit=-2) + explanation(error))
        os._exit(1)
    os._exit(0)


def load(plan, user, start):
    for job in plan["jobs"]:
        if job["user"] == user:
            time.sleep(max(0, start + job["at"] - time.monotonic()))
            began = time.monotonic()
            status = run_job(job, plan["hashes"][job["repo"]])
            report("ended", **job, status=status, seconds=time.monotonic() - began)


def train(plan, user, start):
    rules = plan["checkpoints"]
    repo = f"uid-{os.getuid()}/run"
    dice = random.Random(user)
    api = HfApi(token="hf_any")
    api.create_repo(repo)
    pushed = []
    while time.monotonic() < start + plan["seconds"] or len(pushed) <= rules["keep"]:
        time.sleep(rules["pause"] if pushed else 0)
        content = dice.randbytes(rules["bytes"])
        commit = api.upload_file(path_or_fileobj=content, path_in_repo="model.bin", repo_id=repo).oid
        sha256 = hashlib.sha256(content).hexdigest()
        pushed.append((commit, sha256))
        prune = ["hfcache", "prune", repo, "--keep", str(rules["keep"]), "--yes", "--json"]
        pruned = json.loads(subprocess.check_output([*prune, "--cache", os.environ["HF_HUB_CACHE"]]))
        report("pushed", repo=repo, commit=commit, sha256=sha256, pruned=len(pruned["commits"]))
        job = {"number": -1, "kind": "offline", "repo": repo, "commit": commit}
        assert run_job(job, {"model.bin": sha256}) == 0, "an offline job has failed"
        for commit, sha256 in pushed[-rules["keep"] :]:
            check(hf_hub_download(repo, "model.bin", revision=commit), sha256)


def main():
    folder, role, user = sys.argv[1:]
    plan = json.loads(Path(folder, "plan.json").read_text())
    # Imports the rest of the client.
    get_session()
    # Otherwise the collector makes each fork copy all pages.
    gc.freeze()
    report("ready")
    {"load": load, "train": train}[role](plan, int(user), float(input()))


if __name__ == "__main__":
    main()
