"""A mock Hub that has every repository, with the branches main, step1, step2 and so on."""

import json
import multiprocessing
import re
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote, urlsplit

from .content import UPSTREAM_PORT, commit_of, entry, etag, files_of

REPO = r"(?P<repo>(?:datasets/)?[^/]+/[^/]+)"
API = re.compile(rf"/api/(?:models/|(?=datasets/)){REPO}(?:/(?P<verb>revision|tree)/(?P<revision>[^/]+)/?)?")
FILE = re.compile(rf"/{REPO}/(?P<verb>resolve)/(?P<revision>[^/]+)/(?P<path>.+)")


def step_of(revision):
    if revision in (None, "main"):
        return 0
    if revision.startswith("step"):
        return int(revision.removeprefix("step"))
    return int(revision[-6:], 16)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def respond(self):
        with self.server.requests.get_lock():
            self.server.requests.value += 1
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, headers, body = self.route(urlsplit(self.path).path)
        if not isinstance(body, bytes):
            body = json.dumps(body).encode()
        self.send_response(status)
        for header in (headers | {"Content-Length": len(body)}).items():
            self.send_header(*header)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_GET = do_HEAD = do_POST = respond

    def route(self, url):
        found = API.fullmatch(url) or FILE.fullmatch(url)
        if not found:
            return 404, {}, b""
        repo, step = found["repo"], step_of(found["revision"])
        files, commit = files_of(repo, step), commit_of(repo, step)
        if found["verb"] == "resolve":
            return self.resolve(files, commit, unquote(found["path"]))
        if found["verb"] == "tree":
            return 200, {}, [entry(path, data) for path, data in files.items()]
        about = {"id": repo.removeprefix("datasets/"), "sha": commit, "private": False, "gated": False, "tags": []}
        return 200, {}, about | {"siblings": [{"rfilename": path} for path in files]}

    def resolve(self, files, commit, path):
        headers = {"X-Repo-Commit": commit}
        if path not in files:
            return 404, headers | {"X-Error-Code": "EntryNotFound"}, b""
        data = files[path]
        headers["ETag"] = f'"{etag(entry(path, data))}"'
        part = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
        if not part:
            return 200, headers, data
        first, last = int(part[1]), min(int(part[2] or len(data)), len(data) - 1)
        return 206, headers | {"Content-Range": f"bytes {first}-{last}/{len(data)}"}, data[first : last + 1]


class Server(ThreadingHTTPServer):
    request_queue_size = 256


class MockHub:
    """Counts its requests in memory that it shares with the process that has made it."""

    def __init__(self):
        self.requests = multiprocessing.Value("Q")

    def serve(self):
        server = Server(("127.0.0.1", UPSTREAM_PORT), Handler)
        server.requests = self.requests
        server.serve_forever()
