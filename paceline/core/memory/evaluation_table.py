"""The part of the run state that says which evaluations and sums each worker takes part in."""

from __future__ import annotations

from paceline.protocol.evaluation_shards import EvaluationPhase, EvaluationRecord
from paceline.protocol.update_log import masks_to_ranks

# A worker's words. Two bit masks of ranks follow: the owners, and the shards that the worker reads.
_PHASE, _EVALUATION_ID, _DEATHS, _NUM_TAKEN_OVER, _FIRST_EPOCH, _DEATHS_AT_FIRST_EPOCH, _MASKS = range(7)


class EvaluationTable:
    """Holds a row for each worker. ``num_deaths``: the column of the run state, which tells if a row is outdated."""

    def __init__(self, words: memoryview[int], num_deaths: memoryview[int], workers: int) -> None:
        row_words = self.words_needed(workers) // workers
        self._rows = [words[worker * row_words : (worker + 1) * row_words] for worker in range(workers)]
        self._mask_words = (row_words - _MASKS) // 2
        self._num_deaths = num_deaths

    @staticmethod
    def words_needed(workers: int) -> int:
        return workers * (_MASKS + 2 * -(-workers // 64))

    def read(self, worker: int) -> EvaluationRecord:
        """Returns the worker's record. Without the run's lock, it may be half written."""
        row = self._rows[worker]
        phase = EvaluationPhase(row[_PHASE])
        if row[_DEATHS] != self._num_deaths[worker] and phase is not EvaluationPhase.SUMMING:
            return EvaluationRecord()
        shards_start = _MASKS + self._mask_words
        return EvaluationRecord(
            phase, row[_EVALUATION_ID], masks_to_ranks(row[_MASKS:shards_start]), masks_to_ranks(row[shards_start:])
        )

    def write(self, worker: int, record: EvaluationRecord, num_taken_over: int) -> None:
        """Call it under the run's lock."""
        row = self._rows[worker]
        row[_PHASE] = record.phase
        row[_EVALUATION_ID] = record.evaluation_id
        row[_NUM_TAKEN_OVER] = num_taken_over
        for start, ranks in ((_MASKS, record.owners), (_MASKS + self._mask_words, record.shards)):
            for index in range(self._mask_words):
                row[start + index] = sum(1 << rank % 64 for rank in ranks if rank // 64 == index)
        row[_DEATHS] = self._num_deaths[worker]

    def set_phase(self, worker: int, phase: EvaluationPhase) -> None:
        self._rows[worker][_PHASE] = phase

    def is_in_sum(self, worker: int) -> bool:
        """True while the worker waits in ``run.sum``. A call from before its last restart does not count."""
        row = self._rows[worker]
        return row[_PHASE] == EvaluationPhase.SUMMING and row[_DEATHS] == self._num_deaths[worker]

    def num_taken_over(self, worker: int) -> int:
        """Returns how many shards of other workers the worker has read in the evaluations before its current sum."""
        return self._rows[worker][_NUM_TAKEN_OVER]

    def first_included_epoch(self, worker: int) -> int | None:
        """Returns the first epoch whose ``run.sum`` calls include the worker; None if not set since its last death."""
        row = self._rows[worker]
        return row[_FIRST_EPOCH] if row[_DEATHS_AT_FIRST_EPOCH] == self._num_deaths[worker] else None

    def set_first_included_epoch(self, worker: int, epoch: int) -> None:
        """Call it under the run's lock."""
        self._rows[worker][_FIRST_EPOCH] = epoch
        self._rows[worker][_DEATHS_AT_FIRST_EPOCH] = self._num_deaths[worker]
