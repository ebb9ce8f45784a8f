"""Loads a model by name, and compares what it computes with the same model in a local cache.

load.py REPO LOCAL_CACHE
"""

import sys

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer


def predict(repo: str, cache: str | None = None) -> torch.Tensor:
    tokenizer = AutoTokenizer.from_pretrained(repo, cache_dir=cache, local_files_only=bool(cache))
    model = AutoModelForCausalLM.from_pretrained(
        repo, cache_dir=cache, local_files_only=bool(cache), dtype=torch.float32
    )
    with torch.no_grad():
        logits: torch.Tensor = model(tokenizer("word3 word4 word5", return_tensors="pt").input_ids).logits
    return logits


def main(repo: str, local_cache: str) -> None:
    # With one thread, sums are always added in the same order.
    torch.set_num_threads(1)
    if not torch.equal(predict(repo), predict(repo, local_cache)):
        sys.exit("the model computes other results than from a local disk")


if __name__ == "__main__":
    main(*sys.argv[1:])
