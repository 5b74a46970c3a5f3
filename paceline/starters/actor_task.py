"""The task of a process that Ray or SSH starts (``remote_entrypoint.py``)."""

from __future__ import annotations

import msgspec

from paceline.core.process.file_snapshot import FileSnapshot
from paceline.hosts.links.proxy_endpoints import ProxyEndpoints


class ActorTask(msgspec.Struct, frozen=True):
    """Tells a new process what to run: server ``number``, or a stage of worker ``number``."""

    is_server: bool
    number: int
    stage: int  # pipeline stage; 0 without ``--layout``
    port: int  # where the process's proxy listens
    endpoint: ProxyEndpoints
    script: str
    args: tuple[str, ...]
    threads: int  # for ``torch.set_num_threads``
    hash_seed: str  # the value of PYTHONHASHSEED
    key: str  # the job key in hex; empty if the node's environment has the key
    workers: int
    stages: int
    parts: int
    store: int  # the port of torch's TCPStore, through which stages find each other
    seed: int
    hosts: tuple[str, ...] = ()  # by rank: the host of each worker, if several hosts average gradients
    gpu: int = 0  # the worker's local rank, which selects its GPU
    is_standby: bool = False  # True if this worker saves the last step when the coordinator's machine is lost
    files: FileSnapshot = FileSnapshot()  # the user's files as they were when the run started
    directory: str = ""  # the run's directory on the process's machine; empty if that has none of its own
