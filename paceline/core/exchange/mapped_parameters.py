"""Makes a script's parameters a copy-on-write mapping of the shared ones, so that steps need not copy them back.

This is safe only while no other process writes to the shared parameters as the script runs: at ``--pace sync`` on one
machine, for a worker that takes part in every step. Before its first step, when it leaves, and before the process
forks, the parameters are *detached*: every page is a private copy.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Sequence
from weakref import WeakValueDictionary

import torch
from torch import nn
from torch.autograd.graph import increment_version

from paceline.core.exchange import data_access
from paceline.core.memory.worker_slot import tensor_view
from paceline.core.params.flat_layout import DTYPES, FlatLayout, memcmp
from paceline.system import copy_on_write
from paceline.system.copy_on_write import PrivatePages, Span
from paceline.system.segment import Memory, address


class MappedParameters:
    """Moves ``parameters`` into ``pages``, a copy-on-write mapping of the shared memory ``shared``.

    Skips parameters that share their storage with another tensor, which would be left behind in the old storage. Call
    ``pull`` next.
    """

    def __init__(
        self, pages: PrivatePages, shared: Memory, table: FlatLayout, parameters: Sequence[nn.Parameter]
    ) -> None:
        self._pages, self._parameters = pages, parameters
        self._own, self._shared = address(pages.memory), address(shared)
        self._spans: dict[int, Span] = {}  # index of a mapped parameter -> its bytes in the mapping
        # Indices of the parameters that the script has modified; None if they must be compared again.
        self._edited: list[int] | None = None
        starts = table.offsets_bytes()
        for index, (entry, parameter) in enumerate(zip(table.entries, parameters, strict=True)):
            if entry.size and _is_alone_in_memory(parameter):
                dtype = DTYPES[entry.dtype]
                start = starts[entry.vector] + entry.offset * dtype.itemsize
                values = tensor_view(pages.memory, dtype, start, entry.size)
                data_access.replace(parameter, values.as_strided(entry.shape, entry.stride))
                self._spans[index] = start, start + entry.size * dtype.itemsize
        self.detach()
        _of_process[id(self)] = self

    def __contains__(self, index: int) -> bool:
        return index in self._spans

    def find_moved(self) -> list[int]:
        """Returns the indices of parameters whose storage the script has replaced, and stops tracking them."""
        own, parameters = self._own, self._parameters
        moved = [index for index, span in self._spans.items() if parameters[index].data_ptr() != own + span[0]]
        for index in moved:
            del self._spans[index]
        return moved

    def find_edits(self) -> list[int]:
        """Returns the indices of mapped parameters that differ from the shared ones. Compares only written pages."""
        written = self._pages.written()
        spans = self._spans.items() if written else ()
        self._edited = [index for index, span in spans if self._differs(span, written)]
        return self._edited

    def _differs(self, span: Span, written: Sequence[Span]) -> bool:
        common = ((max(span[0], start), min(span[1], stop)) for start, stop in written)
        return any(
            start < stop and memcmp()(self._own + start, self._shared + start, stop - start) for start, stop in common
        )

    def pull(self, *, has_stepped: bool) -> None:
        """Resets all privately copied pages to the values of the shared parameters.

        If this worker has just taken part in a step (``has_stepped``), drops the private copies, so that the pages show
        the shared memory again. Parameters that the script has modified keep their copies: the script will probably
        modify them again, and a page fault takes several times as long as a copy.
        """
        if has_stepped and self._edited is not None and (written := self._pages.written()):
            self._pages.drop(
                self._pages.without(written, (self._spans[index] for index in self._edited if index in self))
            )
        self._edited = None
        for start, stop in self._pages.written():
            ctypes.memmove(self._own + start, self._shared + start, stop - start)
        # Bump ``_version`` as an in-place optimizer step would, so that autograd notices the change.
        increment_version([self._parameters[index] for index in self._spans])

    def detach(self) -> None:
        self._pages.detach()


def can_map() -> bool:
    """True if the kernel and PyTorch support mapped parameters. PyTorch 2.6 cannot count a storage's users."""
    return hasattr(torch._C, "_storage_Use_Count") and copy_on_write.are_possible()


def _is_alone_in_memory(parameter: nn.Parameter) -> bool:
    if type(parameter) is not nn.Parameter or not parameter.is_cpu:
        return False
    storage = parameter.untyped_storage()
    users: int = torch._C._storage_Use_Count(storage._cdata)
    is_whole = storage.nbytes() == parameter.numel() * parameter.element_size()
    # A storage that cannot be resized belongs to a file or to numpy. The use count is 2 if only the parameter and the
    # variable ``storage`` refer to it.
    return users == 2 and is_whole and (storage.resizable() or _is_mapped(parameter)) and not storage.is_shared()


def _is_mapped(parameter: nn.Parameter) -> bool:
    return any(0 <= parameter.data_ptr() - one._own < len(one._pages.memory) for one in _living())


_of_process = WeakValueDictionary[int, MappedParameters]()


def _living() -> list[MappedParameters]:
    """Returns this process's live mappings. Takes a snapshot, since another thread may add one meanwhile."""
    return [one for reference in _of_process.valuerefs() if (one := reference()) is not None]


def _detach_all() -> None:
    """Makes all mapped parameters private copies before a fork, so that later steps do not change the child's."""
    for one in _living():
        one.detach()


if hasattr(os, "register_at_fork"):  # not available on Windows
    os.register_at_fork(before=_detach_all)
