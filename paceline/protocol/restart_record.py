"""The record that a worker leaves for its replacement. It is in shared memory, and in no checkpoint.

A restarted script runs each finished epoch with only one batch, so everything that it counts per batch is too low. The
record has the counts of its schedulers, and its numbers in ``run.keep``.
"""

from __future__ import annotations

import msgspec

from paceline.protocol.schedule import SchedulerCount

NumbersByName = dict[str, bool | int | float | None]  # None: not computed yet, such as a best loss
# (loader, epoch, batches that the script had received in its loop). With 0 batches, a replay must not load the numbers.
BatchPosition = tuple[int, int, int]

MAX_NUMBERS_BYTES = 2048  # half of a record


class RestartRecord(msgspec.Struct, array_like=True, frozen=True):
    # From before the worker's last training batch:
    num_finished_epochs: int = -1  # of the run; -1 if the worker has had no batch
    data_position: tuple[int, int] = (0, 0)  # (ID of the epoch, number of batches read, including the upcoming one)
    scheduler_counts: tuple[SchedulerCount, ...] = ()
    scheduler_step_rates: list[int] = []  # for each scheduler, how many steps it takes per optimizer step
    # With leases: the batches that the worker has read in all epochs, including the upcoming one. Otherwise 0.
    num_leased_batches: int = 0
    period_start: RestartRecord | None = None  # the record from before the local steps that are not sent yet
    # From after its last step. Without a position, None means that the rank began with the script's own numbers.
    kept_numbers: NumbersByName | None = None
    kept_position: BatchPosition | None = None
    # True if the script has ended an epoch or evaluated since its last snapshot, which no replay can repeat exactly.
    is_snapshot_outdated: bool = False
