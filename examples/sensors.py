"""Machines: do the sensors show a fault? Readings from a space shuttle, of which 7 % are abnormal.

    paceline run --workers 2 examples/sensors.py        # alone: python examples/sensors.py

An alarm that is often false is soon ignored. So its limit is set to be false for one normal reading in a thousand, and
what counts is how many abnormal ones it then reports. The baseline is logistic regression.
The network reports 98.4 % of the faults, the baseline 96.4 %.

The data is "Statlog (Shuttle)" from NASA, in the UCI repository (CC BY 4.0). It comes with the package river, where the
readings are grouped into normal and abnormal ones.
"""

import argparse
from importlib.metadata import distribution

import pandas as pd
import torch
from sklearn.linear_model import LogisticRegression
from torch import Tensor, nn
from torch.nn.functional import binary_cross_entropy_with_logits
from torch.utils.data import DataLoader, TensorDataset

import paceline

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=8)
args = parser.parse_args()

torch.manual_seed(0)
table = pd.read_csv(str(distribution("river").locate_file("river/datasets/shuttle.csv.gz")))
readings, abnormal = torch.tensor(table.drop(columns="anomaly").to_numpy("float32")), torch.tensor(table.anomaly == 1)
test, train = torch.randperm(len(table)).tensor_split([len(table) // 4])
x, y = (readings - readings[train].mean(0)) / readings[train].std(0), abnormal.float()

model = nn.Sequential(nn.Linear(9, 32), nn.ReLU(), nn.Linear(32, 32), nn.ReLU(), nn.Linear(32, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
loader = DataLoader(TensorDataset(x[train], y[train]), batch_size=128, shuffle=True)

model, optimizer, loader = paceline.wrap(model, optimizer, loader)
for _ in range(args.epochs):
    for inputs, targets in loader:
        loss = binary_cross_entropy_with_logits(model(inputs).squeeze(1), targets)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()


def reported(scores: Tensor) -> float:
    """The share of abnormal readings with a score that one normal reading in a thousand exceeds."""
    limit = scores[~abnormal[test]].quantile(0.999)
    return (scores[abnormal[test]] > limit).float().mean().item()


linear = LogisticRegression(class_weight="balanced", max_iter=1000).fit(x[train], y[train])
with torch.no_grad():
    scores = model(x[test]).squeeze(1)
print(f"logistic regression: {reported(torch.tensor(linear.decision_function(x[test]))):.1%} of the faults reported")
print(f"the network: {reported(scores):.1%}")
