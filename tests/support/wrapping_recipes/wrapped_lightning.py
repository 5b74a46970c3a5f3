"""Lightning with ``run.wrap``, as version 0.2 advised."""

import lightning
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline

run = paceline.init()


class Digits(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))

    def training_step(self, batch, number):
        images, labels = batch
        loss = nn.functional.cross_entropy(self.layers(images), labels)
        run.log(loss=loss)
        return loss

    def configure_optimizers(self):
        _, optimizer = run.wrap(self, torch.optim.AdamW(self.parameters(), lr=0.01))
        return optimizer


digits = load_digits()
images, labels = torch.tensor(digits.data / 16, dtype=torch.float32), torch.tensor(digits.target)
loader = DataLoader(TensorDataset(images[:1500], labels[:1500]), 100 // run.num_workers, shuffle=True)
torch.manual_seed(0)
model = Digits()
trainer = lightning.Trainer(
    max_epochs=10,
    gradient_clip_val=1.0,
    accelerator="cpu",
    enable_checkpointing=run.is_main,  # all workers have the same model
    enable_progress_bar=False,
    default_root_dir=run.directory,
)
trainer.fit(model, run.wrap(loader))

if run.is_main:
    with torch.no_grad():
        correct = (model.layers(images[1500:]).argmax(1) == labels[1500:]).sum().item()
    print(f"{correct} of 297 digits are classified correctly")
