"""Takes the place of the agent's forkserver on systems that cannot fork: starts each worker as a new Python process."""

from __future__ import annotations

import os
import socket
import subprocess
from typing import IO, Any

import msgspec

from paceline.config.forwarded_variables import EncodedVariables, environment_with
from paceline.system.spawned_process import SpawnedProcess


class AgentSpawner:
    """Has the methods of ``AgentForkserver``. It keeps no process ready, since only a takeover would need one."""

    is_importing = False

    def __init__(self, hash_seed: str) -> None:
        self._hash_seed = hash_seed
        self.variables: EncodedVariables = {}

    def start_if_not_running(self) -> None: ...

    def stop(self) -> None: ...

    def fork(self, module: str, config: Any, *sockets: socket.socket, log: IO[bytes] | None = None) -> SpawnedProcess:
        return SpawnedProcess(
            module,
            [os.getpid()],
            sockets,
            data=msgspec.json.encode(config),
            environment=environment_with(self.variables) | {"PYTHONHASHSEED": self._hash_seed},
            output=log or subprocess.PIPE,
        )
