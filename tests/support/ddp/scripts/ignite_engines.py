"""Ignite's engines with metrics, a scheduler, checkpoints, early stopping and a progress bar: 8 steps an epoch."""

import os

import faults
import ignite.distributed as idist
import results
import tiny_data
import torch
from ignite import engine, handlers, metrics, utils
from torch import nn


def train(local_rank):
    utils.manual_seed(idist.get_rank())
    size = idist.get_world_size()
    module = nn.Sequential(nn.Linear(10, 16), nn.ReLU(), nn.Dropout(0.1), nn.Linear(16, 3))
    model = idist.auto_model(module)
    optimizer = idist.auto_optim(torch.optim.Adam(model.parameters()))
    train_loader = idist.auto_dataloader(tiny_data.points(64 * size, seed=0), batch_size=8 * size, shuffle=True)
    validation_loader = idist.auto_dataloader(tiny_data.points(32, seed=1), batch_size=8)
    criterion = nn.CrossEntropyLoss()
    trainer = engine.create_supervised_trainer(model, optimizer, criterion)
    evaluator = engine.create_supervised_evaluator(model, {"top1": metrics.Accuracy(), "loss": metrics.Loss(criterion)})
    metrics.RunningAverage(output_transform=lambda loss: loss).attach(trainer, "loss")
    scheduler = handlers.PiecewiseLinear(optimizer, "lr", [(0, 0.0), (8, 0.03), (40, 0.0)])
    trainer.add_event_handler(engine.Events.ITERATION_STARTED, scheduler)
    score = handlers.Checkpoint.get_default_score_fn("loss", -1.0)
    saver = handlers.DiskSaver("out", require_empty=False)
    best = handlers.Checkpoint({"model": model}, saver, score_function=score, n_saved=2)
    evaluator.add_event_handler(engine.Events.COMPLETED, best)
    evaluator.add_event_handler(engine.Events.COMPLETED, handlers.EarlyStopping(3, score, trainer))
    if idist.get_rank() == 0:
        handlers.ProgressBar().attach(trainer, ["loss"])
    history = []

    @trainer.on(engine.Events.EPOCH_COMPLETED)
    def evaluate():
        history.append(dict(evaluator.run(validation_loader).metrics))

    state = trainer.run(train_loader, max_epochs=5)
    results.write(module, counters={"step": state.iteration}, history=history, loss=state.metrics["loss"])


faults.watch_backward()
torch.set_default_dtype(torch.float64)
with idist.Parallel("gloo" if os.environ.get("WORLD_SIZE", "1") != "1" else None) as parallel:
    parallel.run(train)
