"""Forwards the collectives and the history of a remote worker's script to its proxy."""

from __future__ import annotations

import torch

from paceline.core.checkpoint.script_state import VARIABLES_KEY
from paceline.core.params.packing import bytes_to_tensor
from paceline.core.worker.lockstep_runtime import LOCKSTEP_TENSOR_NAME
from paceline.hosts.remote.remote_parameters import RemoteOptimizer
from paceline.hosts.remote.rpc_client import RpcClient

# New history records up to this size are queued. Larger ones are sent as a tensor, since a message has a size limit.
_MAX_QUEUED_BYTES = 1 << 16


class RemoteLockstepCalls:
    """Implements ``LockstepCalls`` (``core/worker/lockstep_runtime.py``)."""

    def __init__(self, rpc_client: RpcClient, dist_optimizers: list[RemoteOptimizer]) -> None:
        self._optimizers = dist_optimizers
        self._client = rpc_client
        self.count_pushed_steps = rpc_client.proxy.count_pushed_steps
        self.join_after_replay = rpc_client.proxy.join_after_replay
        self.count_checkpoint_steps = rpc_client.proxy.count_checkpoint_steps
        self.report_batches = rpc_client.notification_stub.report_batches

    def all_gather(self, call_id: int, data: bytes) -> list[bytes]:
        self._client.channel.send_tensor(LOCKSTEP_TENSOR_NAME, bytes_to_tensor(data))
        self._client.proxy.all_gather(call_id)
        names = (f"{LOCKSTEP_TENSOR_NAME}/{rank}" for rank in range(self._client.job.workers))
        return [self._client.channel.inbox.take(name, torch.uint8).numpy().tobytes() for name in names]

    def replace_history(self, data: bytes) -> None:
        self._client.channel.send_tensor(VARIABLES_KEY, bytes_to_tensor(data))
        self._client.proxy.save_history(False)

    def append_history(self, data: bytes) -> None:
        if len(data) <= _MAX_QUEUED_BYTES:
            self._client.notification_stub.append_history(data)
            return
        self._client.channel.send_tensor(VARIABLES_KEY, bytes_to_tensor(data))
        self._client.proxy.save_history(True)

    def average_local_steps(self) -> None:
        self._client.proxy.average_local_steps(
            {each.index: each.take_changed_hyperparameters() for each in self._optimizers}
        )
