"""Implements ``paceline scale --hosts``: the run saves a checkpoint, and continues from it on the new machines.

A restart pauses training, but lets all workers take part in the all-reduce. A worker that joined the running job would
be left out of it.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from paceline.config import NEVER, Job
from paceline.config.ddp_scripts import FIXED_WORLD_SIZE_REASON
from paceline.core.launcher.control_socket import SOCKET_FILE_NAME, ControlSocket, send_control_request
from paceline.core.launcher.scale_handler import format_count_with_noun
from paceline.errors import HostError, PacelineError, UsageError
from paceline.protocol import messages
from paceline.run_lock import agent_directories
from paceline.starters.launcher_client import LauncherClient
from paceline.starters.ssh.ssh_hosts import count_workers_on_hosts

_SOCKET_DIRECTORY = "scale"  # subdirectory for the control socket, in the directory of the coordinator machine's agent


def move_job_to_hosts(job: Job, hosts: str) -> Job:
    """Returns the settings with which a running job would continue on ``hosts``. Raises UsageError if it cannot."""
    what = "the machines of this run cannot change"
    if job.engine != "ssh":
        fix = f"paceline stop; paceline resume --hosts {hosts}" if job.engine == "local" else ""
        raise UsageError(what, why="it was started without --hosts", fix=fix)
    if job.checkpoint_every == NEVER:
        raise UsageError(what, why="it would continue from a checkpoint, and has --checkpoint-every never")
    workers = count_workers_on_hosts(hosts, job.stages, job.server_hosts if job.servers_apart else 0)
    if workers != job.workers and job.data == "own":
        why = FIXED_WORLD_SIZE_REASON if job.is_ddp_script else "with --data own, each worker has its part of the data"
        raise UsageError(
            f"hosts has {format_count_with_noun(workers, 'worker')}; this run needs {job.workers}", why=why
        )
    return replace(job, hosts=hosts, workers=workers, max_workers=workers)


def request_new_hosts(run_directory: Path, hosts: str) -> messages.AnyMessage:
    """Asks the coordinator to move the run to ``hosts``, and returns its answer. Raises UsageError if the coordinator
    is not on this machine."""
    for directory in agent_directories(run_directory):
        if (directory / _SOCKET_DIRECTORY / SOCKET_FILE_NAME).exists():
            with suppress(UsageError):  # the socket's coordinator may have been killed, or be on another machine
                return send_control_request(directory / _SOCKET_DIRECTORY, messages.ScaleRequest(hosts=hosts))
    raise UsageError(
        f"run {run_directory.name!r} is not coordinated on this machine",
        fix="run this command on the machine where you started the run",
    )


class ScaleHostsListener:
    """Accepts one ``paceline scale --hosts`` request and stops training. ``new_job`` is then the job to continue
    with."""

    def __init__(self, job: Job, agent_directory: Path, *, has_ssh_access: bool) -> None:
        self._job = job
        self._has_ssh_access = has_ssh_access
        self.new_job: Job | None = None
        self._socket: ControlSocket | None = None
        with suppress(OSError, HostError):  # the file system may not support sockets; the launcher warns about that
            (agent_directory / _SOCKET_DIRECTORY).mkdir(parents=True, exist_ok=True)
            self._socket = ControlSocket(agent_directory / _SOCKET_DIRECTORY)

    def serve_pending_requests(self, launcher: LauncherClient) -> None:
        if self._socket is not None:
            self._socket.serve_pending_requests(partial(self._answer, launcher))

    def _answer(self, launcher: LauncherClient, request: messages.AnyMessage) -> messages.ScaleResponse:
        try:
            hosts = request.hosts if isinstance(request, messages.ScaleRequest) else None
            job = move_job_to_hosts(self._job, hosts or "")
            if not self._has_ssh_access:
                raise UsageError(
                    "after a takeover, only the run's first machine can change its machines",
                    why="the new coordinator was not started by you, and has no SSH keys",
                    fix=f"run this command there; or here: paceline stop; paceline resume --hosts {hosts}",
                )
            if self.new_job is not None or not launcher.try_request(messages.StopForRestart()):
                raise UsageError("the run is starting or ending", why="try again in a moment")
        except PacelineError as error:
            return messages.ScaleResponse.from_error(error)
        self.new_job = job
        workers = format_count_with_noun(job.workers, "worker")
        return messages.ScaleResponse((f"the run saves a checkpoint, and continues with {workers} on {hosts}",))

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
