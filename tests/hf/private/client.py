"""Makes calls with the real libraries, which it imports only once. Each call runs in a process of its own.

client.py MODULE...

Each line of the input is a call as JSON. Each line of the output has its `id`, and its `result` or `error`. A result
names the files or values that a program would go on with.
"""

import faulthandler
import fnmatch
import hashlib
import importlib
import json
import os
import signal
import sys
import threading
from pathlib import Path

import huggingface_hub as hub

WEIGHTS = ["*.safetensors", "*.bin", "*.onnx"]


def digest(data):
    return hashlib.sha256(data).hexdigest()[:12]


def contents(folder, allowed=("*",), ignored=()):
    """A shared snapshot may have more files than were asked for."""
    found = {}
    for path in sorted(Path(folder).rglob("*")):
        name = str(path.relative_to(folder))
        is_wanted = any(fnmatch.fnmatch(name, one) for one in allowed)
        if path.is_file() and is_wanted and not any(fnmatch.fnmatch(name, one) for one in [*ignored, ".cache/*"]):
            found[name] = digest(path.read_bytes())
    return found


def file(name, **options):
    path = "data/train.jsonl" if options.get("repo_type") == "dataset" else "config.json"
    return {path: digest(Path(hub.hf_hub_download(name, path, **options)).read_bytes())}


def snapshot(name, **options):
    return contents(hub.snapshot_download(name, **options))


def allow(name, **options):
    patterns = ["*.safetensors", "*train*", "config.json"]
    return contents(hub.snapshot_download(name, allow_patterns=patterns, **options), patterns)


def ignore(name, **options):
    return contents(hub.snapshot_download(name, ignore_patterns=WEIGHTS, **options), ignored=WEIGHTS)


def server(name, **options):
    """Asks for all that is not weights, and goes on without it."""
    try:
        hub.snapshot_download(name, ignore_patterns=WEIGHTS, **options)
    except OSError as error:
        print("goes on after", error, file=sys.stderr)
    return contents(hub.snapshot_download(name, allow_patterns="*.safetensors", **options), ["*.safetensors"])


def config(name, **options):
    from transformers import AutoConfig

    return {"vocabulary": AutoConfig.from_pretrained(name, **options).vocab_size}


def transformers(name, **options):
    from transformers import AutoModel, AutoTokenizer

    weights = AutoModel.from_pretrained(name, **options).state_dict()
    found = {tensor: digest(values.numpy().tobytes()) for tensor, values in weights.items()}
    return found | {"tokens": AutoTokenizer.from_pretrained(name, **options)("hello world")["input_ids"]}


def sentence_transformers(name, revision, cache_dir=None):
    from sentence_transformers import SentenceTransformer

    encoder = SentenceTransformer(name, revision=revision, cache_folder=cache_dir, device="cpu")
    return {"embedding": digest(encoder.encode("hello world").tobytes())}


def diffusers(name, **options):
    from diffusers import DiffusionPipeline

    return contents(DiffusionPipeline.download(name, **options), ["*.json", "*.safetensors"])


def datasets(name, repo_type, **options):
    from datasets import load_dataset

    return {split: digest(str(rows[:]).encode()) for split, rows in load_dataset(name, **options).items()}


def kernels(name, **_):
    from kernels import get_kernel

    return {"answer": get_kernel(name, version=1, backend="cpu").ANSWER}


def vllm(name, revision, cache_dir=None):
    from vllm.model_executor.model_loader.weight_utils import download_weights_from_hf
    from vllm.transformers_utils.config import get_config

    found = {"vocabulary": get_config(name, trust_remote_code=False, revision=revision).vocab_size}
    folder = download_weights_from_hf(name, cache_dir, ["*.safetensors", "*.bin"], revision)
    return found | contents(folder, ["*.safetensors"])


def copy(name, paths, **options):
    """Gets exactly the files of another cache."""
    return {path: bool(hub.hf_hub_download(name, path, **options)) for path in paths}


def answer(output, request, **fields):
    os.write(output, (json.dumps({"id": request["id"], **fields}) + "\n").encode())
    os._exit(0)


def serve(output, request):
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    log = os.open(request["log"], os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(log, 1)
    os.dup2(log, 2)
    # The log then shows what a call is waiting for.
    faulthandler.dump_traceback_later(request["deadline"] - 1)
    threading.Timer(request["deadline"], answer, (output, request), {"error": "is still waiting"}).start()
    try:
        answer(output, request, result=globals()[request["call"]](request["name"], **request["options"]))
    except Exception as error:  # noqa: BLE001
        answer(output, request, error=f"{type(error).__name__}: {' '.join(str(error).split())}"[:1500])


def main():
    output = os.dup(1)
    os.dup2(2, 1)
    for module in sys.argv[1:]:
        importlib.import_module(module)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    os.write(output, b"ready\n")
    for line in sys.stdin:
        if os.fork() == 0:
            serve(output, json.loads(line))


if __name__ == "__main__":
    main()
