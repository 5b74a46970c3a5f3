"""Watches a run that another process coordinates, by polling the files in its directory. Can also ask it to stop."""

from __future__ import annotations

import os
import signal
import time
from codecs import getincrementaldecoder
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from paceline.cli.commands.runs import named
from paceline.core.launcher.interrupts import Interrupts
from paceline.core.launcher.scale_requests import ask
from paceline.errors import HostError, Interrupted, PacelineError, UsageError
from paceline.events import Epoch, Metric, Notice, Output, Record, Summary, Wrapped
from paceline.protocol import messages
from paceline.report.run_directories import is_running, read_run
from paceline.run_lock import agent_directories
from paceline.system.signals import handle_signals

_LOOK_S = 0.2
_EVENTS = msgspec.json.Decoder[Notice | Epoch | Wrapped](Notice | Epoch | Wrapped)
_METRICS = msgspec.json.Decoder(Metric)


def follow(directory: Path, watch: Callable[[Record], None]) -> Summary:
    """Calls ``watch`` with each new event or metric of the run. Blocks until the run ends, and returns its summary.
    Raises HostError if the run ends on this machine without writing a summary."""
    metrics, output = _Growing(directory / "metrics.jsonl"), _Growing(directory / "logs" / "worker-0.log")
    output.read()
    text, seen, is_first = getincrementaldecoder("utf-8")("replace"), set[bytes](), True
    while True:
        is_last = not is_running(directory)
        records = list[Notice | Epoch | Wrapped | Metric]()
        # Reads the whole file each time: a new coordinator may have rewritten lines after a failover
        for line in _Growing(directory / "events.jsonl").lines():
            with suppress(msgspec.DecodeError, UnicodeDecodeError):
                records += [_EVENTS.decode(line)] if line not in seen else []
                seen.add(line)
        for line in metrics.lines():
            with suppress(msgspec.DecodeError, UnicodeDecodeError):
                records.append(_METRICS.decode(line))
        for record in sorted(records, key=lambda record: record.time_s):
            # Skips records written before we attached, except epochs and metrics, which the progress line needs
            if not is_first or isinstance(record, Epoch | Metric):
                watch(record)
        if printed := text.decode(output.read()):
            watch(Output(printed))
        if is_last:
            break
        is_first = False
        time.sleep(_LOOK_S)
    summary = read_run(directory).summary
    if summary is None:
        why = "its coordinator was killed, or no other machine of the run has answered"
        raise HostError(f"run {directory.name!r} is lost", why=why, fix=f"paceline resume {named(directory)}")
    watch(summary)
    return summary


def follow_to_end(directory: Path, watch: Callable[[Record], None]) -> Summary:
    """Watches a run until it ends. ``paceline run`` calls this after another machine has taken over as coordinator.

    Unlike in ``follow``, Ctrl-C stops the run, and a failed or stopped run raises an error.
    """
    interrupts = Interrupts()

    def stop(number: int, frame: object) -> None:
        if not interrupts.count(number):
            return
        if interrupts.times > 1:
            raise KeyboardInterrupt  # a second Ctrl-C only ends this process
        with suppress(PacelineError):
            ask_to_stop(directory)

    with handle_signals([signal.SIGINT, signal.SIGTERM], stop):
        summary = follow(directory, watch)
    if summary.status == "done":
        return summary
    error = Interrupted("stopped") if summary.status == "interrupted" else PacelineError(summary.reason)
    error.exit_code = summary.exit_code
    raise error


def ask_to_stop(directory: Path) -> None:
    """Asks a run to stop, as Ctrl-C does. Sends the request to the run's launcher or, with ``--hosts``, to the agent
    process that starts this machine's workers. Raises UsageError if the run is over; may also raise HostError."""
    for folder in agent_directories(directory):
        with suppress(UsageError):  # on a shared file system, this may be the folder of another machine's agent
            ask(folder, messages.Interrupt(1))
            return
    ask(directory, messages.Interrupt(1))


class _Growing:
    """Reads what was added to a file since the last call."""

    def __init__(self, path: Path) -> None:
        self._path, self._offset, self._rest = path, 0, b""

    def read(self) -> bytes:
        with suppress(OSError), self._path.open("rb") as file:
            # After a failover, the new coordinator may have truncated the file
            file.seek(min(self._offset, os.fstat(file.fileno()).st_size))
            data, self._offset = file.read(), file.tell()
            return data
        return b""

    def lines(self) -> list[bytes]:
        *lines, self._rest = (self._rest + self.read()).split(b"\n")
        return lines
