"""Trains a small model with the Trainer of transformers, and resumes from its checkpoint.

trainer_user.py train DIR         trains to the end, and leaves the checkpoint from halfway in DIR
trainer_user.py resume WHERE...   resumes from each repository or directory

Prints as JSON the files of the checkpoint, and where the training has ended.
"""

import contextlib
import hashlib
import json
import shutil
import sys
import tempfile
from pathlib import Path

import torch
import transformers
from huggingface_hub import snapshot_download

STEPS = 8


def train(output, checkpoint=None):
    transformers.set_seed(1)
    config = transformers.GPT2Config(vocab_size=2048, n_embd=16, n_positions=8, n_layer=1, n_head=2)
    rows = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(2048, (16, 8))]
    options = transformers.TrainingArguments(
        output, max_steps=STEPS, save_steps=STEPS // 2, per_device_train_batch_size=2, use_cpu=True, disable_tqdm=True
    )
    trainer = transformers.Trainer(transformers.GPT2LMHeadModel(config), options, train_dataset=rows)
    with contextlib.redirect_stdout(sys.stderr):
        trainer.train(resume_from_checkpoint=checkpoint)
    weights = b"".join(tensor.detach().numpy().tobytes() for tensor in trainer.model.parameters())
    step = next(iter(trainer.optimizer.state.values()))["step"]
    return {"weights": hashlib.sha256(weights).hexdigest(), "optimizer step": int(step)}


def files(checkpoint):
    own = [path for path in Path(checkpoint).iterdir() if path.name != ".gitattributes"]
    return {"files": {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in own}}


def resume(place):
    checkpoint = place if Path(place).is_dir() else snapshot_download(place)
    with tempfile.TemporaryDirectory() as output:
        return train(output, checkpoint) | files(checkpoint)


def main():
    command, *places = sys.argv[1:]
    if command == "resume":
        print(json.dumps([resume(place) for place in places]))
        return
    with tempfile.TemporaryDirectory() as output:
        result = train(output)
        shutil.copytree(f"{output}/checkpoint-{STEPS // 2}", places[0])
    print(json.dumps(result | files(places[0])))


if __name__ == "__main__":
    main()
