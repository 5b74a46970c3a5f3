"""After other workers take over, a scheduler has the count of one worker that gets ``len(loader)`` batches."""

from __future__ import annotations

from itertools import product

import pytest

from paceline.protocol.schedule import PatternProgress

# Whether the script calls its scheduler at batch i of n in the epoch, which is batch ``total`` of all epochs.
SCRIPTS = {
    "dropped": lambda k, i, n, total: i % k == 0,
    "stepped": lambda k, i, n, total: i % k == 0 or i == n,
    "carried": lambda k, i, n, total: total % k == 0,
    "from the first batch": lambda k, i, n, total: (i - 1) % k == 0,
}


def count_steps(calls, interval, length, own_lengths):
    """Plays a worker whose batches are spread evenly over each epoch's positions."""
    progress, total = PatternProgress(0, 0, 0, length), 0
    for own in own_lengths:
        start = progress.start
        for batch in range(1, own + 1):
            total += 1
            progress = progress.before_batch(batch, start + (batch - 1) * length // own, is_first=batch == 1)
            if not calls(interval, batch, own, total):
                progress = progress.after_batch_without_call()
                continue
            position = start + batch * length // own
            progress = progress.after_call(not progress.last_call).after_batch(position)
            steps = progress.count_due_steps(position) if progress.is_stepped_by_run else 1
            progress = progress._replace(num_steps=progress.num_steps + steps)
        progress = progress.after_epoch(start + length, None)
    return progress.num_steps + (progress.count_due_steps(progress.start) if progress.is_stepped_by_run else 0)


def count_calls(calls, interval, lengths):
    batches = [(batch, length) for length in lengths for batch in range(1, length + 1)]
    return sum(calls(interval, *batch, total) for total, batch in enumerate(batches, 1))


@pytest.mark.parametrize("script", SCRIPTS)
def test_steps_match_calls_in_epochs_of_initial_length(script):
    calls = SCRIPTS[script]
    for interval, length, own in product((2, 3, 4), range(9, 14), range(3, 30)):
        steps = count_steps(calls, interval, length, [length, length, own, own, length])
        assert steps == count_calls(calls, interval, [length] * 5), (interval, length, own)


def test_irregular_calls_pass_unchanged():
    def calls(_, batch, length, total):
        return batch in (2, 4, 5, 11)

    lengths = [12, 12, 24, 6]
    assert count_steps(calls, 0, 12, lengths) == count_calls(calls, 0, lengths)
