"""Starts a replica and a light member, and acts on them as users do: with `huggingface_hub` and the commands.

    site.py HFCACHE UPSTREAM SITE_TOKEN USERS

It needs namespaces of its own for mounts, the network and processes. Each connection to its socket gets a
process, which becomes the user of the first request and answers each line of JSON with another.
"""

import contextlib
import functools
import json
import os
import shlex
import shutil
import socketserver
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from huggingface_hub import (
    CommitOperationAdd,
    CommitOperationCopy,
    CommitOperationDelete,
    HfApi,
    constants,
    get_session,
    hf_hub_download,
    hf_hub_url,
)

TOP = Path("/run/site")
PROGRAM = TOP / "hfcache"
PORTS = {"Replica": (7946, 8610), "Light": (7956, 8611)}
SETTINGS = ["hub.recheck=2s", "hub.timeout=30s", 'hub.deny_files=["*.bin"]']


def run(*command, **options):
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=False, **options)
    if done.returncode != 0:
        raise CommandError(done)
    return done.stdout


class CommandError(Exception):
    def __init__(self, done):
        super().__init__(f"status {done.returncode}: {done.stderr}{done.stdout}")
        self.output = done.stdout


def bind(source, target):
    target.touch()
    run("mount", "--bind", source, target)


def start(node, *how, settings=()):
    data, mount = TOP / node / "data", TOP / node / "hf"
    listen, http = (f"127.0.0.1:{port}" for port in PORTS[node])
    place = ["--data", data, "--mount", mount, "--listen", listen, "--http", http, "--name", node.lower()]
    run(PROGRAM, "node", *how, *place, "--no-run")
    run(PROGRAM, "config", "set", *SETTINGS, *settings, "--data", data)
    with (TOP / node / "log").open("w") as log:
        subprocess.Popen([PROGRAM, "node", "run", "--data", data], stdout=log, stderr=log)
    for _ in range(600):
        if (mount / "hub").is_dir():
            return
        time.sleep(0.1)
    sys.exit((TOP / node / "log").read_text())


def found(program, upstream, site_token, users):
    run("ip", "link", "set", "lo", "up")
    run("mount", "-t", "tmpfs", "-o", "mode=755", "site", "/run")
    TOP.mkdir()
    bind(program, PROGRAM)
    # A mount on a single file would disappear when the host replaces that file, as `groupadd` does.
    etc = TOP / "etc"
    run("cp", "-a", "/etc", etc)
    (etc / "passwd").write_text("".join(f"{u['login']}:x:{u['uid']}:{u['groups'][0]}::/:/bin/sh\n" for u in users))
    groups = {gid: [u["login"] for u in users if gid in u["groups"]] for user in users for gid in user["groups"]}
    names = {0: "root", 200: "lab", 300: "curators"}
    lines = (f"{names.get(gid, f'g{gid}')}:x:{gid}:{','.join(members)}\n" for gid, members in groups.items())
    (etc / "group").write_text("".join(lines))
    run("mount", "--bind", etc, "/etc")
    if upstream:
        start("Replica", "init", "--upstream", upstream, settings=[f"hub.upstream_token={site_token}"])
    else:
        start("Replica", "init")
    data = ["--data", TOP / "Replica/data"]
    run(PROGRAM, "managed", "set", "--curators", "curators", "--unused-for", "10s", *data)
    start("Light", "join", json.loads(run(PROGRAM, "token", "create", "--json", *data))["token"], "--light")


