"""Averages buffers, such as batch norm's running statistics, over all workers at the end of every epoch.

Floating-point buffers get their mean, weighted by samples; integer buffers get their maximum. So batch norm's
statistics are not bitwise those of one process. Buffers that a model writes part by part, such as a queue of keys, are
copied from one worker (``partial_buffer_updates.py``).
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import nn

from paceline.core.exchange.partial_buffer_updates import MARKS, PartlyWritten, is_statistic, taken_from_one
from paceline.core.memory.worker_slot import carve_vectors
from paceline.core.params.flat_layout import FlatLayout, same_bits
from paceline.system.segment import Memory, page_up

_COPIES = 2  # space for two epochs: a fast worker writes the next epoch's buffers while others read the current ones


def size_bytes(table: FlatLayout, workers: int) -> int:
    return page_up(workers * _COPIES * 8) + workers * _COPIES * page_up(max(table.offsets_bytes()[""], 1))


def by_place(table: FlatLayout, workers: int) -> tuple[tuple[int, int, int], ...]:
    """Returns where the buffers are in shared memory: (start, bytes for each worker, number of workers)."""
    return ((page_up(workers * _COPIES * 8), _COPIES * page_up(max(table.offsets_bytes()[""], 1)), workers),)


class ModelBuffers(Sequence[tuple[str, torch.Tensor]]):
    """The buffers of ``model``, looked up by name at each access.

    A script may assign a new tensor to a buffer (``self.mean = 0.9 * self.mean + ...``). If ``alike`` is True, such a
    tensor is ignored when its shape or dtype differs from the original's.
    """

    def __init__(self, model: nn.Module, buffers: Sequence[tuple[str, torch.Tensor]], *, alike: bool = False) -> None:
        self._model, self._before, self._alike = model, list(buffers), alike

    def __len__(self) -> int:
        return len(self._before)

    def __getitem__(self, place: int) -> tuple[str, torch.Tensor]:  # type: ignore[override]  # nobody slices them
        name, before = self._before[place]
        now = getattr(*self._place_of(name), None)
        if not isinstance(now, torch.Tensor):
            return name, before
        fits = not self._alike or (now.shape, now.dtype) == (before.shape, before.dtype)
        return name, now if fits else before

    def set(self, place: int, value: torch.Tensor) -> None:
        """Copies ``value`` into the buffer, or assigns a new tensor if the shapes differ."""
        name, buffer = self[place]
        if buffer.shape == value.shape:
            with torch.no_grad():
                buffer.copy_(value)
        else:
            setattr(*self._place_of(name), value.to(buffer))

    def _place_of(self, name: str) -> tuple[nn.Module, str]:
        module, _, key = name.rpartition(".")
        return self._model.get_submodule(module), key


class AlikeBuffers(ModelBuffers):
    """A model's buffers, followed by one extra tensor: a mask with a byte for each buffer.

    A 1 in the mask means that the buffer must be copied from one worker instead of averaged over all workers.
    """

    def __init__(self, model: nn.Module, buffers: Sequence[tuple[str, torch.Tensor]]) -> None:
        super().__init__(model, buffers, alike=True)
        self._marks = torch.zeros(len(buffers), dtype=torch.uint8)
        self._looks = {
            place: PartlyWritten()
            for place, (name, buffer) in enumerate(buffers)
            if buffer.is_floating_point() and not is_statistic(self._place_of(name)[0])
        }

    def __len__(self) -> int:
        return super().__len__() + 1

    def __getitem__(self, place: int) -> tuple[str, torch.Tensor]:  # type: ignore[override]
        return (MARKS, self._marks) if place == len(self._marks) else super().__getitem__(place)

    def look(self) -> None:
        """Detects buffers of which a step overwrites only some values, such as a queue. Called after each step."""
        for place, look in list(self._looks.items()):
            if look.look(self[place][1]):
                self._marks[place] = 1
            if look.is_known:
                del self._looks[place]


class Buffers:
    """Averages the buffers ``named`` over all workers, through shared ``memory`` with the layout of ``table``."""

    def __init__(
        self, memory: Memory, table: FlatLayout, named: Sequence[tuple[str, torch.Tensor]], rank: int, workers: int
    ) -> None:
        self._named, self._rank, self._workers = named, rank, workers
        self._weights = memoryview(memory)[: workers * _COPIES * 8].cast("d")
        first, each = page_up(workers * _COPIES * 8), page_up(max(table.offsets_bytes()[""], 1))
        self._views = []
        for place in range(workers * _COPIES):
            vectors = carve_vectors(memory, first + place * each, table.sizes)
            self._views.append([table.view(entry, vectors[entry.dtype]) for entry in table.entries])

    def publish_buffers(self, number: int, weight: float, member: int | None = None) -> None:
        """Copies this worker's buffers to shared memory after epoch or step ``number``.

        ``weight`` says how much they count in the average. ``member`` is the rank to store them under (default: this
        one).
        """
        place = self._place(number, self._rank if member is None else member)
        with torch.no_grad():
            for view, (_, tensor) in zip(self._views[place], self._named, strict=True):
                view.copy_(tensor)
        # Written last, so that half-copied buffers are not averaged if this process is killed.
        self._weights[place] = weight

    def equal(self, number: int, member: int) -> bool:
        """True if this worker's buffers are bitwise equal to those published for ``member`` after step ``number``."""
        views = self._views[self._place(number, member)]
        return all(same_bits(view, tensor.cpu()) for view, (_, tensor) in zip(views, self._named, strict=True))

    def forget(self) -> None:
        """Discards the buffers that an earlier process with this rank has stored, so that they are not averaged."""
        for number in range(_COPIES):
            self._weights[self._place(number, self._rank)] = 0.0

    def average(self, number: int, members: Sequence[int]) -> None:
        """Sets this worker's buffers to the average over ``members``. Each must have called ``publish_buffers``."""
        places = [self._place(number, member) for member in members]
        places = [place for place in places if self._weights[place] > 0]
        total = sum(self._weights[place] for place in places)
        if not places:
            return
        from_one = self._taken_from_one(places)
        with torch.no_grad():
            for index, (_, tensor) in enumerate(self._named):
                given = [self._views[place][index] for place in places]
                if index in from_one or all(same_bits(given[0], one) for one in given[1:]):
                    tensor.copy_(given[0])  # a buffer that is equal on all workers, or a queue, is not averaged
                elif tensor.is_floating_point() or tensor.is_complex():
                    wide = torch.zeros_like(given[0], dtype=torch.promote_types(tensor.dtype, torch.float32))
                    for place, one in zip(places, given, strict=True):
                        wide.add_(one, alpha=self._weights[place] / total)
                    tensor.copy_(wide)
                else:
                    most = given[0].clone()
                    for one in given[1:]:
                        torch.maximum(most, one, out=most)
                    tensor.copy_(most)

    def _taken_from_one(self, places: Sequence[int]) -> set[int]:
        *names, last = [name for name, _ in self._named]
        if last != MARKS:
            return set()
        marks = torch.stack([self._views[place][-1] for place in places]).amax(0)
        return taken_from_one(names, marks.tolist())

    def _place(self, number: int, worker: int) -> int:
        return worker * _COPIES + number % _COPIES
