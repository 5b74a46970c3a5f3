"""Defines a rank's history: its steps and the results of its collectives, from which its script is replayed.

A gap in the steps' numbers means that the replay skips ahead: the step after the gap has a snapshot of the script.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from typing import TypeAlias

import msgspec
from msgspec.structs import replace

_SIZE_STRUCT = struct.Struct("<Q")


class CallRecord(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=0):
    is_collective: bool  # False for a result that only this rank needs; these calls are numbered separately
    call_id: int
    num_steps_before: int
    name: str
    location: str
    result: bytes | None  # None if the history had no room for it


class ScriptSnapshot(msgspec.Struct, array_like=True, frozen=True, gc=False):
    site: int  # hash of the script's call stack, loops, loaders and models
    loop_counters: list[int]  # the positions of those loops that can only be moved forward
    is_complete: bool  # True if it has all that the script has changed, so that earlier steps need no replay
    num_calls: tuple[int, int]  # that only this rank needs, and collectives
    state: bytes  # empty once no replay needs it

    def can_skip_to(self, later: ScriptSnapshot) -> bool:
        pairs = zip(self.loop_counters, later.loop_counters, strict=False)
        return later.is_complete and self.site == later.site and all(start <= end for start, end in pairs)


class StepRecord(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=1):
    """Written before the step's gradient is sent, so the last records may be of steps that do not count."""

    number: int  # from 1, over all optimizers
    optimizer_index: int
    registration: int  # which sharing of parameters it belongs to; an optimizer shares them anew after an unfreezing
    sync_step: int  # the optimizer's synchronous step that includes it; at ``local:H`` several steps have the same
    time_s: float  # as ``time.time()``
    tensors: list[bytes]  # small outputs, losses and buffers since the step before
    snapshot: ScriptSnapshot | None = None


HistoryRecord: TypeAlias = CallRecord | StepRecord
_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(HistoryRecord)


def encode_records(records: Iterable[HistoryRecord]) -> bytes:
    return b"".join(part for data in map(_encoder.encode, records) for part in (_SIZE_STRUCT.pack(len(data)), data))


def decode_records(data: bytes) -> list[HistoryRecord]:
    """Raises ValueError."""
    records = list[HistoryRecord]()
    view = memoryview(data)
    start = 0
    try:
        while start < len(data):
            stop = start + _SIZE_STRUCT.size + _SIZE_STRUCT.unpack_from(data, start)[0]
            records.append(_decoder.decode(view[start + _SIZE_STRUCT.size : stop]))
            start = stop
    except (struct.error, msgspec.DecodeError) as error:
        raise ValueError(str(error)) from None
    return records


def compact(records: Sequence[HistoryRecord], num_counted_steps: int) -> list[HistoryRecord]:
    """Drops what the latest snapshot of a counted step makes unnecessary: the steps that a replay can skip, and the
    tensors and snapshots of those before."""
    snapshots = {
        record.number: record.snapshot
        for record in records
        if isinstance(record, StepRecord) and record.snapshot is not None and record.number <= num_counted_steps
    }
    if not snapshots:
        return list(records)
    latest = max(snapshots)
    start = next((number for number, each in snapshots.items() if each.can_skip_to(snapshots[latest])), latest)
    start = start if start < latest - 1 else latest  # only a gap makes a replay skip
    kept = list[HistoryRecord]()
    previous = 0
    for record in records:
        if isinstance(record, CallRecord):
            if not start <= record.num_steps_before < latest:
                kept.append(record)
        elif not start < record.number < latest:
            is_needed = record.number in (1, latest) or record.number > latest or record.number != previous + 1
            kept.append(record if is_needed else _without_values(record))
            previous = record.number
    return kept


def _without_values(step: StepRecord) -> StepRecord:
    return replace(step, tensors=[], snapshot=step.snapshot and replace(step.snapshot, state=b""))
