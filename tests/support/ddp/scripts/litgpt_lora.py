"""litgpt's command ``finetune_lora``, on a tiny model: 30 steps, 12 an epoch. The loop is in the installed package."""

import json
import multiprocessing
import runpy
import sys
from pathlib import Path

import faults
import litgpt
import results
import tiny_data
import torch
from litgpt.utils import save_config


def write_model_and_data():
    Path("tiny").mkdir()
    config = litgpt.Config(
        name="tiny", block_size=64, vocab_size=32, padding_multiple=8, n_layer=1, n_head=2, n_embd=16
    )
    torch.manual_seed(0)
    torch.save(litgpt.GPT(config).state_dict(), "tiny/lit_model.pth")  # noqa: TID251
    save_config(config, Path("tiny"))
    tiny_data.word_tokenizer().save("tiny/tokenizer.json")
    Path("tiny/tokenizer_config.json").write_text('{"eos_token": "[EOS]", "tokenizer_class": ""}')
    pairs = zip(tiny_data.sentences(60, seed=0), tiny_data.sentences(60, seed=1), strict=True)
    Path("tiny/data.json").write_text(json.dumps([{"instruction": first, "output": second} for first, second in pairs]))


multiprocessing.set_start_method("fork")  # for litgpt's loaders; this script has no main guard
faults.watch_backward()
if not Path("tiny").exists():
    write_model_and_data()
sys.argv[1:] = """finetune_lora tiny --out_dir lora --precision 64-true --data JSON --data.json_path tiny/data.json
    --data.val_split_fraction 0.2 --data.num_workers 1 --train.max_steps 30 --train.global_batch_size 4
    --train.micro_batch_size 2 --train.lr_warmup_steps 4 --train.save_interval 10 --eval.interval 10
    --eval.max_new_tokens 2""".split()  # noqa: SIM905
runpy.run_module("litgpt", run_name="__main__")
saved = sorted(str(path.parent) for path in Path("lora").glob("*/lit_model.pth.lora"))
results.write(counters=saved, weights=torch.load("lora/final/lit_model.pth.lora"))  # noqa: TID251
