"""The Trainer with a LoRA adapter of PEFT, metrics, checkpoints and early stopping: 32 steps, 8 an epoch."""

import os

import datasets
import faults
import peft
import results
import tiny_data
import torch
import transformers


def make_dataset(count, seed):
    texts = tiny_data.sentences(count, seed)
    dataset = datasets.Dataset.from_dict({"text": texts, "label": [int("w1" in text) for text in texts]})
    return dataset.map(lambda rows: tokenizer(rows["text"]), batched=True)


faults.watch_backward()
torch.set_default_dtype(torch.float64)
transformers.set_seed(0)
tokenizer = tiny_data.transformers_tokenizer()
model = transformers.BertForSequenceClassification(transformers.BertConfig(**tiny_data.transformer_sizes()))
model = peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS", lora_dropout=0.1))
arguments = transformers.TrainingArguments(
    "out",
    use_cpu=True,
    learning_rate=0.01,
    num_train_epochs=4,
    logging_steps=5,
    eval_strategy="epoch",
    save_strategy="epoch",
    save_total_limit=2,
    load_best_model_at_end=True,
)
trainer = transformers.Trainer(
    model,
    arguments,
    train_dataset=make_dataset(64 * int(os.environ.get("WORLD_SIZE", "1")), seed=0),
    eval_dataset=make_dataset(32, seed=1),
    processing_class=tokenizer,
    compute_metrics=lambda output: {"accuracy": (output.predictions.argmax(1) == output.label_ids).mean()},
    callbacks=[transformers.EarlyStoppingCallback(4)],
)
output = trainer.train()
results.write(model, counters={"step": output.global_step}, loss=output.training_loss)
