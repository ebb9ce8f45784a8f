"""Pushes a checkpoint for each seed, like a training run: checkpoints.py REPO MIB STEP...

A step is a seed, `squash` or `prune`. Half of each checkpoint is the same, so Xet clients refer to earlier uploads.
"""

import random
import subprocess
import sys
from pathlib import Path

from huggingface_hub import HfApi


def main() -> None:
    repo, mebibytes, *steps = sys.argv[1:]
    half = int(mebibytes) << 19
    path = Path("model.bin")
    api = HfApi(token="hf_any")
    api.create_repo(repo, exist_ok=True)
    for step in steps:
        if step == "squash":
            api.super_squash_history(repo)
        elif step == "prune":
            subprocess.run(["hfcache", "prune", repo, "--keep", "1", "--yes"], check=True)
        else:
            path.write_bytes(random.Random(repo).randbytes(half) + random.Random(step).randbytes(half))
            api.upload_file(path_or_fileobj=path, path_in_repo=path.name, repo_id=repo, commit_message=f"step {step}")


if __name__ == "__main__":
    main()
