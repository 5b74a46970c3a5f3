"""Starts the processes that compute layers of a worker's model on the same host, and shares memory with them."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Sequence
from functools import partial
from itertools import accumulate, compress, pairwise
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from paceline.core.memory.channel import Closed
from paceline.core.process.run_in_fork import fork
from paceline.extensions.layouts.captured_values import OutsideValues
from paceline.extensions.layouts.forked_stage import Share, Stage
from paceline.extensions.layouts.layers import Layer, out_of_checkpoint, parameters_of, shared_buffers
from paceline.network.tensor_channel import TensorChannel
from paceline.system import segment
from paceline.system.prctl import name_process
from paceline.system.process_memory import give_back

_ALIGNED = 64
_data: Any = torch.Tensor.data  # descriptor that sets ``tensor.data`` even if the tensor's class overrides ``data``


class ForkedStages:
    """The pipeline stages on the worker's host: forked processes that compute ``layers[bounds[1]:]``. The worker itself
    computes the earlier layers. The parameters and buffers are in shared memory, so each process sees the newest
    values."""

    def __init__(self, layers: Sequence[Layer], bounds: Sequence[int]) -> None:
        self._layers, self._shares = layers, list[Share]()
        self._away = layers[bounds[1] :]
        for start, stop in pairwise(bounds[1:]):
            own = parameters_of(layers[start:stop])
            self._shares.append(Share(layers[start:stop], own, _room("gradients", own, reserved=False)))
        self._parameters = parameters_of(self._away)
        self._parameter_homes = _room("layers", self._parameters)
        self.buffers: list[Tensor] = []
        self._buffer_homes: list[Tensor] = []
        self._buffer_keys: dict[str, object] = {}  # a buffer's name -> its ``id``, shape and dtype
        self._share_new_buffers()
        self._outside: OutsideValues | None = None
        self.running: RunningStages | None = None

    @property
    def pids(self) -> Sequence[int]:
        return self.running.pids if self.running is not None else ()

    def stages_for_batch(self, *, anew: bool = False) -> tuple[RunningStages | None, str]:
        """Returns the stage processes for the next batch, and a name: that of a variable which the layers use, if the
        script has changed one; else "".

        Forks new processes if none are running, if ``anew``, or if such a value (a global variable, for example) has
        changed. The old processes end once no batch needs them for its backward pass. If the layers read an outside
        tensor whose gradient would be lost in another process, returns (None, that tensor's name).

        Also moves parameters and buffers whose storage the script has replaced back into shared memory.
        """
        replaced = self._share_new_buffers()
        tensors, homes = self._parameters + self.buffers, self._parameter_homes + self._buffer_homes
        with torch.no_grad():
            for tensor, home in zip(tensors, homes, strict=True):
                if tensor.data_ptr() != home.data_ptr():
                    _data.__set__(tensor, home.copy_(tensor))
        changed = replaced or (self._outside.changed() if self._outside is not None else "")
        if anew or changed or not self.pids:
            self._outside = OutsideValues(self._away)
            if self._outside.learning:
                return None, self._outside.learning
            self.running = self._start()
        return self.running, changed

    def _share_new_buffers(self) -> str:
        """Allocates new shared memory for the buffers if the script has added, removed, replaced or resized one, and
        returns its name; else "". Running stages keep the old memory, for their pending backward passes."""
        buffers, old = shared_buffers(self._away), self._buffer_keys
        new: dict[str, object] = {name: (id(buffer), buffer.shape, buffer.dtype) for name, buffer in buffers.items()}
        if new == old:
            return ""
        self.buffers, self._buffer_keys = list(dict.fromkeys(buffers.values())), new
        self._buffer_homes = _room("buffers", self.buffers) if self.buffers else []
        return next(name for name in (*new, *old) if new.get(name) != old.get(name))

    def close(self) -> None:
        if self.running is not None:
            self.running.close()

    def fresh(self) -> bytes:
        """Returns one flag byte for each parameter of the stages. All are 1, which tells the stages to overwrite their
        gradient buffers instead of accumulating."""
        return bytes([1]) * sum(len(share.parameters) for share in self._shares)

    def gradients(self, got: bytes) -> dict[Tensor, Tensor]:
        """Returns the gradients of the stages' parameters after a backward pass. ``got``: one byte for each parameter,
        0 if it has no gradient."""
        found: dict[Tensor, Tensor] = {}
        pairs = (pair for share in self._shares for pair in zip(share.parameters, share.gradients, strict=True))
        for parameter, room in compress(pairs, got):  # copies the gradient: the next batch overwrites the shared memory
            found[parameter] = found[parameter] + room if parameter in found else room.clone()
        return found

    def _start(self) -> RunningStages:
        lines = [TensorChannel.pair() for _ in range(len(self._shares) + 1)]  # a ring: worker -> stages -> worker
        ends = lines[0][0], lines[-1][1]
        # Idle OpenMP threads keep spinning on their cores while a stage waits. GOMP_SPINCOUNT=0 would prevent this, but
        # is not set: with it, an MLP took 4 times as long on 2 threads as on 1.
        give_back()  # returns freed memory to the kernel, so that the forked stages do not keep copies of it
        pids = [fork(partial(self._serve, number, lines)) for number in range(1, len(lines))]
        for line in (end for pair in lines for end in pair if end not in ends):
            line.close()
        return RunningStages(pids, ends)

    def _serve(self, number: int, lines: Sequence[tuple[TensorChannel, TensorChannel]]) -> None:
        self.running = None  # closes this child's inherited connections to the previous set of stages
        own = before, after = lines[number - 1][1], lines[number][0]
        for line in (end for pair in lines for end in pair if end not in own):
            line.close()
        stage = Stage(number, self._shares[number - 1], self._layers, before, after)
        name_process(f"{Path('/proc/self/comm').read_text().strip()}.{number}")
        stage.forget_others()
        torch.set_autocast_enabled("cpu", False)  # each batch enables autocast again if it needs it
        with out_of_checkpoint():
            stage.serve()


class RunningStages:
    """Handle to running stage processes. Use it in a ``with`` block to pass a batch through them; the block gets the
    connections to the first stage and from the last stage. If a stage dies, the worker kills itself, and is replaced
    like any other lost worker."""

    def __init__(self, pids: list[int], ends: tuple[TensorChannel, TensorChannel]) -> None:
        self.pids, self._ends, self._worker = pids, ends, os.getpid()

    def __enter__(self) -> tuple[TensorChannel, TensorChannel]:
        return self._ends

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        if isinstance(error, Closed):
            sys.stderr.write("a process that computes layers of this worker has died, so the worker ends\n")
            sys.stderr.flush()
            os.kill(os.getpid(), signal.SIGKILL)
        if error is not None:  # the stages are still busy with this batch, so the next batch starts new stages
            self.close()

    def close(self) -> None:
        for pid in self.pids:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        for line in self._ends if self.pids else ():
            line.close()
        self.pids.clear()

    def __del__(self) -> None:
        if os.getpid() == self._worker:  # only the worker may kill the stages, not a forked copy of it
            self.close()


def _room(name: str, tensors: Sequence[Tensor], *, reserved: bool = True) -> list[Tensor]:
    """Returns zeros like ``tensors``, in memory that forked processes share. Raises HostError."""
    starts = [0, *accumulate(-(-tensor.nbytes // _ALIGNED) * _ALIGNED for tensor in tensors)]
    size = segment.page_up(starts[-1])
    fd = segment.create(name, size, () if reserved else ((0, size, 0),))
    memory = segment.attach(fd)
    os.close(fd)
    return [
        torch.frombuffer(memory, dtype=t.dtype, offset=start, count=t.numel()).view(t.shape) if t.numel() else t.clone()
        for t, start in zip(tensors, starts, strict=False)
    ]
