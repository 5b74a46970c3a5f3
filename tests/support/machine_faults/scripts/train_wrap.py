"""Trains with ``run.wrap``, and saves the best and the last model."""

import math

from epochs import evaluate, finish, problem, save_best, settings, train_epoch, training_set, validation_set
from problems import BATCH_SIZE
from torch.utils.data import DataLoader

import paceline

run = paceline.init()
model, optimizer, loader, validation_loader = run.wrap(
    problem.model,
    settings.build_optimizer(problem.model.parameters()),
    DataLoader(training_set, BATCH_SIZE, shuffle=True),
    DataLoader(validation_set, BATCH_SIZE),
)
steps_per_epoch = math.ceil(len(loader) / settings.accumulated)
scheduler = run.wrap(settings.build_scheduler(optimizer, settings.epochs * steps_per_epoch))

best, history, num_steps = math.inf, [], 0
for epoch in range(1, settings.epochs + 1):
    num_steps += train_epoch(epoch, model, optimizer, scheduler, loader, run.rank)
    total, count = run.sum(*evaluate(epoch, validation_loader))
    score = settings.score(epoch, total / count)
    history.append([epoch, score, count])
    if score < best:
        best = score
        if run.is_main:
            save_best(epoch)
finish(history, num_steps, is_main=run.is_main)
