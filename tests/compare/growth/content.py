"""What repositories contain. It follows from the name and the number of a branch, so the mock Hub has no state."""

import contextlib
import functools
import hashlib
import json
import os
import time

MIB = 1 << 20
ALICE = 61001
UPSTREAM_PORT = 9000
UPSTREAM = f"http://127.0.0.1:{UPSTREAM_PORT}"
IMAGE_BYTES = 100_000


def directory(repo):
    if repo.startswith("datasets/"):
        return repo.replace("/", "--")
    return "models--" + repo.replace("/", "--")


def commit_of(repo, step=0):
    """Ends in the number of its branch."""
    return hashlib.sha1(f"{repo} {step}".encode()).hexdigest()[:34] + f"{step:06x}"


@functools.lru_cache(maxsize=1)
def files_of(repo, step=0):
    """The content of each path. The names rowsN and imagesN have N files."""

    def noise(seed, size):
        return hashlib.shake_128(f"{repo} {step} {seed}".encode()).digest(size)

    name = repo.split("/")[-1]
    if name.startswith("rows"):
        return {f"data/{i // 500}/{i}.json": b'{"row": %d}' % i for i in range(int(name.removeprefix("rows")))}
    if name.startswith("images"):
        return {f"{i:04}.jpg": noise(i, IMAGE_BYTES) for i in range(int(name.removeprefix("images")))}
    size = 2_000
    if name.startswith("large"):
        size = 4 * MIB
    elif name.startswith("new"):
        size = 100_000
    files = {"config.json": json.dumps({"name": repo}).encode(), "model.safetensors": noise("weights", size)}
    if name.startswith(("new", "run")):
        files |= {f"part{i}.json": f"{repo} {i}".encode() for i in range(8)}
    return files


def git_id(data):
    return hashlib.sha1(b"blob %d\0" % len(data) + data).hexdigest()


def entry(path, data):
    """A file as the Hub lists it."""
    listed = {"type": "file", "path": path, "size": len(data)}
    if not path.endswith((".safetensors", ".jpg")):
        return listed | {"oid": git_id(data)}
    sha256 = hashlib.sha256(data).hexdigest()
    pointer = f"version https://git-lfs.github.com/spec/v1\noid sha256:{sha256}\nsize {len(data)}\n".encode()
    return listed | {"oid": git_id(pointer), "lfs": {"oid": sha256, "size": len(data), "pointerSize": len(pointer)}}


def etag(listed):
    return listed.get("lfs", listed)["oid"]


class RepoWriter:
    """Writes into a repository. It keeps directories open, because each lookup in the mount takes time."""

    def __init__(self, cache, repo, used):
        self.top, self.used = directory(repo), used
        self.opened = {"": os.open(cache, os.O_PATH)}

    def place(self, path):
        """Makes the directories above a path in the cache. Returns the open parent and the last name."""
        parent, _, name = path.rpartition("/")
        if parent not in self.opened:
            above, own = self.place(parent)
            with contextlib.suppress(FileExistsError):
                os.mkdir(own, dir_fd=above)
            self.opened[parent] = os.open(own, os.O_PATH, dir_fd=above)
        return self.opened[parent], name

    def put(self, path, data):
        parent, name = self.place(f"{self.top}/{path}")
        try:
            file = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644, dir_fd=parent)
        except FileExistsError:
            # Another revision has this content.
            return
        os.write(file, data)
        os.utime(file, (self.used, self.used))
        os.close(file)

    def link(self, path, target):
        parent, name = self.place(f"{self.top}/{path}")
        os.symlink("../" * path.count("/") + target, name, dir_fd=parent)

    def close(self):
        for descriptor in self.opened.values():
            os.close(descriptor)


def write_cache(cache, repo, age=0, step=0, source=None):
    """Writes a revision that was last used `age` days ago.

    The source is "upstream" for a download or "upload". Without one, it is as huggingface_hub 2 leaves it.
    """
    commit, used = commit_of(repo, step), time.time() - age * 86_400
    tree, origin = {"format_version": 1, "files": {}}, {"source": source, "time": int(used)}
    with contextlib.closing(RepoWriter(cache, repo, used)) as writer:
        for path, data in files_of(repo, step).items():
            listed = entry(path, data)
            writer.put(f"blobs/{etag(listed)}", data)
            writer.link(f"snapshots/{commit}/{path}", f"blobs/{etag(listed)}")
            tree["files"][path] = {"size": len(data), "blob_id": listed["oid"]}
            if "lfs" in listed:
                tree["files"][path] |= {"lfs_sha256": etag(listed), "lfs_size": len(data)}
        if source == "upload":
            date = time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(used))
            tree["hfcache"] = {"commit": {"title": "Training", "date": date, "parent": commit_of(repo, step - 1)}}
            origin["uid"] = ALICE
        else:
            writer.put(f"refs/step{step}" if step else "refs/main", commit.encode())
        if source == "upstream":
            tree["hfcache"] = {"info": {"id": repo, "gated": False, "private": False, "tags": []}}
            origin["url"] = UPSTREAM
        writer.put(f"trees/{commit}.json", json.dumps(tree).encode())
        if source:
            writer.put(f".origins/{commit}.json", json.dumps(origin).encode())


def model_name(number):
    """Four repositories to an organisation."""
    return f"org{number // 4}/model{number}"


def write_model(cache, number):
    write_cache(cache, model_name(number), 30, source="upstream")
