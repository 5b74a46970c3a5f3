"""Copies a worker's gradients to shared memory, and the newest parameters from there to the script's tensors.

The parameters are the script's own, as under DDP: ordinary tensors, or a private mapping that needs no copy
(``mapped_parameters.py``). The script may write to them between two steps (a clamp, a mask, its own weight decay).
Before the next step, the worker compares them with the shared values, and sends changed ones with the gradient.

Tables with sparse gradients stay in shared memory: a worker reads rows while other workers write rows (Hogwild, Recht
et al. 2011). So the cost of a step does not grow with the table.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from copy import copy
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn, optim

from paceline.core.exchange import data_access
from paceline.core.exchange.mapped_parameters import MappedParameters
from paceline.core.exchange.norms import dense, is_finite, norm_of, norms_of, rows_of
from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.memory.worker_slot import Edits, GradientSlot
from paceline.core.params import compiled, optimizers, sparse_gradients
from paceline.core.params.flat_layout import FlatLayout, same_bits, vector_dtype
from paceline.core.params.gradient_writer import VECTOR, GradientWriter
from paceline.errors import ConfigError
from paceline.system.copy_on_write import PrivatePages

_COMPARED = 2**19  # values to compare at a time; few enough that torch reuses the memory of the temporary result


@dataclass
class PrivateGradient:
    """Private memory for one gradient, with the same layout as a worker's gradient buffer in shared memory."""

    gradient: dict[str, torch.Tensor]
    rows: dict[int, torch.Tensor]

    @staticmethod
    def of(table: FlatLayout) -> PrivateGradient:
        entries = enumerate(table.entries)
        return PrivateGradient(
            {vector: torch.zeros(size, dtype=vector_dtype(vector)) for vector, size in table.sizes.items()},
            {param: torch.zeros(entry.rows + 1, dtype=torch.int64) for param, entry in entries if entry.row},
        )


