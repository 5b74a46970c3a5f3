"""Interrupts a run, and resumes it."""

from __future__ import annotations

import signal

from tests.support.processes import standing
from tests.support.processes.runner import Ended, Runner


def interrupted(runner: Runner, script: str, *options: str, args: list[str], place: int) -> Ended:
    """Ctrl-C while worker 0 stands there: a checkpoint is saved."""
    standing.prepare(runner, [place])
    running = runner.start_run(script, *options, args=args)
    with standing.at(runner, running, place) as events:
        running.signal(signal.SIGINT)
        events.until("stopping after this step")
    ended = running.end()
    assert ended.code == 130, ended.err
    (saved,) = [event["text"] for event in ended.events if event.get("kind") == "checkpoint"]
    assert " saved in " in saved
    assert f"Stopped. Continue with: paceline resume {ended.directory.name}" in ended.err.splitlines()
    return ended


def resumed(runner: Runner, ended: Ended, *options: str) -> Ended:
    return runner.paceline("resume", "--json", *options, str(ended.directory))
