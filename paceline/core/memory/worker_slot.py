"""A worker's slot in the shared memory of an optimizer (core/memory/optimizer_memory.py): the worker's gradient, with a
header."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import torch

from paceline.core.memory.atomics import ordered
from paceline.core.memory.optimizer_layout import Layout, OptimizerSpec
from paceline.core.params.flat_layout import lay_out, vector_dtype
from paceline.system.segment import Memory

# Positions of words in a gradient's header. A slot has two headers, for odd and even steps: a fast worker may write the
# next step's header before a slow worker has read the last step's. No worker can be two steps ahead.
_NUMBER, _WEIGHT, _LOSS, _SAMPLES, _THEN, _STEPS, _SERVER_GROUP, _AVERAGED_IN, _FACTOR, _MIRRORED = range(10)
# Word offsets of the fields after the two gradient headers: hyper-parameters, gradient norm, positions in the data, and
# the step numbers at which the script modified parameters in place.
_SETTINGS, _NORM, _POSITIONS, _EDITS = 20, 22, 23, 29
# a header word packs two counts: local steps in this many low bits, and ``RunState.doublings`` in the high bits
_DOUBLINGS = 56


def _header(number: int) -> int:
    return number % 2 * 10


def _integer(word: int) -> Callable[[Slot, int], int]:
    """Returns a method that reads this word from the header of the worker's gradient for step ``number``."""
    return lambda self, number: self._words[_header(number) + word]


class GradientSlot:
    """A gradient and its factor in the weighted average, stored in area ``number`` of an optimizer's shared memory."""

    def __init__(self, memory: Memory, number: int, layout: Layout, spec: OptimizerSpec) -> None:
        count, self._table = len(spec.table.entries), spec.table
        self._whole = whole = memoryview(memory)[layout.slots + number * layout.slot_bytes :][: layout.slot_bytes]
        self._words = ordered(whole[: layout.mask].cast("Q"))
        self._floats = whole[: layout.mask].cast("d")
        self.mask = whole[layout.mask :][:count]  # a byte for each parameter: 1 if the parameter has a gradient
        # For each parameter with a sparse gradient: a count, then the indices of its rows
        # (core/params/sparse_gradients.py).
        self.rows = {
            param: tensor_view(whole, torch.int64, place, spec.table.entries[param].rows + 1)
            for param, place in layout.rows.items()
        }
        self.gradient = carve_vectors(whole, layout.gradient, spec.table.sizes)  # flat vectors, padded with zeros
        # A flag for each fixed-size chunk of the float32 gradient: 1 if the chunk is known to be all zeros
        # (core/params/gradients.c).
        self.is_zero = tensor_view(whole, torch.uint8, layout.is_zero, layout.zero_flags)

    def weight(self, number: int) -> float:
        return self._floats[_header(number) + _WEIGHT]

    def write_weight(self, number: int, weight: float) -> None:
        self._floats[_header(number) + _WEIGHT] = weight

    def parts(self) -> Iterator[torch.Tensor]:
        """Yields views of the gradient's mask, dense values and sparse rows. A receiver can fill them in order, since
        each view's size follows from the values in the earlier ones."""
        yield torch.frombuffer(self.mask, dtype=torch.uint8)
        for vector, size in self._table.dense_sizes.items():
            yield self.gradient[vector][:size]
        for param, area in self.rows.items():
            yield area[:1]
            entry, count = self._table.entries[param], abs(int(area[0]))
            yield area[1 : count + 1]
            yield self.gradient[entry.vector][entry.offset :][: count * entry.row]


