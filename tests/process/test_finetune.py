"""examples/finetune.py on a tiny model of the same class with random weights, where transformers and peft are there."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.support.paths import ROOT
from tests.support.processes.runner import Runner

SCRIPT = str(ROOT / "examples" / "finetune.py")


def make_tiny_model(directory: Path) -> None:
    """Saves a Llama of two layers, and a tokenizer that has a token for each byte."""
    transformers = pytest.importorskip("transformers")
    tokenizers = pytest.importorskip("tokenizers")
    pytest.importorskip("peft")
    letters = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    by_byte = tokenizers.Tokenizer(tokenizers.models.BPE({letter: n for n, letter in enumerate(letters)}, []))
    by_byte.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    transformers.PreTrainedTokenizerFast(tokenizer_object=by_byte).save_pretrained(directory)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
    torch.manual_seed(0)
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=len(letters), **sizes))
    model.save_pretrained(directory)


@pytest.mark.long
def test_two_workers_train_same_adapter_as_single_worker(runner: Runner) -> None:
    make_tiny_model(runner.cwd / "tiny")
    runner.write("notes.txt", "Pack my box with five dozen liquor jugs. " * 100)
    options = ("--model", "tiny", "--text", "notes.txt", "--length", "32", "--samples", "72")  # 8 are held out
    adapters = []
    for workers, batch in (("1", "8"), ("2", "4")):
        ended = runner.run(SCRIPT, "--workers", workers, args=(*options, "--batch", batch, "--save", workers))
        assert ended.code == 0, ended.err
        assert (ended.json_output["steps"], ended.json_output["samples"]) == (8, 64)
        (losses,) = re.findall(r"held out: (\S+) before, (\S+) after", ended.out)
        before, after = map(float, losses)
        assert after < before
        adapters.append(load_file(runner.cwd / workers / "adapter_model.safetensors"))
    alone, together = adapters
    assert alone.keys() == together.keys()
    for name, value in alone.items():
        torch.testing.assert_close(together[name], value, rtol=0, atol=1e-4)
