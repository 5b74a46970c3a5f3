"""Stores the snapshots of a remote worker's variables through its proxy, in the run's directory."""

from __future__ import annotations

import torch

from paceline.core.checkpoint.script_state import VARIABLES
from paceline.core.params.packing import tensor_of
from paceline.hosts.remote.remote_calls import RpcClient


class RemoteVariableCalls:
    """Implements ``VariableCalls`` (``core/epochs/stored_variables.py``)."""

    def __init__(self, caller: RpcClient, restart: str) -> None:
        self._line, self._proxy, self.restart = caller.line, caller.proxy, restart
        self.current_epoch, self.missed_batches = caller.proxy.current_epoch, caller.proxy.missed_batches
        self.await_peer, self.forbid_replay = caller.proxy.await_peer, caller.notes.forbid_replay
        self._caller = caller

    def mute(self, is_muted: bool) -> None:
        self._caller.withholds_gradients = is_muted
        self._caller.notes.mute(is_muted)

    def save_variables(self, loader: int, snapshot: bytes) -> None:
        self._line.put(VARIABLES, tensor_of(snapshot))
        self._proxy.save_variables(loader)

    def load_variables(self, rank: int) -> bytes:
        self._proxy.load_variables(rank)
        return self._line.inbox.take(VARIABLES, torch.uint8).numpy().tobytes()
