"""Makes a site's tree from a seed, and imports it on several nights with changes in between. rsync and the kernel
then say whether the mirror is exact, and whether each user can read the same as in the source.

trees.py SEED [--in-place]; as root, on a machine with a managed cache, alice, bob, carol, and the group lab.
"""

import hashlib
import json
import os
import pwd
import random
import shutil
import struct
import subprocess
import sys
from pathlib import Path

USERS = ["alice", "bob", "carol"]
TOKEN = "hf_" + "aBcDeFgHiJkLmNoPq" * 2
MIRROR = "/hf/imported"
SNAPSHOTS = ".snapshots"
NIGHTS = 3
ODD_NAMES = ["Llama 3 (copy)", "größe", "a--b", "x..y", "-dash", "it's"]
# Prints the hash of each path on its input that it can read.
READ = """
import hashlib, json, sys
found = {}
for path in json.load(sys.stdin):
    try:
        found[path] = hashlib.sha256(open(path, "rb").read()).hexdigest()
    except OSError:
        pass
print(json.dumps(found))
"""


def git_id(content):
    return hashlib.sha1(b"blob %d\0" % len(content) + content).hexdigest()


class Tree:
    def __init__(self, seed, top):
        self.dice, self.top, self.seed = random.Random(seed), top, seed

    def write(self, path, content):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)

    def files(self):
        weights = self.dice.choice([["model.safetensors"], ["m-1-of-2.bin", "m-2-of-2.bin"], ["Q4/model.gguf"]])
        files = {name: b"\0" + self.dice.randbytes(self.dice.choice([100, 70_000, 1_200_000])) for name in weights}
        return {"config.json": b'{"n": %d}' % self.dice.getrandbits(40), "empty.txt": b"", **files}

    def etag(self, name, content):
        return git_id(content) if name.endswith((".json", ".txt")) else hashlib.sha256(content).hexdigest()

    def maybe_close(self, path):
        kind = self.dice.choice([None] * 5 + ["user", "group"])
        if kind:
            shutil.chown(path, *(("alice", "alice") if kind == "user" else ("root", "lab")))
            path.chmod(0o700 if kind == "user" else 0o750)

    def cache(self, hub, names):
        for name in names:
            repo, commit = hub / f"models--{name.replace('/', '--')}", self.dice.randbytes(20).hex()
            self.write(repo / "refs/main", commit.encode())
            for path, content in self.files().items():
                self.write(repo / "blobs" / self.etag(path, content), content)
                link = repo / "snapshots" / commit / path
                link.parent.mkdir(parents=True, exist_ok=True)
                link.symlink_to("../" * (2 + path.count("/")) + f"blobs/{self.etag(path, content)}")
            self.maybe_close(repo)
        self.write(hub / "version.txt", b"1")
        self.write(hub.parent / "token", TOKEN.encode())

    def folder(self, path):
        files, commit = self.files(), self.dice.randbytes(20).hex()
        kind = self.dice.choice(["plain", "noted", "changed", "partial", "script"])
        for name, content in files.items():
            self.write(path / name, content)
            if kind in ("noted", "changed", "partial"):
                note = f"{commit}\n{self.etag(name, content)}\n1.0\n"
                self.write(path / f".cache/huggingface/download/{name}.metadata", note.encode())
        last = path / list(files)[-1]
        if kind == "changed":
            last.write_bytes(self.dice.randbytes(last.stat().st_size))
            self.write(path / "added.gguf", self.dice.randbytes(5_000))
        elif kind == "partial":
            last.unlink()
            self.write(path / "model.safetensors.incomplete", b"half")
        elif kind == "script":
            self.write(path / ".hfd/last_download_command", f"HF_TOKEN={TOKEN}".encode())
            (path / "params.json").symlink_to("config.json")
            self.write(path / "checkpoint-1/state.json", b"{}")
            (path / "best").symlink_to("checkpoint-1")
        self.maybe_close(path)

    def grow(self):
        dice, top, seed = self.dice, self.top, self.seed
        self.cache(top / "LLM/huggingface/hub", [f"one{seed}/m{number}" for number in range(2)])
        for family in ("llama", "qwen"):
            self.cache(top / "ai" / family / "hub", [f"{family}{seed}/m"])
        names = [dice.choice(["m", "base", "chat", *ODD_NAMES]) + suffix for suffix in ("", "2")]
        places = ["", "org", "nlp/llama/models_llama3", "nlp/other/models_llama3", dice.choice(ODD_NAMES) + "/x"]
        folders = [top / place / name for place in places for name in names if dice.random() < 0.7]
        for path in folders:
            self.folder(path)
        self.write(top / "README.txt", b"Ask for more models.")
        self.write(top / "nlp/convert.sh", b"echo %d" % seed)
        self.write(top / "images/cats/1.jpg", dice.randbytes(300))
        self.maybe_close(top / "nlp")
        self.maybe_close(top / "ai/qwen")
        if folders:
            (top / "latest").symlink_to(dice.choice(folders).relative_to(top))
        (top / "topics").symlink_to(top / "nlp")
        (top / "broken").symlink_to("nowhere")


