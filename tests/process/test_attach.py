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
def test_attach_and_stop_work_from_second_terminal(runner: Runner) -> None:
    running = runner.start_run(TALKS, "--workers", "1")
    running.wait_for_output("it trains")
    leaving, staying = (runner.start("-m", "paceline", "attach") for _ in range(2))
    for terminal in (leaving, staying):
        terminal.wait_for_output("it trains")
    leaving.signal(signal.SIGINT)
    assert leaving.end().code == 0
    stopped = runner.paceline("stop")
    assert (stopped.code, running.end().code, staying.end().code) == (0, 130, 130)
    assert "Continue with: paceline resume" in stopped.out
    late = runner.paceline("stop")
    assert (late.code, "its status is interrupted" in late.error) == (2, True)
