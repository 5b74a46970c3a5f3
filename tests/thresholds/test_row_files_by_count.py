"""A run with embedding servers resumes to the rows of ``nn.Embedding``, before and after its row files are merged."""

from __future__ import annotations

import json
import signal

import pytest

from paceline.extensions.embeddings.servers.row_file_chain import MAX_ROW_FILES
from tests.support.processes import pause_points
from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import Runner

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

STOP_STEPS = {"few": MAX_ROW_FILES // 2, "many": MAX_ROW_FILES + 8}
# The first step makes all rows, and each later one changes a few. The last lines repeat the steps in plain PyTorch.
SCRIPT = """
import json, os, sys, time
import torch, paceline
from standing import stand

NUM_ROWS, stop_step = 5000, int(sys.argv[1])


def train_step(table, optimizer, numbers):
    optimizer.zero_grad()
    for number in numbers.tolist():
        ids = torch.arange(NUM_ROWS) if number < 2 else torch.arange(20) + 3 * number
        ((table(ids) - (ids[:, None] + number).sin()).square().sum() / len(numbers)).backward()
    optimizer.step()


def has_checkpoint(step):
    names = os.listdir(run.directory / "checkpoints") if os.path.isdir(run.directory / "checkpoints") else []
    return any(name[5:].isdigit() and int(name[5:]) >= step for name in names)


run = paceline.init()
numbers = torch.arange(2 * stop_step + 8)
model = torch.nn.Sequential(paceline.Embedding(8, scale=0.0, dtype=torch.float64))
optimizer = torch.optim.Adagrad(model.parameters(), lr=0.1)
model, optimizer, loader = run.wrap(model, optimizer, torch.utils.data.DataLoader(numbers))
for batch in loader:
    if run.is_main and run.step + 1 == stop_step:
        stand(stop_step)
    train_step(model, optimizer, batch)
    while run.is_main and 2 < run.step < stop_step and not has_checkpoint(run.step - 1):
        time.sleep(0.02)  # a checkpoint that waits for the disk would be replaced by the next
if run.is_main:
    plain = torch.nn.Embedding.from_pretrained(torch.zeros(NUM_ROWS, 8).double(), freeze=False, sparse=True)
    plain_optimizer = torch.optim.Adagrad(plain.parameters(), lr=0.1)
    for batch in numbers.split(2):
        train_step(plain, plain_optimizer, batch)
    with torch.no_grad(), open("result.json", "w") as file:
        json.dump((model(torch.arange(NUM_ROWS)) - plain.weight).abs().max().item(), file)
"""


@pytest.mark.parametrize("count", STOP_STEPS)
def test_rows_match_sparse_embedding_after_resume(count: str, runner: Runner) -> None:
    step = STOP_STEPS[count]
    pause_points.prepare(runner, [step])
    running = runner.start_run(SCRIPT, "--workers", "2", "--checkpoint-every", "1", args=[str(step)])
    with pause_points.paused_at(runner, running, step) as events:
        running.signal(signal.SIGINT)
        events.wait_for_output("stopping after this step")
    stopped = running.end()
    assert stopped.code == 130, stopped.err
    manifest = json.loads(max(stopped.directory.glob("checkpoints/step-*/rows.json")).read_text())
    first, second, *_ = (int(stem.rpartition("-")[2]) for stem in manifest["files"])
    assert (first, second) == (1, {"few": 2, "many": MAX_ROW_FILES + 1}[count])

    resumed = resume_run(runner, stopped)
    assert resumed.code == 0, resumed.err
    assert json.loads((runner.cwd / "result.json").read_text()) < 1e-9
