"""Kills workers and embedding servers of ``dense_reference.py`` at random moments, at each pace, with checkpoints and
resumes.

    python -m tests.soak.embedding_servers 40 --seed 3

The number is that of the kills. Each run must end with rows that equal their dense twins, and with each sample counted
once an epoch. The folder of a run that fails is kept.
"""

from __future__ import annotations

import argparse
import json
import random
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import cycle
from pathlib import Path

import psutil

from tests.support.embeddings.scripts import DENSE_REFERENCE_SCRIPT
from tests.support.processes.runner import CommandResult, Runner, RunningCommand

PACES = ("sync", "async", "quorum:2", "bounded:2")
_TIMEOUT_S, _EPOCH_S = 120.0, 10.0


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("kills", type=int, nargs="?", default=40)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--epochs", type=int, default=20)
    parser.add_argument("--pace", choices=PACES, help="this pace alone")
    arguments = parser.parse_args(argv)
    random_, kills, findings = random.Random(arguments.seed), 0, 0
    for pace in cycle([arguments.pace] if arguments.pace else PACES):
        if kills >= arguments.kills:
            break
        runner = Runner(Path(tempfile.mkdtemp(prefix="soak-")), _TIMEOUT_S)
        killed: list[str] = []
        try:
            fault = _run_and_resume(runner, pace, arguments.epochs, random_, killed)
        except AssertionError as error:  # it hangs
            fault = str(error)
        finally:
            runner.close()
        kills, findings = kills + max(len(killed), 1), findings + bool(fault)
        print(f"{pace:10} {' '.join(killed)}: {f'{runner.cwd}: {fault}' if fault else 'equal'}", flush=True)
        if not fault:
            shutil.rmtree(runner.cwd)
    return 1 if findings else 0


def _run_and_resume(runner: Runner, pace: str, epochs: int, random_: random.Random, killed: list[str]) -> str:
    """Trains, ends the run early, and resumes it. Returns what is wrong; "" if nothing is."""

    def start(*words: str, last: Sequence[str] = ()) -> RunningCommand:
        servers = "--servers", str(random_.randint(1, 3))
        return runner.start("-m", "paceline", *words, *servers, *last, TMPDIR=str(runner.cwd))

    options = "--workers", "3", "--pace", pace, "--restarts", "99", "--checkpoint-every", str(random_.randint(11, 40))
    running = start("run", *options, last=(DENSE_REFERENCE_SCRIPT, str(epochs)))
    running.wait_for_output("embedding server")
    _kill_repeatedly(running, runner.cwd, random_, killed)
    if random_.random() < 0.5 and any(runner.cwd.glob("runs/*/checkpoints/step-*")):
        _kill_random_process(running, ("paceline:keeper",), random_, killed)
    else:
        killed.append("Ctrl-C")
        running.signal(signal.SIGINT)
    ended = running.end()
    if ended.code in (5, 130):
        running = start("resume")
        running.wait_for_output("embedding server")
        _kill_repeatedly(running, runner.cwd, random_, killed)
        ended = running.end()
    return _find_problem(ended, epochs)


def _kill_repeatedly(running: RunningCommand, directory: Path, random_: random.Random, killed: list[str]) -> None:
    """Most kills wait for another epoch, so that they come during training also on a slow machine."""

    def epochs() -> int:
        return sum(path.read_text().count('"type":"epoch"') for path in directory.glob("runs/*/events.jsonl"))

    for _ in range(random_.randint(3, 6)):
        wanted, until_s = epochs() + (random_.random() < 0.7), time.monotonic() + _EPOCH_S
        while epochs() < wanted and time.monotonic() < until_s and running.descendant_pids():
            time.sleep(0.02)
        time.sleep(random_.uniform(0.0, 0.1))
        _kill_random_process(running, ("paceline:w", "paceline:r"), random_, killed)


def _kill_random_process(
    running: RunningCommand, names: tuple[str, ...], random_: random.Random, killed: list[str]
) -> None:
    with suppress(psutil.NoSuchProcess):
        if found := [
            process for process in map(psutil.Process, running.descendant_pids()) if process.name().startswith(names)
        ]:
            chosen = random_.choice(found)
            killed.append(chosen.name().removeprefix("paceline:"))
            chosen.kill()


def _find_problem(ended: CommandResult, epochs: int) -> str:
    if ended.code or not (ended.cwd / "result.json").exists():
        return f"exit code {ended.code}\n{(ended.out + ended.err)[-2000:]}"
    found = json.loads((ended.cwd / "result.json").read_text())
    if not found["difference"] < 1e-12 or found["counts"] != [epochs]:
        return f"rows differ by {found['difference']}; samples have counted {found['counts']} times"
    return "a folder of rows is left" if any(ended.cwd.glob("paceline-rows-*")) else ""


if __name__ == "__main__":
    sys.exit(main())
