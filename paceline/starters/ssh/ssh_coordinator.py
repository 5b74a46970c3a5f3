"""Runs the coordinator of a ``--hosts`` run: in ``paceline run`` (ssh.py), or on a machine that has taken over."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from paceline.config import Job
from paceline.core.checkpoint.checkpoint_reader import LoadedCheckpoint
from paceline.core.process.entrypoint import Script
from paceline.core.process.process_config import decode_job
from paceline.errors import HostError, Interrupted, NotBack, PacelineError, UsageError
from paceline.events import Notice, Record, Summary
from paceline.network.job_key import KEY_ENV_VAR, KEY_FILE_ENV_VAR
from paceline.run_lock import agent_directory
from paceline.starters.agent.agent_messages import AgentConfig, AgentCoordinatorChannel
from paceline.starters.run_supervisor import Supervisor
from paceline.starters.ssh.agent_manager import AgentManager, AgentStarter
from paceline.starters.ssh.scale_hosts import ScaleHostsListener
from paceline.starters.ssh.ssh_starter import SshStarter

AGENT_EXIT_TIMEOUT_S = 10.0  # time limit for the agents to learn that the run has ended, and to exit


class HostsChangedError(PacelineError):
    """Raised after training has stopped for ``paceline scale --hosts``. ``job`` has the new hosts."""

    def __init__(self, job: Job) -> None:
        super().__init__(f"the run's hosts are now {job.hosts}")
        self.job = job


class CoordinatorSteppedDownError(PacelineError):
    """Raised if this coordinator steps down, because another machine's coordinator has trained on more samples."""

    def __init__(self, host: str, directory: Path) -> None:
        super().__init__(f"{host} has trained on more samples, and continues the run; this machine joins it")
        self.run_directory = directory


def min_viable_workers(job: Job) -> int:
    """Returns the fewest workers with which the run can continue. All workers are needed if each has its own data, or
    has pipeline stages. For a torchrun script, returns how many workers must be on surviving machines; these machines
    then restart the lost ranks."""
    if job.is_ddp_script:
        return job.workers if job.standby == "none" else 1
    for workers in range(job.min_workers or 1, job.workers) if job.data == "shared" and job.stages == 1 else ():
        with suppress(UsageError):  # the job is invalid with so few workers, for example below its quorum
            return replace(job, workers=workers).workers
    return job.workers


@dataclass(frozen=True)
class SshCoordinator:
    """Runs the coordinator on this machine. The fields are those of ``SshStarter`` and ``AgentManager``."""

    config: AgentConfig
    agent_channel: AgentCoordinatorChannel
    host_by_rank: Sequence[int]
    available_hosts: Sequence[int]
    reserved_port_sockets: Sequence[socket.socket]
    start_agent_fn: AgentStarter | None = None

    def run(
        self,
        resume: LoadedCheckpoint | None,
        watch: Callable[[Record], None],
        notice: str = "",
        notice_kind: str = "machine",
    ) -> Summary:
        """Trains until the run ends. ``notice``: a first line for the run's event log.

        Raises the run's error, CoordinatorSteppedDownError or HostsChangedError.
        """
        config = self.config
        job = decode_job(self.config.encoded_job)
        local_host = config.hosts[config.host_index]
        summaries = list[Summary]()
        agents = AgentManager(config, self.agent_channel, self.start_agent_fn, self.available_hosts)
        scale_listener = ScaleHostsListener(
            job, agent_directory(config.run_directory, config.host_index), has_ssh_access=agents.has_ssh_access
        )
        starter = SshStarter(
            config, agents, scale_listener, self.host_by_rank, self.available_hosts, self.reserved_port_sockets
        )
        program = Script(Path(local_host.script), local_host.args)
        supervisor = Supervisor(
            starter,
            job,
            program,
            argv=config.argv,
            files=config.file_snapshot,
            directory=config.run_directory,
            first_copy_name=config.copy_name if config.host_index else "",
        )

        def on_record(record: Record) -> None:
            starter.record_progress(record)
            if isinstance(record, Summary):
                summaries.append(record)
            elif agents.new_coordinator_host is None or not isinstance(record, Notice):
                watch(record)

        os.environ.pop(KEY_FILE_ENV_VAR, None)
        os.environ[KEY_ENV_VAR] = config.job_key_hex  # the proxy processes read the job key from the environment
        try:
            return supervisor.run(resume, on_record, notice, notice_kind)
        except PacelineError as error:
            explained = self._explain_end(error, agents, scale_listener.new_job)
            if isinstance(explained, CoordinatorSteppedDownError | HostsChangedError):
                summaries.clear()  # the run continues, so it has no summary yet
                (config.run_directory / "summary.json").unlink(missing_ok=True)
            raise explained from None
        finally:
            del os.environ[KEY_ENV_VAR]
            scale_listener.close()
            # If new agents follow, wait until the old ones have exited: the new ones need their directories and ports.
            agents.close(0.0 if scale_listener.new_job is None and not job.is_trial else AGENT_EXIT_TIMEOUT_S)
            for summary in summaries:
                watch(summary)

    def _explain_end(self, error: PacelineError, agents: AgentManager, new_job: Job | None) -> PacelineError:
        config = self.config
        if agents.new_coordinator_host is not None:
            return CoordinatorSteppedDownError(agents.host_name(agents.new_coordinator_host), config.run_directory)
        if agents.failover_host_name is not None:
            what = f"this machine shuts down, and {agents.failover_host_name} continues the run"
            return HostError(what, fix="to join it again later: paceline attach")
        if new_job is not None and isinstance(error, Interrupted) and not error.stopped_by:
            return HostsChangedError(new_job)
        if isinstance(error, NotBack):
            error.why = agents.restart_failure_reason or error.why
            error.fix = "check that machine; --reconnect-timeout S waits longer for it"
            job = decode_job(config.encoded_job)
            if config.min_workers > 1 and not job.is_ddp_script and job.stages == 1:
                error.fix += f", --min-workers {config.min_workers - 1} trains on without it"
        return error
