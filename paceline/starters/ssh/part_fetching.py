"""Fetches a checkpoint's parts from the hosts that have written them (``core/checkpoint/host_parts.py``)."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from paceline.config import Job
from paceline.core.checkpoint import host_parts
from paceline.core.checkpoint.checkpoint_reader import LoadedCheckpoint
from paceline.core.checkpoint.checkpoints import fsync_path
from paceline.core.checkpoint.host_parts import HostParts
from paceline.errors import HostError, format_warning
from paceline.starters.shell_quoting import quote_command_for_any_shell
from paceline.starters.ssh import ssh_hosts


def fetch_parts_for_resume(
    checkpoint: LoadedCheckpoint, job: Job, earlier_hosts: str, log: Callable[[str], None]
) -> None:
    """Fetches the parts that ``job`` would not find on their workers' hosts. Warns of those that it cannot get."""
    state = checkpoint.json_documents["state"]
    is_same_job = job.engine == "ssh" and (state["workers"], state["pace"]) == (job.workers, str(job.pace))
    num_server_hosts = job.server_hosts if job.servers_apart else 0
    host_by_rank = ssh_hosts.hosts_of_worker_processes(job.hosts or "", num_server_hosts) if is_same_job else []
    for error in fetch_parts(checkpoint.path, ssh_hosts.parse_worker_hosts(earlier_hosts), log, host_by_rank):
        log(format_warning(error.what, why=error.why))


def fetch_parts(
    checkpoint: Path, known_hosts: Collection[str], log: Callable[[str], None], host_by_rank: Sequence[str] = ()
) -> list[HostError]:
    """Fetches the parts that this machine lacks, except of the workers that ``host_by_rank`` puts on the same host
    again. Returns an error for each worker whose parts are gone. Contacts only ``known_hosts``."""
    errors = []
    for rank, parts in sorted(host_parts.absent_parts(checkpoint).items()):
        if parts.host not in host_by_rank[rank : rank + 1]:
            host = parts.host or "its node"
            log(f"fetching the state of worker {rank} from {host} ...")
            why = _fetch(parts, checkpoint) if parts.host in known_hosts else "it is not in the run's --hosts"
            if why:
                errors.append(HostError(f"the state of worker {rank} cannot be fetched from {host}", why=why))
    return errors


def _fetch(parts: HostParts, checkpoint: Path) -> str:
    """Returns why that has failed; else ""."""
    directory = host_parts.parts_directory(checkpoint)
    for name in parts.names:
        temporary = directory / f"{name}.new"
        command = quote_command_for_any_shell("cat", "--", f"{parts.directory}/{name}")
        try:
            directory.mkdir(exist_ok=True)
            with temporary.open("w+b") as file:
                ssh = subprocess.run(
                    [*ssh_hosts.SSH_COMMAND, parts.host, command],
                    stdin=subprocess.DEVNULL,
                    stdout=file,
                    stderr=subprocess.PIPE,
                    env=os.environ | ssh_hosts.NO_PASSWORD_PROMPT_ENV,
                    check=False,
                )
            if ssh.returncode:
                return ssh.stderr.decode(errors="replace").strip().rpartition("\n")[2] or "ssh has failed"
            if not host_parts.is_intact(temporary, name):
                return f"{name} is damaged there, or a login script prints text"
            fsync_path(temporary)
            temporary.rename(directory / name)
        except OSError as error:
            return str(error)
        finally:
            temporary.unlink(missing_ok=True)
    return ""
