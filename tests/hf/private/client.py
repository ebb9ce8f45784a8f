"""Makes calls with the real libraries, which it imports only once. Each call runs in a process of its own.

client.py MODULE...

Each line of the input is a call as JSON. Each line of the output has its `id`, and its `result` or `error`. A result
names the files or values that a program would go on with.
"""

import faulthandler
import fnmatch
import gc
import hashlib
import importlib
import io
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import zipfile
from pathlib import Path

import huggingface_hub as hub

WEIGHTS = ["*.safetensors", "*.bin", "*.onnx"]


def digest(data):
    return hashlib.sha256(data).hexdigest()[:12]


def contents(folder, allowed=("*",), ignored=()):
    """A shared snapshot may have more files than were asked for."""
    found = {}
    # `rglob` takes a missing folder for an empty one.
    os.stat(folder)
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


def tokenizer(name, **options):
    from transformers import AutoTokenizer

    loaded = AutoTokenizer.from_pretrained(name, **options)
    return {"tokens": loaded("hello world")["input_ids"], "padding": loaded.pad_token, "limit": loaded.model_max_length}


def causal_model(name, **options):
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(name, **options)
    found = {tensor: digest(values.numpy().tobytes()) for tensor, values in model.state_dict().items()}
    return found | {key: getattr(model.generation_config, key) for key in ("do_sample", "temperature", "eos_token_id")}


def sentence_transformers(name, revision, cache_dir=None):
    from sentence_transformers import SentenceTransformer

    encoder = SentenceTransformer(name, revision=revision, cache_folder=cache_dir, device="cpu")
    return {"embedding": digest(encoder.encode("hello world").tobytes())}


def diffusers(name, **options):
    from diffusers import DiffusionPipeline

    return contents(DiffusionPipeline.download(name, **options), ["*.json", "*.safetensors"])


def datasets(name, repo_type, **options):
    from datasets import load_dataset

    splits = load_dataset(name, **options).items()
    return {split: f"{len(rows)} rows, {digest(str(rows[:]).encode())}" for split, rows in splits}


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


def tensors_in(path):
    """Needs no torch, because histories.py names each storage of a pickle after its tensor."""
    data = path.read_bytes()
    if path.suffix == ".bin":
        archive = zipfile.ZipFile(io.BytesIO(data))
        return {Path(name).name: digest(archive.read(name)) for name in archive.namelist() if "/data/" in name}
    start = 8 + int.from_bytes(data[:8], "little")
    places = {name: about.get("data_offsets") for name, about in json.loads(data[8:start]).items()}
    return {name: digest(data[start:][slice(*place)]) for name, place in places.items() if place}


def globbing_server(name, **options):
    """Like SGLang, it takes the shards that it finds, unless an index beside them names a missing one."""

    def shards(folder):
        return sorted(folder.glob("*.safetensors")) or sorted(folder.glob("*.bin"))

    def seems_whole(folder):
        if not (found := shards(folder)):
            return False
        indexes = [json.loads(path.read_text()) for path in folder.glob(f"*{found[0].suffix}.index.json")]
        return all((folder / shard).exists() for index in indexes for shard in index["weight_map"].values())

    folder = Path(name)
    if not folder.is_absolute():
        folder = Path(hub.hf_hub_download(name, "config.json", **options)).parent
        if not seems_whole(folder):
            listed = [] if hub.constants.HF_HUB_OFFLINE else hub.list_repo_files(name, **options)
            patterns = [pattern for pattern in WEIGHTS if fnmatch.filter(listed, pattern)][:1] or WEIGHTS
            folder = Path(hub.snapshot_download(name, allow_patterns=patterns, **options))
    if not (found := shards(folder)):
        raise FileNotFoundError(f"{folder} has no weights")
    return {tensor: value for shard in found for tensor, value in tensors_in(shard).items()}


def download(name, **options):
    """Returns the folder, and opens nothing in it."""
    return hub.snapshot_download(name, **options)


def hf_download(name, revision, repo_type="model"):
    """Like `download`, with the command `hf`."""
    command = [Path(sys.executable).with_name("hf"), "download", name, "--quiet", "--repo-type", repo_type]
    command += ["--revision", revision] if revision else []
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.splitlines()[-1]


def read(name, **_):
    return contents(name)


def copy_tree(name, **_):
    with tempfile.TemporaryDirectory(dir=".") as target:
        done = subprocess.run(["cp", "-rL", f"{name}/.", target], capture_output=True, text=True, check=False)
        subprocess.run(["chmod", "-R", "u+w", target], check=True)
        if done.returncode:
            raise OSError(done.stderr)
        return contents(target)


def disagreements(name, commit, paths, folders, **_):
    """Compares listings with lookups in these folders, and in the snapshots of a repository and of its view."""

    def disagrees(path):
        try:
            listed = path.name in os.listdir(path.parent)
        except OSError:
            listed = False
        return listed != os.path.lexists(path)

    commits = set()
    for snapshots in Path(name, "snapshots"), Path(hub.constants.HF_HUB_CACHE, Path(name).name, "snapshots"):
        commits |= {snapshots / commit, *snapshots.glob("*")}
    entries = {entry for path in map(Path, paths) for entry in [path, *path.parents[:-1]]}
    inside = {Path(top, entry) for top in [*commits, *folders] for entry in entries}
    # A file may arrive between a listing and a lookup, but not twice.
    wrong = [path for path in commits | inside if disagrees(path) and disagrees(path)]
    return [f"{path} is only {'found' if os.path.lexists(path) else 'listed'}" for path in wrong]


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
    # Collecting garbage in a call would copy most of the memory.
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    os.write(output, b"ready\n")
    for line in sys.stdin:
        if os.fork() == 0:
            serve(output, json.loads(line))


if __name__ == "__main__":
    main()
