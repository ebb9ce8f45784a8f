"""Makes the cases of the comparison from seeds, and writes their repositories."""

import json
import random
import struct
from dataclasses import dataclass
from pathlib import Path

# The calls that each Python environment can make, by the kind of repository.
PLAIN = {"model": ["file", "snapshot", "allow", "ignore", "server"], "dataset": ["file", "snapshot", "allow"]}
LIBRARIES = {
    "model": ["transformers", "config", "sentence_transformers"],
    "dataset": ["datasets"],
    "pipeline": ["diffusers"],
}
CALLS = {
    "hub0": PLAIN,
    "hub1": PLAIN,
    "hub2": PLAIN,
    "libraries0": LIBRARIES,
    "libraries2": {**LIBRARIES, "kernel": ["kernels"]},
    "vllm": {"model": ["vllm"]},
}
PREFIXES = {"model": "", "pipeline": "", "dataset": "datasets/", "kernel": "kernels/"}
# How the files come into the cluster: the same program has run before, another user has loaded them, or a command.
WITHOUT_GATEWAY = ["import", "bundle"]
ARRIVALS = ["own_load", "other_load", "pull", *WITHOUT_GATEWAY]
HUBS = ["well", "slow", "status503", "status429", "drop", "silent"]


@dataclass(frozen=True)
class Call:
    client: str
    name: str
    # "cache_dir", "local_dir" or None.
    folder: str | None = None
    is_offline: bool = False


@dataclass(frozen=True)
class Case:
    seed: int
    kind: str
    # None, "v1" or "commit".
    revision: str | None
    # What has filled the private cache.
    before: Call | None
    arrival: str
    hub: str
    call: Call

    @property
    def name(self):
        return f"acme/case{self.seed}"

    @property
    def repo(self):
        return PREFIXES[self.kind] + self.name


def make_case(seed, clients, has_gateway):
    choose = random.Random(seed)
    client = choose.choice(clients)
    kind = choose.choice([kind for kind, calls in CALLS[client].items() for _ in calls])
    name = choose.choice(CALLS[client][kind])
    folders = ["cache_dir", "local_dir"] if CALLS[client] is PLAIN else ["cache_dir"]
    hub = choose.choice(HUBS) if has_gateway else "none"
    # An empty folder only gets files from a Hub that answers.
    has_folder = hub in ("well", "slow") and name != "kernels" and choose.random() < 0.5
    is_offline = not has_folder and choose.random() < 0.2
    call = Call(client, name, choose.choice(folders) if has_folder else None, is_offline)
    others = [Call(other, one) for other in clients for one in CALLS[other].get(kind, [])]
    before = choose.choice([Call(client, name), choose.choice(others), choose.choice(others)])
    if hub in ("well", "slow") and not is_offline and choose.random() < 0.4:
        before = None
    revision = None if kind == "kernel" else choose.choice([None, None, "v1", "commit"])
    return Case(seed, kind, revision, before, choose.choice(ARRIVALS if has_gateway else WITHOUT_GATEWAY), hub, call)


def safetensors(shapes, choose):
    head, data = {"__metadata__": {"format": "pt"}}, b""
    for name, shape in shapes.items():
        count = shape[0] * (shape[1:] or [1])[0]
        head[name] = {"dtype": "F32", "shape": shape, "data_offsets": [len(data), len(data) + 4 * count]}
        data += struct.pack(f"<{count}f", *(choose.random() for _ in range(count)))
    text = json.dumps(head).encode()
    text += b" " * (-len(text) % 8)
    return struct.pack("<Q", len(text)) + text + data


def model(choose):
    """A GPT-2 without layers."""
    shards = [{"wte.weight": [1100, 16]}, {"wpe.weight": [1100, 16], "ln_f.weight": [16], "ln_f.bias": [16]}]
    sizes = {"vocab_size": 1100, "n_embd": 16, "n_positions": 1100, "n_layer": 0, "n_head": 2}
    words = {"type": "WordLevel", "vocab": {"?": 0, "hello": 1, "world": 2}, "unk_token": "?"}
    modules = [("", "Transformer"), ("1_Pooling", "Pooling")]
    files = {
        "config.json": {"model_type": "gpt2", "architectures": ["GPT2Model"], "bos_token_id": 0, "eos_token_id": 0}
        | sizes,
        "tokenizer.json": {"version": "1.0", "added_tokens": [], "pre_tokenizer": {"type": "Whitespace"}}
        | {"model": words},
        "tokenizer_config.json": {"tokenizer_class": "PreTrainedTokenizerFast", "pad_token": "?"},
    }
    if choose.random() < 0.5:
        files["model.safetensors"] = safetensors(shards[0] | shards[1], choose)
    else:
        names = [f"model-0000{number}-of-00002.safetensors" for number in (1, 2)]
        files |= {name: safetensors(shard, choose) for name, shard in zip(names, shards, strict=True)}
        places = {tensor: name for name, shard in zip(names, shards, strict=True) for tensor in shard}
        files["model.safetensors.index.json"] = {"metadata": {}, "weight_map": places}
    if choose.random() < 0.5:
        files["modules.json"] = [
            {"idx": at, "name": str(at), "path": path, "type": f"sentence_transformers.models.{kind}"}
            for at, (path, kind) in enumerate(modules)
        ]
        files["1_Pooling/config.json"] = {"word_embedding_dimension": 16, "pooling_mode_max_tokens": True}
    if choose.random() < 0.3:
        files["generation_config.json"] = {"max_length": 7}
    if choose.random() < 0.3:
        files["onnx/model.onnx"] = choose.randbytes(70_000)
    return files


def pipeline(choose):
    parts = {"unet": ["diffusers", "UNet2DModel"], "scheduler": ["diffusers", "DDPMScheduler"]}
    return {
        "model_index.json": {"_class_name": "DDPMPipeline", **parts},
        "scheduler/scheduler_config.json": {"_class_name": "DDPMScheduler"},
        "unet/config.json": {"_class_name": "UNet2DModel"},
        "unet/diffusion_pytorch_model.safetensors": choose.randbytes(70_000),
        "unet/diffusion_pytorch_model.bin": choose.randbytes(70_000),
    }


def dataset(choose):
    def rows():
        return "".join(json.dumps({"number": choose.random()}) + "\n" for _ in range(choose.choice([3, 3000])))

    return {f"data/{split}.jsonl": rows().encode() for split in ("train", "test")}


def kernel(choose):
    about = {"name": "fast", "id": "_fast_1", "version": 1, "license": "mit", "python-depends": []}
    files = {}
    for variant, backend in [("torch-cpu", "cpu"), ("torch-rocm", "rocm")]:
        files[f"build/{variant}/__init__.py"] = f"ANSWER = {choose.random()}\n".encode()
        files[f"build/{variant}/metadata.json"] = about | {"backend": {"type": backend}}
    return files


def publish(case, repos: Path):
    choose = random.Random(case.seed)
    files = {"model": model, "pipeline": pipeline, "dataset": dataset, "kernel": kernel}[case.kind](choose)
    for name in ("README.md", "LICENSE", ".gitattributes"):
        if choose.random() < 0.7:
            files[name] = f"# {name} of {case.name}\n".encode()
    for name, content in files.items():
        path = repos / case.repo / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content if isinstance(content, bytes) else json.dumps(content).encode())