class Slot(GradientSlot):
    """One worker's part of an optimizer's shared memory: its gradient, loss, hyper-parameters, position in the data."""

    def __init__(self, memory: Memory, worker: int, layout: Layout, spec: OptimizerSpec) -> None:
        super().__init__(memory, worker, layout, spec)
        count, whole = len(spec.table.entries), self._whole
        self.chosen = whole[layout.chosen :][:count]  # a byte for each parameter: 1 if the gradient norm includes it
        self._settings = whole[layout.settings :][: spec.settings_bytes]
        # The worker's own copy of the dense parameters; empty if all workers read the shared parameters.
        self.copy = carve_vectors(whole, layout.copy, spec.table.dense_sizes) if spec.parts else {}
        # Parameters that the script itself changed: ``edits`` between steps, ``edits_at_end`` at an epoch's end.
        self.edits, self.edits_at_end = (
            Edits(memory, layout.edits + place * layout.edits_bytes, self._words[word : word + 1], layout, spec)
            for place, word in ((2 * worker, _EDITS), (2 * worker + 1, _EDITS + 1))
        )

    def has_edits(self, number: int) -> bool:
        """True if the script itself changed parameters, as by ``clamp_``, before the worker's step ``number``."""
        return 0 < number == self._words[_EDITS]

    # --- the header of the gradient for step ``number``, the worker's last or second to last ---

    then = _integer(_THEN)  # the worker's request to continue, save a checkpoint or stop after the step
    # Encodes which servers apply the step (protocol/server_group.py). Only the value from the step's lowest-ranked
    # worker counts.
    server_group = _integer(_SERVER_GROUP)

    def steps(self, number: int) -> int:
        """Returns how many local optimizer steps the worker's gradient for step ``number`` combines."""
        return self._words[_header(number) + _STEPS] & (1 << _DOUBLINGS) - 1

    def doublings(self, number: int) -> int:
        """Returns how many times ``--adapt`` has doubled the number of local steps, as it applies after this step. Only
        the value from the step's lowest-ranked worker counts."""
        return self._words[_header(number) + _STEPS] >> _DOUBLINGS

    def withdraw(self, number: int) -> int:
        """Removes the worker's gradient from step ``number``, its last step. Returns the step of its previous gradient,
        or 0."""
        if self.pushed_in(number):
            self._words[_header(number) + _NUMBER] = 0
        steps = self._words[_POSITIONS], self._words[_POSITIONS + 3]
        return max((step for step in steps if step < number), default=0)

    def forget_after(self, number: int) -> None:
        """Forgets the worker's data positions for steps after ``number``, whose gradients were never applied. Otherwise
        their batches could later count as trained on."""
        for start in (_POSITIONS, _POSITIONS + 3):
            if self._words[start] > number:
                self._words[start] = 0

    def is_mirrored(self, number: int) -> bool:
        """True if this worker's host applies the step to its own replica of the parameters."""
        return self._words[_header(number) + _MIRRORED] % 2 == 1

    def loads(self, number: int) -> int:
        """Returns how many checkpoints were loaded into the shared memory before the worker sent this gradient."""
        return self._words[_header(number) + _MIRRORED] // 2

    def pushed_in(self, number: int) -> bool:
        return self._words[_header(number) + _NUMBER] == number

    def write_pushed_in(self, number: int) -> None:
        """Records that this worker contributed a gradient to step ``number``, the step of the checkpoint that the run
        resumes from."""
        self._words[_header(number) + _NUMBER] = number

    def loss(self, number: int) -> tuple[float, float]:
        """Returns (sum of loss x samples, number of samples) since the worker's previous gradient."""
        return self._floats[_header(number) + _LOSS], self._floats[_header(number) + _SAMPLES]

    def factor(self, number: int) -> float:
        """Returns the gradient clipping factor. The stored gradient is unclipped: readers multiply it by this
        factor."""
        return self._floats[_header(number) + _FACTOR] or 1.0

    def has_known_norm(self, number: int) -> bool:
        """True if the script has computed the gradient's norm, as ``clip_grad_norm_`` does."""
        return self._floats[_header(number) + _FACTOR] > 0

    def write_factor(self, number: int, factor: float | None) -> None:
        """Sets the factor of gradient clipping, which is above 0; None if the script did not compute the norm."""
        self._floats[_header(number) + _FACTOR] = factor or 0.0

    def lies_in(self, number: int) -> int | None:
        """Returns the worker that stores the average which includes this worker's gradient. Returns None if the
        gradient was not averaged on its host, and is in this worker's own slot."""
        worker = self._words[_header(number) + _AVERAGED_IN]
        return worker - 1 if worker else None

    def write_lies_in(self, number: int, worker: int | None) -> None:
        self._words[_header(number) + _AVERAGED_IN] = 0 if worker is None else worker + 1

    def write_header(
        self,
        number: int,
        weight: float,
        loss: tuple[float, float],
        then: int,
        steps: int = 1,
        place: tuple[int, int] = (0, 0),
        server_group: int = 0,
        factor: float | None = None,
        *,
        doublings: int = 0,
        mirrored: bool = False,
        loads: int = 0,
    ) -> None:
        """Writes the header of the gradient for step ``number``. ``weight``: the gradient's weight in the average."""
        words, header = self._words, _header(number)
        self.write_weight(number, weight)
        self._floats[header + _LOSS], self._floats[header + _SAMPLES] = loss
        words[header + _THEN], words[header + _SERVER_GROUP] = then, server_group
        words[header + _STEPS] = steps | doublings << _DOUBLINGS
        words[header + _AVERAGED_IN] = 0
        self.write_factor(number, factor)
        words[header + _MIRRORED] = 2 * loads + mirrored
        words[header + _NUMBER] = number
        # Keeps the worker's position in its data for the last two gradients. If the worker dies before the new gradient
        # is complete, the older position is still needed.
        start = _POSITIONS + (3 if words[_POSITIONS] > words[_POSITIONS + 3] else 0)
        words[start] = 0
        words[start + 1], words[start + 2] = place
        words[start] = number

    def place(self, number: int) -> tuple[int, int]:
        """Returns the worker's position in its data at step ``number``: (ID of the epoch, number of batches read)."""
        for start in (_POSITIONS, _POSITIONS + 3):
            if number and self._words[start] == number:
                return self._words[start + 1], self._words[start + 2]
        return (0, 0)

    # --- the worker's term of the last gradient norm, and the optimizer's encoded hyper-parameters ---

    @property
    def norm_term(self) -> float:
        return self._floats[_NORM]

    def write_norm(self, value: float) -> None:
        self._floats[_NORM] = value

    @property
    def settings_version(self) -> int:
        return self._words[_SETTINGS]

    @property
    def settings(self) -> bytes:
        return bytes(self._settings[: self._words[_SETTINGS + 1]])

    def write_settings(self, data: bytes) -> None:
        room = len(self._settings)
        assert len(data) <= room, f"settings of {len(data)} bytes in room for {room}"
        self._settings[: len(data)] = data
        self._words[_SETTINGS + 1] = len(data)
        self._words[_SETTINGS] += 1


