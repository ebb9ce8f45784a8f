"""Watches the storage nodes from outside, through their admin sockets."""

import json
import os
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

DATA = "/var/lib/hfcache-kubernetes"
MACHINES = [1, 2, 3]


def facts(k, machine):
    """None unless its node serves the mount."""
    folder = os.open(f"{k.folder}/state/node{machine}{DATA}/data", os.O_PATH)
    try:
        with socket.socket(socket.AF_UNIX) as node:
            node.settimeout(30)
            node.connect(f"/proc/self/fd/{folder}/admin.sock")
            node.sendall(b'{"v":2,"op":"facts"}\n')
            found = json.loads(node.makefile().readline() or "{}").get("ok")
            return found if found and found["mounted"] else None
    except OSError:
        return None
    finally:
        os.close(folder)


@contextmanager
def one_at_a_time(k, rebuilding=None):
    """Each node must restart, and never while another is away. The `rebuilding` one is, until it has its shards."""
    before = {machine: facts(k, machine)["pid"] for machine in MACHINES}
    done = threading.Event()

    def watch(rebuilding):
        seen = set()
        while not done.wait(0.1):
            now = {machine: facts(k, machine) for machine in MACHINES}
            shards = (now.get(rebuilding) or {}).get("shards")
            if shards and shards["held"] and not shards["missing"]:
                rebuilding = None
            seen.add(tuple(machine for machine in MACHINES if not now[machine] or machine == rebuilding))
        return seen

    with ThreadPoolExecutor() as pool:
        watched = pool.submit(watch, rebuilding)
        try:
            yield
        finally:
            done.set()
    assert max(map(len, watched.result())) == 1, f"away together: {watched.result()}"
    assert all(facts(k, machine)["pid"] != pid for machine, pid in before.items()), "a node has not restarted"
