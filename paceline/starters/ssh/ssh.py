"""Starts ``paceline run --hosts``: checks the machines, and starts an agent process ("hand") on each over SSH.

launcher, proxies --report: "1 waits"--> agent_manager.py --> the machines' hands (agent.py) --> the worker
(remote_entrypoint.py)
   ^                                                                                        |
   +--------------------------- link: gradients, parameters, output ------------------------+
"""

from __future__ import annotations

import os
import secrets
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import Any

import msgspec

from paceline.config import NEVER, Job
from paceline.core.checkpoint.checkpoints import LoadedCheckpoint
from paceline.core.launcher.recorder import new_directory
from paceline.core.launcher.run_local import hash_seed
from paceline.core.process.entrypoint import Script
from paceline.core.process.file_snapshot import FileSnapshot
from paceline.core.process.process_config import encode_job
from paceline.events import Record, Summary
from paceline.network.advertised_address import Advertised, own_address
from paceline.network.job_key import KEY_BYTES
from paceline.network.listener import hold, listening
from paceline.starters.coordinator_address import hold_ports, start_process, told, warn_insecure
from paceline.starters.ssh import agent, host_report, ssh_hosts
from paceline.starters.ssh.agent_messages import AgentChannel, AgentConfig, Machine
from paceline.starters.ssh.ssh_coordinator import Coordination, SteppedDown, min_workers
from paceline.starters.ssh.ssh_hosts import SSH, HostReport
from paceline.starters.ssh.ssh_paths import HostPlace, Needs, find_places

_AGENT_S = 10.0  # time limit for this machine's agent to tell the other machines that the run has ended


class SshHosts:
    """The hosts of one run. Call ``open`` first and ``close`` at the end."""

    def __init__(
        self, job: Job, resume: LoadedCheckpoint | None, snapshot: FileSnapshot, *, files: list[str], data: list[str]
    ) -> None:
        """``files``: the script and its modules. ``data``: other files and folders that the script may read."""
        self._snapshot = snapshot
        self._job, self._resume, self._files, self._data = job, resume, files, data
        self._hosts = ssh_hosts.host_of_each(job.hosts or "")
        self._here = ssh_hosts.names_of_this_machine()
        # a remote worker 0 needs the file with the initial weights
        if job.begin_with is not None and self._hosts[0] not in self._here:
            self._data = [*data, os.path.abspath(job.begin_with)]
        self._names = list[str]()  # the names of the run's machines, this one first
        self._opened = ExitStack()

    def open(self, say: Callable[[str], None]) -> None:
        """Checks what each host has, and reserves the proxies' ports. Raises ConfigError, HostError."""
        job = self._job
        place = own_address(job.interface) if job.interface else None
        others = [host for host in dict.fromkeys(self._hosts) if host not in self._here]
        with listening("", job.port) as endpoint:
            needs = Needs(self._files, self._data, place.address if place else "", endpoint.getsockname()[1])
            own = replace(needs, address="127.0.0.1")
            here = msgspec.convert(host_report.report(*own.told), HostReport)
            self._places = find_places(others, needs, here, say)
        for host, there in self._places.items():
            if there.report.kills_at_logout and job.standby != "none":
                say(ssh_hosts.killed_at_logout(host))
        errors = [
            ssh_hosts.unreachable(host, there.report, needs.port)
            for host, there in self._places.items()
            if not there.report.is_reached
        ]
        for error in errors[:-1]:
            sys.stderr.write(f"error: {error}\n")
        if errors:
            raise errors[-1]
        if place is None:
            seen = f"as {others[0]} sees this machine" if others else "all workers are on this machine"
            place = Advertised(self._places[others[0]].report.address if others else "127.0.0.1", "", seen)
        self._places |= dict.fromkeys(self._here, HostPlace(here))
        self._address, self._held = place.address, hold_ports(place.address, job)
        for sock in self._held:
            self._opened.callback(sock.close)
        self._for_agents = hold(place.address, job.port + len(self._held) if job.port else 0)
        self._opened.callback(self._for_agents.close)
        say(told(place.address, place.reason, [*self._held, self._for_agents], insecure=job.insecure))
        if job.insecure:
            warn_insecure()

    def run(self, job: Job, program: Script, *, watch: Callable[[Record], None], argv: Sequence[str]) -> Summary:
        """Runs the job until it ends. Raises Yielded if another machine has taken over the run."""
        order = self._order(job, program, argv)
        mine, its = socket.socketpair()
        self._for_agents.close()  # releases the reserved port, at which this machine's agent will listen
        with its:
            own = start_process(agent.MODULE, order, its.fileno(), pass_fds=(its.fileno(),), start_new_session=True)
        wait_s = _AGENT_S
        try:
            run = Coordination(order, AgentChannel(mine), order.ranks, job.workers, self._held, self._reach)
            return run.run(self._resume, watch)
        except SteppedDown:
            wait_s = 0.0
            raise
        finally:
            self.close()
            with suppress(subprocess.TimeoutExpired):
                own.wait(wait_s)

    def _order(self, job: Job, program: Script, argv: Sequence[str]) -> AgentConfig:
        if job.begin_with is not None:  # a relative path is also valid in a host's copy of the working directory
            job = replace(job, begin_with=os.path.relpath(job.begin_with))
        directory = new_directory(job) if self._resume is None else self._resume.path.parent.parent
        self._names = ["localhost", *(host for host in dict.fromkeys(self._hosts) if host not in self._here)]
        machines = [
            Machine(
                name=self._address if name == "localhost" and len(self._names) > 1 else name,
                host=place.report.host,
                cores=place.report.cores,
                script=place.path(str(program.path)),
                args=tuple(map(place.argument, program.args)),
                directory=place.path(str(directory)),
            )
            for name in self._names
            for place in [self._places[name]]
        ]
        fewest = min_workers(job) if len(machines) > 1 else job.workers
        can_continue = job.data == "shared" and job.checkpoint_every != NEVER
        return AgentConfig(
            name=secrets.token_hex(8),
            key=secrets.token_hex(KEY_BYTES),  # each run has a key of its own, which only its processes know
            job=encode_job(job),
            argv=tuple(argv),
            hash_seed=hash_seed(job, self._resume),
            machines=tuple(machines),
            ranks=tuple(0 if host in self._here else self._names.index(host) for host in self._hosts),
            fewest=fewest,
            has_standby=can_continue and job.standby != "none",
            addresses=((self._address, self._for_agents.getsockname()[1]), *[None] * (len(machines) - 1)),
            files=self._snapshot,
        )

    def _reach(self, order: AgentConfig) -> subprocess.Popen[bytes]:
        """Starts the agent process of another machine over SSH."""
        host = self._names[order.me]
        place = self._places[host]
        over = (*SSH, host, ssh_hosts.first_words(place.path(os.getcwd())))
        output: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "start_new_session": True}
        return start_process(agent.MODULE, order, over=over, python=place.python, **output)

    def close(self) -> None:
        self._opened.close()
