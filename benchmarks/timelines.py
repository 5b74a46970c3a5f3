"""Draws what three workers do in each mode, one of them slower: docs/images/paces.svg.

    python -m benchmarks.timelines

Each pace is a real run of two epochs, of which the second is drawn. A batch takes a pause instead of arithmetic, so the
picture hardly depends on how many cores are free.
"""

from __future__ import annotations

import json
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline
from benchmarks.harness.svg_diagram import DIRECTORY, Diagram

PACES = {
    "sync": "each step waits for all workers",
    "quorum:2": "the first 2 gradients count",
    "bounded:2": "at most 2 steps ahead",
    "async": "nobody waits",
    "local:4": "all meet after 4 steps",
}
BATCH_S = (0.1, 0.1, 0.22)  # how long a batch takes each worker
SHOWN_S = 2.0
BATCHES = 66  # in an epoch: enough for SHOWN_S, however many each worker gets

Spans = Sequence[tuple[float, float]]  # when a worker began and finished to compute a batch


def train(rank: int) -> None:
    run = paceline.init()
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = DataLoader(TensorDataset(torch.randn(BATCHES, 4)), batch_size=1)
    model, optimizer, loader = run.wrap(model, optimizer, loader)
    for _ in range(2):
        spans = []
        for (x,) in loader:
            begun_s = time.monotonic()
            model(x).sum().backward()
            time.sleep(BATCH_S[rank])
            spans.append((begun_s, time.monotonic()))
            optimizer.step()
            optimizer.zero_grad()
    (Path(run.directory) / f"{rank}.json").write_text(json.dumps(spans))


def measured(pace: str) -> list[Spans]:
    """Returns the spans of each worker, in seconds since the first batch of the epoch."""
    with tempfile.TemporaryDirectory() as directory:
        summary = paceline.launch(train, workers=len(BATCH_S), pace=pace, run_dir=directory)
        workers = [json.loads((Path(summary.run) / f"{rank}.json").read_text()) for rank in range(len(BATCH_S))]
    first_s = min(spans[0][0] for spans in workers)
    return [[(begun_s - first_s, ended_s - first_s) for begun_s, ended_s in spans] for spans in workers]


def draw(runs: dict[str, list[Spans]]) -> Diagram:
    left, bar, row = 72, 348, 14  # pixels: where bars begin, how long SHOWN_S is, height of a worker's row
    each = 3 * row + 32
    picture = Diagram(
        "What three workers do in each mode; worker 2 takes twice as long for a batch", each * len(runs) + 40
    )
    for place, (pace, workers) in enumerate(runs.items()):
        top = 26 + each * place
        done = sum(ended_s <= SHOWN_S for spans in workers for _, ended_s in spans)
        picture.text(20, top, pace, "code bold")
        picture.text(100, top, f"{done} batches")
        picture.text(left + bar, top, PACES[pace], "dim end")
        for rank, spans in enumerate(workers):
            y = top + 9 + row * rank
            picture.text(20, y + 10, "slow" if rank == 2 else f"{rank}", "dim")
            for begun_s, ended_s in spans:
                if begun_s < SHOWN_S:
                    begin, end = (bar * min(at_s, SHOWN_S) / SHOWN_S for at_s in (begun_s, ended_s))
                    picture.rectangle(left + begin + 0.5, y, end - begin - 1, row - 3, fill="w1" if rank == 2 else "w0")
    picture.text(220, picture.height - 14, f"{SHOWN_S:g} seconds. A bar is a batch, a gap is waiting", "middle")
    return picture


if __name__ == "__main__":
    path = DIRECTORY / "paces.svg"
    path.write_text("\n".join(draw({pace: measured(pace) for pace in PACES}).svg()) + "\n", encoding="utf-8")
    print(path)
