"""Defines a snapshot of a script's variables, and limits the time that snapshots take."""

from __future__ import annotations

import linecache
import sys
import time
import zlib
from collections.abc import Iterable
from functools import cache

import msgspec

from paceline.core.interpreter.stack_frames import VariableScope
from paceline.core.variables.variable_changes import VariableChange

_MAX_TIME_FRACTION = 0.008  # of the time; half of it may go to snapshots within epochs
_INITIAL_BUDGET_S = 0.25  # lets the first snapshots be taken


class EpochStart(msgspec.Struct, frozen=True, array_like=True):
    """What a restarted script needs in order to skip the epochs before a snapshot (``restart/epoch_skipping.py``)."""

    structure_checksum: int
    reduce_history_bytes: int  # size of the stored ``run.sum`` results when the snapshot's loop began
    num_collectives: int  # how many calls such as ``run.wrap`` and ``run.barrier`` the script had made by then


class FirstEpoch(msgspec.Struct, frozen=True, array_like=True):
    """Where a script stood when its first epoch over a loader began (``restart/own_checkpoints.py``)."""

    call_stack_checksum: int
    outer_loop_positions: list[int]


class SecondLoaderPosition(msgspec.Struct, frozen=True, array_like=True):
    """How far a script has read a loader beside its main one (``restart/second_loaders.py``)."""

    loader: int
    epoch: int  # seeds the shuffle of its open loop
    counted_epoch: int  # the run's count for its next shuffle, which begins anew with each epoch of the main loader
    num_batches: int | None  # None if no loop over it is open
    is_read_first: bool  # True if the script has a batch of it for the next step


class ReadAhead(msgspec.Struct, frozen=True, array_like=True):
    """See ``restart/read_ahead.py``."""

    num_batches: int  # how many the script has read at each step, for later steps
    first_call_site: int  # checksum of the lines at which it reads its first batch
    is_after_backward: bool  # True if it has a gradient for the next step when it reads a batch
    num_prefetched: int = 0  # how many of these the run leaves out of its position in the data
    hyperparameters: list[bytes] = []  # of each optimizer; the script may have set them for its next step


class StepPosition(msgspec.Struct, frozen=True, array_like=True):
    """Where a script without a wrapped loader has stepped (``restart/loaderless_loops.py``)."""

    number: int  # of the run's finished steps
    functions: int  # checksum of the names of the script's running functions
    lines: int  # checksum of their lines
    first_loop_positions: dict[str, list[list[int]]]  # at the script's first step
    is_of_checkpoint: bool  # True if a checkpoint has the schedulers of this moment


class SavedVariables(msgspec.Struct, frozen=True):
    # The loader, its finished epochs, and how many loops over it this epoch had before.
    loop_id: tuple[int, int, int] = msgspec.field(name="loop")
    num_batches: int = msgspec.field(name="batches")  # how many batches the script had got in this loop
    is_loop_finished: bool = msgspec.field(name="is_loop_over")
    changes: list[VariableChange]
    loop_positions: dict[str, list[list[int]]] = msgspec.field(name="positions")  # see ``loop_positions.py``
    # The states of the global random generators; empty for one that training has not used.
    rng_states: list[bytes] = msgspec.field(name="generators")
    source_checksum: int = msgspec.field(name="source")  # checksum of the script's code and arguments
    kept_names: list[str] = msgspec.field(name="kept")  # the names that the script had passed to ``run.keep``
    log_sizes: dict[str, int]
    training_start_s: float = msgspec.field(name="training_began_s")  # as ``time.time()``
    # Only in a run with one worker; see ``checkpoint/single_worker_state.py``.
    kept_state: dict[str, bytes] | None = None
    epoch_start: EpochStart | None = None  # only with ``--hosts``
    first_epoch: FirstEpoch | None = None  # of the loader; None in snapshots of earlier versions
    # Variable -> checksum of the tensors and arrays that it had when training began.
    initial_checksums: dict[str, int] = {}
    second_loaders: list[SecondLoaderPosition] = []
    read_ahead: ReadAhead | None = None
    step: StepPosition | None = None
    stepless_call_sites: list[int] = []  # of loops in training mode over a training loader that compute no gradient
    first_wrap: tuple[float, int] = (0.0, 0)  # the time of the first ``run.wrap``, and ``hash_script_and_args()``
    cached_loaders: list[int] = []  # those that the script reads through ``itertools.cycle``


class SnapshotTimeBudget:
    """Allows a snapshot only while all of them together have taken less than a fixed fraction of the time."""

    def __init__(self) -> None:
        self._start_s = time.monotonic()
        self._spent_s = 0.0
        self._next_due_s = 0.0
        self._last_snapshot_step = 0
        self._period_steps = 0
        self.is_unlimited = False  # True: a snapshot is always due

    @property
    def has_budget_left(self) -> bool:
        return self.is_unlimited or self._spent_s <= _INITIAL_BUDGET_S + _MAX_TIME_FRACTION * (
            time.monotonic() - self._start_s
        )

    @property
    def may_be_due(self) -> bool:
        """A quick test before ``is_due``."""
        return self.is_unlimited or time.monotonic() >= self._next_due_s

    def is_due(self, step: int) -> bool:
        """True if a snapshot within an epoch is due. That is at multiples of a power of two, so that workers who wait
        for each other pause in the same step."""
        self._period_steps = self._period_steps or 1 << max(step - self._last_snapshot_step - 1, 0).bit_length()
        return self.is_unlimited or step // self._period_steps > self._last_snapshot_step // self._period_steps

    def record_snapshot_cost(self, cost_s: float, step: int) -> None:
        self._spent_s += cost_s
        self._next_due_s = time.monotonic() + 2 * cost_s / _MAX_TIME_FRACTION
        self._last_snapshot_step = step
        self._period_steps = 0


def source_checksum(scopes: Iterable[VariableScope]) -> int:
    return zlib.crc32(ascii((source_file_checksums(scopes), sys.argv[1:])).encode())


def source_file_checksums(scopes: Iterable[VariableScope]) -> list[int]:
    files = {scope.frame.f_code.co_filename for scope in scopes if scope.frame is not None}
    return sorted(map(_file_checksum, files))


@cache
def _file_checksum(file: str) -> int:
    return zlib.crc32(ascii(linecache.getlines(file)).encode())
