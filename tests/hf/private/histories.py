"""Makes the cases of results.py from seeds: a repository, what has happened to the cache, and a job."""

import functools
import io
import json
import random
import struct
import zipfile
from dataclasses import dataclass
from pathlib import Path

import cases

# The calls of client.py that each Python environment makes, by the kind of repository.
PLAIN = {
    "model": ["globbing_server", "globbing_server", "download", "hf_download", "allow", "copy_tree"],
    "dataset": ["download", "hf_download", "copy_tree"],
}
LIBRARIES = {
    "model": ["tokenizer", "causal_model", "causal_model", "sentence_transformers"],
    "dataset": ["datasets", "datasets"],
}
CALLS = {"hub0": PLAIN, "hub2": PLAIN, "libraries2": LIBRARIES}
# These report that the files are here, and return their folder.
DOWNLOADS = ["download", "hf_download"]
NAMES = ["name", "revision", "lock", "offline"]
# The job makes a "folder" itself. It has had an "old folder" or an "old download" since before the eviction, and an
# "old path" is that of an imported tree.
PATHS = [".by-name", "snapshot", "folder", "old folder", "old download", "old path"]
# What Bob does. He may also end the history with "cancel".
LOADS = ["look", "some files", "some files", "main files", "load"]
TENSORS = {"wte.weight": [1100, 16], "wpe.weight": [1100, 16], "ln_f.weight": [16], "ln_f.bias": [16]}


@dataclass(frozen=True)
class Case:
    seed: int
    kind: str
    # Of the weights.
    formats: tuple[str, ...]
    is_on_hub: bool
    # The history has this order: before, eviction, change, after.
    before: tuple[str, ...]
    # "command", "pressure" or None.
    eviction: str | None
    # On the Hub, the branch has "moved", or the history was "squashed" with the same files or "replaced" by others. In
    # a tree, files were "edited", also "imported again", or one was "purged".
    change: str | None
    after: tuple[str, ...]
    # "well", "down", or "damaged" if it spoils one file.
    hub: str
    way: str
    client: str
    call: str

    @property
    def name(self):
        return f"acme/case{self.seed}"

    @property
    def repo(self):
        return cases.PREFIXES[self.kind] + self.name

    def twin(self, version):
        """The name of a repository with the same files, which never changes, and which the cluster never sees."""
        return f"truth/case{self.seed}-{version}"

    @property
    def versions(self):
        """Those that the job may get: 1 is from before the change, and 2 from after it."""
        if self.change in (None, "purged"):
            return [1]
        follows = self.way in ("name", "offline", ".by-name", "folder")
        return [1, 2] if follows or self.way == "old path" and self.change == "imported again" else [1]

    @property
    def must_succeed(self):
        """A tree takes the place of the Hub for a repository that is not there."""
        is_there = self.change in (None, "moved") or self.is_on_hub and self.way == "name"
        return self.hub == "well" and self.way != "offline" and is_there

    def choices(self, purpose):
        return random.Random(f"{self.seed} {purpose}")


def make_case(seed, clients):
    choose = random.Random(seed)
    client = choose.choice([*clients, *(one for one in clients if CALLS[one] is LIBRARIES)])
    kind, call = choose.choice([(kind, call) for kind, calls in CALLS[client].items() for call in calls])
    ways = (
        PATHS if call == "copy_tree" else NAMES if call in (*DOWNLOADS, "allow") else NAMES * 2 + PATHS + PATHS[:2] * 2
    )
    way = choose.choice(ways)
    formats = choose.choice([("safetensors",), ("safetensors",), ("bin",), ("safetensors", "bin")])
    imports = ["import", "import in place", "import in place"]
    first = choose.choice(imports if way == "old path" else [*LOADS, *LOADS, "pull", "pull", "bundle", *imports])
    if first == "bundle":
        formats = ("safetensors", "bin")
    # A folder only has these paths under its own name if the Hub has no such repository.
    is_on_hub = first not in imports or (choose.random() < 0.3 and way not in (".by-name", "snapshot"))
    before = (first, *choose.sample(LOADS, choose.choice([0, 0, 1])))
    # The cluster keeps a folder that it has copied.
    eviction = choose.choice([None, None, "command", "pressure"]) if first != "import" else None
    changes = ["moved", "moved", "squashed", "replaced"] if is_on_hub else ["edited", "imported again", "purged"]
    change = choose.choice(changes) if choose.random() < 0.5 else None
    after = tuple(choose.sample([*LOADS, "pull"], choose.choice([0, 1])))
    if is_on_hub and choose.random() < (0.5 if call == "globbing_server" else 0.1):
        after += ("cancel",)
        if way in NAMES and not eviction and not change:
            before = ()
    hub = (
        choose.choices(["well", "damaged", "down"], [8, 3 if call == "causal_model" else 1, 1])[0]
        if is_on_hub
        else "well"
    )
    formats = formats if kind == "model" else ()
    return Case(seed, kind, formats, is_on_hub, before, eviction, change, after, hub, way, client, call)


