"""Interrupts a run, and resumes it."""

from __future__ import annotations

import signal

from tests.support.processes import pause_points
from tests.support.processes.runner import CommandResult, Runner


def interrupt_run(runner: Runner, script: str, *options: str, args: list[str], place: int) -> CommandResult:
    """Ctrl-C while worker 0 stands there: a checkpoint is saved."""
    pause_points.prepare(runner, [place])
    running = runner.start_run(script, *options, args=args)
    with pause_points.paused_at(runner, running, place) as events:
        running.signal(signal.SIGINT)
        events.wait_for_output("stopping after this step")
    ended = running.end()
    assert ended.code == 130, ended.err
    (saved,) = [event["text"] for event in ended.events if event.get("kind") == "checkpoint"]
    assert " saved in " in saved
    assert f"Stopped. Continue with: paceline resume {ended.directory.name}" in ended.err.splitlines()
    return ended


def resume_run(runner: Runner, ended: CommandResult, *options: str) -> CommandResult:
    return runner.paceline("resume", "--json", *options, str(ended.directory))
