"""Scripts that pause at given points, each time until the test releases them."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from tests.support.processes.runner import Runner, RunningCommand

# ``stand`` says where it stands and reads a byte from a pipe, once a place, whatever becomes of its process.
PAUSE_MODULE = """
import os


def stand(place):
    try:
        os.close(os.open(f"stood-{place}", os.O_CREAT | os.O_EXCL))
    except FileExistsError:
        return
    print(f"stands at {place}.", flush=True)
    with open(f"place-{place}", "rb", buffering=0) as pipe:
        pipe.read(1)
"""
PAUSE_EPOCHS = (1, 3, 5)


def prepare(runner: Runner, places: Sequence[int] = PAUSE_EPOCHS) -> None:
    """For scripts that import ``stand`` from ``compute_progress_line_data``, and call it at these places (epochs,
    steps)."""
    runner.write("standing.py", PAUSE_MODULE)
    for place in places:
        os.mkfifo(runner.cwd / f"place-{place}")
        runner.keep(f"place-{place}")


@contextmanager
def paused_at(runner: Runner, running: RunningCommand, place: int) -> Iterator[RunningCommand]:
    """While it stands there: the run's events, as they come."""
    running.wait_for_output(f"stands at {place}.")
    latest = max((runner.cwd / "runs").iterdir())
    with runner.follow(latest / "events.jsonl") as events:
        yield events
    runner.open_pipes[f"place-{place}"].write(b"!")
