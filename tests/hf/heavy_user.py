#!/usr/bin/env python3
"""One user who asks too much of the endpoint of a test node, until the file `stop` exists.

  heavy_user.py PORT [--all]

Holds 1,100 connections, and sends a request with a long key. With --all, it also downloads the 200 files of
acme/slow, leaves downloads of acme/cached unread, sends requests slowly, and repeats oversized ones.
Creates the file `ready` when all that is under way, and prints the statuses of the oversized requests.
"""

import collections
import itertools
import json
import resource
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

ADDRESS = ("127.0.0.1", int(sys.argv[1]))
PATHS_INFO = "/api/models/acme/cached/paths-info/main"
ALIASES = f"---\na: &a {'x' * 9000}\nb: &b [{'*a,' * 49}]\nc: [{'*b,' * 49}]\n---\n"
OVERSIZED = [
    (PATHS_INFO, json.dumps({"k" * 50_000: [0] * 25_000})),
    (PATHS_INFO, json.dumps({"paths": [{"": 0}] * 40_000})),
    (PATHS_INFO, json.dumps({"paths": [{"": 0}] * 800_000})),
    (PATHS_INFO, "paths=a&" * 1_000_000),
    (PATHS_INFO, "x" * (20 << 20)),
    ("/api/validate-yaml", json.dumps({"content": ALIASES})),
    ("/api/repos/create", json.dumps({"name": "x", "gated": [[0]] * 1_000_000})),
]


def hold(request="", headers=""):
    connection = socket.socket()
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    connection.connect(ADDRESS)
    if request:
        connection.sendall(f"{request} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n".encode())
    return connection


def post(path, body):
    kind = "application/json" if body.startswith("{") else "application/x-www-form-urlencoded"
    connection = HTTPConnection(*ADDRESS)
    try:
        connection.request("POST", path, body, {"Content-Type": kind})
        return connection.getresponse().status
    finally:
        connection.close()


def is_running():
    return not Path("stop").exists()


def repeat(request):
    return [post(*request) for _ in iter(is_running, False)]


def main():
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    does_all = "--all" in sys.argv
    statuses = collections.Counter([post(*OVERSIZED[0])])
    held = []
    if does_all:
        held += [hold(f"GET /acme/slow/resolve/main/{number}.bin") for number in range(200)]
        held += [hold("GET /acme/cached/resolve/main/model.bin") for _ in range(200)]
        held += [hold(f"POST {PATHS_INFO}", "Content-Length: 1000\r\n") for _ in range(200)]
    held += [hold() for _ in range(1_100 - len(held))]
    with ThreadPoolExecutor(len(OVERSIZED)) as pool:
        repeated = pool.map(repeat, OVERSIZED if does_all else [])
        Path("ready").touch()
        while is_running():
            time.sleep(0.1)
        statuses.update(itertools.chain.from_iterable(repeated))
    print(json.dumps(statuses))


if __name__ == "__main__":
    main()
