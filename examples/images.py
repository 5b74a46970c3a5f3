"""Images: a convolutional network reads handwritten digits.

    paceline run --workers 2 examples/images.py        # alone: python examples/images.py

It learns from 1,297 scans of 8 x 8 pixels, which are moved by up to a pixel in each batch, and reads the last 500 of
the data set. The baseline is logistic regression on the pixels.
Its accuracy is 98.8 %, the baseline's 91.6 %.

The data is part of "Optical Recognition of Handwritten Digits" by E. Alpaydin and C. Kaynak, from the UCI repository
(CC BY 4.0), and comes with scikit-learn.
"""

import argparse

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from sklearn.linear_model import LogisticRegression
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import paceline

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=20)
args = parser.parse_args()


def moved(images: Tensor) -> Tensor:
    """Moves all images of a batch by the same -1 to 1 pixels in each direction."""
    down, right = torch.randint(3, (2,)).tolist()
    return F.pad(images, (1, 1, 1, 1))[:, :, down : down + 8, right : right + 8]


torch.manual_seed(0)
digits = load_digits()
images, labels = torch.tensor(digits.images / 16).float().unsqueeze(1), torch.tensor(digits.target)
train, test = slice(0, -500), slice(-500, None)

model = nn.Sequential(
    *(nn.Conv2d(1, 32, 3, padding=1), nn.ReLU()),
    *(nn.Conv2d(32, 64, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
    *(nn.Conv2d(64, 64, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
    *(nn.Flatten(), nn.Dropout(0.3), nn.Linear(256, 10)),
)
optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
loader = DataLoader(TensorDataset(images[train], labels[train]), batch_size=16, shuffle=True)

model, optimizer, loader = paceline.wrap(model, optimizer, loader)
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 4e-3, args.epochs * len(loader))
for _ in range(args.epochs):
    for x, y in loader:
        loss = F.cross_entropy(model(moved(x)), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        scheduler.step()

model.eval()
with torch.no_grad():
    read = model(images[test]).argmax(1)
linear = LogisticRegression(max_iter=1000).fit(digits.data[train] / 16, digits.target[train])
print(f"logistic regression: {linear.score(digits.data[test] / 16, digits.target[test]):.1%} accuracy")
print(f"the convolutional network: {(read == labels[test]).float().mean():.1%}")