class Replica:
    """This worker's copy of the ``parameters`` that ``optimizer`` trains.

    ``views``: no script uses these parameters, so they may be views of shared memory. ``apart``: private memory for the
    gradients, instead of the worker's slot in shared memory. ``travels``: gradients are sent to another host.
    ``before_rewriting``: called before ``write_gradients`` replaces a gradient that ``write_early`` has copied.
    """

    def __init__(
        self,
        optimizer: optim.Optimizer,
        parameters: list[nn.Parameter],
        spec: OptimizerSpec,
        memory: OptimizerMemory,
        rank: int,
        *,
        views: bool,
        apart: PrivateGradient | None = None,
        travels: bool = False,
        before_rewriting: Callable[[], None] = lambda: None,
    ) -> None:
        self._optimizer, self._memory, self._rank = optimizer, memory, rank
        self.names = [entry.name for entry in spec.table.entries]
        self.parameters = parameters
        # Names of the server-side embedding tables whose gradient is NaN or infinite.
        self.not_finite_tables: list[str] = []
        self.slot = memory.slots[rank]
        entries, view = spec.table.entries, spec.table.view
        self._note_devices()
        may_lie_there = [views or entry.row > 0 for entry in entries]
        self._adopts = [may and kind.type == "cpu" for may, kind in zip(may_lie_there, self._kinds, strict=True)]
        self._table = spec.table
        self.mapped: MappedParameters | None = None
        # Native code that copies gradients and skips blocks of zeros; None: torch copies them.
        self._writer: GradientWriter | None = None
        self.slot.is_zero.zero_()  # clears "this block is all zeros" flags that a dead worker may have left
        self._write_to(self.slot if apart is None else apart, self.slot.mask)
        self._vectors = sorted({entry.vector for entry in entries if not entry.row})
        self._raw = {i for i in self._by_rows if optimizers.adds_rows(optimizer, self.parameters[i].dtype)}
        self._travels = travels
        self._shapes = [p.shape for p in self.parameters]
        self.shared = [view(entry, memory.params[entry.vector]) for entry in entries]
        home = memory.params | self.slot.copy
        self._home = [view(entry, home[entry.vector]) for entry in entries]
        self._own = [index for index, adopts in enumerate(self._adopts) if not adopts]
        # True if some of the script's parameters are views of shared memory. Changes to these cannot be detected.
        self.has_aliases = any(self._adopts)
        self._copied = [0] * len(entries)  # ``_version`` of each parameter when it was last copied
        self._uses = 0  # number of ``.data`` accesses by the script when the parameters were last copied
        self._places: list[tuple[nn.Parameter, int]] = []
        self._settings: optimizers.Settings | None = None
        # Number of the optimizer's ``param_groups`` at ``run.wrap``; hyper-parameters of later groups are not shared.
        self._groups = len(optimizer.param_groups)
        # In the proxy of a remote worker: the parameter values that its script has loaded. They are kept apart from
        # ``parameters``, which are views of shared memory and may hold newer values from other workers.
        self.received: Sequence[torch.Tensor] | None = None
        self._mask = b""  # a byte per parameter: 1 if its gradient is in shared memory; empty before the first write
        self._all = bytes([1]) * len(entries)
        self.early: set[int] = set()  # indices of parameters whose gradients ``write_early`` has copied
        self.written: set[int] = set()  # indices of parameters whose gradients ``write_gradients`` has copied
        self._before_rewriting = before_rewriting

    def _write_to(self, brought: GradientSlot | PrivateGradient, mask: memoryview[int]) -> None:
        entries = self._table.entries
        self.brought, self.gradient, self._shared_mask = brought, brought.gradient, mask
        gradients = [self._table.view(entry, self.gradient[entry.vector]) for entry in entries]
        self._dense = {i: gradients[i] for i, entry in enumerate(entries) if not entry.row}
        self._by_rows = {i: gradients[i].view(-1) for i, entry in enumerate(entries) if entry.row}

    def skip_zeros(self, slot: GradientSlot) -> None:
        """Makes gradient copies to ``slot`` skip all-zero blocks.

        Only ``write_gradients`` may write there afterwards.
        """
        if compiled.native is not None and VECTOR in slot.gradient:
            self._writer, self._is_zero = GradientWriter(self._table, slot.gradient[VECTOR], slot.is_zero), slot.is_zero

    def writer_to(self, slot: GradientSlot) -> Callable[[], bool]:
        """Returns a function that copies the gradients to ``slot``, a shared buffer that other workers also use."""
        twin = copy(self)
        twin._write_to(slot, slot.mask)
        twin.skip_zeros(slot)

        def write() -> bool:
            twin._mask = b""
            return twin.write_gradients()

        return write

    def _note_devices(self) -> None:
        self._kinds = [p.device for p in self.parameters]
        self._on_device = sorted({kind for kind in self._kinds if kind.type != "cpu"}, key=str)

    def moved(self) -> None:
        """Call it if parameters have been moved to other GPUs. Moves their state in the script's optimizer, too."""
        for parameter, before in zip(self.parameters, self._kinds, strict=True):
            state = self._optimizer.state.get(parameter, {})
            for key, value in state.items():
                if isinstance(value, torch.Tensor) and value.device == before:
                    state[key] = value.to(parameter.device)
        self._note_devices()

    @property
    def loaded(self) -> Sequence[torch.Tensor]:
        """The parameters with the values that the script has loaded."""
        return self.parameters if self.received is None else self.received

    def publish_parameters(self) -> None:
        with torch.no_grad():
            for view, parameter in zip(self.shared, self.loaded, strict=True):
                if view.data_ptr() != parameter.data_ptr():
                    view.copy_(parameter)

    def publish_state(self, optimizer: optim.Optimizer) -> None:
        state = self._memory.state
        with torch.no_grad():
            own = [{key: _kept(value) for key, value in optimizer.state.get(p, {}).items()} for p in self.parameters]
            state.clear()
            for index, values in enumerate(own):
                if values:
                    state.fill(index, values)

    def adopt(self, pages: PrivatePages | None = None) -> None:
        """Points the script's parameters at the shared ones, or copies the shared values into them.

        Tables with sparse gradients become views of shared memory; so do all parameters if the constructor got
        ``views``. If ``pages``, a copy-on-write mapping of the shared parameters, is given, parameters move into it.
        """
        if pages is not None:
            self.mapped = MappedParameters(pages, self._memory.parameter_bytes(), self._table, self.parameters)
            self._own = [index for index in self._own if index not in self.mapped]
        if self._on_device and self._on_device[0].type == "cuda":
            # Pin only after the memory is filled: pinned pages cannot become huge pages.
            self._memory.pin(self._rank, self._on_device[0])
        for home, parameter, adopts in zip(self._home, self.parameters, self._adopts, strict=True):
            if adopts:
                data_access.replace(parameter, home)
                self._places.append((parameter, home.data_ptr()))
        data_access.watch()
        self.pull()

    def pull(self, *, has_stepped: bool = False) -> None:
        """Copies the newest shared parameters to the script's. ``has_stepped``: this worker has just taken a step."""
        if self.mapped is not None:
            self._own += self.mapped.find_moved()
            self.mapped.pull(has_stepped=has_stepped)
        if self._own:
            with torch.no_grad():
                own: list[torch.Tensor] = [self.parameters[index] for index in self._own]
                torch._foreach_copy_(own, [self._home[index] for index in self._own], non_blocking=True)
            for index in self._own:
                self._copied[index] = self.parameters[index]._version
            self._uses = data_access.uses()

    def find_edits(self) -> bytes:
        """Returns a byte for each parameter: 1 if the script has changed it since the last copy; b"" if none."""
        edited: set[int] = set()
        if self.mapped is not None:
            self._own += self.mapped.find_moved()
            edited.update(self.mapped.find_edits())
        edited.update(index for index in self._own if self._is_edited(index))
        return bytes(index in edited for index in range(len(self.parameters))) if edited else b""

    def write_edits(self, edits: Edits, number: int) -> bool:
        """Stores the parameters that the script has modified, to be applied together with gradient ``number``.

        Returns False if the script has modified none.
        """
        mask = self.find_edits()
        if mask:
            edits.write(mask, self.parameters)
            edits.publish(number)
        return bool(mask)

    def fingerprint(self) -> list[float]:
        """Returns the norm of each parameter, to notice changes."""
        with torch.no_grad():
            return norms_of(self.parameters, 2.0).cpu().tolist()

    def take_edits(self, edits: Edits) -> None:
        """Overwrites this worker's parameters with those that another worker's script has changed."""
        with torch.no_grad():
            for index, value in edits.read():
                self.parameters[index].copy_(value)

    def _is_edited(self, index: int) -> bool:
        parameter, home = self.parameters[index], self._home[index]
        may_be = parameter._version != self._copied[index]
        if parameter.device.type == "cpu":  # the script may write through a ``.data`` tensor that it got earlier
            return (may_be or data_access.uses() > 0) and not same_bits(parameter, home)
        return (may_be or data_access.uses() > self._uses) and not torch.equal(parameter.detach().cpu(), home)

    def show_state(self) -> None:
        """Copies the shared optimizer state to the user's optimizer, for ``optimizer.state_dict()``. Leaves out
        parameters that the script has removed from the optimizer."""
        trained = optimizers.parameters_in(self._optimizer)
        for index, (parameter, adopts) in enumerate(zip(self.parameters, self._adopts, strict=True)):
            state = self._memory.state.view(index) if parameter in trained else {}
            if state and not adopts:
                state = {k: v.clone() if isinstance(v, torch.Tensor) else v for k, v in state.items()}
            if state:
                self._optimizer.state[parameter] = state

    def check_unchanged(self) -> None:
        """Raises ConfigError if the script has moved, converted or replaced parameters since ``run.wrap``."""
        for parameter, home, kind in zip(self.parameters, self._home, self._kinds, strict=True):
            if parameter.dtype is not home.dtype or parameter.device != kind:
                raise ConfigError(
                    f"parameter {self._name(parameter)} was changed after run.wrap: from {home.dtype} on {kind} to "
                    f"{parameter.dtype} on {parameter.device}",
                    fix="call model.to(...), model.half() or model.bfloat16() before run.wrap",
                )
        for parameter, place in self._places:
            if parameter.data_ptr() != place:
                raise ConfigError(
                    f"the tensor of parameter {self._name(parameter)} was replaced after run.wrap",
                    why="workers keep parameters with sparse gradients in shared memory",
                    fix="copy the new values into it: parameter.data.copy_(new)",
                )

    def _name(self, parameter: nn.Parameter) -> str:
        return next(name for name, known in zip(self.names, self.parameters, strict=True) if known is parameter)

    def write_gradients(self) -> bool:
        """Copies the gradients to shared memory, and records which parameters have one. True if all are finite.

        Skips gradients that are there already. Raises ConfigError, before it writes, if a gradient does not fit its
        parameter.
        """
        gradients = self._given()
        with torch.no_grad():
            there = [
                sparse_gradients.write(
                    self.brought.rows[param],
                    values,
                    gradients[param],
                    raw=param in self._raw,
                    travels=self._travels,
                )
                for param, values in self._by_rows.items()
            ]
            params, vectors, are_finite = list(self._dense), self._vectors, True
            if self._writer is not None:
                if (answer := self._writer.write(gradients)) is None:
                    self._is_zero.zero_()
                else:
                    params = [param for param in params if self._table.entries[param].vector != VECTOR]
                    vectors, are_finite = [vector for vector in vectors if vector != VECTOR], answer
            self._copy({param: dense(gradients[param]) for param in params})
            self.write_mask(bytes(gradient is not None for gradient in gradients))
            self.wait_for_device()
            there += [self.gradient[key] for key in vectors]
            return are_finite and not self.not_finite_tables and all(is_finite(values) for values in there)

    def _copy(self, given: dict[int, torch.Tensor | None]) -> None:
        others = {param: value for param, value in given.items() if not self._is_there(param, value)}
        self.written = set(others)
        if not self.early.isdisjoint(self.written):
            self._before_rewriting()
        copied = {param: gradient for param, gradient in others.items() if gradient is not None}
        if copied:
            torch._foreach_copy_([self._dense[param] for param in copied], list(copied.values()), non_blocking=True)
        for param in others.keys() - copied.keys():
            self._dense[param].zero_()

    def write_early(self, params: Iterable[int]) -> None:
        """Copies dense gradients to shared memory before the step. The step copies again those that change later."""
        given = {param: dense(self.parameters[param].grad) for param in params}
        fitting = {p: g for p, g in given.items() if g is not None and g.shape == self._shapes[p]}
        if fitting:
            with torch.no_grad():
                torch._foreach_copy_([self._dense[param] for param in fitting], list(fitting.values()))
            self.early.update(fitting)

    def _is_there(self, param: int, gradient: torch.Tensor | None) -> bool:
        # Before the first write, shared memory may still hold a dead worker's gradient, so it must be zeroed.
        if gradient is None:
            return bool(self._mask) and not (self._mask[param] or param in self.early)
        view = self._dense[param]
        return gradient.data_ptr() == view.data_ptr() or (param in self.early and same_bits(view, gradient))

    def has_written(self, factor: torch.Tensor | None) -> bool:
        """True if each gradient is bitwise equal to its copy in shared memory, times ``factor`` if given.

        Always False for gradients on a GPU and for sparse gradients.
        """
        factor = torch.ones(()) if factor is None else factor
        gradients = [dense(parameter.grad) for parameter in self.parameters]
        if bytes(gradient is not None for gradient in gradients) != self._mask or self._by_rows:
            return False
        is_one, given = float(factor) == 1.0, [(g, self._dense[i]) for i, g in enumerate(gradients) if g is not None]
        with torch.no_grad():
            return all(
                gradient.shape == view.shape
                and gradient.device.type == "cpu"
                and (same_bits(gradient, view) if is_one else _is_times(gradient, view, factor))
                for gradient, view in given
            )

    def has_finite_gradients(self) -> bool:
        given = [rows_of(gradient) for gradient in self._given() if gradient is not None]
        if self._on_device:
            return math.isfinite(norm_of(given, math.inf))  # waits for the device only once
        return all(map(is_finite, given))

    def _given(self) -> list[torch.Tensor | None]:
        """Returns each parameter's gradient. Raises ConfigError for a gradient that does not fit its parameter."""
        gradients = [parameter.grad for parameter in self.parameters]
        for place, gradient in enumerate(gradients):
            if gradient is not None and (gradient.shape != self._shapes[place] or gradient.is_sparse):
                sparse_gradients.check(gradient, self._shapes[place], f"the gradient of {self.names[place]}")
        return gradients

    def not_finite(self) -> str:
        """Names the parameters with NaN or infinite gradients, for a message. Returns "" if all are finite."""
        given = [(name, p.grad) for name, p in zip(self.names, self.parameters, strict=True) if p.grad is not None]
        bad = self.not_finite_tables or [name for name, gradient in given if not is_finite(rows_of(gradient))]
        if not bad:
            return ""
        return f" in {bad[0]}" + (f" and {len(bad) - 1} more parameters" if len(bad) > 1 else "")

    def add_gradients(self, *, first: bool) -> None:
        """Adds a local step's gradients to their running sum in shared memory. ``first``: starts a new sum."""
        if first:
            self.write_gradients()
            return
        assert not self._by_rows, "sums of local steps are dense"
        gradients = [dense(parameter.grad) for parameter in self.parameters]
        with torch.no_grad():
            for view, gradient in zip(self._dense.values(), self._on_cpu(gradients), strict=True):
                if gradient is not None:
                    view.add_(gradient)
        self.write_mask(bytes(h or g is not None for h, g in zip(self._mask, gradients, strict=True)))

    def write_difference(self) -> None:
        """Writes the outer gradient of DiLoCo (Douillard et al. 2023): the shared parameters minus this worker's."""
        with torch.no_grad():
            for view, own in zip(self._dense.values(), self.parameters, strict=True):
                if not own.is_cpu:
                    # Copy straight into pinned shared memory; a temporary would pin more.
                    view.copy_(own, non_blocking=True)
            self.wait_for_device()
            for view, shared, own in zip(self._dense.values(), self.shared, self.parameters, strict=True):
                torch.sub(shared, own if own.is_cpu else view, out=view)
        self.write_mask(self._all)

    def write_settings(self, optimizer: optim.Optimizer) -> None:
        """Writes the optimizer's hyper-parameters to shared memory if they have changed, as by a scheduler."""
        if self._settings is None or self._settings.optimizer is not optimizer:
            self._settings = optimizers.Settings(optimizer)
        settings = self._settings.changed()
        if settings is None:
            return
        # Drop the options ``fused`` and ``foreach``: the choice of kernels cannot change during training.
        kept = [{k: v for k, v in group.items() if k not in ("fused", "foreach")} for group in settings]
        self.slot.write_settings(optimizers.encode(kept[: self._groups]))

    def write_mask(self, mask: bytes) -> None:
        if mask != self._mask:
            self._mask = mask
            self._shared_mask[:] = mask

    def _on_cpu(self, tensors: Sequence[torch.Tensor | None]) -> list[Any]:
        copies = [None if tensor is None else tensor.to("cpu", non_blocking=True) for tensor in tensors]
        self.wait_for_device()
        return copies

    def wait_for_device(self) -> None:
        """Waits until queued copies to and from the GPU are done. Only then may other workers read the gradient."""
        for device in self._on_device:
            if device.type == "cuda":
                torch.cuda.current_stream(device).synchronize()
            else:
                torch.accelerator.synchronize(device)


def _kept(value: object) -> object:
    """Returns ``value``, an item of optimizer state, in a form that stays intact if shared memory is overwritten.

    Clones a CPU tensor, which may be a view of shared memory. Does not clone GPU tensors, which could exhaust the GPU.
    """
    if not isinstance(value, torch.Tensor):
        return value
    return dense(value.detach().clone() if value.device.type == "cpu" else value.detach())


def _is_times(gradient: torch.Tensor, values: torch.Tensor, factor: torch.Tensor) -> bool:
    """True if ``gradient`` equals ``values * factor`` to the bit."""
    if not (gradient.is_contiguous() and values.is_contiguous()):
        return same_bits(gradient, values * factor)
    pieces = zip(gradient.view(-1).split(_COMPARED), values.view(-1).split(_COMPARED), strict=True)
    return all(same_bits(mine, part * factor) for mine, part in pieces)
