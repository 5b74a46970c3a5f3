"""Tiny models of Transformers with their defaults, but without dropout, and what a script does with them.

As a script, it trains the case in its argument, such as ``llama-lora-bfloat16``, and saves the results.
"""

from __future__ import annotations

import sys
from pathlib import Path

import peft
import torch
import transformers
from safetensors.torch import load_file, save_file

import paceline


def build(case: str) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    name, *options = case.split("-")
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 6, "num_attention_heads": 4}
    text = {"vocab_size": 50, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
    if name == "vit":
        model = transformers.ViTForImageClassification(transformers.ViTConfig(**sizes, image_size=8, patch_size=4))
    elif name == "t5":
        sizes = {"d_model": 32, "d_kv": 8, "d_ff": 64, "num_heads": 4, "num_layers": 5, "dropout_rate": 0.0}
        model = transformers.T5ForConditionalGeneration(
            transformers.T5Config(**sizes, **text, decoder_start_token_id=0)
        )
    elif name == "gpt2":
        dropout = dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), 0.0)
        model = transformers.GPT2LMHeadModel(transformers.GPT2Config(n_embd=32, n_layer=6, n_head=4, **text, **dropout))
    else:
        kind = transformers.LlamaConfig if name == "llama" else transformers.Qwen2Config
        config = kind(**sizes, **text, num_key_value_heads=2, tie_word_embeddings="tied" in options)
        model = transformers.AutoModelForCausalLM.from_config(config)
    if "bfloat16" in options:
        model.bfloat16()
    if "checkpointing" in options:
        model.activation_checkpointing_enable()
    if "lora" in options:
        task = (
            {"target_modules": "all-linear"}
            if name == "vit"
            else {"task_type": "SEQ_2_SEQ_LM" if name == "t5" else "CAUSAL_LM"}
        )
        model = peft.get_peft_model(model, peft.LoraConfig(r=4, fan_in_fan_out=name == "gpt2", **task))
    return model.train(), torch.optim.SGD([p for p in model.parameters() if p.requires_grad], 0.2, momentum=0.5)


def make_batches(case: str) -> list[dict[str, torch.Tensor]]:
    """As from a tokenizer: the batches differ in length, and only some have padding, not always the first."""
    generator = torch.Generator().manual_seed(1)
    batches = []
    for rows, length, padding in [(4, 7, 0), (4, 9, 3), (4, 4, 1), (3, 6, 0)]:
        ids = torch.randint(3, 50, (rows, length), generator=generator)
        ids[0, length - padding :] = 0
        batch = {"input_ids": ids, "attention_mask": ids.sign(), "labels": ids.where(ids > 0, -100)}
        if case.startswith("vit"):
            batch = {"pixel_values": torch.randn(rows, 3, 8, 8, generator=generator), "labels": ids[:, 0] % 2}
        batches.append(batch)
    return batches[1:] + batches[:1] if "checkpointing" in case else batches


def use_trained(model: torch.nn.Module, case: str, directory: Path) -> dict[str, torch.Tensor]:
    """Evaluates, generates, saves and merges, and returns all results."""
    batch = make_batches(case)[1]
    with torch.no_grad():
        results = {"logits": model.eval()(**batch).logits}
    if "input_ids" in batch:
        prompts = {name: batch[name].flip(1) for name in ("input_ids", "attention_mask")}
        tokens = model.generate(**prompts, min_new_tokens=4, max_new_tokens=4)
        results["tokens"] = torch.tensor(tokens.shape) if "bfloat16" in case else tokens  # rounding may change them
    model.save_pretrained(directory / "trained")
    if "lora" in case:
        model = model.merge_and_unload()
        model.save_pretrained(directory / "merged")
        with torch.inference_mode():
            results["merged logits"] = model(**batch).logits
    for path in directory.glob("*/*.safetensors"):
        results |= {f"{path.parent.name} {name}": tensor for name, tensor in load_file(path).items()}
    return results


def assert_same_results(actual: dict[str, torch.Tensor], expected: dict[str, torch.Tensor], case: str) -> None:
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-2 if "bfloat16" in case else 1e-4)


def main(case: str) -> None:
    model, optimizer = build(case)
    model, optimizer, loader = paceline.init().wrap(model, optimizer, make_batches(case))
    for batch in loader:
        optimizer.zero_grad()
        model(**batch).loss.backward()
        optimizer.step()
        latest = model.state_dict()
    results = {name: tensor.clone() for name, tensor in latest.items()}
    save_file(results | use_trained(model, case, Path("saved")), "results.safetensors")


if __name__ == "__main__":
    main(sys.argv[1])
