"""The Trainer with ``run.wrap``, as version 0.2 advised."""

import torch
from sklearn.datasets import load_digits
from transformers import Trainer, TrainingArguments, ViTConfig, ViTForImageClassification

import paceline

run = paceline.init()


class SharedTrainer(Trainer):
    def get_train_dataloader(self):
        return run.wrap(super().get_train_dataloader())

    def create_optimizer(self, *args):
        _, optimizer = run.wrap(self.model, super().create_optimizer(*args))
        return optimizer


digits = load_digits()
images, labels = torch.tensor(digits.images / 16, dtype=torch.float32)[:, None], digits.target.tolist()
samples = [{"pixel_values": image, "labels": label} for image, label in zip(images, labels, strict=True)]
torch.manual_seed(0)
size = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
model = ViTForImageClassification(ViTConfig(image_size=8, patch_size=4, num_channels=1, num_labels=10, **size))
settings = TrainingArguments(
    output_dir=str(run.directory / "trainer"),
    per_device_train_batch_size=100 // run.num_workers,
    num_train_epochs=10,
    learning_rate=0.01,
    save_strategy="epoch" if run.is_main else "no",  # all workers have the same model
    disable_tqdm=True,
    use_cpu=True,
)
SharedTrainer(model, settings, train_dataset=samples[:1500]).train()

if run.is_main:
    with torch.no_grad():
        correct = (model(images[1500:]).logits.argmax(1) == torch.tensor(labels[1500:])).sum().item()
    print(f"{correct} of 297 digits are classified correctly")
