"""A plain training loop with ``run.wrap``."""

import sys

import problems
import recording
import torch
from torch.utils.data import DataLoader

import paceline

problem = problems.Regression(*map(int, sys.argv[1:]))
optimizer = torch.optim.AdamW(problem.model.parameters(), lr=problem.learning_rate)
loader = DataLoader(problem.dataset, problems.BATCH_SIZE, shuffle=True)

run = paceline.init()
model, optimizer, loader = run.wrap(problem.model, optimizer, loader)
for epoch in range(problems.EPOCHS):
    for batch in loader:
        loss = problem.compute_loss(model, batch)
        optimizer.zero_grad()
        loss.backward()
        step = run.step
        optimizer.step()
        run.log(loss=loss)
        if run.step > step:  # a restarted script also gets batches that train nothing
            recording.record_batch(epoch, run.step, run.rank, batch[0])
            num_steps = len(problem.dataset) / (problems.BATCH_SIZE * run.num_workers)  # in an epoch
            recording.wait_like_large_model(epoch * num_steps, problems.EPOCHS * num_steps)
    print(f"epoch {epoch + 1} is done")
recording.record_weights(run.rank, model)
