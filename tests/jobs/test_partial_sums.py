"""A script is warned if, and only if, it divides one worker's sum by the size of all data."""

from __future__ import annotations

import runpy
from pathlib import Path
from textwrap import dedent, indent
from typing import Any

import pytest

from paceline.protocol.messages import UserNotice
from tests.support.jobs.driver import local_runtime, run_job

SCRIPT = """
import torch
from torch.utils.data import DataLoader

data = torch.ones(24, 1)
weight = torch.nn.Parameter(torch.ones(1))
loader = DataLoader(data, batch_size=2)
all_batches, sizes = len(loader), {"train": len(data)}
optimizer, loader = run.wrap(torch.optim.SGD([weight], lr=0.0), loader)


def add_up(value):
    return run.sum(value)


def train():
    total, seen, losses, stats = 0.0, 0, [], {"loss": 0.0}
    for index, batch in enumerate(loader):
        loss = (weight * batch).mean()
        loss.backward()
        optimizer.step()
        total += loss.item() * len(batch)
        seen = seen + len(batch)
        stats["loss"] += loss.item()
        losses.append(loss.item())
AFTER


CALL
"""
CALL = "mean = train()"
# The code after the loop, and the call of the function. One process gets a mean of 1 from each.
ENDINGS = [
    ("return total / len(loader.dataset)", CALL),
    ("total /= len(loader.sampler)\nreturn total", CALL),
    ("count = data.size(0)\nreturn float(100.0 * total) / count / 100", CALL),
    ("return total / sizes['train']", CALL),
    ("return total / 24", CALL),
    ("return stats['loss'] / all_batches", CALL),
    ("return sum(losses) / all_batches", CALL),
    ("return total, seen", "loss_sum, _ = train()\nmean = loss_sum / data.shape[0]"),
    ("seen = run.sum(seen)\nreturn total / len(data)", CALL),
    ("return run.mean(total) / len(data)", CALL),
    ("return total / seen", CALL),
    ("return sum(losses) / len(loader)", CALL),
    ("total, seen = run.sum(total, seen)\nreturn total / len(data)", CALL),
    ("return run.sum(total / len(data))", CALL),
    ("return add_up(total) / len(data)", CALL),
    ("return total / len(data)", "mean = add_up(train())"),
    ("return total / len(data)", "mean = train()\nmean = run.sum(mean)"),
    ("return total * run.num_workers / len(data)", CALL),
    ("return sum(run.gather(losses)) / all_batches", CALL),
]


@pytest.mark.parametrize(("after", "call"), ENDINGS)
def test_warns_exactly_if_mean_is_wrong(after: str, call: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = tmp_path / "train.py"
    script.write_text(SCRIPT.replace("AFTER", indent(dedent(after), "    ")).replace("CALL", call))
    notices: list[str] = []

    def body(run: Any) -> float:
        channel = local_runtime(run).context.channel
        send = channel.send

        def record(message: Any, *rest: Any) -> None:
            if isinstance(message, UserNotice):
                notices.append(message.text)
            send(message, *rest)

        monkeypatch.setattr(channel, "send", record)
        return runpy.run_path(str(script), {"run": run})["mean"]

    mean, _ = run_job(body, workers=2)
    assert mean in (0.5, 1.0)
    assert sum("so the result is too small" in text and "train.py:" in text for text in notices) == (mean == 0.5)
