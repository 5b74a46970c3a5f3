"""Two computers that share nothing but a network, and the commands that join them."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.hosts import namespaces
from tests.support.systems.computers import Command, Computer, open_computer


@contextmanager
def two_computers(first_system: str, second_system: str, directory: Path) -> Iterator[tuple[Computer, Computer]]:
    (directory / "first").mkdir()
    with (
        namespaces.two_hosts() as hosts,
        open_computer(first_system, directory / "first", hosts[0].exec_prefix) as first,
        open_computer(second_system, directory / "second", hosts[1].exec_prefix, directory / "first") as second,
    ):
        first.copy_project()
        yield first, second


def open_run(first: Computer, command: str) -> tuple[Command, str]:
    """Returns the run, and an invitation."""
    running = first.paceline(f"run --open --min-hosts 2 {command}")
    running.wait_for_output("1 of 2 machines are connected")
    return running, re.findall(r"paceline1\S+", first.paceline("invite").end())[0]


def join(guest: Computer, invitation: str) -> Command:
    return guest.paceline("join --yes", stdin=f"{invitation}\n")
