"""Decides which worker reads the shard of an evaluation whose owner will be missing from the ``run.sum`` after it.

The laws
  1. The first worker that begins an evaluation decides which workers own a shard.
  2. A worker that has read its shard stays in the loop until the others have read theirs. Only there can the script get
     more batches.
  3. If the sum will leave out an owner (``reduce_participants.py``), a worker that is still in the loop reads that
     owner's shard from its beginning. The same holds for the shards that the missing worker had taken over.
  4. No shard is taken over before all other owners have begun, since they may never run this evaluation.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum


class EvaluationPhase(IntEnum):
    IDLE = 0
    READING = 1
    WAITING = 2  # by law 2
    DONE = 3  # the worker has left the loop
    SUMMING = 4  # the worker has passed its values to a sum, where they count even if it dies


@dataclass(frozen=True, slots=True)
class EvaluationRecord:
    """A worker's latest evaluation. ``evaluation_id`` is the same on all workers, and 0 for none. Shards are named by
    the ranks of their ``owners``; ``shards`` are those that this worker has begun to read."""

    phase: EvaluationPhase = EvaluationPhase.IDLE
    evaluation_id: int = 0
    owners: tuple[int, ...] = ()
    shards: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class EvaluationProgress:
    """The workers that are ``reading`` or have ``not_begun``, and the shards that a waiting worker may take over."""

    reading: tuple[int, ...]
    not_begun: tuple[int, ...]
    unread_shards: tuple[int, ...]


def choose_owners(
    evaluation_id: int, rank: int, candidates: tuple[int, ...], records: Sequence[EvaluationRecord]
) -> tuple[int, ...]:
    """Returns the owners that another worker has chosen for this evaluation, or else ``candidates``."""
    begun = (record for record in records if record.phase and record.evaluation_id == evaluation_id)
    return next((record.owners for record in begun if rank in record.owners), candidates)


def check_progress(
    local: EvaluationRecord, peers: Mapping[int, EvaluationRecord], missing: Container[int], idle: Container[int]
) -> EvaluationProgress:
    """Tells a worker that has read its shards what is left. ``peers``: the records of the other owners. ``missing``:
    the workers that the sum will leave out. ``idle``: workers that have ended, or wait at a barrier."""
    reading = []
    not_begun = []
    covered = set(local.shards)
    for worker, record in peers.items():
        if worker in missing and record.phase is not EvaluationPhase.SUMMING:
            continue
        covered.add(worker)
        if record.phase and record.evaluation_id == local.evaluation_id:
            covered.update(record.shards)
            if record.phase is EvaluationPhase.READING and worker not in idle:
                reading.append(worker)
        elif record.phase not in (EvaluationPhase.WAITING, EvaluationPhase.SUMMING) and worker not in idle:
            not_begun.append(worker)
    unread = () if not_begun else tuple(owner for owner in local.owners if owner not in covered)
    return EvaluationProgress(tuple(reading), tuple(not_begun), unread)


def have_overlapping_shards(records: Sequence[EvaluationRecord]) -> bool:
    """True if workers have read the same shard of one evaluation, or have divided it differently."""
    shards = [(record.evaluation_id, shard) for record in records for shard in record.shards]
    divisions = {(record.evaluation_id, record.owners) for record in records}
    return len(set(shards)) < len(shards) or len(divisions) > len({record.evaluation_id for record in records})
