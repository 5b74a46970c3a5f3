"""Signals: which exercise does somebody do? A convolutional network recognises it by a smartwatch.

    paceline run --workers 2 examples/exercises.py        # alone: python examples/exercises.py

Ten people did seven exercises for the shoulder. The network learns from eight of them and is tested on the other two,
since people move differently. It sees 4 seconds of acceleration and rotation at a time. The baseline is logistic
regression on each sensor's mean and standard deviation over these seconds.
Its accuracy is 90 %, the baseline's 77.5 %.

The data was recorded by D. Burns and others (arXiv:1802.01489) and comes with the package seglearn (BSD licence).
"""

import argparse

import torch
import torch.nn.functional as F
from seglearn.datasets import load_watch
from sklearn.linear_model import LogisticRegression
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=8)
args = parser.parse_args()

torch.manual_seed(0)
watch = load_watch()
windows, exercises, people = [], [], []
for signal, exercise, person in zip(watch["X"], watch["y"], watch["subject"], strict=True):
    cut = torch.tensor(signal).float().unfold(0, 200, 50)  # 200 values are 4 s; a window begins every second
    windows.append(cut)
    exercises += [int(exercise)] * len(cut)
    people += [int(person)] * len(cut)
x, y = torch.cat(windows), torch.tensor(exercises)
is_test = torch.tensor(people) > 8
x = (x - x[~is_test].mean((0, 2), keepdim=True)) / x[~is_test].std((0, 2), keepdim=True)

model = nn.Sequential(
    *(nn.Conv1d(6, 32, 9, stride=2), nn.ReLU()),
    *(nn.Conv1d(32, 64, 9, stride=2), nn.ReLU()),
    *(nn.Conv1d(64, 64, 9, stride=2), nn.ReLU()),
    *(nn.AdaptiveMaxPool1d(1), nn.Flatten(), nn.Dropout(0.3), nn.Linear(64, 7)),
)
optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
loader = DataLoader(TensorDataset(x[~is_test], y[~is_test]), batch_size=32, shuffle=True)

model, optimizer, loader = paceline.wrap(model, optimizer, loader)
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 4e-3, args.epochs * len(loader))
for _ in range(args.epochs):
    for inputs, targets in loader:
        loss = F.cross_entropy(model(inputs), targets)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        scheduler.step()

model.eval()
with torch.no_grad():
    named = model(x[is_test]).argmax(1)
summary = torch.cat([x.mean(2), x.std(2)], 1)
linear = LogisticRegression(max_iter=1000).fit(summary[~is_test], y[~is_test])
print(f"logistic regression: {linear.score(summary[is_test], y[is_test]):.1%} accuracy")
print(f"the convolutional network: {(named == y[is_test]).float().mean():.1%}")
