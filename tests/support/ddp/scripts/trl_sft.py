"""TRL's SFTTrainer with accumulation, evaluations and checkpoints: 32 steps, 8 an epoch."""

import os

import datasets
import faults
import results
import tiny_data
import torch
import transformers
import trl

faults.watch_backward()
torch.set_default_dtype(torch.float64)
transformers.set_seed(0)
model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**tiny_data.transformer_sizes(), eos_token_id=2))
arguments = trl.SFTConfig(
    "out",
    use_cpu=True,
    bf16=False,
    learning_rate=0.01,
    num_train_epochs=4,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    eval_strategy="steps",
    save_steps=10,
)
num_samples = 64 * int(os.environ.get("WORLD_SIZE", "1"))
trainer = trl.SFTTrainer(
    model,
    arguments,
    train_dataset=datasets.Dataset.from_dict({"text": tiny_data.sentences(num_samples, seed=0)}),
    eval_dataset=datasets.Dataset.from_dict({"text": tiny_data.sentences(16, seed=1)}),
    processing_class=tiny_data.transformers_tokenizer(),
)
output = trainer.train()
results.write(model, counters={"step": output.global_step}, loss=output.training_loss)
