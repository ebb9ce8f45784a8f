"""Runs the day in DIR/plan.json on a cluster, and checks the outcome: run.py DIR SITE

busy_day.rs describes the cluster in SITE, and does what this program asks for on its standard output.
"""

import doctest
import hashlib
import json
import os
import re
import shutil
import signal
import statistics
import subprocess
import sys
import threading
import time
import urllib.request
from pathlib import Path

import ideal
from plan import MIB, OVERSIZED, USERS

FIRST_UID = 2001
GATEWAY = 0
STORAGE_NODES = 3
# The storage node is frozen for longer than its session lasts, which fails calls on its own mount. So it has no users.
FROZEN = {"storage": 2, "light": 4}
NODE_OF_USER = [3, 1, 4, GATEWAY] * 3
TRAINERS = [0, 1]
# Stands for the default of an hour.
UNUSED_FOR = "10s"
# The limit of each user, in checkpoints.
USER_LIMIT = 6
TIMEOUT = 240


def ask_harness(*words):
    print(*words, sep="\t", flush=True)
    input()


def give_way_to_metadata(data):
    """Shrinks the filler as the metadata grows, so that the cache stays as large as the ideal one."""
    filler = data.with_name("filler")
    files = [filler, *data.glob("raft/*.redb")]
    planned = sum(file.stat().st_blocks for file in files)
    while True:
        time.sleep(2)
        size = 512 * max(1, planned - sum(file.stat().st_blocks for file in files[1:]))
        with open(filler, "r+b") as file:
            file.truncate(size)
            os.posix_fallocate(file.fileno(), 0, size)


