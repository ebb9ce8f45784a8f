"""A Hub for the models in a directory that needs next to no CPU time. Like the real one, it redirects for content.

origin.py DIRECTORY HOST:PORT CONTENT_HOST:PORT MBIT_PER_CONNECTION DELAY_MS

Each request to the Hub adds a byte to the file `requests` beside DIRECTORY.
"""

import functools
import hashlib
import json
import os
import pathlib
import socket
import sys
import threading
import time
import urllib.parse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from measurements import MIB, stamp

SO_MAX_PACING_RATE = 47
PAGE = 1_000
DATASET_FILES = 2_000
DATASET_FILE_BYTES = 100_000
SHARDS = [f"model-{number:05}-of-00004.safetensors" for number in range(1, 5)]
ONE_FILE = ["model.safetensors"]


def publish(folder, mebibytes, names=SHARDS):
    """Writes a new model. Each MiB of a shard begins with its number."""
    folder.mkdir(parents=True)
    for name in names:
        with open(folder / name, "wb") as shard:
            for number in range(mebibytes // len(names)):
                shard.write(stamp(number) + os.urandom(MIB - 8))
    list_files(folder)


def publish_one_file(folder, mebibytes):
    publish(folder, mebibytes, ONE_FILE)


def publish_dataset(folder, _mebibytes):
    folder.mkdir(parents=True)
    for number in range(DATASET_FILES):
        (folder / f"{number:04}.jpg").write_bytes(os.urandom(DATASET_FILE_BYTES))
    list_files(folder)


def list_files(folder):
    """Makes a repository of the files in a folder."""
    entries = []
    for name in sorted(os.listdir(folder)):
        with open(folder / name, "rb") as file:
            lfs = {"oid": hashlib.file_digest(file, "sha256").hexdigest(), "size": file.tell(), "pointerSize": 134}
        entries.append({"type": "file", "path": name, "size": lfs["size"], "oid": lfs["oid"][:40], "lfs": lfs})
    (folder / "tree.json").write_text(json.dumps(entries))


@functools.cache
def read_list(tree):
    """Returns the commit, and the files by their paths."""
    return hashlib.sha1(tree.read_bytes()).hexdigest(), {entry["path"]: entry for entry in json.loads(tree.read_text())}


class Origin(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def respond(self):
        posted = self.rfile.read(int(self.headers["Content-Length"] or 0)).decode()
        with pathlib.Path(sys.argv[1]).with_name("requests").open("ab") as requests:
            requests.write(b".")
        time.sleep(int(sys.argv[5]) / 1000)
        status, headers, value = self.route(posted)
        body = b"" if value is None else json.dumps(value).encode()
        self.send_response(status)
        for header in (headers | {"Content-Type": "application/json", "Content-Length": len(body)}).items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    do_GET = do_HEAD = do_POST = respond

    def route(self, posted):
        url = urllib.parse.urlsplit(self.path)
        names = url.path.removeprefix("/api").removeprefix("/models").removeprefix("/datasets").strip("/").split("/")
        repo = "/".join(names[:2])
        tree = pathlib.Path(sys.argv[1], repo, "tree.json")
        if not tree.exists():
            return 404, {"X-Error-Code": "RepoNotFound"}, None
        commit, entries = read_list(tree)
        match names[2:]:
            case [] | ["revision", _]:
                return 200, {}, {"id": repo, "sha": commit, "siblings": [{"rfilename": path} for path in entries]}
            case ["tree", _]:
                end = int(urllib.parse.parse_qs(url.query).get("cursor", [0])[0]) + PAGE
                link = {"Link": f'<http://{sys.argv[2]}{url.path}?recursive=true&cursor={end}>; rel="next"'}
                return 200, link if end < len(entries) else {}, list(entries.values())[end - PAGE : end]
            case ["paths-info", _]:
                return 200, {}, [entry for path, entry in entries.items() if path in posted]
            case ["resolve", _, path] if path in entries:
                lfs = entries[path]["lfs"]
                linked = {"X-Linked-Etag": f'"{lfs["oid"]}"', "X-Linked-Size": lfs["size"]}
                location = f"http://{sys.argv[3]}/{repo}/{path}"
                return 302, linked | {"X-Repo-Commit": commit, "Location": location}, None
        return 404, {"X-Error-Code": "EntryNotFound", "X-Repo-Commit": commit}, None


class Content(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def respond(self):
        if mbit := int(sys.argv[4]):
            self.connection.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, mbit * 125_000)
        time.sleep(int(sys.argv[5]) / 1000)
        path = pathlib.Path(sys.argv[1] + self.path)
        size = path.stat().st_size
        first, last = self.headers.get("Range", "0-").removeprefix("bytes=").split("-")
        part = range(size)[int(first) : int(last or size) + 1]
        self.send_response(206 if "Range" in self.headers else 200)
        if "Range" in self.headers:
            self.send_header("Content-Range", f"bytes {part[0]}-{part[-1]}/{size}")
        self.send_header("Content-Length", len(part))
        self.end_headers()
        if self.command == "GET":
            with open(path, "rb") as file:
                self.connection.sendfile(file, part.start, len(part))

    do_GET = do_HEAD = respond


class Server(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self, address, handler):
        host, port = address.split(":")
        super().__init__((host, int(port)), handler)


if __name__ == "__main__":
    threading.Thread(target=Server(sys.argv[3], Content).serve_forever).start()
    Server(sys.argv[2], Origin).serve_forever()
