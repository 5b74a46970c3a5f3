"""Saves a checkpoint of the last step on the standby (backup) machine, after the coordinator's machine is lost.

With ``--pace sync``, the standby's first worker has a copy of the parameters and the optimizer's state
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
from typing import Any, NoReturn, Protocol

import msgspec
import torch

from paceline.core.checkpoint import snapshot
from paceline.core.checkpoint.checkpoints import Checkpoints
from paceline.core.checkpoint.safetensors import Tensor
from paceline.core.checkpoint.script_state import ScriptState, random_states
from paceline.core.epochs import reduce_history
from paceline.core.params.flat_layout import dtype_name
from paceline.core.params.packing import Tensors, pack
from paceline.core.process.file_snapshot import DOCUMENT, FileSnapshot
from paceline.errors import ConfigError, HostError
from paceline.hosts.allreduce.mirror import Mirror
from paceline.hosts.links.worker_link import STOPPED, ProxyChannel
from paceline.hosts.remote.remote_parameters import RemoteOptimizer
from paceline.protocol.hosts import mirror_messages

_STEP_BOUNDARY_S = 5.0  # how long to wait for the script to get from ``optimizer.step()`` to the next batch
_LOOK_S = 0.02
_NO_MIRROR = "gradients went through the coordinator, so only that machine had the optimizer's state"
_ROWS = "a part of the embeddings' rows was on the lost machine"
_BEHIND = "this machine's copy of the parameters was not at the last step"


class StandbyRuntime(Protocol):
    """The part of ``RpcClient`` that ``StandbyCheckpointer`` uses."""

    line: ProxyChannel
    keeper: ScriptState
    dist_optimizers: list[RemoteOptimizer]

    def end_step(self, step: int) -> None: ...


class StandbyCheckpointer:
    """Writes a checkpoint of the last step from this worker's memory when the coordinator's machine is lost.

    ``agent``: a socket on which this machine's agent process sends the folder for the checkpoint. The worker answers
    with an empty line on success, else with the reason, and then exits.
    """

    def __init__(self, runtime: StandbyRuntime, agent: socket.socket, files: FileSnapshot) -> None:
        self._runtime, self._agent, self._files = runtime, agent, files.without_contents()
        # The position in the data after the last step applied here.
        self._position: mirror_messages.Position | None = None
        self._script: tuple[dict[str, Any], Tensors] | None = None  # the script's state after the last step
        self._stepped = set[int]()  # optimizers whose ``step()`` the script has called since its last batch
        self._sums = bytearray()  # a copy of the run's file of ``run.sum`` results
        agent.set_inheritable(False)
        threading.Thread(target=self._serve, name="paceline-last-step", daemon=True).start()

    def note_step(self, position: mirror_messages.Position) -> None:
        """Records the position in the data. Called when this host's copy of the parameters has applied a step."""
        self._script, self._position = None, position
        if position.sums_start <= len(self._sums):
            self._sums[position.sums_start : position.sums_start + len(position.sums)] = position.sums

    def note_step_boundary(self) -> None:
        """Records the script's state between two steps, without copying tensors. Called after each batch."""
        self._stepped.clear()
        if self._script is None and self._position is not None:
            with suppress(ConfigError):  # the script keeps a value that no checkpoint can hold
                self._script = self._script_state()

    def note_call(self, index: int) -> None:
        """Called when the script calls ``step()`` of optimizer ``index``. Records the script's state if no wrapped
        loader has yielded a batch since the previous call: the script may have no such loader."""
        if index in self._stepped:
            self.note_step_boundary()
        self._stepped.add(index)

    def _script_state(self) -> tuple[dict[str, Any], Tensors]:
        tensors: Tensors = {}
        return self._runtime.keeper.state(self._runtime.dist_optimizers, tensors), tensors

    def _serve(self) -> None:
        with self._agent.makefile("rb") as lines:
            if directory := os.fsdecode(lines.readline().removesuffix(b"\n")):
                self._answer(Path(directory))

    def _answer(self, directory: Path) -> NoReturn:
        why = ""
        with self._runtime.line.delays_exit:
            try:
                self.write(directory)
            except Exception as error:  # noqa: BLE001  also of the script's ``state_dict``
                why = str(error).partition("\n")[0] or type(error).__name__
            with suppress(OSError):
                self._agent.sendall(why.encode(errors="replace") + b"\n")
            os._exit(STOPPED)

    def write(self, directory: Path) -> None:
        """Writes the checkpoint. Raises HostError if this machine lacks a part of the last step, or cannot write it."""
        runtime, position = self._runtime, self._position
        if runtime.keeper.rows is not None:
            raise HostError(_ROWS)
        if position is None or any(one.mirror is None for one in runtime.dist_optimizers):
            raise HostError(_NO_MIRROR)
        copies = [one.mirror for one in runtime.dist_optimizers if one.mirror is not None]
        state = msgspec.json.decode(position.state)
        if not _are_at(copies, state) or len(self._sums) < position.sums_end:
            raise HostError(_BEHIND)
        groups = snapshot.shared_groups(runtime.dist_optimizers, runtime.keeper.models)
        own, tensors = self._finish_batch(state["step"])
        own |= {"random": pack(random_states(), tensors, "random"), "look": [0.0, 0.0], "pass_samples": {}}
        files = {stem: _stored(group) for stem, group in (groups | {"worker-0": tensors}).items()}
        Checkpoints(directory).write(state["step"], files, {"state": state, "worker-0": own, DOCUMENT: self._files})
        (directory / reduce_history.NAME).write_bytes(self._sums[: position.sums_end])
        if not _are_at(copies, state):  # the parameters changed during the write: the coordinator was still alive
            raise HostError(_BEHIND)

    def _finish_batch(self, step: int) -> tuple[dict[str, Any], Tensors]:
        """Returns the script's state after the last step.

        If the script is still blocked in ``optimizer.step()``, first unblocks it, so that it steps its LR schedulers.
        """
        until_s = time.monotonic() + _STEP_BOUNDARY_S
        while self._script is None and time.monotonic() < until_s:
            self._runtime.end_step(step)
            time.sleep(_LOOK_S)
        return self._script or self._script_state()


def _are_at(copies: Sequence[Mirror], state: dict[str, Any]) -> bool:
    return [copy.whole_step for copy in copies] == [numbers["number"] for numbers in state["exchanges"]]


def _stored(tensors: Tensors) -> dict[str, Tensor]:
    """Returns the bytes of tensors, without a copy if they are contiguous and in the CPU's memory."""
    flat = {name: one.detach().cpu().reshape(-1).contiguous().view(torch.uint8) for name, one in tensors.items()}
    return {
        name: Tensor(dtype_name(one.dtype, name), tuple(one.shape), flat[name].numpy().data)
        for name, one in tensors.items()
    }
