"""The first-step check finds a model that reads its padding, since each worker pads to another length."""

from __future__ import annotations

import pytest

from tests.support.processes.runner import Runner

# Both classes have sequences of the greatest length, so halves that are sorted by label are padded alike.
SCRIPT = """
import sys

import torch
from torch.nn.utils.rnn import pad_sequence

import paceline


def collate(samples):
    sequences, labels = zip(*samples)
    lengths = torch.tensor([len(one) for one in sequences])
    return pad_sequence(sequences, batch_first=True), lengths, torch.tensor(labels)


torch.manual_seed(0)
model = torch.nn.Linear(4, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
data = [(torch.randn(9 if number % 5 == 0 else 3, 4), number % 2) for number in range(64)]
loader = torch.utils.data.DataLoader(data, 64, collate_fn=collate)
model, optimizer, loader = paceline.init().wrap(model, optimizer, loader)
for sequences, lengths, labels in loader:
    pooled = sequences.sum(1) / lengths[:, None] if sys.argv[1] == "masked" else sequences.mean(1)
    torch.nn.functional.cross_entropy(model(pooled), labels).backward()
    optimizer.step()
    optimizer.zero_grad()
"""


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "message"), [("unmasked", "the model reads the padding"), ("masked", "first step matches one process")]
)
def test_only_unmasked_padding_is_reported(kind: str, message: str, runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "2", "--split-batches", args=[kind])
    assert message in str(ended.events)
