"""The replacement coordinator process of a ``--hosts`` run. When the machine that coordinates the run is lost, the
agent process on another machine starts this module to continue the training."""

from __future__ import annotations

import socket
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

import msgspec

from paceline.cli.commands.run import train
from paceline.cli.parsing.options import ShowFlags
from paceline.cli.terminal.formatting import plural
from paceline.config import Job
from paceline.core.checkpoint.checkpoints import Checkpoints
from paceline.core.process.entrypoint import Script
from paceline.core.process.process_config import decode_job
from paceline.events import Record, Summary
from paceline.run_lock import agent_directory
from paceline.starters.coordinator_address import hold_ports
from paceline.starters.ssh.agent_messages import AgentChannel, Takeover
from paceline.starters.ssh.ssh_coordinator import FROM_THE_START, Coordination, newest_checkpoint
from paceline.starters.ssh.standby_worker import add_last_step
from paceline.system.prctl import die_with


def main(parent: int, line: int, worker: int) -> NoReturn:
    """Continues the run as its new coordinator, and exits with the run's exit code.

    ``parent``: the PID of the agent process that started this one. ``line``: the file descriptor of a socket to that
    agent. ``worker``: that of a socket to the surviving worker, which saves the last step as a checkpoint.
    """
    die_with(parent)
    told = msgspec.json.decode(sys.stdin.buffer.read(), type=Takeover)
    order, to_agent = told.order, AgentChannel(socket.socket(fileno=line))
    own, address = order.machines[order.me], order.addresses[order.me]
    there = [machine for machine in told.part for _ in range(order.ranks.count(machine))]
    ranks = [*there, *(machine for machine in order.ranks if machine not in told.part)]

    def engine(job: Job, program: Script, *, watch: Callable[[Record], None], argv: Sequence[str]) -> Summary:
        assert address is not None
        checkpoints = Checkpoints(order.directory, job.keep)
        why = add_last_step(socket.socket(fileno=worker), agent_directory(order.directory, order.me), checkpoints)
        resume, where = newest_checkpoint(order.directory), FROM_THE_START
        if resume is not None:
            where = f"after step {resume.step:,}" if why is None else f"from the checkpoint of step {resume.step:,}"
        lost, workers = order.machines[told.lost].name, plural(len(there), "worker")
        run = Coordination(order, to_agent, ranks, len(there), hold_ports(address[0], job))
        news = f"{lost} is lost; {own.name} continues {where} with {workers}"
        return run.run(resume, watch, f"{news}: {why}" if why and job.pace.averages_gradients else news)

    # No experiment tracker: this machine may not be logged in to it
    begun = replace(decode_job(order.job), workers=len(there), track=None)
    sys.exit(train(begun, Script(Path(own.script), own.args), ShowFlags(), engine))
