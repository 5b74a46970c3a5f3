"""Handwritten digits, streamed from a folder of Parquet files that no worker reads whole.

    pip install datasets
    paceline run --workers 2 examples/parquet_folder.py        # or: ... examples/parquet_folder.py s3://bucket/digits

Each file has the columns `pixels` (64 numbers) and `label`. Without a folder, the script writes 32 such files of
scikit-learn's digits (Alpaydin and Kaynak, UCI, CC BY 4.0), sorted by label. The accuracy on 297 other images is about
0.95; always guessing one digit gives 0.1.
"""

import argparse
import tempfile

import numpy as np
import torch
import torch.nn.functional as F
from datasets import Dataset, disable_progress_bars, load_dataset
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader

import paceline

parser = argparse.ArgumentParser()
parser.add_argument("folder", nargs="?", help="a path, or any address that fsspec opens")
parser.add_argument("--epochs", type=int, default=10)
args = parser.parse_args()

disable_progress_bars()
pixels, labels = load_digits(return_X_y=True)
test, train = np.split(np.random.RandomState(0).permutation(len(labels)), [297])
temporary = tempfile.TemporaryDirectory()
if args.folder is None:
    for number, rows in enumerate(np.array_split(train[labels[train].argsort(kind="stable")], 32)):
        table = Dataset.from_dict({"pixels": pixels[rows], "label": labels[rows]})
        table.to_parquet(f"{temporary.name}/{number:02}.parquet")

stream = load_dataset("parquet", data_files=f"{args.folder or temporary.name}/*.parquet", split="train", streaming=True)
stream = stream.shuffle(seed=0, buffer_size=100).with_format("torch")
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
optimizer = torch.optim.Adam(model.parameters(), lr=5e-3)

model, optimizer, loader = paceline.wrap(model, optimizer, DataLoader(stream, batch_size=16))
for epoch in range(args.epochs):
    stream.set_epoch(epoch)
    for batch in loader:
        loss = F.cross_entropy(model(batch["pixels"] / 16), batch["label"])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

with torch.no_grad():
    guesses = model(torch.tensor(pixels[test] / 16, dtype=torch.float32)).argmax(1).numpy()
print(f"accuracy: {(guesses == labels[test]).mean():.3f}")