class Edits:
    """Parameters that a worker's script has changed itself since the last step, as by ``parameter.clamp_(0, 1)``.
    ``mask`` has a byte for each parameter, 1 if it was changed. ``values`` are flat vectors with the new values."""

    def __init__(self, memory: Memory, start: int, words: memoryview[int], layout: Layout, spec: OptimizerSpec) -> None:
        """``words``: a view of the one shared integer in which ``publish`` stores the step's number."""
        self._words, self._table = words, spec.table
        self.mask = memoryview(memory)[start : start + len(spec.table.entries)]
        self.values = carve_vectors(memory, start + layout.edited, spec.table.dense_sizes)

    @property
    def number(self) -> int:
        """The number of the step that follows the script's in-place change of parameters; 0 if there was no change."""
        return self._words[0]

    def write(self, mask: bytes, parameters: Sequence[torch.Tensor]) -> None:
        self.mask[:] = mask
        with torch.no_grad():
            for index, value in self.read():
                value.copy_(parameters[index])

    def read(self) -> Iterator[tuple[int, torch.Tensor]]:
        """Yields the index and the new values of each changed parameter. The values are a view of shared memory."""
        for index, entry in enumerate(self._table.entries):
            if self.mask[index]:
                yield index, self._table.view(entry, self.values[entry.vector])

    def publish(self, number: int) -> None:
        """Tells other processes that the script has changed parameters before step ``number``."""
        self._words[0] = number


def carve_vectors(memory: Memory, start: int, sizes: dict[str, int]) -> dict[str, torch.Tensor]:
    """Returns flat tensors that are views of ``memory``, from byte ``start`` on. ``sizes``: the number of values of
    each, by name, as in ``FlatLayout.sizes``."""
    places = lay_out(sizes)
    return {key: tensor_view(memory, vector_dtype(key), start + places[key], size) for key, size in sizes.items()}


def tensor_view(memory: Memory, dtype: torch.dtype, offset: int, count: int) -> torch.Tensor:
    """Returns a tensor of ``count`` values, a view of ``memory`` from byte ``offset`` on."""
    if count == 0:
        return torch.zeros(0, dtype=dtype)
    return torch.frombuffer(memory, dtype=dtype, offset=offset, count=count)
