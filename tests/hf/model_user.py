"""Loads a model by name with transformers and torch, and prints as JSON what it computes for some sentences.

model_user.py REPO
"""

import json
import sys

import torch
from transformers import AutoModel, AutoTokenizer

SENTENCES = ["A cat sleeps on the sofa.", "A kitten naps on the couch.", "The compiler reports a linker error."]


def main():
    repo = sys.argv[1]
    # With one thread, sums are always added in the same order.
    torch.set_num_threads(1)
    tokenizer, model = AutoTokenizer.from_pretrained(repo), AutoModel.from_pretrained(repo)
    with torch.no_grad():
        states = [model(**tokenizer(text, return_tensors="pt")).last_hidden_state[0] for text in SENTENCES]
    embeddings = torch.nn.functional.normalize(torch.stack([state.mean(dim=0) for state in states]))
    print(json.dumps({"embeddings": embeddings.tolist(), "similarity": (embeddings @ embeddings[0]).tolist()}))


if __name__ == "__main__":
    main()
