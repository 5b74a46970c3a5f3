"""A SLURM cluster on one machine: each node is a network namespace with a host name and a disk of its own."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support.hosts.machines import COUNTING_SCRIPT, Machines
from tests.support.hosts.namespaces import Host, some_hosts
from tests.support.paths import ROOT
from tests.support.processes.runner import Runner

PROGRAMS = ("munged", "slurmctld", "slurmd", "sbatch")  # Debian: munge, slurmctld, slurmd, slurm-client
_CONFIG = """
ClusterName=test
SlurmctldHost=node{last}
SlurmUser=root
AuthInfo=socket={folder}/munge.socket,cred_expire=10
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/%n.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
SlurmdParameters=config_overrides
SlurmdTimeout={silence_s}
MessageTimeout=5
SchedulerParameters=sched_interval=2,batch_sched_delay=0
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
SelectType=select/cons_tres
NodeName=node[0-{workers}] CPUs=1
PartitionName=all Nodes=ALL Default=YES PriorityTier=1 GraceTime=300
PartitionName=urgent Nodes=ALL PriorityTier=2
"""
_ON_NODE = (
    'hostname "$0" && mount --bind "$1/hosts" /etc/hosts && mount --bind "$2" "$1/work" && cd "$1/work" && shift 2 '
    '&& exec "$@"'
)


class SlurmNodes(Machines):
    """Machines without SSH, named node0, node1 and so on. ``names``: the file that resolves their names."""

    def __init__(self, hosts: Sequence[Host], directory: Path) -> None:
        disks = [directory / f"disk-{node}" for node in range(len(hosts))]
        super().__init__(hosts, directory, Runner(directory / "work"), disks)
        self.directory, self.names = directory, directory / "hosts"
        self._started: list[subprocess.Popen[bytes]] = []
        self._environment = os.environ | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "SLURM_CONF": str(directory / "slurm.conf"),
        }

    def command(self, node: int, *words: str) -> str:
        """Runs a command on a node, and returns its output."""
        return subprocess.check_output(self._node_command(node, words), env=self._environment, text=True)

    def start(self, node: int, *words: str, **variables: str) -> subprocess.Popen[bytes]:
        """Starts a command on a node. Its output is appended to a file on the node's disk."""
        with (self.disks[node] / "daemons.log").open("ab") as log:
            environment = self._environment | variables
            self._started.append(
                subprocess.Popen(self._node_command(node, words), env=environment, stdout=log, stderr=log)
            )
        return self._started[-1]

    def logs(self, node: int) -> str:
        return "".join(path.read_text() for path in sorted(self.disks[node].glob("*.log")))

    def report(self) -> str:
        return "\n".join(f"--- node{node}\n{self.logs(node)[-5000:]}" for node in range(len(self.hosts)))

    def close(self) -> None:
        for process in self._started:
            process.kill()
            process.wait()
        for node in range(len(self.hosts)):
            self.kill(node)

    def _node_command(self, node: int, words: Sequence[str]) -> list[str]:
        place = (f"node{node}", str(self.directory), str(self.disks[node]))
        return [*self.hosts[node].exec_prefix, "unshare", "--uts", "sh", "-c", _ON_NODE, *place, *words]


@contextmanager
def make_slurm_nodes(count: int, directory: Path) -> Iterator[SlurmNodes]:
    """Each node has ``train.py`` at the same path, on its own disk."""
    for name in ("work", "board"):
        (directory / name).mkdir()
    with some_hosts(count) as hosts, ExitStack() as opened:
        nodes = SlurmNodes(hosts, directory)
        opened.callback(nodes.close)
        lines = [f"{host.address} node{node}\n" for node, host in enumerate(hosts)]
        nodes.names.write_text("".join(["127.0.0.1 localhost\n", *lines]))
        for disk in nodes.disks:
            disk.mkdir()
            (disk / "train.py").write_text(COUNTING_SCRIPT)
        yield nodes


def slurm_unavailable_reason() -> str:
    """Returns why SLURM cannot run here, or an empty string."""
    return next((f"{program} is not installed" for program in PROGRAMS if shutil.which(program) is None), "")


def start_slurm(nodes: SlurmNodes, *, silence_s: int = 20) -> None:
    """Starts the controller on the last node and slurmd on the others, and waits until these are idle.

    ``silence_s``: SLURM marks a node as down after this time without an answer (300 s by default).
    """
    directory, last = nodes.directory, len(nodes.hosts) - 1
    (directory / "slurm.conf").write_text(
        _CONFIG.format(folder=directory, last=last, workers=last - 1, silence_s=silence_s)
    )
    (directory / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # unused; version 2 would need systemd
    (directory / "munge.key").touch(0o600)
    (directory / "munge.key").write_bytes(os.urandom(128))
    files = [f"--{name}-file={directory}/munge.{name}" for name in ("key", "pid", "seed")]
    nodes.start(last, "munged", "--foreground", "--force", f"--socket={directory}/munge.socket", *files)
    nodes.wait((directory / "munge.socket").exists, "munged")
    nodes.start(last, "slurmctld", "-D")
    for node in range(last):
        nodes.start(node, "slurmd", "-D")
    nodes.wait(lambda: nodes.command(last, "sinfo", "-h", "-o", "%D %t") == f"{last} idle\n", "idle nodes")
