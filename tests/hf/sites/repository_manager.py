"""Stands between a gateway and a Hub, and answers as a repository manager does: repository_manager.py KIND HUB PORT

Both kinds have the Hub below a path, follow its redirects themselves, and only answer when they have a whole file.

nexus        only has routes for the descriptions and files of models, and answers 400 to all else (nexus-public issues
             828 and 1071). It is not known to pass a query on, so this one does not.
artifactory  wants a token of its own, as "Hugging Face Repositories" in its manual says, and sends no X-Repo-Commit
             (huggingface_hub issue 1796). It has datasets and trees, too.
"""

import http.client
import re
import sys
import urllib.parse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

KIND, HUB, PORT = sys.argv[1:]
PREFIX = {"nexus": "/repository/huggingface", "artifactory": "/artifactory/api/huggingfaceml/remote"}[KIND]
ROUTES = {
    "nexus": r"/api/models/[^/]+/[^/]+(/revision/[^/]+)?|/(?!datasets/)[^/]+/[^/]+/resolve/.+",
    "artifactory": r"/api/(models|datasets)/[^/]+/[^/]+(/(revision|tree)/.+)?|/.+/resolve/.+",
}[KIND]
TOKEN = "identity-token"


def fetch(url):
    """The status, the headers of the first response, and the body of the last one."""
    parts = urllib.parse.urlsplit(url)
    connection = http.client.HTTPConnection(parts.netloc)
    connection.request("GET", parts._replace(scheme="", netloc="").geturl())
    response = connection.getresponse()
    if location := response.headers.get("Location"):
        status, _, body = fetch(urllib.parse.urljoin(url, location))
        return status, response.headers, body
    return response.status, response.headers, response.read()


class Manager(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def answer(self, status, headers=(), body=b""):
        self.send_response(status)
        for name, value in [*headers, ("Content-Length", len(body))]:
            if value is not None:
                self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        path, _, query = self.path.removeprefix(PREFIX).partition("?")
        if KIND == "artifactory" and self.headers.get("Authorization") != f"Bearer {TOKEN}":
            return self.answer(401, [("Content-Type", "application/json")], b'{"errors": [{"status": 401}]}')
        if not self.path.startswith(PREFIX) or not re.fullmatch(ROUTES, path):
            return self.answer(400 if KIND == "nexus" else 404, [("Content-Type", "text/html")], b"<p>Error")
        status, sent, body = fetch(HUB + path + ("" if KIND == "nexus" else f"?{query}"))
        if status != 200:
            return self.answer(status)
        headers = [("Content-Type", sent["Content-Type"]), ("ETag", sent["X-Linked-Etag"] or sent["ETag"])]
        headers += [("X-Repo-Commit", sent["X-Repo-Commit"])] if KIND == "nexus" else []
        if asked := re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", "")):
            first, last = int(asked[1]), min(int(asked[2] or len(body)), len(body) - 1)
            headers.append(("Content-Range", f"bytes {first}-{last}/{len(body)}"))
            return self.answer(206, headers, body[first : last + 1])
        return self.answer(200, headers, body)

    do_HEAD = do_POST = do_GET

    def log_message(self, *_):
        pass


ThreadingHTTPServer(("127.0.0.1", int(PORT)), Manager).serve_forever()
