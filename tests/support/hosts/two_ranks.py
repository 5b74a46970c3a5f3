"""Starts a script on two hosts, with the variables that torchrun would set."""

from __future__ import annotations

from paceline.network.job_key import create_job_key_file
from tests.support.hosts.namespaces import Host
from tests.support.processes.runner import Runner, RunningCommand

MASTER_PORT = "29511"


def start(
    runner: Runner, hosts: tuple[Host, Host], script: str, *, secure: bool = True, **variables: str
) -> list[RunningCommand]:
    """One worker on each host."""
    if secure:
        create_job_key_file(runner.cwd / "job.key")
        variables["PACELINE_JOB_KEY_FILE"] = "job.key"
    else:
        variables["PACELINE_INSECURE"] = "1"
    place = {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "1", "MASTER_ADDR": hosts[0].address, "MASTER_PORT": MASTER_PORT}
    return [
        runner.start_in(host.exec_prefix, script, RANK=str(rank), **place, **variables)
        for rank, host in enumerate(hosts)
    ]
