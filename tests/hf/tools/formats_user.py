"""Lets transformers, diffusers and datasets choose among formats and revisions that all have other content.

formats_user.py publish DIR        writes the same repositories for the owners `empty` and `partly`
formats_user.py load|force OWNER   loads them by name, and prints as JSON what it has got
"""

import json
import os
import shutil
import sys
from pathlib import Path

import datasets
import diffusers
import torch
import transformers


def publish(top):
    models = top / "empty"
    config = transformers.BertConfig(
        vocab_size=8, hidden_size=32, num_hidden_layers=1, num_attention_heads=2, intermediate_size=64
    )
    for name in "bert", "converted":
        transformers.BertModel(config).save_pretrained(models / name)
    config.save_pretrained(models / "pickled")
    for name in "bert", "pickled":
        torch.save(transformers.BertModel(config).state_dict(), models / name / "pytorch_model.bin")

    blocks = {"down_block_types": ["DownBlock2D"], "up_block_types": ["UpBlock2D"], "block_out_channels": [32]}
    for variant in None, "fp16":
        unet = diffusers.UNet2DModel(sample_size=8, layers_per_block=1, **blocks)
        diffusers.DDPMPipeline(unet, diffusers.DDPMScheduler()).save_pretrained(models / "diffusion", variant=variant)

    data = top / "datasets/empty"
    for path in "rows/train-0.parquet", "rows/train-1.parquet", "converted/default/train/0000.parquet":
        (data / path).parent.mkdir(parents=True, exist_ok=True)
        datasets.Dataset.from_dict({"text": [path]}).to_parquet(data / path)
    for owner in models, data:
        shutil.copytree(owner, owner.with_name("partly"))


def load(owner, force):
    def weights(model):
        return next(model.parameters()).flatten()[-4:].tolist()

    def bert(name, **options):
        return weights(transformers.AutoModel.from_pretrained(f"{owner}/{name}", force_download=force, **options))

    def rows(**options):
        mode = "force_redownload" if force else None
        try:
            return list(datasets.load_dataset(f"{owner}/rows", split="train", download_mode=mode, **options)["text"])
        except ConnectionError:
            return "not found"

    seen = {}
    # Offline, the libraries find neither of these, with any cache.
    if "HF_HUB_OFFLINE" not in os.environ:
        seen["pull request"] = bert("pickled", use_safetensors=True)
        seen["converted branch"] = rows(revision="refs/convert/parquet")
    pipeline = diffusers.DiffusionPipeline.from_pretrained(f"{owner}/diffusion", force_download=force)
    return seen | {"transformers": bert("bert"), "diffusers": weights(pipeline.unet), "datasets": rows()}


def main():
    command, argument = sys.argv[1:]
    if command == "publish":
        publish(Path(argument))
    else:
        print(json.dumps(load(argument, command == "force")))


if __name__ == "__main__":
    main()
