"""A resume applies edited hyper-parameters, and refuses what would spoil the result."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.processes import edited_rates
from tests.support.processes.runner import CommandResult, Runner


def checkpoint_options(step: int) -> tuple[str, ...]:
    """Returns the options of a run that saves one checkpoint, at ``step``."""
    return "--checkpoint-every", str(step), "--steps", str(step + 3), "--keep-checkpoints", "9"


def latest_checkpoint(ended: CommandResult) -> Path:
    assert ended.code == 0, ended.err
    return max((ended.directory / "checkpoints").iterdir())


def resume(runner: Runner, *options: str, **variables: str) -> CommandResult:
    return runner.python("-m", "paceline", "resume", "--json", "--steps", "999", *options, **variables)


def checkpoint_warnings(ended: CommandResult) -> list[str]:
    return [
        event["text"]
        for event in ended.events
        if "the checkpoint" in event.get("text", "") and event["kind"] == "alarm"
    ]


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("options", "killed"),
    [
        ("--pace sync", "1"),
        ("--pace sync --workers 1", "0"),
        ("--pace sync --servers 1", ""),
        ("--pace local:3", "0"),
        ("--pace async", "1"),
        ("--pace async:2 --servers 1", ""),
        ("--pace bounded:1", ""),
        ("--pace quorum:2 --workers 3", ""),
        ("--batches-per-step 2", "1"),
    ],
)
def test_edited_lr_applies_to_every_resumed_step(options: str, killed: str, runner: Runner) -> None:
    """Nor has a step of a replaced worker, or of the next resume."""
    checkpoint = latest_checkpoint(
        runner.run(edited_rates.SWAPPED_RATES_SCRIPT, *checkpoint_options(4), *options.split())
    )
    ended = resume(runner, "--checkpoint-every", "12", EDITED="1", KILLED=killed)
    assert latest_checkpoint(ended) != checkpoint
    edited_rates.assert_only_new_rates_were_used(ended.directory, checkpoint)
    again = resume(runner, EDITED="1")
    assert again.code == 0, again.err
    edited_rates.assert_only_new_rates_were_used(again.directory, checkpoint)
    # A checkpoint may fall due while the killed worker is being replaced.
    warnings = [text for text in checkpoint_warnings(again) if "lacks the state of worker" not in text]
    assert [text.partition(";")[0] for text in warnings] == [edited_rates.NOTE]


# The oracle for an edit: the script that sets the new values itself, before step SWITCH.
SWITCHING = """
import os

import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline

run = paceline.init()
new = {"lr": 0.01, "weight_decay": 0.1, "momentum": 0.9}
x = torch.randn(48, 4)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), **(new if "EDITED" in os.environ else {"lr": 0.1, "momentum": 0.5}))
model, optimizer, loader = run.wrap(model, optimizer, DataLoader(TensorDataset(x), batch_size=4, shuffle=True))
for epoch in range(3):
    for (inputs,) in loader:
        if os.environ.get("SWITCH") == str(run.step):
            optimizer.param_groups[0].update(new)
        optimizer.zero_grad()
        (model(inputs) - inputs.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()
print("weights", model.weight.tolist())
"""


@pytest.mark.slow
def test_edit_matches_script_switching_at_same_step(runner: Runner) -> None:
    latest_checkpoint(runner.run(SWITCHING, *checkpoint_options(9)))
    edited = resume(runner, EDITED="1").log(0).splitlines()[-1]
    assert edited.startswith("weights")
    assert runner.start_run(SWITCHING, SWITCH="9").end().log(0).splitlines()[-1] == edited


# Three trials, each with the next of RATES, on a split of ROWS rows.
STUDY = """
import os, signal

import torch
from torch.utils.data import DataLoader, TensorDataset, random_split

import paceline

run = paceline.init()
x = torch.randn(100, 4)[: int(os.environ.get("ROWS", 40))]
train, _ = random_split(TensorDataset(x), [0.8, 0.2])
rates = "0.5 0.6 0.7" if os.path.exists("killed") else os.environ.get("RATES", "0.1 0.2 0.3")
for trial, rate in enumerate(rates.split()):
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=float(rate))
    model, optimizer, loader = run.wrap(model, optimizer, DataLoader(train, batch_size=4))
    for epoch in range(2):
        for (inputs,) in loader:
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
            if trial == 2 and os.environ.get("KILLED") == str(run.rank) and not os.path.exists("killed"):
                open("killed", "w").close()
                os.kill(os.getpid(), signal.SIGKILL)
    if run.rank == 0:
        with open("results", "a") as file:
            file.write(f"{rate} ")
"""


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"ROWS": "50"}, "the data is not that of the checkpoint: loader 0 has 40 samples instead of 32"),
        (
            {"RATES": "0.4 0.5 0.6"},
            "optimizer 0 (SGD) has finished training, and now has other settings: lr 0.1 -> 0.4",
        ),
    ],
)
def test_harmful_edit_is_rejected_before_script_gets_result(
    change: dict[str, str], message: str, runner: Runner
) -> None:
    checkpoint = latest_checkpoint(runner.run(STUDY, *checkpoint_options(18)))
    (runner.cwd / "results").unlink()
    refused = resume(runner, **change)
    assert (refused.code, message in refused.error) == (3, True), refused.err
    assert not (runner.cwd / "results").exists()
    assert max(checkpoint.parent.iterdir()) == checkpoint
    allowed = runner.python("-m", *refused.error.rpartition("anyway: ")[2].split(), **change)
    assert allowed.code == 0, allowed.err
    assert f"warning: {message}" in allowed.out


@pytest.mark.slow
def test_unchanged_study_resumes_silently_with_other_workers(runner: Runner) -> None:
    latest_checkpoint(runner.run(STUDY, *checkpoint_options(18)))
    ended = resume(runner, "--workers", "3")
    assert (ended.code, checkpoint_warnings(ended)) == (0, []), ended.err


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("options", ["--workers 1", "--pace local:2"])
def test_differing_trials_of_replaced_worker_are_reported(options: str, runner: Runner) -> None:
    ended = runner.start_run(STUDY, *options.split(), KILLED="0").end()
    assert "has other settings" in ended.err, ended.err
    assert "lr 0.1 -> 0.5" in ended.err
