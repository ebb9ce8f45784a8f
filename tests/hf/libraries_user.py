"""Uses the libraries of Hugging Face as their manuals do, with tiny models.

libraries_user.py publish DIR   writes a repository for each library below DIR, and loads it from there
libraries_user.py load          loads them by name

Both print as JSON what the libraries compute.
"""

import json
import sys
from pathlib import Path

import datasets
import diffusers
import peft
import timm
import torch
import transformers
from sentence_transformers import SentenceTransformer, models

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "cat", "sleeps"]
TEXT = "a cat sleeps"


def publish(top):
    acme = top / "acme"
    (acme / "bert").mkdir(parents=True)
    (acme / "bert/vocab.txt").write_text("\n".join(WORDS))
    config = transformers.BertConfig(
        vocab_size=len(WORDS), hidden_size=32, num_hidden_layers=2, num_attention_heads=2, intermediate_size=64
    )
    bert = transformers.BertModel(config)
    bert.save_pretrained(acme / "bert")
    transformers.BertTokenizerFast.from_pretrained(acme / "bert").save_pretrained(acme / "bert")

    # Not the defaults, which the library would use without modules.json.
    modules = [models.Transformer(str(acme / "bert")), models.Pooling(32, "cls"), models.Normalize()]
    SentenceTransformer(modules=modules).save(str(acme / "sentences"), create_model_card=False)

    lora = peft.LoraConfig(target_modules=["query"], init_lora_weights=False)
    peft.get_peft_model(bert, lora).save_pretrained(acme / "adapter")

    blocks = {"down_block_types": ["DownBlock2D"], "up_block_types": ["UpBlock2D"], "block_out_channels": [32]}
    unet = diffusers.UNet2DModel(sample_size=8, layers_per_block=1, **blocks)
    diffusers.DDPMPipeline(unet, diffusers.DDPMScheduler()).save_pretrained(acme / "diffusion")

    timm.models._hub.save_for_hf(timm.create_model("test_resnet"), acme / "resnet", safe_serialization=True)

    (top / "datasets/acme/rows").mkdir(parents=True)
    datasets.Dataset.from_dict({"text": WORDS}).to_parquet(top / "datasets/acme/rows/train.parquet")


def compute(models_in, datasets_in, timm_prefix):
    def numbers(tensor):
        return torch.as_tensor(tensor).flatten()[:16].tolist()

    tokens = transformers.AutoTokenizer.from_pretrained(f"{models_in}/bert")(TEXT, return_tensors="pt")
    bert = transformers.AutoModel.from_pretrained(f"{models_in}/bert")
    plain = bert(**tokens).last_hidden_state
    adapted = peft.PeftModel.from_pretrained(bert, f"{models_in}/adapter")(**tokens).last_hidden_state
    assert not torch.equal(plain, adapted)
    pipeline = diffusers.DiffusionPipeline.from_pretrained(f"{models_in}/diffusion")
    resnet = timm.create_model(f"{timm_prefix}:{models_in}/resnet", pretrained=True).eval()
    return {
        "tokens": numbers(tokens["input_ids"]),
        "transformers": numbers(plain),
        "peft": numbers(adapted),
        "sentence-transformers": numbers(SentenceTransformer(f"{models_in}/sentences").encode(TEXT)),
        "diffusers": numbers(pipeline(generator=torch.manual_seed(1), num_inference_steps=2, output_type="np").images),
        "timm": numbers(resnet(torch.ones(1, 3, 32, 32))),
        "datasets": list(datasets.load_dataset(f"{datasets_in}/rows", split="train")["text"]),
    }


def main():
    # With one thread, sums are always added in the same order.
    torch.set_num_threads(1)
    if sys.argv[1] == "publish":
        top = Path(sys.argv[2])
        publish(top)
        places = top / "acme", top / "datasets/acme", "local-dir"
    else:
        places = "acme", "acme", "hf-hub"
    with torch.no_grad():
        print(json.dumps(compute(*places)))


if __name__ == "__main__":
    main()
