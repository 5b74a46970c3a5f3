"""Medicine: is a breast tumour malignant? A small network judges it by 30 measurements of its cells.

    paceline run --workers 2 examples/tumours.py        # alone: python examples/tumours.py

There are only 569 tumours, too few to hold some of them out. So five networks are trained one after another, and each
judges the fifth that it has not seen. What counts is how many malignant tumours are found if 2 % of the benign ones are
taken for malignant. The baseline looks at one measurement, the size of the largest nuclei.
The networks find 96 % of the malignant tumours, the baseline 80 %.

The data is "Breast Cancer Wisconsin (Diagnostic)" by W. Wolberg, O. Mangasarian and W. N. Street, from the UCI
repository (CC BY 4.0), and comes with scikit-learn. This is an example of training, not of diagnosis.
"""

import argparse

import torch
import torch.nn.functional as F
from sklearn.datasets import load_breast_cancer
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import paceline

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=30)
args = parser.parse_args()

torch.manual_seed(0)
table = load_breast_cancer()
cells, malignant = torch.tensor(table.data).float(), torch.tensor(table.target == 0).float()
folds = torch.randperm(len(cells)).chunk(5)
scores = torch.empty(len(cells))

for number, fold in enumerate(folds):
    train = torch.cat(folds[:number] + folds[number + 1 :])
    mean, deviation = cells[train].mean(0), cells[train].std(0)  # of these only: the fold stays unseen
    inputs = (cells - mean) / deviation
    model = nn.Sequential(nn.Linear(30, 32), nn.ReLU(), nn.Dropout(0.3), nn.Linear(32, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, weight_decay=0.1)
    loader = DataLoader(TensorDataset(inputs[train], malignant[train]), batch_size=16, shuffle=True)
    model, optimizer, loader = paceline.wrap(model, optimizer, loader)
    for _ in range(args.epochs):
        for x, y in loader:
            loss = F.binary_cross_entropy_with_logits(model(x).squeeze(1), y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
    model.eval()
    with torch.no_grad():
        scores[fold] = model(inputs[fold]).squeeze(1)


def recall(scores: Tensor, alarmed: float = 0.02) -> float:
    """The share of malignant tumours with a score that only 2 % of the benign ones exceed."""
    limit = scores[malignant == 0].quantile(1 - alarmed)
    return (scores[malignant == 1] > limit).float().mean().item()


print("malignant tumours found, with 2 % of the benign ones taken for malignant:")
print(f"by the largest nuclei: {recall(cells[:, list(table.feature_names).index('worst radius')]):.1%}")
print(f"by the networks: {recall(scores):.1%}")
