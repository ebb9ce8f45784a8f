#!/usr/bin/env python3
"""A small Hugging Face Hub over a directory of repositories, for tests.

  hub.py --repos DIR --ready FILE     serves DIR/NAMESPACE/NAME/** as models, DIR/datasets/NAMESPACE/NAME/** as datasets

Writes HOST:PORT to FILE when it is ready. Needs only the standard library. It sends the same headers as the real Hub to clients
without Xet. Tests control it with GET requests:

  /_counts                                  returns counters: "START NAME/PATH" for downloads, "GET NAME/PATH" for complete
                                            ones, "BYTES NAME/PATH" for bytes sent, and "PROBE NAME/PATH" for requests of the
                                            first byte only, with which hf-hub 0.5 asks for size and hash; "TOKEN T" for requests
                                            with that token, and "FIRST NAME/PATH": when the first byte was sent (ms since 1970)
  /_reload?repo=NAME                        reads the directory of a repository again; changes become a new commit of `main`.
                                            With squash=1, the earlier commits are gone
  /_ref?repo=NAME&ref=REF&from=OTHER        gives a repository a ref such as `refs/tags/v1`, `refs/pr/1` or `refs/convert/parquet`: a
                                            commit after `main` with the files of another repository. Pull requests are those
                                            of the bot that converts weights
  /_pace?bytes=N                            limits each download to N bytes per second; 0: no limit. With repo=NAME, only its files
  /_down?kind=K                             fails all requests, which "DOWN" counts: K is `status503` and the like, `drop` (closes the
                                            connection), `silent` or `page` (a web page with status 200). Without a kind, it works again
  /_stall?on=1                              sends no more content, and no response for unknown repositories, until on=0; "STALLED"
                                            is the number of connections that wait
  /_stall?on=1&after=1                      sends this many bytes of each response with content before it stalls
  /_cut?file=NAME/PATH&after=N&times=K      ends the next K downloads of that file after N bytes; with then=KIND, _down follows
  /_gate?repo=NAME&tokens=T,U               restricts that repository to clients with these tokens; other tokens that were named
                                            once are valid, but get no access
  /_trouble?file=NAME/PATH&kind=K&times=N   spoils the next N downloads of that file: K is `corrupt` (one byte is wrong),
                                            `status503` and the like, `whole` (ignores ranges) or `shifted` (sends another range)
  /_cdn?seconds=N                           from now on, LFS files are on another host, at addresses that expire after N seconds. It
                                            counts "TOKENS" that it receives, which no client should send there. With url=URL, that
                                            host is a proxy for this one
  /_hide?repo=NAME&tokens=T,U               like _gate, for a private repository. With unmarked=1, its description does not say so
  /_limit?requests=N&seconds=S              allows N requests for files, and N to the API, in each window. "RESOLVE NAME/PATH" counts
                                            those that were allowed, and "LIMITED" the others. A window ends S seconds after its
                                            first refusal, so that a slow client meets the limit, too
  /_move?old=NAME&new=NAME                  redirects an old name
  /_api?route=tree&kind=K&times=N&skip=M    after M requests, spoils N to that route: K is `status502` and the like, or `object`
  /_tls?dir=DIR&port=N                      also listens there, with the files `certificate` and `key` in DIR
  /_page?entries=N                          entries on each page of a tree, of commits and of discussions
  /_spend?token=T                           that account has used up its allowance for large files; "" is the one without a token
  /_renew?refresh=R&token=T                 POST /oauth/token gives this token for that refresh token, once. "REVOKED T" counts
                                            POST /oauth/revoke
  /_fail_cdn                                the host of LFS files fails at its next request, and another one takes over
  /_sha256?repo=NAME                        its commits and files get the ids of git's format SHA-256
  /_xet?repo=NAME&file=PATH&hash=H          that large file has this Xet hash, and no sha256
  /_size?repo=NAME&from=A&to=B&bytes=N      its trees give this size to the files whose paths are in that range
  /_unknown?repo=NAME                       its trees get an entry of an unknown type
  /_tunnel?port=N                           as a proxy, it connects every tunnel to this port, and counts "TUNNELS"; without one, it
                                            refuses them. With status=N, it answers with that instead
  /_silence                                 the tunnels that are open pass nothing on any more

hub_answers.json has the refusals and faults with their sources, also for the Hub in memory of tests/model. The other behaviour of the real
Hub is described here (hub-docs is the repository of its manual):

  gated repositories    /revision and /tree answer everybody, and only /resolve and /auth-check refuse (huggingface.js issue 945,
                        `auth_check` in huggingface_hub). Hashes are masked by asterisks (huggingface_hub pull request 4595)
  rate limits           429 with `RateLimit: "resolvers";r=0;t=SECONDS`, in fixed windows (hub-docs, rate-limits.md)
  LFS files             302 to a signed address on another host (`get_hf_file_metadata` in huggingface_hub)
  signed ranges         a Range sent to /resolve becomes part of the signature, and other ranges get 403 (xet-core issue 897)
  old names             a redirect (hub-docs, repositories-settings.md)
  letter case           ignored (`test_create_commit_repo_id_case_insensitive` in huggingface_hub)
  pages                 `Link: <URL>; rel="next"` (`paginate` in huggingface_hub)
  searches              look at names, and with `expand` only have the named fields (`list_models` in huggingface_hub)
  discussions           pages by `p`, with `start` and `count` (`get_repo_discussions` in huggingface_hub)
  scanners              `securityRepoStatus` (`ModelInfo` in huggingface_hub); here they flag each file that ends in .bin
  ids of 64 digits      of commits and small files (`_local_file_matches_sha256_etag` in huggingface_hub 2.9)
  Xet without LFS       `xetHash` and no `lfs` (_commit_api.py in huggingface_hub 2.9). That the ETag is the id of a pointer is a guess
  converted weights     title and author of the pull request (safetensors_conversion.py in transformers)
"""
import argparse
import hashlib
import json
import os
import re
import select
import socket
import ssl
import threading
import time
import urllib.parse
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