class Day:
    def __init__(self, folder, site):
        self.folder = folder
        self.site = site
        self.plan = json.loads((folder / "plan.json").read_text())
        self.mounts = [Path(node["mount"]) for node in site["nodes"]]
        # Under this name, the harness keeps it after a failure.
        self.log = folder / "log"
        self.users = []

    def events(self, kind):
        lines = self.log.read_text().split("\n")[:-1]
        return [event for event in map(json.loads, lines) if event["event"] == kind]

    def upstream(self, control):
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"{self.site['upstream']}/_{control}", timeout=TIMEOUT) as response:
            return json.load(response)

    def hfcache(self, *arguments):
        data = self.site["nodes"][GATEWAY]["data"]
        subprocess.run([self.site["hfcache"], *map(str, arguments), "--data", data], stdout=sys.stderr, check=True)

    def shrink_disks(self):
        """Fills the disks until the cache has the planned size. Three nodes store half of each file each."""
        excess = shutil.disk_usage(self.mounts[GATEWAY]).total - self.plan["cache"]
        for node in self.site["nodes"][:STORAGE_NODES]:
            data = Path(node["data"])
            with open(data.with_name("filler"), "wb") as file:
                os.posix_fallocate(file.fileno(), 0, excess // 2)
            threading.Thread(target=give_way_to_metadata, args=[data], daemon=True).start()

    def set_up(self):
        """All that the administrator does."""
        self.hfcache("managed", "set", "--unused-for", UNUSED_FOR)
        self.hfcache("quota", "set", "--default", "--bytes", USER_LIMIT * self.plan["checkpoints"]["bytes"])
        if self.site["has_small_disks"]:
            self.shrink_disks()
        else:
            self.hfcache("quota", "set", self.mounts[GATEWAY] / "hub", "--bytes", self.plan["cache"])
        if self.site["is_in_place"]:
            self.hfcache("import", self.folder / "repos", "--in-place", "--quiet")
        self.upstream("cdn")
        # A shard takes half a second, so that kills and faults interrupt downloads.
        self.upstream(f"pace?bytes={self.plan['cache'] // 12}")

    def log_in(self, user, role):
        uid = FIRST_UID + user
        home = self.folder / f"home-{uid}"
        home.mkdir(exist_ok=True)
        os.chown(home, uid, uid)
        shell = ["sh", "-euc", 'eval "$(hfcache env --mount "$0")"; : "$HF_ENDPOINT"; exec "$@"']
        program = [self.site["python"], Path(__file__).with_name("user.py"), self.folder, role, str(user)]
        with self.log.open("a") as log:
            return subprocess.Popen(
                [*shell, self.mounts[NODE_OF_USER[user]], *program],
                env={"HOME": home, "PATH": f"{self.folder}:/usr/bin:/bin", "HF_HUB_DISABLE_PROGRESS_BARS": "1"},
                cwd=home,
                user=uid,
                group=uid,
                extra_groups=[],
                process_group=0,
                stdin=subprocess.PIPE,
                stdout=log,
                text=True,
            )

    def start_users(self):
        """Returns the time at which the day begins."""
        (self.folder / "hfcache").symlink_to(self.site["hfcache"])
        self.users += [self.log_in(user, "load") for user in range(USERS)]
        self.users += [self.log_in(user, "train") for user in TRAINERS]
        while len(self.events("ready")) < len(self.users):
            assert all(user.poll() is None for user in self.users), "a user could not log in"
            time.sleep(0.2)
        start = time.monotonic()
        for user in self.users:
            print(start, file=user.stdin, flush=True)
        return start

    def inject(self, fault):
        print(time.strftime("%T", time.gmtime()), "fault:", fault["of"], file=sys.stderr)
        if fault["of"] == "gateway":
            ask_harness("restart", GATEWAY)
        elif fault["of"] == "upstream" and self.site["is_in_place"]:
            # Nobody answers for this mount, so each call hangs.
            with open("/dev/fuse", "r+b", buffering=0) as device:
                options = f"fd={device.fileno()},rootmode=40000,user_id=0,group_id=0,allow_other"
                mount = ["mount", "--internal-only", "--no-canonicalize", "-t", "fuse", "-o", options, "hangs"]
                subprocess.run([*mount, self.folder / "repos"], pass_fds=[device.fileno()], check=True)
                time.sleep(fault["seconds"])
                subprocess.run(["umount", "--lazy", "--no-canonicalize", self.folder / "repos"], check=True)
        elif fault["of"] == "upstream":
            for kind in ("status503", "drop"):
                self.upstream(f"down?kind={kind}")
                time.sleep(fault["seconds"] / 2)
            self.upstream("down")
        else:
            ask_harness("freeze", FROZEN[fault["of"]])
            time.sleep(fault["seconds"])
            ask_harness("thaw", FROZEN[fault["of"]])

    def run(self):
        try:
            start = self.start_users()
            for fault in self.plan["faults"]:
                time.sleep(max(0, start + fault["at"] - time.monotonic()))
                self.inject(fault)
            # On a slow machine the day takes longer. Only a standstill ends it.
            while time.time() < self.log.stat().st_mtime + TIMEOUT and any(user.poll() is None for user in self.users):
                time.sleep(0.2)
            ask_harness("record", "length of the day", time.monotonic() - start, "s")
        finally:
            for user in self.users:
                if user.poll() is None:
                    os.killpg(user.pid, signal.SIGKILL)


def check_jobs(day):
    """Yields what is wrong, like the other checks."""
    for user in day.users:
        if user.returncode != 0:
            yield f"{' '.join(user.args[-2:])} has failed or not finished"
    errors = {event["number"]: event["text"] for event in day.events("error")}
    jobs = day.events("ended")
    if len(jobs) != len(day.plan["jobs"]):
        yield f"only {len(jobs)} of {len(day.plan['jobs'])} jobs have ended"
    for job in jobs:
        error = errors.get(job["number"], "")
        if job["repo"] == OVERSIZED:
            is_right = f"{OVERSIZED} needs" in error
        else:
            is_right = job["status"] == (-signal.SIGKILL if job["kind"] == "killed" else 0)
        if not is_right:
            yield f"on n{NODE_OF_USER[job['user']] + 1}: {job}\n{error}"
    times = [job["seconds"] for job in jobs if job["status"] == 0]
    ask_harness("record", "completed", len(times), "jobs")
    ask_harness("record", "killed", sum(job["status"] == -signal.SIGKILL for job in jobs), "jobs")
    if times:
        ask_harness("record", "median job", statistics.median(times), "s")
        ask_harness("record", "longest job", max(times), "s")


def check_uploads(day):
    pushes = day.events("pushed")
    ask_harness("record", "pushed", len(pushes), "checkpoints")
    for user in TRAINERS:
        repo = f"uid-{FIRST_UID + user}/run"
        own = [push for push in pushes if push["repo"] == repo]
        if not any(push["pruned"] for push in own):
            yield f"nothing was pruned in {repo}"
        for push in own[-day.plan["checkpoints"]["keep"] :]:
            for mount in day.mounts:
                path = mount / f"hub/models--{repo.replace('/', '--')}/snapshots/{push['commit']}/model.bin"
                if not path.exists() or hashlib.sha256(path.read_bytes()).hexdigest() != push["sha256"]:
                    yield f"{path} is lost or wrong"


def check_traffic(day):
    plan = day.plan
    counts = day.upstream("counts")
    if day.site["is_in_place"]:
        logs = "".join(Path(node["log"]).read_text() for node in day.site["nodes"])
        for repo, path, size in re.findall(r'downloaded file repo="models--(.*?)" path="(.*?)" bytes=(\d+)', logs):
            name = f"BYTES {repo.replace('--', '/')}/{path}"
            counts[name] = counts.get(name, 0) + int(size)
    if any(name.startswith(f"BYTES {OVERSIZED}/model") for name in counts):
        yield "weights were downloaded for the model that cannot fit"
    requests = [
        (event["repo"], {name: plan["models"][event["repo"]][name] for name in event["files"]})
        for event in day.events("asked")
        if event["repo"] != OVERSIZED
    ]
    # The ideal cache has to keep the checkpoints, too.
    room = plan["cache"] - len(TRAINERS) * plan["checkpoints"]["keep"] * plan["checkpoints"]["bytes"]
    best = ideal.fetched_bytes(requests, room)
    distinct = ideal.fetched_bytes(requests, sys.maxsize)
    fetched = sum(count for name, count in counts.items() if name.startswith("BYTES "))
    sizes = {
        "size of the cache at the end": shutil.disk_usage(day.mounts[GATEWAY] / "hub").total,
        "asked for": ideal.fetched_bytes(requests, 0),
        "distinct": distinct,
        "fetched by an ideal cache": best,
        "fetched": fetched,
    }
    for what, size in sizes.items():
        ask_harness("record", what, size / MIB, "MiB")
    ask_harness("record", "ratio", fetched / best, "times")
    if distinct <= plan["cache"]:
        yield "the cache was never full"
    if fetched / best > plan["ratio_max"]:
        yield f"it has fetched {fetched / best:.3f} times as much as an ideal cache"


def check_record(day):
    """The report has each job with its user, name, commit and bytes, and no others."""
    ask = [day.site["hfcache"], "usage", "--by", "job", "--json", "--data", day.site["nodes"][GATEWAY]["data"]]
    commits = {event["repo"]: event["commit"] for event in day.events("saved")}
    trainers = [user.pid for user in day.users]
    found = {}
    for row in json.loads(subprocess.check_output(ask))["rows"]:
        group = int(row["job"].split(":")[-1].split("-")[0])
        # Root has checked the uploads.
        if row["uid"] != 0 and group not in trainers and row["repo"] != OVERSIZED:
            found.setdefault((row["uid"], group), []).append(row)
    jobs = [job for job in day.events("began") if job["repo"] != OVERSIZED]
    for job in jobs:
        repo, kind = job["repo"], job["kind"]
        size = day.plan["checkpoints"]["bytes"] if kind == "offline" else sum(day.plan["models"][repo].values())
        names = {"saved snapshot": [], "saved name": [f"{repo}@by-name"]}.get(kind, [f"{repo}@main"])
        wanted = {"repo": repo, "commit": job.get("commit") or commits[repo], "names": names}
        wanted |= {} if kind == "killed" else {"loaded_bytes": size}
        rows = found.pop((job["uid"], job["group"]), [])
        if [{field: row[field] for field in wanted} for row in rows] != [wanted]:
            yield f"the record has {rows} for {job}, not {wanted}"
    for rows in found.values():
        yield f"the record has a job that never ran: {rows}"
    ask_harness("record", "in the record", len(jobs), "jobs")


def main():
    doctest.testmod(ideal, raise_on_error=True)
    day = Day(Path(sys.argv[1]), json.loads(sys.argv[2]))
    day.set_up()
    day.run()
    wrong = [*check_jobs(day), *check_uploads(day), *check_traffic(day), *check_record(day)]
    if wrong:
        sys.exit("\n".join(f"WRONG: {what}" for what in wrong))


if __name__ == "__main__":
    main()