def paths_below(top):
    walk = os.walk(top, followlinks=True)
    return sorted(os.path.join(directory, name) for directory, _, names in walk for name in names)


def read_by(user, paths):
    done = subprocess.run(
        [sys.executable, "-c", READ],
        input=json.dumps(paths),
        text=True,
        stdout=subprocess.PIPE,
        check=True,
        cwd="/",
        user=user,
        group=user,
        extra_groups=["lab"] if user != "bob" else [],
    )
    return json.loads(done.stdout)


def set_acl(path, uid, permissions, name="system.posix_acl_access"):
    """Names a user in an access control list, in the kernel's format."""
    mode, nobody = path.stat().st_mode, 0xFFFFFFFF
    entries = [(1, mode >> 6 & 7, nobody), (2, permissions, uid), (4, mode >> 3 & 7, nobody), (16, 7, nobody)]
    entries.append((32, mode & 7, nobody))
    os.setxattr(path, name, struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries))


def entries_below(top):
    found = []
    for directory, dirs, files in os.walk(top):
        dirs[:] = [name for name in dirs if name != SNAPSHOTS]
        found += [Path(directory, name) for name in dirs + files]
    return sorted(found)


def add_oddities(tree):
    dice, top = tree.dice, tree.top
    tree.write(top / SNAPSHOTS / "daily/org/old/config.json", b"{}")
    tree.write(top / "llama.Q4_K_M.gguf", dice.randbytes(200_000))
    tree.write(top / "tools/.git/objects/ab/cdef", dice.randbytes(300))
    tree.write(top / os.fsdecode(b"caf\xe9/100%25 \n.bin"), dice.randbytes(5_000))
    tree.write(top / "tools/serve.sh", b"#!/bin/sh\n")
    (top / "tools/serve.sh").chmod(0o755)
    (top / "tools/empty").mkdir()
    (top / "tools/empty").chmod(0o3775)
    os.mkfifo(top / "tools/pipe")
    os.link(top / "llama.Q4_K_M.gguf", top / "tools/same.gguf")
    tree.cache(top / "team/.cache/huggingface/hub", [f"team{tree.seed}/m"])


def change_rights(dice, path):
    uid = pwd.getpwnam(dice.choice(USERS)).pw_uid
    kind = dice.choice(["owner", "group", "mode", "allow", "deny", "default"])
    if kind == "owner":
        os.chown(path, uid, -1)
    elif kind == "group":
        shutil.chown(path, group="lab")
        path.chmod(path.stat().st_mode & 0o7770)
    elif kind == "mode":
        path.chmod(dice.choice([0o700, 0o711, 0o755, 0o1777] if path.is_dir() else [0o600, 0o640, 0o644, 0o755]))
    elif kind == "default" and path.is_dir():
        set_acl(path, uid, 5, "system.posix_acl_default")
    else:
        set_acl(path, uid, 0 if kind == "deny" else 5)