LFS_FROM = 64 * 1024  # larger files are LFS files, identified by SHA-256; smaller ones by their git SHA-1
PIECE = 1 << 20
PAGE = 1000
with open(os.path.join(os.path.dirname(os.path.abspath(__file__)), "hub_answers.json")) as table:
    CASES = json.load(table)


def git_sha1(data):
    return hashlib.sha1(b"blob %d\0" % len(data) + data).hexdigest()


class Commit:
    """The files of a repository at one time. Keeps copies, so that changes to the directory do not matter."""

    def __init__(self, root, objects):
        self.objects, self.files = objects, {}
        for folder, _, names in os.walk(root):
            for file in names:
                path = os.path.join(folder, file)
                with open(path, "rb") as f:
                    data = f.read()
                sha256 = hashlib.sha256(data).hexdigest()
                copy = os.path.join(objects, sha256)
                if not os.path.exists(copy):
                    with open(copy, "wb") as f:
                        f.write(data)
                self.files[os.path.relpath(path, root)] = {
                    "size": len(data),
                    "oid": git_sha1(data),
                    "sha256": sha256,
                    "lfs": len(data) > LFS_FROM,
                }
        self.id = hashlib.sha1(json.dumps(self.files, sort_keys=True).encode()).hexdigest()

    def use_sha256(self):
        self.id = hashlib.sha256(self.id.encode()).hexdigest()
        for file in self.files.values():
            with open(os.path.join(self.objects, file["sha256"]), "rb") as f:
                file["oid"] = hashlib.sha256(b"blob %d\0" % file["size"] + f.read()).hexdigest()

    def entry(self, path):
        file = self.files[path]
        entry = {"type": "file", "oid": file["oid"], "size": file["size"], "path": path}
        if "xet" in file:
            entry["xetHash"] = file["xet"]
        elif file["lfs"]:
            entry["lfs"] = {"oid": file["sha256"], "size": file["size"], "pointerSize": 134}
        return entry

    def tree(self, under, recursive):
        entries, folders = [], set()
        for path in sorted(self.files):
            if under and not path.startswith(under + "/"):
                continue
            rest = path[len(under) + 1 :] if under else path
            parts = rest.split("/")
            for depth in range(1, len(parts)):
                folder = "/".join(([under] if under else []) + parts[:depth])
                if folder not in folders and (recursive or depth == 1):
                    folders.add(folder)
                    oid = hashlib.sha1(folder.encode()).hexdigest()
                    entries.append({"type": "directory", "oid": oid, "size": 0, "path": folder})
            if recursive or len(parts) == 1:
                entries.append(self.entry(path))
        return entries


