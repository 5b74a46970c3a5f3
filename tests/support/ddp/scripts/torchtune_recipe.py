"""torchtune's recipe ``full_finetune_distributed`` on a tiny Llama: FSDP2 and a ``StatefulDataLoader``. 30 steps, 10 an
epoch. The loop is in the installed package."""

# ruff: noqa: TID251  # users' scripts call torch.save

import os
import runpy
from importlib.util import find_spec
from pathlib import Path

import faults
import results
import torch
from omegaconf import OmegaConf
from torchtune import training
from torchtune.models.llama2 import llama2

SIZES = {"vocab_size": 32, "num_layers": 1, "num_heads": 2, "num_kv_heads": 2, "embed_dim": 16, "max_seq_len": 32}
RANK = os.environ["RANK"]
CONFIG = {
    "model": {"_component_": "torchtune.models.llama2.llama2", **SIZES},
    "tokenizer": {"_component_": "tiny_data.TokenIds"},
    "dataset": {"_component_": "tiny_data.token_samples", "count": 80},
    "checkpointer": {
        "_component_": "torchtune.training.FullModelTorchTuneCheckpointer",
        "checkpoint_dir": f"base-{RANK}",
        "checkpoint_files": ["model.pt"],
        "output_dir": "tuned",
        "model_type": "LLAMA2",
    },
    "optimizer": {"_component_": "torch.optim.AdamW", "lr": 0.01},
    "loss": {"_component_": "torch.nn.CrossEntropyLoss"},
    "metric_logger": {"_component_": "torchtune.training.metric_logging.StdoutLogger"},
    "seed": 0,
    "shuffle": True,
    "batch_size": 2,
    "gradient_accumulation_steps": 2,
    "epochs": 3,
    "max_steps_per_epoch": None,
    "resume_from_checkpoint": False,
    "device": "cpu",
    "dtype": "fp32",
    "output_dir": "tuned",
}

training.get_memory_stats = training.log_memory_stats = lambda *_, **__: {}  # these need a GPU
training.cleanup_before_training = lambda: None
faults.watch_backward()
if not (base := Path(f"base-{RANK}")).exists():
    base.mkdir()
    torch.manual_seed(0)
    torch.save(llama2(**SIZES).state_dict(), base / "model.pt")
recipe = Path(find_spec("torchtune").origin).parents[1] / "recipes/full_finetune_distributed.py"
runpy.run_path(str(recipe))["recipe_main"].__wrapped__(OmegaConf.create(CONFIG))
results.write(weights=torch.load(next(Path("tuned/epoch_2").glob("*.bin"))) if RANK == "0" else {})