def pickled(shapes, choose):
    """What `torch.save` writes for the tensors of `cases.safetensors`. Each storage has the name of its tensor."""

    def text(value):
        return b"X" + struct.pack("<I", len(value)) + value.encode()

    def numbers(*values):
        return b"".join(b"J" + struct.pack("<i", value) for value in values)

    members, entries = {"version": b"3\n", "byteorder": b"little"}, b""
    for name, shape in shapes.items():
        count = shape[0] * (shape[1:] or [1])[0]
        members[f"data/{name}"] = struct.pack(f"<{count}f", *(choose.random() for _ in range(count)))
        storage = text("storage") + b"ctorch\nFloatStorage\n" + text(name) + text("cpu") + numbers(count)
        layout = numbers(0) + b"(" + numbers(*shape) + b"t(" + numbers(*shape[1:], 1) + b"t"
        entries += text(name) + b"ctorch._utils\n_rebuild_tensor_v2\n((" + storage + b"tQ" + layout
        entries += b"\x89ccollections\nOrderedDict\n)RtR"
    members["data.pkl"] = b"\x80\x02}(" + entries + b"u."
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        for name, content in members.items():
            archive.writestr(zipfile.ZipInfo(f"archive/{name}"), content)
    return packed.getvalue()


def weights(form, count, choose):
    stem, pack = {"safetensors": ("model", cases.safetensors), "bin": ("pytorch_model", pickled)}[form]
    if count == 1:
        return {f"{stem}.{form}": pack(TENSORS, choose)}
    places = {
        tensor: f"{stem}-{at * count // len(TENSORS) + 1:05}-of-{count:05}.{form}" for at, tensor in enumerate(TENSORS)
    }
    files = {
        shard: pack({tensor: shape for tensor, shape in TENSORS.items() if places[tensor] == shard}, choose)
        for shard in sorted(set(places.values()))
    }
    return files | {f"{stem}.{form}.index.json": {"metadata": {}, "weight_map": places}}


def model(case, version):
    """Each optional file changes a result, and so does each version."""
    shape, values = case.choices("shape"), case.choices(version)
    files = {name: content for name, content in cases.model(shape).items() if "safetensors" not in name}
    files["config.json"]["architectures"] = ["GPT2LMHeadModel"]
    files["tokenizer.json"]["model"]["vocab"] = {"?": 0, "hello": version, "world": 3 - version}
    files["tokenizer_config.json"]["model_max_length"] = values.randrange(100, 1000)
    files["generation_config.json"] = {"do_sample": True, "temperature": values.uniform(0.1, 0.9), "eos_token_id": 7}
    if "modules.json" in files:
        files["config_sentence_transformers.json"] = {"prompts": {"query": "world "}, "default_prompt_name": "query"}
    count = shape.choice([1, 2, 4, 4])
    for form in case.formats:
        files |= weights(form, count, case.choices(f"weights {version}"))
    return files


def dataset(case, version):
    shape, values = case.choices("shape"), case.choices(version)
    layout = shape.choice(["data/{split}-{at:05}-of-{count:05}.jsonl", "data/{split}/part{at}.jsonl"])
    files = {}
    for split, count in [("train", shape.choice([2, 4])), ("test", shape.choice([1, 2]))]:
        for at in range(count):
            rows = [json.dumps({"number": values.random()}) + "\n" for _ in range(shape.choice([3, 3, 3, 2500]))]
            files[layout.format(split=split, at=at, count=count)] = "".join(rows).encode()
    if shape.random() < 0.4:
        splits = [{"split": "train", "path": "data/**"}]
        card = json.dumps([{"config_name": "default", "data_files": splits}])
        files["README.md"] = f"---\nconfigs: {card}\n---\n".encode()
    return files


@functools.cache
def files_of(case, version):
    files = {"model": model, "dataset": dataset}[case.kind](case, 1 if case.change == "squashed" else version)
    files["README.md"] = files.get("README.md", b"") + f"# Version {version} of {case.name}\n".encode()
    # Cases share no content, because a file could otherwise come back from another case.
    blanks = f"{case.seed:b}".replace("0", " ").replace("1", "\n")
    return {
        name: content if isinstance(content, bytes) else (json.dumps(content) + blanks).encode()
        for name, content in sorted(files.items())
    }


def write(case, version, folder: Path):
    """Leaves files alone that have the right content."""
    for name, content in files_of(case, version).items():
        path = folder / name
        if not path.exists() or path.read_bytes() != content:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)


def publish(case, repos: Path):
    if case.is_on_hub:
        write(case, 1, repos / case.repo)
    for version in case.versions:
        write(case, version, repos / (cases.PREFIXES[case.kind] + case.twin(version)))
