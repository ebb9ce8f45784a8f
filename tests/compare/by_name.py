#!/usr/bin/env python3
"""Times `from_pretrained` of a cached model on a light member, and shows whose time it is.

Needs root and the Python of tests/hf/pins/torch.txt. Downloads the model from the Hub, or from HF_ENDPOINT.
HFCACHE_BIN is the hfcache to measure, by default the one in PATH.
"""

import argparse
import functools
import http.client
import json
import os
import pathlib
import signal
import socketserver
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse

from systems import LightHfcache, run

REPLAY = ("127.0.0.1", 8003)
INSTANT = "local disk, endpoint that answers at once"


@functools.cache
def recorded(request_line):
    """The reply of the node to the first such request."""
    method, path, _ = request_line.decode().split()
    endpoint = urllib.parse.urlsplit(os.environ["HF_ENDPOINT"])
    connection = http.client.HTTPConnection(endpoint.netloc)
    connection.request(method, endpoint.path + path)
    reply = connection.getresponse()
    headers = "".join(f"{name}: {value}\r\n" for name, value in reply.getheaders())
    return f"HTTP/1.1 {reply.status} {reply.reason}\r\n{headers}\r\n".encode() + reply.read()


class Replay(socketserver.StreamRequestHandler):
    disable_nagle_algorithm = True

    def handle(self):
        while request_line := self.rfile.readline():
            while self.rfile.readline().strip():
                pass
            self.wfile.write(recorded(request_line))


def job(repo):
    """For each line of input, loads the model in a new process that has done its imports, and prints the time."""
    import torch
    import transformers

    for kind in ["bert", "gpt2"]:
        config = type(transformers.AutoConfig.for_model(kind))
        _ = transformers.MODEL_MAPPING[config], transformers.TOKENIZER_MAPPING[config]
    for _ in sys.stdin:
        if os.fork() == 0:
            began = time.perf_counter()
            transformers.AutoTokenizer.from_pretrained(repo)
            with torch.no_grad():
                for weights in transformers.AutoModel.from_pretrained(repo).parameters():
                    weights.sum()
            print(time.perf_counter() - began, flush=True)
            os._exit(0)
        if os.wait()[1]:
            sys.exit("the model does not load")


def measure(arguments):
    """Runs on the member, after `hfcache env`. Returns the milliseconds of each round, by setup."""
    server = socketserver.ThreadingTCPServer(REPLAY, Replay)
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()
    disk = {"HF_HUB_CACHE": arguments.measure}
    replay = {"HF_ENDPOINT": f"http://{REPLAY[0]}:{REPLAY[1]}"}
    setups = {"local disk, offline": disk | {"HF_HUB_OFFLINE": "1"}, INSTANT: disk | replay, "hfcache": {}}
    command = [sys.executable, __file__, "--job", "--model", arguments.model]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    jobs = {name: subprocess.Popen(command, env=os.environ | more, **pipes) for name, more in setups.items()}
    times = {name: [] for name in jobs}
    # The first two rounds make the local copies, and record the replies.
    for _ in range(2 + arguments.rounds):
        for name, process in jobs.items():
            process.stdin.write(b"\n")
            times[name].append(float(process.stdout.readline()) * 1000)
    for process in jobs.values():
        process.communicate()
    return {name: rounds[2:] for name, rounds in times.items()}


def compare(site, arguments):
    from huggingface_hub import snapshot_download

    disk = site.root / "disk"
    snapshot_download(arguments.model, cache_dir=disk, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    run(*site.on("writer", site.binary, "import", disk, "--public", "--mount", site.writer))
    settings = run(*site.on("reader", site.binary, "env", "--mount", site.reader))
    script = [sys.executable, pathlib.Path(__file__).resolve(), *sys.argv[1:], "--measure", disk]
    command = site.on("reader", "sh", "-c", f'{settings}\nexec "$0" "$@"', *script)
    quiet = {"HF_HUB_DISABLE_PROGRESS_BARS": "1", "TRANSFORMERS_VERBOSITY": "error"}
    variables = {"PATH": os.environ["PATH"], "HOME": site.root / "home"} | quiet
    times = json.loads(subprocess.check_output(command, env=variables))
    print("| setup | median | more than with an endpoint that answers at once |\n|---|---|---|")
    for name, rounds in times.items():
        median = statistics.median(rounds)
        print(f"| {name} | {median:.0f} ms | {median - statistics.median(times[INSTANT]):+.0f} ms |")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="sentence-transformers/all-MiniLM-L6-v2", help="a BERT or GPT-2")
    parser.add_argument("--rounds", type=int, default=15, help="the table shows their median (default: 15)")
    parser.add_argument("--dir", default="/var/tmp", help="where all nodes keep their data (default: /var/tmp)")
    parser.add_argument("--job", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--measure", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.job:
        job(arguments.model)
    elif arguments.measure:
        print(json.dumps(measure(arguments)))
    elif os.geteuid():
        parser.error("network namespaces need root")
    else:
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        site = LightHfcache(pathlib.Path(tempfile.mkdtemp(dir=arguments.dir)))
        try:
            site.start()
            compare(site, arguments)
        finally:
            site.stop()


if __name__ == "__main__":
    main()
