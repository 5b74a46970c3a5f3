"""Claims about `paceline attach` and `paceline stop` with a run on one machine."""

from __future__ import annotations

import signal

import pytest

from tests.support.processes.runner import Runner

TALKS = """
import itertools, torch, paceline
run = paceline.init()
model = torch.nn.Linear(1, 1)
model, optimizer = run.wrap(model, torch.optim.SGD(model.parameters(), lr=0.0))
for step in itertools.count():
    model(torch.ones(1)).sum().backward()
    optimizer.step()
    if step % 100 == 0:
        print("it trains", flush=True)
"""


@pytest.mark.slow
def test_another_terminal_shows_and_stops_a_run(runner: Runner) -> None:
    running = runner.start_run(TALKS, "--workers", "1")
    running.until("it trains")
    leaving, staying = (runner.start("-m", "paceline", "attach") for _ in range(2))
    for one in (leaving, staying):
        one.until("it trains")
    leaving.signal(signal.SIGINT)
    assert leaving.end().code == 0
    stopped = runner.paceline("stop")
    assert (stopped.code, running.end().code, staying.end().code) == (0, 130, 130)
    assert "Continue with: paceline resume" in stopped.out
    late = runner.paceline("stop")
    assert (late.code, "its status is interrupted" in late.error) == (2, True)
