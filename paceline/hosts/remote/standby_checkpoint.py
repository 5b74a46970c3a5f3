"""Saves a checkpoint of the last step on the standby (backup) machine, after the coordinator's machine is lost.

At the synchronous paces, the standby's first worker has a copy of the shared parameters and optimizer state
(``allreduce/mirror.py``). With each step, its proxy sends the position in the data (``standby_checkpoint_proxy.py``),
and the worker records its script's state. The worker writes all this as a checkpoint only if its machine's agent
process (``ssh/agent.py``) requests it.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

import msgspec
import torch

from paceline.core.checkpoint import checkpoint_tensors
from paceline.core.checkpoint.checkpoints import CheckpointStore
from paceline.core.checkpoint.host_parts import last_state_name
from paceline.core.checkpoint.part_files import OWN_PARTS_KEY
from paceline.core.checkpoint.safetensors import RawTensor
from paceline.core.checkpoint.script_state import ScriptState, get_random_states
from paceline.core.params.flat_layout import dtype_name
from paceline.core.params.packing import TensorsByKey, pack
from paceline.core.process.file_snapshot import SNAPSHOT_DOCUMENT, FileSnapshot
from paceline.core.restart import reduce_history
from paceline.errors import ConfigError, HostError
from paceline.hosts.allreduce.mirror import Mirror
from paceline.hosts.links.worker_link import STOPPED_EXIT_CODE
from paceline.hosts.remote.remote_parameters import RemoteOptimizer
from paceline.hosts.remote.rpc_client import RpcClient
from paceline.protocol.hosts import mirror_messages
from paceline.protocol.hosts.rpc_methods import RpcCall, RpcMethods
from paceline.protocol.position import POSITION_KEY

_STEP_BOUNDARY_TIMEOUT_S = 5.0  # how long to wait for the script to get from ``optimizer.step()`` to the next batch
_POLL_INTERVAL_S = 0.02
_REASON_NO_MIRROR = "gradients went through the coordinator, so only that machine had the run's latest state"
_REASON_LOST_EMBEDDINGS = "a part of the embeddings' rows was on the lost machine"
_REASON_STALE_MIRROR = "this machine's copy of the parameters was not at the last step"


class StandbyCheckpointer:
    """Writes a checkpoint of the last step from this worker's memory when the coordinator's machine is lost.

    ``agent``: a socket on which this host's agent process sends the directory for the checkpoint. The worker answers
    with an empty line on success, else with the reason, and then exits.
    """

    def __init__(
        self,
        client: RpcClient,
        script_state: ScriptState,
        dist_optimizers: list[RemoteOptimizer],
        agent: socket.socket,
        files: FileSnapshot,
    ) -> None:
        self._client = client
        self._script_state = script_state
        self._dist_optimizers = dist_optimizers
        self._agent_socket = agent
        self._file_snapshot = files.without_contents()
        # The position in the data after the last step applied here.
        self._last_step_metadata: mirror_messages.CheckpointMetadata | None = None
        # The script's state after the last step.
        self._script_snapshot: tuple[dict[str, Any], TensorsByKey] | None = None
        # Its state at the end of its training loop, until it trains again. It holds for steps that finish later.
        self._loop_end_snapshot: tuple[dict[str, Any], TensorsByKey] | None = None
        # Optimizers whose ``step()`` the script has called since its last batch.
        self._optimizers_stepped_this_batch = set[int]()
        self._reduce_history_file_copy = bytearray()  # a copy of the run's file of ``run.sum`` results
        agent.set_inheritable(False)
        threading.Thread(target=self._serve_checkpoint_request, name="paceline-last-step", daemon=True).start()

    def record_step_metadata(self, metadata: mirror_messages.CheckpointMetadata) -> None:
        """Records the position in the data. Called when this host's copy of the parameters has applied a step."""
        self._script_snapshot = self._loop_end_snapshot
        self._last_step_metadata = metadata
        if metadata.reduce_history_offset <= len(self._reduce_history_file_copy):
            self._reduce_history_file_copy[
                metadata.reduce_history_offset : metadata.reduce_history_offset + len(metadata.reduce_history_data)
            ] = metadata.reduce_history_data

    def before_loop_call(self, call: RpcCall) -> None:
        """Records the script's state in the loop of the last step: a resumed script repeats what follows that loop."""
        is_end = call.is_call_to(RpcMethods.end_loop, RpcMethods.on_loop_break)
        if is_end or call.is_call_to(RpcMethods.on_step_boundary, RpcMethods.begin_loop):
            self._snapshot_script_state()
        if (
            is_end or call.is_call_to(RpcMethods.wait_for_more_batches)
        ) and self._client.status.script_position.is_training:
            with suppress(ConfigError):
                self._loop_end_snapshot = self._capture_script_state()

    def _snapshot_script_state(self) -> None:
        """Records the script's state between two steps, without copying tensors. Called after each batch."""
        self._optimizers_stepped_this_batch.clear()
        if self._script_snapshot is None and self._last_step_metadata is not None:
            with suppress(ConfigError):  # raised if the script holds a value that cannot be checkpointed
                self._script_snapshot = self._capture_script_state()

    def snapshot_if_step_repeats(self, index: int) -> None:
        """Called when the script calls ``step()`` of optimizer ``index``. A script may have no wrapped loader, so this
        records the script's state if no batch was yielded since the previous call."""
        if index in self._optimizers_stepped_this_batch:
            self._snapshot_script_state()
        self._loop_end_snapshot = None
        self._optimizers_stepped_this_batch.add(index)

    def _capture_script_state(self) -> tuple[dict[str, Any], TensorsByKey]:
        tensors: TensorsByKey = {}
        document = self._script_state.pack_state(self._dist_optimizers, tensors)
        return document | {POSITION_KEY: list(self._client.status.script_position)}, tensors

    def _serve_checkpoint_request(self) -> None:
        with self._agent_socket.makefile("rb") as lines:
            if directory := os.fsdecode(lines.readline().removesuffix(b"\n")):
                self._write_and_exit(Path(directory))

    def _write_and_exit(self, directory: Path) -> NoReturn:
        failure_reason = ""
        with self._client.channel.exit_blocking_lock:
            try:
                self.write(directory)
            except Exception as error:  # noqa: BLE001  also of the script's ``state_dict``
                failure_reason = str(error).partition("\n")[0] or type(error).__name__
            with suppress(OSError):
                self._agent_socket.sendall(failure_reason.encode(errors="replace") + b"\n")
            os._exit(STOPPED_EXIT_CODE)

    def write(self, directory: Path) -> None:
        """Writes the checkpoint. Raises HostError if this machine lacks some of the last step's state, or if writing
        fails."""
        metadata = self._last_step_metadata
        if self._script_state.embedding_tables is not None:
            raise HostError(_REASON_LOST_EMBEDDINGS)
        if metadata is None or any(dist_optimizer.mirror is None for dist_optimizer in self._dist_optimizers):
            raise HostError(_REASON_NO_MIRROR)
        mirrors = [
            dist_optimizer.mirror for dist_optimizer in self._dist_optimizers if dist_optimizer.mirror is not None
        ]
        state = msgspec.json.decode(metadata.state_json)
        if (
            not _mirrors_match_step(mirrors, state)
            or len(self._reduce_history_file_copy) < metadata.reduce_history_size_bytes
        ):
            raise HostError(_REASON_STALE_MIRROR)
        groups = checkpoint_tensors.model_and_optimizer_tensors(self._dist_optimizers, self._script_state.models)
        worker_state, tensors = self._wait_for_script_state(state["step"])
        worker_state |= {"random": pack(get_random_states(), tensors, "random"), "look": [0.0, 0.0], "pass_samples": {}}
        if self._client.job.pace.averages_parameters:
            # The standby's workers get the first ranks, and the others follow in their order.
            ranks = [*range(self._client.rank, self._client.job.worker_limit), *range(self._client.rank)]
            worker_state[OWN_PARTS_KEY] = [
                last_state_name(self._client.channel.link.settings.job_name, r) for r in ranks
            ]
        files = {stem: _to_safetensors_entries(group) for stem, group in (groups | {"worker-0": tensors}).items()}
        CheckpointStore(directory).write(
            state["step"], files, {"state": state, "worker-0": worker_state, SNAPSHOT_DOCUMENT: self._file_snapshot}
        )
        (directory / reduce_history.FILE_NAME).write_bytes(
            self._reduce_history_file_copy[: metadata.reduce_history_size_bytes]
        )
        # If the parameters changed during the write, the coordinator was still alive.
        if not _mirrors_match_step(mirrors, state):
            raise HostError(_REASON_STALE_MIRROR)

    def _wait_for_script_state(self, step: int) -> tuple[dict[str, Any], TensorsByKey]:
        """Returns the script's state after the last step.

        If the script is still blocked in ``optimizer.step()``, first unblocks it, so that it steps its LR schedulers.
        """
        deadline_s = time.monotonic() + _STEP_BOUNDARY_TIMEOUT_S
        while self._script_snapshot is None and time.monotonic() < deadline_s:
            self._client.unblock_pending_step(step)
            time.sleep(_POLL_INTERVAL_S)
        return self._script_snapshot or self._capture_script_state()


def _mirrors_match_step(mirrors: Sequence[Mirror], state: dict[str, Any]) -> bool:
    return [mirror.last_complete_step for mirror in mirrors] == [counters["number"] for counters in state["exchanges"]]


def _to_safetensors_entries(tensors: TensorsByKey) -> dict[str, RawTensor]:
    """Returns the bytes of tensors, without a copy if they are contiguous and in the CPU's memory."""
    flat = {name: tensor.detach().cpu().reshape(-1).contiguous().view(torch.uint8) for name, tensor in tensors.items()}
    return {
        name: RawTensor(dtype_name(tensor.dtype, name), tuple(tensor.shape), flat[name].numpy().data)
        for name, tensor in tensors.items()
    }