class Repo:
    """A repository with its commits; the last one is `main`, and the tags `v1`, `v2` and so on count them."""

    def __init__(self, root, objects, name):
        self.name, self.root, self.objects, self.commits, self.tokens = name, root, objects, [], None
        self.private = self.unmarked = False
        self.refs = {}  # all but main, each with its history
        self.reload()

    def reload(self):
        commit = Commit(self.root, self.objects)
        if not self.commits or self.commits[-1].id != commit.id:
            self.commits.append(commit)

    def at(self, revision):
        if revision in ("main", "refs/heads/main"):
            return self.commits[-1]
        for prefix in ("", "refs/heads/", "refs/tags/"):
            if prefix + revision in self.refs:
                return self.refs[prefix + revision][-1]
        if len(revision) < 7:
            return {f"v{number}": commit for number, commit in enumerate(self.commits, 1)}.get(revision)
        return next((c for line in (self.commits, *self.refs.values()) for c in line if c.id.startswith(revision)), None)

    def history(self, commit):
        line = next(line for line in (self.commits, *self.refs.values()) if commit in line)
        about = {"title": "Upload", "message": "", "authors": [{"user": "acme"}], "date": "2026-01-01T00:00:00.000Z"}
        return [{"id": c.id, **about} for c in line[line.index(commit) :: -1]]

    def refs_below(self, prefix):
        refs = {"refs/heads/main": self.commits, **self.refs}.items()
        return [{"name": r.removeprefix(prefix), "ref": r, "targetCommit": line[-1].id} for r, line in refs if r.startswith(prefix)]

    def discussions(self):
        about = {
            "title": "Adding `safetensors` variant of this model",
            "author": {"name": "SFconvertbot"},
            "status": "open",
            "isPullRequest": True,
            "createdAt": "2026-01-01T00:00:00.000Z",
            "repo": {"name": self.name, "type": "model"},
        }
        return [{"num": int(ref["name"]), **about} for ref in self.refs_below("refs/pr/")]

    def info(self, commit):
        name = self.name.removeprefix("datasets/").removeprefix("kernels/")
        info = {
            "_id": commit.id[:24],
            "id": name,
            "author": name.split("/")[0],
            "sha": commit.id,
            "lastModified": "2026-01-01T00:00:00.000Z",
            "createdAt": "2026-01-01T00:00:00.000Z",
            "private": self.private and not self.unmarked,
            "gated": "manual" if self.tokens and not self.private else False,
            "disabled": False,
            "downloads": 0,
            "likes": 0,
            "tags": [],
            "siblings": [{"rfilename": path} for path in sorted(commit.files)],
        }
        return info if self.name.startswith("datasets/") else {**info, "modelId": name}


