"""A classifier trained with Accelerate: 4 epochs of 12 steps, each of two batches."""

import faults
import results
import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

NUM_EPOCHS = 4


def main():
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    torch.set_default_dtype(torch.float64)
    set_seed(0)
    inputs = torch.randn(237, 10)
    labels = (inputs @ torch.randn(10, 3) + torch.randn(237, 3)).argmax(1)
    loader = DataLoader(TensorDataset(inputs[:192], labels[:192]), 4, shuffle=True)
    validation_loader = DataLoader(TensorDataset(inputs[192:], labels[192:]), 8)  # 45 samples: the last batch is padded
    model = nn.Sequential(nn.Linear(10, 16), nn.GELU(), nn.Dropout(0.2), nn.Linear(16, 3))
    first_weight = model[0].weight
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.03)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, NUM_EPOCHS * len(loader) // 2)
    model, optimizer, loader, validation_loader, scheduler = accelerator.prepare(
        model, optimizer, loader, validation_loader, scheduler
    )

    step, history = 0, []
    faults.point("start", step)
    for epoch in range(NUM_EPOCHS):
        model.train()
        total_loss = torch.zeros(())
        for x, y in loader:
            with accelerator.accumulate(model):
                loss = nn.functional.cross_entropy(model(x), y)
                total_loss += loss.detach()
                faults.point_in_backward(first_weight, step)
                accelerator.backward(loss)
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 0.7)
                    faults.point("before_step", step)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                step += 1
                faults.point("after_step", step)

        model.eval()
        losses = []
        for x, y in validation_loader:
            with torch.no_grad():
                loss = nn.functional.cross_entropy(model(x), y, reduction="none")
            losses += accelerator.gather_for_metrics(loss).tolist()
            faults.point("evaluation", step)
        train_loss = accelerator.reduce(total_loss, "mean").item() / len(loader)
        validation = {"validation": sum(losses) / len(losses), "samples": len(losses)}
        history.append({"step": step, "train": train_loss, "lr": scheduler.get_last_lr()[0], **validation})
        accelerator.save_state(f"out/epoch-{epoch}")
        faults.point("save", step)
        accelerator.wait_for_everyone()

    faults.point("end", step)
    counters = {"step": step, "epochs": len(history), "scheduler": scheduler.state_dict()["last_epoch"]}
    best = min(record["validation"] for record in history)
    results.write(accelerator.unwrap_model(model), counters=counters, history=history, best=best)
    accelerator.end_training()


if __name__ == "__main__":
    main()