class User:
    """Each public method is one kind of request."""

    def __init__(self, uid, groups, node, token, is_logged_in):
        self.home = Path(tempfile.mkdtemp(dir=TOP))
        os.chown(self.home, uid, groups[0])
        os.setgroups(groups)
        os.setgid(groups[0])
        os.setuid(uid)
        os.environ.update(HOME=str(self.home), HF_TOKEN=token, HF_XET_CACHE=str(self.home / "xet"))
        self.mount = TOP / node / "hf"
        self.token = token
        # A node reads the environment with which a program has started.
        self.program_environment = {"HOME": str(self.home), **({"HF_TOKEN": token} if is_logged_in else {})}
        self.file = None
        self.sent = None

    def _command(self, *words):
        return run(PROGRAM, *words, "--data", self.mount, cwd=self.home)

    @functools.cached_property
    def api(self):
        return HfApi(self._environment()["HF_ENDPOINT"], self.token)

    @functools.cached_property
    def endpoint(self):
        return self._environment("--endpoint")["HF_ENDPOINT"]

    def _environment(self, *options):
        words = shlex.split(run(PROGRAM, "env", "--mount", self.mount, *options), comments=True)
        return dict(word.rstrip(";").split("=", 1) for word in words if "=" in word)

    def command(self, words):
        words = [word.replace("MOUNT", str(self.mount)) for word in words]
        try:
            return json.loads(self._command(*words, "--json") or "{}")
        except CommandError as error:
            # A restore that names what is missing has done the rest.
            if words[:2] == ["trash", "restore"] and '"failed"' in error.output:
                return json.loads(error.output)
            # A withdrawal holds, even if the Hub or a node has not answered.
            if words[0] == "withdraw" and '"silent_nodes"' in error.output:
                return json.loads(error.output)
            if "it is pinned, but" in str(error):
                return {"is_incomplete": True}
            raise

    def call(self, method, arguments):
        getattr(self.api, method)(**arguments)

    def ask(self, repo):
        """The client has no method for this, and leaves it to a browser."""
        get_session().post(f"{self.api.endpoint}/{repo}/ask-access").raise_for_status()

    def requests(self, repo):
        return [request.username for request in self.api.list_pending_access_requests(repo)]

    def purge(self, repo, sha256):
        files = [file for file in self.api.list_lfs_files(repo) if file.file_oid == sha256]
        if not files:
            raise FileNotFoundError(sha256)
        self.api.permanently_delete_lfs_files(repo, files)

    def _operations(self, files):
        return [
            CommitOperationDelete(path) if text is None else CommitOperationAdd(path, text.encode())
            for path, text in files.items()
        ]

    def empty_branch(self, repo, branch):
        url = f"{self.endpoint}/api/models/{repo}/branch/{branch.replace('/', '%2F')}"
        reply = get_session().post(url, json={"emptyBranch": True}, headers={"Authorization": f"Bearer {self.token}"})
        if reply.is_error:
            raise OSError(reply.text)

    def send(self, repo, files):
        self.sent = self._operations(files)
        self.api.preupload_lfs_files(repo, self.sent)
        # The client would leave out a file that the branch has now, even if somebody changes it before the commit.
        for operation in self.sent:
            operation._remote_oid = None

    def commit(self, repo, revision, title, files, via):
        constants.HF_HUB_DISABLE_XET = via == "Lfs"
        if via == "Copy":
            operations = [
                CommitOperationCopy(path, path, src_repo_id=source, src_repo_type="model")
                for path, source in files.items()
            ]
        else:
            operations = self.sent if via == "Sent" else self._operations(files)
        is_pull = via == "PullRequest"
        made = self.api.create_commit(repo, operations, commit_message=title, revision=revision, create_pr=is_pull)
        return {"commit": made.oid, "pull": made.pr_revision}

    def load(self, repo, revision, path, interface, range):
        if interface == "Pull":
            [pulled] = self.command(["pull", f"{repo}@{revision}", "--include", path])
            snapshot = self.mount / "hub" / f"models--{repo.replace('/', '--')}" / "snapshots" / pulled["commit"]
            return {**pulled, "text": (snapshot / path).read_text()}
        if interface == "Range":
            headers = {"Range": f"bytes={range[0]}-{range[1] - 1}", "Authorization": f"Bearer {self.token}"}
            reply = get_session().get(
                hf_hub_url(repo, path, revision=revision, endpoint=self.endpoint), headers=headers, timeout=60
            )
            if reply.is_error:
                raise OSError(reply.text)
            return {"commit": reply.headers["x-repo-commit"], "text": reply.text}
        options = {"endpoint": self.endpoint, "cache_dir": self.home}
        if interface != "Endpoint":
            job = self._environment()
            cache = self.mount / "hub" if interface == "Mount" else job["HF_HUB_CACHE"]
            options = {"endpoint": job["HF_ENDPOINT"], "cache_dir": cache, "local_files_only": interface != "Job"}
        file = hf_hub_download(repo, path, revision=revision, **options)
        return {"commit": file.split("/snapshots/")[1][:40], "text": self._run("cat", file)}

    def _run(self, *command):
        return run(*command, env=self.program_environment)

    def read(self, folder, path, make):
        """Enters a folder, and reads a file there."""
        folder = self.mount / folder
        if make and not folder.exists():
            self._command("folder", make)
        script = 'cd -P "$1" && pwd -P && cat "$2"'
        place, text = self._run("sh", "-c", script, "read", folder, path).split("\n", 1)
        return {"commit": Path(place).name, "text": text}

    def look(self, folder, path):
        self._run("sh", "-c", 'ls -lLR "$1"; stat -L "$1"/*; true', "look", self.mount / folder)
        return {"size": (self.mount / folder / path).stat().st_size}

    def evict(self):
        command = ["evict", "--unused-for", "10s"]
        decisions = self.command([*command, "--dry-run"])
        if not any(decision["remove"] for decision in decisions):
            raise PermissionError(decisions)
        self.command([*command, "--yes"])

    def lose(self, mark):
        """Deletes the shards that have this text, and waits until the cluster has noticed that."""
        # It does not notice what the trash loses.
        self.command(["trash", "empty", "--yes"])
        for shard in (TOP / "Replica/data/shards").rglob("*"):
            with contextlib.suppress(FileNotFoundError):
                if shard.is_file() and mark.encode() in shard.read_bytes():
                    shard.unlink()
        asked = time.time_ns()
        self._command("scrub", "start")
        while not asked <= (scrub := self.command(["scrub", "status"])[0]["scrub"])["begun"] <= (scrub["ended"] or 0):
            time.sleep(0.1)
        with contextlib.suppress(CommandError):
            self._command("fsck")

    def mend(self, path):
        try:
            self._run("cat", self.mount / path)
        except CommandError:
            try:
                why = self._command("why", self.mount / path)
            except CommandError as error:
                why = str(error)
            return {"is_incomplete": True, "text": why}
        return {}

    def open(self, path):
        self.file = (self.mount / path).open()

    def close(self):
        with self.file:
            return {"text": self.file.read()}

    def write(self, path, text):
        with (self.mount / path).open("w") as file:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        return {"text": (self.mount / path).read_text()}

    def may(self, path, is_directory):
        return os.access(self.mount / path, os.X_OK if is_directory else os.R_OK)

    def bring(self, repo, commit, files, is_bundle):
        """Imports another cache, which has a commit as `main`."""
        cache = self.home / "cache"
        folder = cache / f"models--{repo.replace('/', '--')}"
        for part in ("blobs", "refs"):
            (folder / part).mkdir(parents=True)
        (folder / "refs/main").write_text(commit)
        for path, (etag, text) in files.items():
            (folder / "blobs" / etag).write_text(text)
            link = folder / "snapshots" / commit / path
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(os.path.relpath(folder / "blobs" / etag, link.parent))
        if is_bundle:
            create = "bundle", "create", repo, "--complete", "--cache", cache, "-o", self.home / "bundle"
            run(PROGRAM, *create, env=os.environ | {"HF_HUB_OFFLINE": "1"})
            # With --public, a bundle of unknown content would also open a repository that exists.
            manifest = self.home / "bundle/manifest.json"
            manifest.write_text(manifest.read_text().replace('"unknown"', '"public"'))
            self._command("bundle", "import", "bundle", "--unsigned", "--public")
        else:
            self._command("import", cache, "--complete", "--public")

    def recover(self, directory):
        """Saves a backup, loses a repository with all of its trash, and imports the backup."""
        self._command("bundle", "create", "--backup", "-o", "backup")
        shutil.rmtree(self.mount / "hub" / directory)
        self._command("trash", "empty", self.mount / "hub" / directory, "--yes")
        self._command("bundle", "import", "backup", "--unsigned")


class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        user = User(**json.loads(self.rfile.readline()))
        for line in self.rfile:
            method, arguments = json.loads(line)
            try:
                reply = {"Ok": getattr(user, method)(**arguments)}
            except Exception as error:  # noqa: BLE001 - The model judges every failure.
                reply = {"Err": f"{type(error).__name__}: {error}; {error.__cause__}"}
            self.wfile.write(json.dumps(reply).encode() + b"\n")
        shutil.rmtree(user.home, ignore_errors=True)


class Server(socketserver.ForkingMixIn, socketserver.UnixStreamServer):
    pass


if __name__ == "__main__":
    found(*sys.argv[1:4], json.loads(sys.argv[4]))
    with Server(str(TOP / "socket"), Handler) as server:
        print("ready", flush=True)
        server.serve_forever()