class Hub(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    repos, counts, cuts, troubles, lock = {}, Counter(), {}, {}, threading.Lock()
    pace, cdn, people, stalls = 0, None, set(), False
    stall_after = 0
    limit, windows, moved, faults, page, signed_for = None, {}, {}, {}, PAGE, 3600
    down, down_after_cut, paces = None, None, {}
    spent, renewals, sizes, with_unknown, failed_cdn, next_cdn = set(), {}, {}, set(), None, None
    tunnel_port, tunnel_status, silences = None, None, 0

    def log_message(self, *_):
        pass

    def handle(self):
        try:
            super().handle()
        except ConnectionError:  # a client exited without closing its connection
            pass

    def do_HEAD(self):
        self.route()

    def do_GET(self):
        self.route()

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        self.route(body)

    def do_CONNECT(self):
        self.close_connection = True
        if not self.tunnel_port:
            return self.answer(self.tunnel_status, {}) if self.tunnel_status else self.case("proxy_denial")
        self.count("TUNNELS")
        silences, client = self.silences, self.connection
        with socket.create_connection(("127.0.0.1", self.tunnel_port)) as server:
            client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
            while True:
                for end in select.select([client, server], [], [])[0]:
                    data = end.recv(65536)
                    if not data:
                        return
                    if silences == self.silences:
                        (server if end is client else client).sendall(data)

    def route(self, body=b""):
        url = urllib.parse.urlsplit(self.path)
        query = urllib.parse.parse_qs(url.query)
        # Split first, because a segment may contain an encoded slash.
        parts = [urllib.parse.unquote(p) for p in url.path.split("/")[1:]]
        if len(parts) == 1 and parts[0].startswith("_"):
            return self.control(parts[0][1:], {name: values[0] for name, values in query.items()})
        if down := self.down:
            self.count("DOWN")
            self.close_connection = True
            while self.down == "silent":
                time.sleep(0.2)
            if down not in ("drop", "silent"):
                status = 200 if down == "page" else int(down[6:])
                self.answer(status, {"Content-Type": "text/html", "Connection": "close"}, b"<p>Back soon")
            return
        if parts == ["api", "agent-harnesses"]:
            return self.json(200, {"standardEnvVars": [], "harnesses": {}})
        if parts[:2] == ["api", "telemetry"]:
            return self.json(200, {})
        if parts[:2] == ["api", "organizations"]:
            return self.json(200, {"name": parts[2], "trustedKernelPublisher": True})
        if parts == ["api", "models"]:
            seen = [repo for name, repo in sorted(self.repos.items()) if not repo.private or self.token() in repo.tokens]
            found = [repo.info(repo.at("main")) for repo in seen if query.get("search", [""])[0].lower() in repo.name.lower()]
            found = [{field: info.get(field) for field in ("id", *query.get("expand", info))} for info in found if "modelId" in info]
            limit = min(int(query.get("limit", [PAGE])[0]), self.page)
            return self.json(200, found[:limit], {"Link": f'<?cursor={limit}>; rel="next"'} if limit < len(found) else {})
        if parts == ["api", "whoami-v2"]:
            return self.json(200, {"type": "user"}) if self.token() in self.people else self.case("invalid_token")
        if parts == ["oauth", "token"]:
            token = self.renewals.pop(urllib.parse.parse_qs(body.decode()).get("refresh_token", [""])[0], None)
            renewed = {"access_token": token, "refresh_token": "next", "expires_in": 30 * 86400, "token_type": "bearer"}
            return self.json(200, renewed) if token else self.case("refused_renewal")
        if parts == ["oauth", "revoke"]:
            self.count("REVOKED " + urllib.parse.parse_qs(body.decode()).get("token", [""])[0])
            return self.answer(200, {})
        if parts[0] == "cdn":
            if self.failed_cdn == "http://" + self.headers["Host"]:
                Hub.cdn = self.next_cdn
                return self.case("failed_content_server")
            if self.headers.get("Authorization"):
                self.count("TOKENS")
            if float(query["Expires"][0]) < time.time():
                return self.answer(403, {})
            if "ByteRange" in query and query["ByteRange"][0] != self.headers.get("Range"):
                return self.answer(403, {}, b"invalid range")
            return self.resolve(parts[1], parts[2], parts[3], cdn=True)
        is_api = parts[0] == "api" and len(parts) >= 3
        if self.is_limited("api" if is_api else "resolvers"):
            return
        first = 2 if is_api else int(parts[0] in ("datasets", "kernels"))
        kind = parts[first - 1] + "/" if first and parts[first - 1] != "models" else ""
        names = {**{name.lower(): name for name in self.repos}, **self.moved}
        for last in (first + 2, first + 1):
            asked = kind + "/".join(parts[first:last])
            if names.get(asked.lower(), asked) != asked:
                raw = url.path.split("/")[1:]
                there = "/".join([""] + raw[:first] + [names[asked.lower()].removeprefix(kind)] + raw[last:])
                return self.answer(307, {"Location": there + ("?" + url.query if url.query else "")})
        name, rest = kind + "/".join(parts[first : first + 2]), parts[first + 2 :]
        if is_api:
            return self.api(name, rest, query, body)
        if len(rest) >= 3 and rest[0] == "resolve":
            self.count(f"RESOLVE {name}/" + "/".join(rest[2:]))
            return self.resolve(name, rest[1], "/".join(rest[2:]))
        self.refuse(404, None, "no such page: " + url.path)

    def is_limited(self, bucket):
        if not self.limit:
            return False
        requests, seconds = self.limit
        with self.lock:
            end, used = self.windows.get(bucket, (0, 0))
            if used > requests and end <= time.monotonic():
                used = 0
            if used == requests:
                end = time.monotonic() + seconds
            self.windows[bucket] = end, used + 1
        if used < requests:
            return False
        self.count("LIMITED")
        self.case("rate_limit", headers={"RateLimit": '"%s";r=0;t=%d' % (bucket, end - time.monotonic() + 1)})
        return True

    def control(self, what, query):
        with self.lock:
            if what == "reload":
                self.repos[query["repo"]].reload()
                if query.get("squash"):
                    del self.repos[query["repo"]].commits[:-1]
            elif what == "ref":
                repo = self.repos[query["repo"]]
                repo.refs[query["ref"]] = [*repo.commits, self.repos[query["from"]].at("main")]
            elif what == "sha256":
                self.repos[query["repo"]].at("main").use_sha256()
            elif what == "xet":
                self.repos[query["repo"]].at("main").files[query["file"]].update(xet=query["hash"], oid=git_sha1(query["hash"].encode()))
            elif what == "down":
                Hub.down = query.get("kind")
            elif what == "pace" and "repo" in query:
                self.paces[query["repo"]] = int(query["bytes"])
            elif what == "pace":
                Hub.pace = int(query["bytes"])
            elif what == "stall":
                Hub.stalls = query["on"] == "1"
                Hub.stall_after = int(query.get("after", 0))
            elif what == "cut":
                self.cuts[query["file"]] = [int(query["after"]), int(query["times"])]
                Hub.down_after_cut = query.get("then")
            elif what == "limit":
                Hub.limit, Hub.windows = (int(query["requests"]), int(query["seconds"])), {}
            elif what == "move":
                self.moved[query["old"].lower()] = query["new"]
            elif what == "api":
                self.faults[query["route"]] = [None] * int(query.get("skip", 0)) + [query["kind"]] * int(query["times"])
            elif what == "page":
                Hub.page = int(query["entries"])
            elif what in ("gate", "hide"):
                self.repos[query["repo"]].private = what == "hide"
                self.repos[query["repo"]].unmarked = "unmarked" in query
                tokens = set(query["tokens"].split(","))
                self.repos[query["repo"]].tokens = tokens
                self.people.update(tokens)
            elif what == "trouble":
                self.troubles[query["file"]] = [query["kind"], int(query["times"])]
            elif what == "cdn":
                Hub.signed_for = int(query.get("seconds", 3600))
                Hub.cdn = query.get("url", start_cdn())
            elif what == "fail_cdn":
                Hub.failed_cdn, Hub.next_cdn = self.cdn, start_cdn()
            elif what == "spend":
                self.spent.add(query.get("token", ""))
                self.people.update(self.spent - {""})
            elif what == "renew":
                self.renewals[query["refresh"]] = query["token"]
            elif what == "size":
                self.sizes[query["repo"]] = query["from"], query["to"], int(query["bytes"])
            elif what == "unknown":
                self.with_unknown.add(query["repo"])
            elif what == "tunnel":
                Hub.tunnel_port, Hub.tunnel_status = int(query.get("port", 0)), int(query.get("status", 0))
            elif what == "silence":
                Hub.silences += 1
            elif what == "tls":
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                context.load_cert_chain(query["dir"] + "/certificate", query["dir"] + "/key")
                server = ThreadingHTTPServer(("127.0.0.1", int(query["port"])), Hub)
                server.socket = context.wrap_socket(server.socket, server_side=True)
                threading.Thread(target=server.serve_forever, daemon=True).start()
            elif what != "counts":
                return self.refuse(404, None, "no such control: " + what)
            return self.json(200, dict(self.counts))

    def token(self):
        return self.headers.get("Authorization", "").removeprefix("Bearer ")

    def repo(self, name, revision, is_content=True):
        repo, token = self.repos.get(name), self.token()
        if token:
            self.count("TOKEN " + token)
        if repo is None:
            self.stall()
            self.case("no_repo" if token in self.people else "unknown_user")
        elif repo.private and token not in repo.tokens:
            self.case("no_repo" if token in self.people else "unknown_user")
        elif repo.tokens and token not in repo.tokens and is_content:
            self.case("gated" if token in self.people else "gated_for_unknown_user")
        elif repo.at(revision) is None:
            self.case("no_revision")
        else:
            return repo, repo.at(revision)
        return None, None

    def api(self, name, rest, query, body):
        what = rest[0] if rest else "revision"
        self.count(f"API {what} {name}")
        with self.lock:
            fault = self.faults[what].pop(0) if self.faults.get(what) else None
        if fault:
            return self.json(200 if fault == "object" else int(fault[6:]), {})
        repo, commit = self.repo(name, rest[1] if len(rest) > 1 else "main", what == "auth-check")
        if repo is None:
            return
        if what == "auth-check":
            return self.json(200, {})
        if what == "revision" and "securityStatus" in query:
            issues = [{"path": path, "level": "unsafe"} for path in commit.files if path.endswith(".bin")]
            return self.json(200, {**repo.info(commit), "securityRepoStatus": {"scansDone": True, "filesWithIssues": issues}})
        if what == "revision":
            return self.json(200, repo.info(commit))
        if what == "tree":
            under = "/".join(rest[2:])
            recursive = query.get("recursive", ["false"])[0].lower() in ("true", "1")
            entries = commit.tree(under, recursive)
            if under and not entries:
                return self.case("no_entry", commit.id)
            for entry in entries:
                if "lfs" in entry and repo.tokens and self.token() not in repo.tokens:
                    entry["lfs"]["oid"] = "*" * 64
            if name in self.sizes:
                first, last, size = self.sizes[name]
                entries = [{**one, "size": size} if first <= one["path"] <= last else one for one in entries]
            if name in self.with_unknown and not under:
                entries.append(CASES["unknown_entry"]["entry"])
            first = int(query.get("cursor", ["0"])[0])
            headers = {}
            if first + self.page < len(entries):
                more = urllib.parse.urlencode({**{k: v[0] for k, v in query.items()}, "cursor": first + self.page})
                page = self.path.split("?")[0]
                headers["Link"] = f'<http://{self.headers["Host"]}{page}?{more}>; rel="next"'
            return self.json(200, entries[first : first + self.page], headers)
        if what == "paths-info":
            if self.headers.get("Content-Type", "").startswith("application/json"):
                paths = json.loads(body or b"{}").get("paths", [])
            else:
                paths = urllib.parse.parse_qs(body.decode()).get("paths", [])
            return self.json(200, [commit.entry(p) for p in paths if p in commit.files])
        if what == "refs":
            kinds = {"branches": "heads", "tags": "tags", "converts": "convert"}
            if "include_prs" in query:
                kinds["pullRequests"] = "pr"
            return self.json(200, {kind: repo.refs_below(f"refs/{folder}/") for kind, folder in kinds.items()})
        number = int(query.get("p", ["0"])[0])
        start, end = number * self.page, (number + 1) * self.page
        if what == "commits":
            history = repo.history(commit)
            link = f'<http://{self.headers["Host"]}{self.path.split("?")[0]}?p={number + 1}>; rel="next"'
            return self.json(200, history[start:end], {"Link": link} if end < len(history) else {})
        if what == "discussions":
            found = repo.discussions()
            return self.json(200, {"discussions": found[start:end], "start": start, "count": len(found)})
        self.refuse(404, None, "no such API: " + what)

    def trouble(self, full):
        """What to do wrong this time."""
        with self.lock:
            kind, times = self.troubles.get(full, (None, 0))
            if times:
                self.troubles[full][1] -= 1
                return kind
        return ""

    def resolve(self, name, revision, path, cdn=False):
        repo, commit = (self.repos[name], self.repos[name].at(revision)) if cdn else self.repo(name, revision)
        if repo is None:
            return
        file = commit.files.get(path)
        if file is None:
            return self.case("no_entry", commit.id)
        if file["lfs"] and not cdn and self.token() in self.spent:
            return self.case("spent_allowance")
        etag = '"%s"' % (file["sha256"] if file["lfs"] and "xet" not in file else file["oid"])
        headers = {"X-Repo-Commit": commit.id, "ETag": etag, "Accept-Ranges": "bytes"}
        if file["lfs"]:
            headers.update({"X-Linked-ETag": etag, "X-Linked-Size": str(file["size"])})
        if self.headers.get("If-None-Match") == etag:
            return self.answer(304, headers)
        if self.cdn and file["lfs"] and not cdn:
            there = "/".join(urllib.parse.quote(part, safe="") for part in (name, commit.id, path))
            signed = urllib.parse.urlencode({"Expires": time.time() + self.signed_for, "ByteRange": self.headers.get("Range", "")})
            return self.answer(302, {**headers, "Location": f"{self.cdn}/cdn/{there}?{signed}"})
        trouble = "" if self.command == "HEAD" else self.trouble(f"{name}/{path}")
        if trouble.startswith("status"):
            return self.answer(int(trouble[6:]), {"Retry-After": "1"})
        first, last, status = 0, file["size"] - 1, 200
        asked = re.fullmatch(r"bytes=(\d+)-(\d*)", "" if trouble == "whole" else self.headers.get("Range", ""))
        if asked:
            first = int(asked[1]) + (trouble == "shifted")
            last = min(last, int(asked[2])) if asked[2] else last
            if first >= file["size"]:
                return self.answer(416, {"Content-Range": "bytes */%d" % file["size"]})
            status = 206
            headers["Content-Range"] = "bytes %d-%d/%d" % (first, last, file["size"])
        full = f"{name}/{path}"
        probe = asked and asked[0] == "bytes=0-0"
        self.count(f"{'HEAD' if self.command == 'HEAD' else 'PROBE' if probe else 'START'} {full}")
        self.answer(status, headers, length=last - first + 1)
        if self.command != "HEAD":
            with open(os.path.join(repo.objects, file["sha256"]), "rb") as f:
                if probe:
                    self.wfile.write(f.read(1))
                    return
                f.seek(first)
                try:
                    self.body(full, f, last - first + 1, trouble == "corrupt")
                except ConnectionError:  # the client was killed
                    self.close_connection = True

    def body(self, full, f, left, corrupt):
        with self.lock:
            after, times = self.cuts.get(full, (0, 0))
            if times:
                self.cuts[full][1] -= 1
        allowed = min(left, after) if times else left
        begin, sent = time.monotonic(), 0
        if self.stall_after:
            sent = self.wfile.write(f.read(min(allowed, self.stall_after)))
            self.count(f"BYTES {full}", sent)
        while sent < allowed:
            self.stall()
            pace = next((limit for repo, limit in list(self.paces.items()) if full.startswith(repo + "/")), self.pace)
            piece = f.read(min(allowed - sent, max(pace // 20, 1) if pace else PIECE))
            if corrupt:
                piece, corrupt = bytes([piece[0] ^ 1]) + piece[1:], False
            with self.lock:
                self.counts.setdefault(f"FIRST {full}", time.time_ns() // 1_000_000)
            self.wfile.write(piece)
            sent += len(piece)
            self.count(f"BYTES {full}", len(piece))
            if pace:
                time.sleep(max(0.0, begin + sent / pace - time.monotonic()))
        if sent < left:
            Hub.down = self.down_after_cut or self.down
            self.wfile.flush()
            self.close_connection = True
            return
        self.count(f"GET {full}")

    def stall(self):
        """Waits while the Hub stalls, unless the client closes its connection."""
        if not self.stalls:
            return
        self.count("STALLED")
        while self.stalls and not select.select([self.connection], [], [], 0.5)[0]:
            pass
        self.count("STALLED", -1)
        if self.stalls:
            raise ConnectionError

    def count(self, what, by=1):
        with self.lock:
            self.counts[what] += by

    def case(self, name, commit=None, headers=None):
        self.refuse(CASES[name]["status"], CASES[name].get("code"), CASES[name]["message"], commit, headers)

    def refuse(self, status, code, message, commit=None, headers=None):
        headers = {"X-Error-Message": message, **(headers or {})}
        if code:
            headers["X-Error-Code"] = code
        if commit:
            headers["X-Repo-Commit"] = commit
        self.answer(status, headers, json.dumps({"error": message}).encode())

    def json(self, status, value, headers=None):
        headers = {"Content-Type": "application/json", **(headers or {})}
        self.answer(status, headers, json.dumps(value).encode())

    def answer(self, status, headers, body=b"", length=None):
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(body) if length is None else length))
        self.end_headers()
        if body and self.command != "HEAD":
            self.wfile.write(body)


def start_cdn():
    server = ThreadingHTTPServer(("127.0.0.2", 0), Hub)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return "http://%s:%d" % server.server_address


def main():
    arguments = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    arguments.add_argument("--repos", required=True)
    arguments.add_argument("--ready", required=True)
    options = arguments.parse_args()
    objects = options.repos + ".objects"
    os.makedirs(objects, exist_ok=True)
    for kind in ("", "datasets/", "kernels/"):
        base = os.path.join(options.repos, kind)
        for namespace in sorted(os.listdir(base)) if os.path.isdir(base) else []:
            if not kind and namespace in ("datasets", "kernels"):
                continue
            for name in sorted(os.listdir(os.path.join(base, namespace))):
                full = f"{kind}{namespace}/{name}"
                Hub.repos[full] = Repo(os.path.join(base, namespace, name), objects, full)
    ThreadingHTTPServer.request_queue_size = 128
    ThreadingHTTPServer.daemon_threads = True
    server = ThreadingHTTPServer(("127.0.0.1", 0), Hub)
    with open(options.ready, "w") as f:
        f.write("%s:%d\n" % server.server_address)
    server.serve_forever()


if __name__ == "__main__":
    main()
