"""A process is killed in the midst of a step: whoever goes on comes to what it would have left, to the last bit."""

from __future__ import annotations

import pytest

from paceline.core.params.undo_buffer import UndoBuffer, backup_size_bytes
from tests.support.params.kills import DyingUndo, KilledError, make_undo_area
from tests.support.params.shards import (
    OPTIMIZERS,
    PushedGradient,
    ShardedJob,
    all_state,
    assert_same_bits,
    assert_same_state,
    flat_vectors,
    initial_tensors,
)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("before", [0, 2])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_resumed_step_is_bitwise_identical(name: str, before: int) -> None:
    """Died at each word of its first or third step, once or twice over; the oracle was never interrupted."""
    gradients = [initial_tensors(name, seed=step + 1) for step in range(4)]

    def play(deaths: list[int]) -> tuple[ShardedJob, int]:
        job = ShardedJob(OPTIMIZERS[name], initial_tensors(name), cut_into=2, chunk_bytes=2500)
        area = make_undo_area(backup_size_bytes(job.table, job.state.layout, job.chunk_bytes))
        died = 0
        for step, gradient in enumerate(gradients):
            given = [
                PushedGradient(flat_vectors(job.table, gradient)),
                PushedGradient(flat_vectors(job.table, gradients[0])),
            ]
            for left in deaths if step == before else []:
                (shard,) = job.shards(1)
                shard.set_gradient_average(given, [1.0, 3.0])
                try:
                    shard.update_shard(None, None, undo=DyingUndo(*area, left), step=step + 1)
                except KilledError:
                    died += 1
            (shard,) = job.shards(1)
            shard.set_gradient_average(given, [1.0, 3.0])
            shard.update_shard(None, None, undo=UndoBuffer(*area), step=step + 1)
        return job, died

    expected, _ = play([])
    moment, chunks = 1, 0
    while True:
        job, died = play([moment, 3])
        assert_same_bits(job.values(), expected.values())
        assert_same_state(all_state(job), all_state(expected))
        if not died:
            break
        chunks, moment = moment // 4 + 1, moment + 1
    assert chunks > 1


def test_header_records_step_progress() -> None:
    undo = UndoBuffer(*make_undo_area(0))
    assert undo.start_or_resume_update(7) == 0
    undo.set_progress(5)
    assert undo.start_or_resume_update(7) == 5
    assert undo.start_or_resume_update(8) == 0
