"""The ``train.py`` of the LoRA job of ``benchmarks.final_model``: a script for TRL, which knows nothing of paceline."""

from __future__ import annotations

from pathlib import Path

import msgspec
from datasets import Dataset
from peft import LoraConfig
from transformers import set_seed
from trl import SFTConfig, SFTTrainer

from benchmarks.harness.trials import Trial
from benchmarks.workloads.small_jobs import PREPARED, draw_training_rows
from benchmarks.workloads.stretched_layers import stretch_layers


def main() -> None:
    trial = msgspec.json.decode(Path("trial.json").read_bytes(), type=Trial)
    set_seed(trial.seed)
    rows = draw_training_rows(trial.model, trial.num_steps, trial.seed)
    dataset = Dataset.from_dict({"input_ids": [row[row > 0].tolist() for row in rows]})
    settings = SFTConfig(
        "out",
        per_device_train_batch_size=trial.batch_size,
        learning_rate=trial.lr,
        warmup_steps=trial.num_steps // 10,
        num_train_epochs=1,
        seed=trial.seed,
        save_strategy="no",
        bf16=False,
        gradient_checkpointing=False,
        disable_tqdm=True,
        report_to=[],
        use_cpu=True,
    )
    lora = LoraConfig(r=6, target_modules="all-linear", task_type="CAUSAL_LM", fan_in_fan_out=True)  # 0.6 MB
    trainer = SFTTrainer(str(PREPARED / "gpt2"), settings, train_dataset=dataset, peft_config=lora)
    stretch_layers(trainer.model, trial)
    trainer.train()
    trainer.save_model("adapter")


if __name__ == "__main__":
    main()
