"""Makes a site's tree from a seed, imports it as docs/moving-in.md says, and compares what each user can read.

trees.py SEED [--in-place]; as root, on a machine with a managed cache, alice, bob, carol, and the group lab.
"""

import hashlib
import json
import os
import random
import shutil
import subprocess
import sys
from pathlib import Path

USERS = ["alice", "bob", "carol"]
TOKEN = "hf_" + "aBcDeFgHiJkLmNoPq" * 2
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
        # What downloaders have left behind.
        self.strays = set()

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
        self.stray(hub / "version.txt", b"1")
        self.stray(hub.parent / "token", TOKEN.encode())

    def stray(self, path, content):
        self.write(path, content)
        self.strays.add(str(path))

    def folder(self, path):
        files, commit = self.files(), self.dice.randbytes(20).hex()
        kind = self.dice.choice(["plain", "noted", "changed", "partial", "script"])
        for name, content in files.items():
            self.write(path / name, content)
            if kind in ("noted", "changed", "partial"):
                note = f"{commit}\n{self.etag(name, content)}\n1.0\n"
                self.stray(path / f".cache/huggingface/download/{name}.metadata", note.encode())
        last = path / list(files)[-1]
        if kind == "changed":
            last.write_bytes(self.dice.randbytes(last.stat().st_size))
            self.write(path / "added.gguf", self.dice.randbytes(5_000))
        elif kind == "partial":
            last.unlink()
            self.stray(path / "model.safetensors.incomplete", b"half")
        elif kind == "script":
            self.stray(path / ".hfd/last_download_command", f"HF_TOKEN={TOKEN}".encode())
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


def main():
    seed, options = int(sys.argv[1]), sys.argv[2:]
    top = Path(f"/srv/tree{seed}")
    tree = Tree(seed, top)
    tree.grow()
    is_stray = lambda path: os.path.realpath(path) in tree.strays  # noqa: E731
    paths = [path for path in paths_below(top) if not is_stray(path)]
    before = {user: read_by(user, paths) for user in USERS}
    assert all(before.values())
    for _ in range(2):
        imported = json.loads(subprocess.check_output(["hfcache", "import", top, "--json", *options]))
    assert not any(repo["copied"] or repo["refs"] for repo in imported), f"a repeated import has work: {imported}"

    links = f"/hf/imported{top}"
    if not options:
        shutil.rmtree(top)
    # A tree in place has to stay where it is, so the links replace it as they would on a compute node.
    new = [links + path.removeprefix(str(top)) for path in paths]
    for user, wanted in before.items():
        found = {str(top) + path.removeprefix(links): hashed for path, hashed in read_by(user, new).items()}
        different = {path for path, _ in set(found.items()) ^ set(wanted.items())}
        assert not different, f"seed {seed}: {user} reads something else at {sorted(different)}"
    more = {path for path in set(paths_below(links)) - set(new) if "/models--" not in path}
    assert not more, f"seed {seed}: there is more: {sorted(more)}"
    assert subprocess.run(["grep", "-rqF", TOKEN, "/hf/hub"], check=False).returncode == 1, "a token has entered"


main()
