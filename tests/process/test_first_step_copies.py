"""The copies that compare gradients change nothing outside of themselves, and a run logs if it has not compared."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.processes.runner import CommandResult, Runner

SCRIPT = """
import mmap
import multiprocessing
import os
import socket
import sys
import tempfile

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

import paceline

kind, worker = sys.argv[1], os.getpid()
run = paceline.init()
path = os.path.join(tempfile.mkdtemp(dir="."), "rows")
with open(path, "wb") as file:
    file.write(bytes(range(32)))


class Rows(IterableDataset):
    file = open(path, kind if kind in ("rb", "r+b") else "rb", buffering=0)

    def __iter__(self):
        while row := self.file.read(1):
            yield torch.tensor([float(row[0])])


def send():
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as tracker:
        tracker.sendto(b"loss", "tracker")


counters = [
    np.memmap(path + ".counts", "int64", "w+", shape=1),
    np.frombuffer(mmap.mmap(-1, 8), "int64"),
    torch.zeros(1).share_memory_(),
    multiprocessing.Array("i", 1),
]
rows = Rows() if kind in ("rb", "r+b") else torch.arange(32.0)[:, None]
model = torch.nn.Linear(1, 1)
model, optimizer = run.wrap(model, torch.optim.SGD(model.parameters(), lr=1e-4))
loader = DataLoader(rows, 8)
if kind != "not wrapped":
    loader = run.wrap(loader)
seen = torch.zeros(32)
for epoch in range(3 if kind in ("shared", "sends after") else 1):
    model.train(kind != "eval mode")
    for batch in loader:
        model.train()
        seen[batch.long()] += 1
        for counter in counters:
            counter[0] += len(batch)
        if kind == "sends before":
            send()
        if kind == "raises" and os.getpid() != worker:
            raise RuntimeError("used in another process")
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
        if kind == "sends after":
            send()
print("trained", set(run.sum(seen).int().tolist()), [int(run.sum(int(counter[0]))) for counter in counters])
"""
EQUAL = "first step matches one process"


def verdict(ended: CommandResult) -> str:
    (text,) = [event["text"] for event in ended.events if event.get("kind") == "compared"]
    assert text not in ended.out + ended.err
    return str(text)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("mode", ["rb", "r+b"])
def test_open_file_rows_are_trained_once(mode: str, runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "2", args=[mode])
    assert "trained {1}" in ended.out
    assert verdict(ended).startswith(EQUAL)


@pytest.mark.slow
def test_shared_memory_counters_count_each_sample_once(runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "2", args=["shared"])
    assert "trained {3} [96, 96, 96, 96]" in ended.out
    assert verdict(ended).startswith(EQUAL)


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "count", "expected"),
    [("sends before", 4, "first step not compared: the script connects to 'tracker'"), ("sends after", 12, EQUAL)],
)
def test_requests_are_sent_once(
    kind: str, count: int, expected: str, runner: Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(runner.cwd)  # a socket's path must be short
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as tracker, ThreadPoolExecutor(1) as thread:
        tracker.bind("tracker")
        received = thread.submit(lambda: list(iter(lambda: tracker.recv(8), b"end")))
        try:
            ended = runner.run(SCRIPT, "--workers", "2", args=[kind])
        finally:
            tracker.sendto(b"end", "tracker")
        assert len(received.result()) == count
    assert verdict(ended).startswith(expected)


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "options", "expected"),
    [
        ("eval mode", [], EQUAL),
        ("raises", ["--quiet"], "not compared: a copy of the script raised RuntimeError: used in another process"),
        ("not wrapped", [], "not compared: the script took its first step outside of a loop over a wrapped loader"),
        ("plain", ["--data", "served"], "not compared: the run has --data served"),
    ],
)
def test_run_reports_whether_check_ran(kind: str, options: list[str], expected: str, runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "2", *options, args=[kind])
    assert ended.code == 0
    assert expected in verdict(ended)


@pytest.mark.long
@pytest.mark.parametrize(("workers", "code"), [("2", 3), ("1", 0)])
def test_error_mode_ends_unchecked_run_unless_nothing_to_compare(workers: str, code: int, runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", workers, "--check-first-step", "error", args=["raises"])
    assert (ended.code, "trained" in ended.out, "could not be compared" in ended.err) == (code, not code, bool(code))
