"""Lightning with its defaults, torchmetrics, a buffer, checkpoints and early stopping: 8 steps an epoch."""

import os

import faults
import lightning
import results
import tiny_data
import torch
import torchmetrics
from lightning.pytorch.callbacks import EarlyStopping, LearningRateMonitor, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch import nn
from torch.utils.data import DataLoader


class Classifier(lightning.LightningModule):
    def __init__(self, lr=0.03):
        super().__init__()
        self.save_hyperparameters()
        self.layers = nn.Sequential(nn.Linear(10, 16), nn.ReLU(), nn.Dropout(0.1), nn.Linear(16, 3))
        self.register_buffer("scale", torch.full((10,), 0.5))
        self.train_accuracy = torchmetrics.Accuracy(task="multiclass", num_classes=3)
        self.validation_accuracy = torchmetrics.Accuracy(task="multiclass", num_classes=3)
        self.best_accuracy = torchmetrics.MaxMetric()

    def forward(self, inputs):
        return self.layers(inputs * self.scale)

    def training_step(self, batch, batch_index):
        logits = self(batch[0])
        loss = nn.functional.cross_entropy(logits, batch[1])
        self.train_accuracy(logits, batch[1])
        self.log("train_loss", loss, prog_bar=True)
        self.log("train_accuracy", self.train_accuracy, on_step=False, on_epoch=True)
        return loss

    def validation_step(self, batch, batch_index):
        logits = self(batch[0])
        self.validation_accuracy(logits, batch[1])
        self.log("validation_loss", nn.functional.cross_entropy(logits, batch[1]), sync_dist=True)
        self.log("validation_accuracy", self.validation_accuracy, prog_bar=True)

    def on_validation_epoch_end(self):
        self.best_accuracy(self.validation_accuracy.compute())
        self.log("best_accuracy", self.best_accuracy.compute(), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), self.hparams.lr)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 2)]


faults.watch_backward()
torch.set_default_dtype(torch.float64)
lightning.seed_everything(0, workers=True)
num_devices = int(os.environ.get("WORLD_SIZE", "1"))
model = Classifier()
checkpoint = ModelCheckpoint(monitor="validation_loss", save_last=True)
trainer = lightning.Trainer(
    devices=num_devices,
    precision="64-true",
    max_epochs=20,
    log_every_n_steps=4,
    logger=CSVLogger("out"),
    callbacks=[checkpoint, EarlyStopping("validation_loss", min_delta=0.05, patience=3), LearningRateMonitor()],
)
train_loader = DataLoader(tiny_data.points(64 * num_devices, seed=0), batch_size=8, shuffle=True)
trainer.fit(model, train_loader, DataLoader(tiny_data.points(32, seed=1), batch_size=8))
results.write(model, counters={"step": trainer.global_step}, metrics=dict(trainer.callback_metrics))