def change(tree):
    """Does one thing that people do to a tree."""
    dice = tree.dice
    path = dice.choice([path for path in entries_below(tree.top) if path.is_symlink() or not path.is_fifo()])
    kind = dice.choice(["rights"] * 4 + ["write", "touch", "remove", "rename", "retype", "add"])
    is_dir = path.is_dir() and not path.is_symlink()
    # Clients only add to a cache. To lose a model's last weights counts as a purge, which has its own test.
    if "/models--" in str(path) or path.suffix in (".safetensors", ".bin", ".gguf") and kind != "write":
        kind = "rights" if kind == "rights" else None
    if kind == "rights" and not path.is_symlink():
        change_rights(dice, path)
    elif kind == "write" and path.is_file() and not path.is_symlink():
        path.write_bytes(dice.randbytes(dice.choice([path.stat().st_size, 3_000])))
    elif kind == "touch":
        os.utime(path, ns=(10**18, 10**18 + dice.getrandbits(40)), follow_symlinks=False)
    elif kind == "rename":
        path.rename(path.with_name(f"renamed{dice.getrandbits(20)}"))
    elif kind == "add" and is_dir and path.parent == tree.top:
        tree.folder(path / f"new{dice.getrandbits(20)}")
    elif kind in ("remove", "retype"):
        shutil.rmtree(path) if is_dir else path.unlink()
        if kind == "retype":
            tree.write(path if is_dir else path / "inside", dice.randbytes(200))


def has_token(path):
    return os.path.isfile(path) and TOKEN.encode() in Path(path).read_bytes()


def compare(top, mirror):
    """Returns what each user can read in the source."""
    paths = [path for path in paths_below(top) if f"/{SNAPSHOTS}/" not in path and os.path.isfile(path)]
    with_tokens = {path for path in paths if has_token(path)}
    readable = {user: read_by(user, paths) for user in USERS}
    for user, wanted in readable.items():
        found = read_by(user, [MIRROR + path for path in paths])
        found = {path.removeprefix(MIRROR): hashed for path, hashed in found.items()}
        different = {path for path, _ in set(found.items()) ^ set(wanted.items())} - with_tokens
        assert not different, f"{user} reads something else at {sorted(different)}"
    secrets = [path.relative_to(top) for path in entries_below(top) if not path.is_symlink() and has_token(path)]
    assert not [path for path in secrets if (mirror / path).stat().st_mode & 0o077], "others can read a token"
    left_out = [f"--exclude=/{path}" for path in [SNAPSHOTS, *secrets]]
    rsync = ["rsync", "-naAci", "--numeric-ids", "--modify-window=-1", "--delete", *left_out, f"{top}/", f"{mirror}/"]
    differences = subprocess.check_output(rsync, text=True, errors="replace")
    assert not differences, differences
    assert not (mirror / SNAPSHOTS).exists()
    return readable


def main():
    seed, options = int(sys.argv[1]), sys.argv[2:]
    print(f"seed {seed}", file=sys.stderr)
    top = Path(f"/srv/above{seed}/tree")
    tree, mirror = Tree(seed, top), Path(MIRROR + str(top))
    tree.grow()
    add_oddities(tree)
    repos, allowed = set(), {user: set() for user in USERS}
    for night in range(NIGHTS):
        for _ in range(8 if night else 0):
            change(tree)
        if night == NIGHTS - 1:
            set_acl(top.parent, pwd.getpwnam("carol").pw_uid, 0)
        done = subprocess.run(["hfcache", "import", top, "--json", *options], stdout=subprocess.PIPE, check=False)
        imported = json.loads(done.stdout)
        # A folder that has lost a file may keep its old commit, which the status has to say.
        failed = [repo for repo in imported if repo["repo"].startswith("/") and repo["error"]]
        assert not failed and (done.returncode == 0 or night), imported
        repos |= {repo["path"] for repo in imported if repo["path"]}
        for user, readable in compare(top, mirror).items():
            allowed[user] |= set(readable.values())
            named = [path for repo in repos for path in paths_below(repo)]
            by_name = read_by(user, [path for path in named if "/models--" not in path or "/snapshots/" in path])
            leaked = [path for path, hashed in by_name.items() if hashed not in allowed[user]]
            assert not leaked, f"{user} could never read {leaked} in the source"
    current = [path for repo in imported if repo["path"] for path in paths_below(repo["path"])]
    kept = sorted(read_by("carol", current))
    assert not kept, f"the names have kept a reader whom the source has lost: {kept}"
    said = subprocess.run(["hfcache", "import", top, *options], stdout=subprocess.PIPE, text=True, check=False).stdout
    assert "0 new or changed, 0 removed" in said and "new file" not in said, f"a repeated import has work: {said}"
    assert subprocess.run(["grep", "-rqF", TOKEN, "/hf/hub"], check=False).returncode == 1, "a token has entered"


main()
