"""``--profile``: one trace with a process for each worker, all on one time axis."""

import gzip
import json

import pytest

from tests.support.processes.runner import Runner

TRAINS = """
import torch
from torch import nn

import paceline

run = paceline.init()
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
model, optimizer = run.wrap(model, optimizer)
for step in range(8):
    optimizer.zero_grad()
    model(torch.ones(2, 4)).sum().backward()
    optimizer.step()
"""
PHASES = ["paceline: exchange gradients", "paceline: wait for others", "paceline: update parameters"]


@pytest.mark.long
def test_trace_orders_phases_of_both_workers_on_shared_axis(runner: Runner) -> None:
    ended = runner.run(TRAINS, "--profile", "2")
    assert ended.code == 0, ended.err
    path = ended.directory / "trace.json.gz"
    assert f"{path.relative_to(ended.cwd)}: open it at https://ui.perfetto.dev" in ended.out + ended.err
    assert "profiler_start" not in ended.err
    assert not [*ended.directory.glob("trace-*")]

    events = json.loads(gzip.decompress(path.read_bytes()))["traceEvents"]
    names = {event["pid"]: event["args"]["name"] for event in events if event["name"] == "process_name"}
    assert sorted(names.values()) == ["worker 0", "worker 1"]
    steps = []
    for pid, name in names.items():
        ranges = sorted((e["ts"], e["ts"] + e["dur"], e["name"]) for e in events if e["pid"] == pid and "dur" in e)
        assert len([name for *_, name in ranges if name.startswith("ProfilerStep")]) == 2
        phases = [span for span in ranges if span[2] in PHASES]
        dist_optimizers = [span for span in phases if span[2] == PHASES[0]]
        assert len(dist_optimizers) == 2, name
        for begin, end, _ in dist_optimizers:
            inner = [phase for start, stop, phase in phases if begin < start and stop < end]
            assert inner == [PHASES[1], PHASES[2], PHASES[1]], name
        steps.append(dist_optimizers)
    for (begin, end, _), (other_begin, other_end, _) in zip(*steps, strict=True):
        assert max(begin, other_begin) < min(end, other_end), "a step ended before both workers had begun it"


@pytest.mark.long
def test_missing_trace_is_explained_if_run_ends_in_warmup(runner: Runner) -> None:
    ended = runner.run(TRAINS, "--profile", "2", "--steps", "3")
    assert ended.code == 0, ended.err
    assert "--profile leaves out the first 3 steps" in ended.out + ended.err
    assert not [*ended.directory.glob("trace*")]
