"""Gives programs the same files and the same Hub, once in a private cache and once in hfcache.

compare.py publish REPOS --seeds FIRST COUNT --client NAME=PYTHON... [--no-gateway]
compare.py run HUB       with the same options; as root, on a machine with a managed cache, alice and bob

Whatever succeeds with the private cache must succeed with hfcache, give the same result, and wait out no outage. The
only exception is a private cache that lacks files, and silently gives another result than the Hub would. One that
came with neither weights nor a list of files may be such a copy, and so may one whose weights came without their
generation_config.json. The status is 1 if there is a difference.
"""

import argparse
import itertools
import json
import os
import shutil
import subprocess
import sys
import threading
import time
import urllib.request
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from cases import WITHOUT_GATEWAY, Call, make_case, publish

IMPORTS = {
    "libraries0": ["sentence_transformers", "transformers.models.gpt2.modeling_gpt2", "datasets", "diffusers"],
    "vllm": ["vllm.model_executor.model_loader.weight_utils", "vllm.transformers_utils.config"],
}
IMPORTS["libraries2"] = [*IMPORTS["libraries0"], "diffusers.pipelines.pipeline_utils", "kernels"]
PLAIN_IMPORTS = ["huggingface_hub.hf_api", "huggingface_hub._snapshot_download"]
HOME = Path("/var/home/alice")
PRIVATE = HOME / ".cache/huggingface"
# No program's result depends on these files.
PAPERS = {"README.md", "LICENSE", ".gitattributes"}
# In seconds. A private cache that needs longer counts as failed. hfcache may need SLACK more, which only tells a
# short pause from waiting for the end of an outage.
PRIVATE_DEADLINE = 45
SLACK = 90
WELL_DEADLINE = 300


class Client:
    """A running client.py."""

    def __init__(self, user, prelude, python, modules):
        command = ["setpriv", f"--reuid={user}", f"--regid={user}", "--init-groups", "env", f"HOME=/var/home/{user}"]
        command += [f"USER={user}", "OMP_NUM_THREADS=1", "HF_HUB_DISABLE_PROGRESS_BARS=1"]
        command += ["sh", "-euc", f'{prelude}; exec "$@"', "-", python, Path(__file__).with_name("client.py"), *modules]
        self.user, self.numbers, self.waiting = user, itertools.count(), {}
        self.lock = threading.Lock()
        self.process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=f"/var/home/{user}"
        )
        assert self.process.stdout.readline() == "ready\n", f"{python} does not start"
        threading.Thread(target=self.listen, daemon=True).start()

    def listen(self):
        for line in self.process.stdout:
            answer = json.loads(line)
            self.waiting.pop(answer.pop("id")).set_result(answer)

    def ask(self, request):
        with self.lock:
            number, future = next(self.numbers), Future()
            self.waiting[number] = future
            print(json.dumps({**request, "id": number}), file=self.process.stdin, flush=True)
        return future.result(request["deadline"] + SLACK)


