"""Prints how many seconds `from_pretrained` takes for a tokenizer and a model, until all weights have been read.

timed_user.py REPO
"""

import sys
import time

import torch
import transformers


def main():
    repo = sys.argv[1]
    # Imports take longer than loading, and do not depend on the cache.
    for kind in ["bert", "gpt2"]:
        config = type(transformers.AutoConfig.for_model(kind))
        _ = transformers.MODEL_MAPPING[config], transformers.TOKENIZER_MAPPING[config]
    began = time.perf_counter()
    transformers.AutoTokenizer.from_pretrained(repo)
    with torch.no_grad():
        for weights in transformers.AutoModel.from_pretrained(repo).parameters():
            weights.sum()
    print(time.perf_counter() - began)


if __name__ == "__main__":
    main()
