"""A classifier trained with Lightning: 44 steps, 12 an epoch, so the last epoch is cut short."""

import argparse
import os

import faults
import lightning
import results
import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(10, 16), nn.Tanh(), nn.Dropout(0.2), nn.Linear(16, 3))
        self.history = []

    def prepare_data(self):
        """Lightning calls this on one rank. The others wait at the barrier of a further group."""

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters())
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=self.trainer.max_steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    def training_step(self, batch, batch_index):
        loss = nn.functional.cross_entropy(self.layers(batch[0]), batch[1])
        self.log("train_loss", loss, on_step=True, on_epoch=True)
        faults.point_in_backward(self.layers[0].weight, self.global_step)
        return loss

    def validation_step(self, batch, batch_index):
        self.log("validation_loss", nn.functional.cross_entropy(self.layers(batch[0]), batch[1]), sync_dist=True)
        faults.point("evaluation", self.global_step)

    def on_validation_end(self):
        if not self.trainer.sanity_checking:
            self.history.append([self.global_step, self.trainer.callback_metrics["validation_loss"].item()])

    def on_train_start(self):
        faults.point("start", self.global_step)

    def on_before_optimizer_step(self, optimizer):
        faults.point("before_step", self.global_step)

    def on_train_batch_end(self, outputs, batch, batch_index):
        faults.point("after_step", self.global_step)

    def on_save_checkpoint(self, checkpoint):
        faults.point("save", self.global_step)


def main(args):
    torch.set_default_dtype(torch.float64)
    lightning.seed_everything(0)
    inputs = torch.randn(240, 10)
    labels = (inputs @ torch.randn(10, 3) + torch.randn(240, 3)).argmax(1)
    loader = DataLoader(TensorDataset(inputs[:192], labels[:192]), 8, shuffle=True)
    validation_loader = DataLoader(TensorDataset(inputs[192:], labels[192:]), 8)
    model = Classifier()
    checkpoint = ModelCheckpoint(monitor="validation_loss", save_top_k=2)
    early_stopping = EarlyStopping("validation_loss", min_delta=0.05, patience=6)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=args.num_devices,
        strategy=args.strategy,
        precision="64-true",
        max_steps=44,
        val_check_interval=6,
        gradient_clip_val=0.7,
        log_every_n_steps=3,
        logger=CSVLogger("out", flush_logs_every_n_steps=9),
        callbacks=[checkpoint, early_stopping],
    )
    trainer.fit(model, loader, validation_loader)

    faults.point("end", trainer.global_step)
    results.write(
        model,
        counters={"step": trainer.global_step, "epoch": trainer.current_epoch, "world_size": trainer.world_size},
        history=model.history,
        metrics=dict(trainer.callback_metrics),
        best=[checkpoint.best_model_score, os.path.relpath(checkpoint.best_model_path)],
        early_stopping=early_stopping.state_dict(),
    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--strategy", default="ddp")
    parser.add_argument("--num-devices", type=int, default=2)
    main(parser.parse_args())