class Comparison:
    def __init__(self, hub, pythons):
        self.hub, self.pythons = hub, pythons
        self.clients, self.commits, self.with_weights = {}, {}, set()
        self.without_settings = set()
        self.lock = threading.Lock()

    def get(self, path):
        with urllib.request.urlopen(self.hub + path) as response:
            return json.load(response)

    def client(self, call, side, user="alice"):
        prelude = f"export HF_ENDPOINT={self.hub}" if side != "shared" else 'eval "$(hfcache env)"'
        prelude += "; export HF_HUB_OFFLINE=1" if call.is_offline else ""
        with self.lock:
            if (key := (call.client, prelude, user)) not in self.clients:
                modules = PLAIN_IMPORTS + IMPORTS.get(call.client, [])
                self.clients[key] = Client(user, prelude, self.pythons[call.client], modules)
            return self.clients[key]

    def revision(self, case):
        return self.commits[case.seed] if case.revision == "commit" else case.revision

    def run(self, case, call, side, deadline=WELL_DEADLINE, user="alice", **options):
        """The side is "private", "shared", or "fresh" for an empty private cache."""
        options["revision"] = self.revision(case)
        if case.kind in ("dataset", "kernel"):
            options["repo_type"] = case.kind
        if call.folder:
            options[call.folder] = str(HOME / f"{side}-{case.seed}")
        request = {"call": call.name, "name": case.name, "options": options, "deadline": deadline}
        return self.client(call, side, user).ask({**request, "log": f"{side}-{case.seed}.log"})

    def prepare(self, case):
        """Fills the private cache, and brings the same files into the cluster."""
        if case.kind == "kernel":
            self.get(f"/_ref?repo={case.repo}&ref=refs/heads/v1&from={case.repo}")
        info = self.get(f"/api/{'' if '/acme' in case.repo else 'models/'}{case.repo}")
        self.commits[case.seed] = info["sha"]
        if not case.before:
            return
        succeed(case, self.run(case, case.before, "private"))
        stored = PRIVATE / "hub" / (case.repo if "/acme" in case.repo else f"models/{case.repo}").replace("/", "--")
        [snapshot] = (stored / "snapshots").iterdir()
        paths = [str(path.relative_to(snapshot)) for path in snapshot.rglob("*") if path.is_file()]
        if any(path.endswith(".safetensors") for path in paths):
            self.with_weights.add(case)
            lacking = {sibling["rfilename"] for sibling in info["siblings"]} - set(paths)
            if "generation_config.json" in lacking and case.arrival in WITHOUT_GATEWAY:
                self.without_settings.add(case)
        revision = "v1" if case.kind == "kernel" else self.revision(case)
        named = f"{case.repo}@{revision}" if revision else case.repo
        if case.arrival == "own_load" or case.kind == "kernel" and case.arrival == "other_load":
            return succeed(case, self.run(case, case.before, "shared"))
        # These are no files of the Hub.
        shutil.rmtree(PRIVATE / "datasets" / case.name.replace("/", "___"), ignore_errors=True)
        if case.arrival == "other_load":
            succeed(case, self.run(case, Call("hub2", "copy"), "shared", user="bob", paths=paths))
        elif case.arrival == "pull":
            hfcache("pull", named, *(f"--include={path}" for path in paths))
        elif case.arrival == "import":
            hfcache("import", stored, "--public")
        else:
            bundle = f"bundle-{case.seed}"
            create = "bundle", "create", named, "--cache", stored.parent, "--partial", "-o", bundle
            hfcache(*create, HF_ENDPOINT=self.hub)
            hfcache("bundle", "import", bundle, "--unsigned")

    def set_hub(self, state):
        self.get(f"/_pace?bytes={30_000 if state == 'slow' else 0}")
        self.get("/_down" if state in ("well", "slow") else f"/_down?kind={'drop' if state == 'none' else state}")

    def try_both(self, case):
        began = time.monotonic()
        is_well = case.hub in ("well", "slow")
        private = self.run(case, case.call, "private", WELL_DEADLINE if is_well else PRIVATE_DEADLINE)
        if "error" in private:
            return private, None
        return private, self.run(case, case.call, "shared", time.monotonic() - began + SLACK)

    def judge(self, case, private, shared):
        """Needs a Hub that is well."""
        if shared is None:
            if case.hub in ("well", "slow") and not case.call.is_offline:
                succeed(case, private)
            return "fails with the private cache"
        if shared == private:
            return "same"
        truth = succeed(case, self.run(case, Call(case.call.client, case.call.name, "cache_dir"), "fresh"))
        if "result" in shared and essence(shared["result"]) == essence(truth):
            return "same, or more complete"
        if essence(private["result"]) != essence(truth):
            return "the private cache silently gives a wrong result"
        if case not in self.with_weights and "does not know which files" in shared.get("error", ""):
            return "nobody knows whether the copy is whole"
        if case in self.without_settings and case.hub not in ("well", "slow") and "error" in shared:
            return "the settings of the weights cannot come"
        print(f"\n{case}\n  private: {private}\n  hfcache: {shared}")
        print("  " + (HOME / f"shared-{case.seed}.log").read_text()[-4000:].replace("\n", "\n  "))
        return "DIFFERENT"


def essence(result):
    return {name: value for name, value in result.items() if name not in PAPERS}


def succeed(case, answer):
    assert "result" in answer, f"{case}: {answer}"
    return answer["result"]


def hfcache(*arguments, **variables):
    command = ["hfcache", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=os.environ | variables)
    assert done.returncode == 0, f"{arguments}: {done.stderr}"


def in_parallel(work, items, count):
    with ThreadPoolExecutor(count) as threads:
        return list(threads.map(work, items))


def compare(comparison, cases):
    in_parallel(comparison.prepare, cases, 4)
    hfcache("node", "settle")
    for case in cases:
        comparison.client(case.call, "private")
        comparison.client(case.call, "shared")
    outcomes = {}
    # The Hub's faults come last, because the gateway remembers them for a while.
    for state in sorted({case.hub for case in cases}, key=lambda state: (state not in ("well", "slow"), state)):
        comparison.set_hub(state)
        some = [case for case in cases if case.hub == state]
        # Calls that meet a fault mostly sleep.
        outcomes |= zip(some, in_parallel(comparison.try_both, some, 4 if state == "well" else 32), strict=True)
    comparison.set_hub("well")
    verdicts = Counter(in_parallel(lambda case: comparison.judge(case, *outcomes[case]), cases, 4))
    print(f"\n{len(cases)} cases: {dict(verdicts)}")
    return verdicts["DIFFERENT"] > 0 or verdicts["same"] == 0


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("command", choices=["publish", "run"])
    parser.add_argument("place")
    parser.add_argument("--seeds", type=int, nargs=2, required=True)
    parser.add_argument("--client", action="append", required=True)
    parser.add_argument("--no-gateway", action="store_true")
    options = parser.parse_args()
    pythons = dict(client.split("=", 1) for client in options.client)
    first, count = options.seeds
    cases = [make_case(seed, sorted(pythons), not options.no_gateway) for seed in range(first, first + count)]
    if options.command == "run":
        sys.exit(compare(Comparison(options.place, pythons), cases))
    for case in cases:
        publish(case, Path(options.place))


if __name__ == "__main__":
    main()
