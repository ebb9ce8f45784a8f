"""A model that transformers and vLLM can load, and the seconds that each needs for its weights, without imports."""

import glob
import time

from measurements import MIB
from origin import SHARDS, list_files

LAYER_MIB = 32


def publish_llama(folder, mebibytes):
    """Writes a new model with random weights in bf16."""
    from transformers import AutoModel, LlamaConfig

    layers = mebibytes // LAYER_MIB
    config = LlamaConfig(vocab_size=256, hidden_size=1024, intermediate_size=4096, num_hidden_layers=layers)
    model = AutoModel.from_config(config, dtype="bfloat16")
    model.save_pretrained(folder, max_shard_size=(mebibytes // len(SHARDS) + 1) * MIB)
    list_files(folder)


def touch(tensors):
    """Reads every page, because tensors may only be mapped."""
    sums = [tensor.flatten()[::2048].sum() for _, tensor in tensors]
    assert sums and all(value.isfinite() for value in sums)


def transformers(repo):
    from transformers import LlamaModel

    began = time.monotonic()
    touch(LlamaModel.from_pretrained(repo).state_dict().items())
    return time.monotonic() - began


def vllm(repo):
    """Only its loader: to start the engine takes minutes on a CPU."""
    from vllm.model_executor.model_loader import weight_utils

    began = time.monotonic()
    folder = weight_utils.download_weights_from_hf(repo, None, ["*.safetensors"])
    touch(weight_utils.safetensors_weights_iterator(glob.glob(f"{folder}/*.safetensors"), False))
    return time.monotonic() - began


FRAMEWORKS = {load.__name__: load for load in [transformers, vllm]}
