"""What jobs do. These functions run in a child process, on one of the two machines."""

import base64
import encodings.idna  # noqa: F401  Jobs run as other users, who may not be able to import it later.
import http.client
import json
import os
from concurrent.futures import ThreadPoolExecutor

from .content import ALICE, directory, files_of
from .processes import require

ENDPOINT_PORT = 8610
OWN = f"uid-{ALICE}"
LOADER_THREADS = 8


def ask(path, method="GET", body=None, kind="application/json", status=200, port=ENDPOINT_PORT):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=600)
    headers = {"Content-Type": kind, "Authorization": "Bearer hf_any"} if body else {}
    # Only the Hub's libraries wait for the file of a dataset.
    headers["User-Agent"] = "hf-hub/1.0"
    connection.request(method, path, body, headers)
    reply = connection.getresponse()
    text = reply.read().decode(errors="replace")
    message = reply.getheader("X-Error-Message", text[:300])
    require(reply.status == status, f"{method} {path}: {reply.status} {message}")
    return text


def read(view, repo, revision="main", files=None):
    """What a client does with HF_HUB_OFFLINE=1."""
    commit = (view / directory(repo) / "refs" / revision).read_text()
    for path in files or files_of(repo):
        require((view / directory(repo) / "snapshots" / commit / path).read_bytes(), "an empty file")


def read_by_path(hub, repo):
    for file in (hub / ".by-name" / repo).iterdir():
        file.read_bytes()


def load(view, repo, revision="main", files=None):
    """What hf_hub_download does for each file after `hfcache env`."""
    for path in files or files_of(repo):
        ask(f"/-/mounted/{repo}/resolve/{revision}/{path}", "HEAD")
    read(view, repo, revision, files)


def load_dataset(view, repo):
    """What snapshot_download does after `hfcache env`. It also reads each file."""
    about = json.loads(ask(f"/-/mounted/api/{repo}/revision/main"))

    def load_file(sibling):
        ask(f"/-/mounted/{repo}/resolve/{about['sha']}/{sibling['rfilename']}", "HEAD")
        file = view / directory(repo) / "snapshots" / about["sha"] / sibling["rfilename"]
        require(file.read_bytes(), "an empty file")

    with ThreadPoolExecutor(LOADER_THREADS) as pool:
        list(pool.map(load_file, about["siblings"]))


def miss(*repos):
    for repo in repos:
        ask(f"/-/mounted/{repo}/resolve/main/config.json", "HEAD", status=404)


def read_catalogue():
    while '"pending":true' in ask("/catalogue.json"):
        pass


def encoded(data):
    return base64.b64encode(data).decode()


def push(name, files):
    url = f"/-/mounted/api/models/{OWN}/{name}"
    listed = [{"path": path, "size": len(data), "sample": encoded(data[:512])} for path, data in files.items()]
    ask(f"{url}/preupload/main", "POST", json.dumps({"files": listed}))
    lines = [{"key": "header", "value": {"summary": "Training in progress"}}]
    for path, data in files.items():
        lines.append({"key": "file", "value": {"path": path, "content": encoded(data), "encoding": "base64"}})
    ask(f"{url}/commit/main", "POST", "\n".join(map(json.dumps, lines)), "application/x-ndjson")


def push_new(name, sizes):
    """Commits files of these sizes, with content that no other file has."""
    push(name, {path: os.urandom(size // 2).hex().encode() for path, size in sizes.items()})


def upload(name, sizes):
    """Creates a repository with such files."""
    ask("/-/mounted/api/repos/create", "POST", json.dumps({"organization": OWN, "name": name}))
    push_new(name, sizes)
