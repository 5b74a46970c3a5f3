"""Gives a replacement worker the numbers that its predecessor had in ``run.keep``, on any host.

Like other variables, they come from the last snapshot and the replay of the batches since. A worker also records them
after each step, so only a step that it did not survive is computed again. Without a snapshot, that step is missing.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from paceline.core.checkpoint.kept_values import KeptValues, NumbersByName
from paceline.core.memory.worker_records import MAX_RECORD_BYTES
from paceline.core.restart.stored_variables import REPLACED, VariableSnapshotCalls
from paceline.errors import format_names, format_warning

_NO_RECORD_REASON = "the crashed worker has left no record of them, so they may be another worker's"
_NO_SNAPSHOT_REASON = "the last step may be missing, since there is no snapshot of the variables to replay it from"
_REPLAYED_REASON = "the last batches before the interruption were computed again, with newer weights or other data"


class NumbersRecord(msgspec.Struct, array_like=True, frozen=True):
    loader: int
    epoch: int
    num_batches: int  # that the script had received in its loop; 0 if a replay must not load this record
    numbers: NumbersByName


class KeptNumbers:
    """Follows the script's training loops. ``are_shared``: True with ``--batches-per-step``, where a replacement leaves
    out the steps that the others have taken, so their numbers are newer than its record."""

    def __init__(
        self, values: KeptValues, calls: VariableSnapshotCalls, warn: Callable[[str], None], *, are_shared: bool
    ) -> None:
        self._values = values
        self._calls = calls
        self._warn = warn
        self._are_shared = are_shared
        self._loaders_before_first_batch = set[int]()
        self._is_behind = calls.restart_reason == REPLACED  # until the first real batch
        stored = calls.load_kept_numbers() if self._is_behind else None
        self._has_initial_numbers = stored == b""
        self._before_join: NumbersByName = {}
        self._record = msgspec.msgpack.decode(stored, type=NumbersRecord) if stored else None
        self._is_before_record = self._record is not None
        self._restored: NumbersByName = {}  # without the changes by dummy or replayed batches
        self._reason = _NO_RECORD_REASON  # why the numbers in ``_uncertain_names`` may be wrong
        self._uncertain_names: list[str] = []

    def record(self, loader: int, epoch: int, num_batches: int) -> None:
        """Call it when all batches that the script has received count as trained on."""
        if not self._is_behind and (numbers := self._values.read_numbers()):
            self._record = NumbersRecord(loader, epoch, 0 if self._are_shared else num_batches, numbers)
            if len(encoded := msgspec.msgpack.encode(self._record)) > MAX_RECORD_BYTES:
                encoded = msgspec.msgpack.encode(NumbersRecord(loader, epoch, 0, {}))
            self._calls.save_kept_numbers(encoded)

    def _is_training_loader(self, loader: int) -> bool:
        return self._record is None or self._record.loader == loader

    def before_loop(self) -> None:
        """Called before the worker may join the run, and so copy another worker's state."""
        if self._is_behind and not self._values.own_names:
            self._before_join = self._values.read_numbers()
            self._uncertain_names = [*self._before_join]
            if self._has_initial_numbers:
                self.begin_from_scratch()

    def begin_from_scratch(self) -> None:
        """Keeps the script's own numbers, since this rank has never trained."""
        if self._record is None and not (self._are_shared or self._values.own_names):
            self.load_snapshot(self._before_join)

    def begin_loop(self, loader: int, *, is_real: bool) -> None:
        self._loaders_before_first_batch.add(loader)
        record = self._record if self._is_before_record else None
        if record is not None and (
            is_real or (loader == record.loader and self._calls.current_epoch(loader) >= record.epoch)
        ):
            self._is_before_record = False
            self._load(record.numbers, are_own=not self._are_shared)
            self._reason = _NO_SNAPSHOT_REASON if record.numbers else _NO_RECORD_REASON
        elif self._values.own_names and self._is_training_loader(loader):
            self._restored = self._values.read_numbers()

    def load_snapshot(self, numbers: NumbersByName) -> None:
        if self._is_behind and numbers and not self._is_before_record:
            self._load(numbers)
            self._uncertain_names = []

    def load_record_at(self, loader: int, epoch: int, num_batches: int) -> bool:
        """Loads the record if it is from this position of a replay, and returns True then."""
        record = self._record if self._is_behind and num_batches else None
        if record is None or (record.loader, record.epoch, record.num_batches) != (loader, epoch, num_batches):
            return False
        self._load(record.numbers)
        return True

    def end_replay(self, *counts: int) -> None:
        """``counts``: the batches and steps that were replayed since the last load. A counter of them is exact."""
        if self._values.own_names and not self._uncertain_names:
            before, self._restored = self._restored, self._values.read_numbers()
            self._reason = _REPLAYED_REASON
            self._uncertain_names = [
                name
                for name, now in self._restored.items()
                if now != (old := before.get(name))
                and not (type(now) is int and type(old) is int and abs(now - old) in counts)
            ]

    def undo_dummy_batch(self, loader: int) -> None:
        if self._is_behind and self._is_training_loader(loader):
            self._values.assign(self._restored)

    def start_batch(self, loader: int) -> bool:
        """Called before each real batch. True if a record is due, with the script's changes between two epochs."""
        if loader not in self._loaders_before_first_batch:
            return False
        self._loaders_before_first_batch.remove(loader)
        self.finish_restore()
        return self._is_training_loader(loader)

    def finish_restore(self) -> None:
        if self._is_behind and self._uncertain_names:
            what = f"a replaced worker may have other values of {format_names(self._uncertain_names)} in run.keep"
            self._warn(format_warning(what, why=self._reason))
        self._is_behind = False

    def _load(self, numbers: NumbersByName, *, are_own: bool = True) -> None:
        self._values.assign(numbers)
        self._values.own_names = set(numbers if are_own else ())
        self._values.preferred_names = set(numbers)
        self._restored = numbers
