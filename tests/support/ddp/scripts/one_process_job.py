"""One job for each library, written for ``python``: ``one_process_job.py LIBRARY [NAME=VALUE ...]``.

The data has a short last batch, and a last step with fewer accumulated batches. The model has no dropout.
"""

import os
import sys
import time

import faults
import results
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader

LIBRARY = sys.argv[1]
OPTIONS = {"batch": "6", "accumulate": "1", "loss": "mean", "epochs": "3", "rows": "51"}
OPTIONS |= dict(word.split("=") for word in sys.argv[2:])
BATCH, ACCUMULATE, EPOCHS, NUM_ROWS = (int(OPTIONS[name]) for name in ("batch", "accumulate", "epochs", "rows"))
LOSS = OPTIONS["loss"]

faults.watch_backward()
torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
inputs = torch.randn(NUM_ROWS, 5, 4)
targets = (inputs @ torch.randn(4, 3)).argmax(2).masked_fill(torch.arange(5) > torch.randint(5, (NUM_ROWS, 1)), -100)
ROWS = [{"x": x, "labels": labels} for x, labels in zip(inputs, targets, strict=True)]


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        norm = nn.BatchNorm1d(5) if LOSS == "batch_norm" else nn.Identity()
        self.layers = nn.Sequential(nn.Linear(4, 8), norm, nn.Tanh(), nn.Linear(8, 3))

    def forward(self, x, labels, **ignored):
        if "slow" in OPTIONS and "RANK" in os.environ:  # this rank is on a machine that is three times slower
            time.sleep(len(x) * (0.012 if os.environ["RANK"] == OPTIONS["slow"] else 0.004))
        logits = self.layers(x.view(BATCH, 5, 4) if LOSS == "fixed_size" else x)
        first = functional.cross_entropy(logits[:, 0], labels[:, 0], reduction="sum" if LOSS == "sum" else "mean")
        if LOSS == "tokens":
            loss = first + functional.cross_entropy(logits.flatten(0, 1), labels.flatten(), label_smoothing=0.1)
        elif LOSS == "contrastive":
            loss = -(logits[:, 0] @ logits[:, 1].T).log_softmax(1).diagonal().mean()
        else:
            loss = first
        return {"loss": loss}


def make_optimizer(model, num_steps):
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
    return optimizer, torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, num_steps)


def train_with_trainer(model, _):
    from transformers import Trainer, TrainingArguments

    sizes = {"per_device_train_batch_size": BATCH, "gradient_accumulation_steps": ACCUMULATE}
    args = TrainingArguments("out", optim="sgd", learning_rate=0.1, num_train_epochs=EPOCHS, use_cpu=True, **sizes)
    args.remove_unused_columns = False
    trainer = Trainer(model, args, train_dataset=ROWS)
    trainer.train()
    return trainer.lr_scheduler.last_epoch


def train_with_trl(model, _):
    import datasets
    import tiny_data
    import trl

    sizes = {"per_device_train_batch_size": BATCH, "gradient_accumulation_steps": ACCUMULATE}
    args = trl.SFTConfig("out", optim="sgd", learning_rate=0.1, num_train_epochs=EPOCHS, bf16=False, **sizes)
    texts = datasets.Dataset.from_dict({"text": tiny_data.sentences(len(ROWS), seed=0)})
    trainer = trl.SFTTrainer(model, args, train_dataset=texts, processing_class=tiny_data.transformers_tokenizer())
    output = trainer.train()
    return [output.global_step, output.training_loss]


def train_with_sentence_transformers(model, _):
    import datasets
    import sentence_transformers as library
    import tiny_data
    from sentence_transformers.sentence_transformer.losses import CosineSimilarityLoss

    texts = tiny_data.sentences(len(ROWS), seed=0)
    pairs = datasets.Dataset.from_dict({"a": texts, "b": texts[::-1], "score": [len(text) / 40 for text in texts]})
    args = library.SentenceTransformerTrainingArguments("out", optim="sgd", learning_rate=0.1, num_train_epochs=EPOCHS)
    trainer = library.SentenceTransformerTrainer(model, args, train_dataset=pairs, loss=CosineSimilarityLoss(model))
    return trainer.train().global_step


def make_sentence_model():
    import tiny_data
    from sentence_transformers import SentenceTransformer
    from sentence_transformers.sentence_transformer.modules import StaticEmbedding

    return SentenceTransformer(modules=[StaticEmbedding(tiny_data.word_tokenizer(), embedding_dim=8)])


def make_language_model():
    import tiny_data
    from transformers import LlamaConfig, LlamaForCausalLM

    return LlamaForCausalLM(LlamaConfig(**tiny_data.transformer_sizes(), eos_token_id=2))


def train_with_lightning(model, loader):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def validation_step(self, batch):
            self.log("held_out", self.model(**batch)["loss"], batch_size=len(batch["x"]))

        def configure_optimizers(self):
            optimizer, scheduler = make_optimizer(self, self.trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=EPOCHS, accumulate_grad_batches=ACCUMULATE, **quiet)
    trainer.fit(Module(), loader, DataLoader(ROWS[:7], 7))
    return [trainer.global_step, trainer.callback_metrics["held_out"]]


def train_with_accelerate(model, loader):
    from accelerate import Accelerator

    accelerator = Accelerator(gradient_accumulation_steps=ACCUMULATE)
    model, loader = accelerator.prepare(model, loader)
    optimizer, scheduler = accelerator.prepare(*make_optimizer(model, EPOCHS * len(loader)))
    total = 0
    for _ in range(EPOCHS):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if "slow" in OPTIONS:
                total += accelerator.gather_for_metrics(batch["x"]).sum()
    return [scheduler.scheduler.last_epoch, total] if "slow" in OPTIONS else scheduler.scheduler.last_epoch


def train_with_fabric(model, loader):
    from lightning import Fabric

    fabric = Fabric(accelerator="cpu")
    fabric.launch()
    loader = fabric.setup_dataloaders(loader)
    optimizer, scheduler = make_optimizer(model, EPOCHS * len(loader))
    model, optimizer = fabric.setup(model, optimizer)
    for _ in range(EPOCHS):
        for batch in loader:
            optimizer.zero_grad()
            fabric.backward(model(**batch)["loss"])
            optimizer.step()
            scheduler.step()
    return scheduler.last_epoch


if LOSS == "fixed_size":
    ROWS = ROWS[: 8 * BATCH]
trained = {"trl": make_language_model, "sentence_transformers": make_sentence_model}.get(LIBRARY, Model)()
counters = globals()[f"train_with_{LIBRARY}"](trained, DataLoader(ROWS, BATCH, shuffle=True))
results.write(trained, counters=counters)
