"""Decides the steps of a scheduler that the script calls on every k-th batch, as with gradient accumulation.

The scheduler should take the steps that the script would call for in ``len(loader)`` batches of each epoch. While a
worker's own batches match the run's position, its calls are these steps. Afterwards the observed pattern gives them.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from typing import NamedTuple

from paceline.protocol.messages import NonNegativeInt

# A script calls early at its last batch. It may get more batches after that, and so do it several times in one loop.
_MAX_EARLY_CALLS = 4


class Remainder(IntEnum):
    """What a script does about the batches after an epoch's last whole interval. Only a worker that has such batches
    can tell, so the highest value that any worker has seen applies."""

    UNKNOWN = 0
    DROPPED = 1
    CARRIED = 2  # they count towards the next epoch's first interval
    STEPPED_AFTER_LOOP = 3
    STEPPED = 4


class CallPattern(NamedTuple):
    interval: NonNegativeInt = 0  # k; 0 if unknown
    remainder: Remainder = Remainder.UNKNOWN
    first_call: NonNegativeInt = 0  # the batch, from 1, in the epoch that begins at position ``origin``
    origin: int = 0
    steps_at_origin: int = 0

    def count_calls(self, start: int, num_batches: int) -> tuple[int, bool]:
        """Returns the regular calls in the first batches of the epoch at ``start``, and whether batches remain."""
        carried = start - self.origin if self.remainder is Remainder.CARRIED else 0
        count, rest = divmod(num_batches + (carried - self.first_call) % self.interval, self.interval)
        return count, bool(rest)

    def calls_per_epoch(self, length: int) -> float:
        if self.remainder is Remainder.CARRIED:
            return length / self.interval
        count, has_remainder = self.count_calls(0, length)
        return count + (has_remainder and self.remainder > Remainder.CARRIED)

    def count_steps_until(self, end: int, length: int) -> int:
        """Returns the scheduler's count at ``end``, after whole epochs of ``length`` batches."""
        if self.remainder is Remainder.CARRIED:
            return self.steps_at_origin + self.count_calls(self.origin, end - self.origin)[0]
        return self.steps_at_origin + (end - self.origin) // length * int(self.calls_per_epoch(length))


class PatternProgress(NamedTuple):
    start: int  # the run's position at the start of the scheduler's current epoch
    steps_at_start: int
    num_steps: int
    length: NonNegativeInt  # ``len(loader)`` with the run's initial workers
    pattern: CallPattern = CallPattern()
    is_regular: bool = True  # False for good once the script has broken its pattern
    has_drifted: bool = False  # True once a worker's batches have differed from the run's position
    had_remainder: bool = False  # of the previous epoch, until the next one has a batch
    offset: int = 0  # positions of this epoch that do not count, since it began with other workers
    # In the current loop, by the script's count of batches:
    batch: int = 0
    last_call: int = 0
    last_gap: int = 0  # 0 if ``last_call`` is only where this process has begun the loop
    num_early_calls: int = 0

    @property
    def has_pattern(self) -> bool:
        return self.is_regular and self.pattern.interval > 0

    @property
    def is_stepped_by_run(self) -> bool:
        return self.has_pattern and self.has_drifted

    @property
    def is_call_due(self) -> bool:
        return self.has_pattern and self.batch - self.last_call >= self.pattern.interval

    @property
    def may_lack_steps(self) -> bool:
        """True between epochs, if two of them have shown no worker what the script does about a remainder."""
        is_unknown = self.pattern.remainder is Remainder.UNKNOWN and self.start - self.pattern.origin > self.length
        return self.is_stepped_by_run and self.had_remainder and is_unknown

    def count_due_steps(self, position: int) -> int:
        num_batches = max(position - self.start - self.offset, 0)
        count, has_remainder = self.pattern.count_calls(self.start, num_batches)
        count += has_remainder and self.pattern.remainder is Remainder.STEPPED and num_batches == self.length
        return max(self.steps_at_start + count - self._is_call_after_loop_due - self.num_steps, 0)

    @property
    def _is_call_after_loop_due(self) -> bool:
        return self.had_remainder and self.pattern.remainder is Remainder.STEPPED_AFTER_LOOP

    @property
    def awaits_peers_call(self) -> bool:
        return self.is_stepped_by_run and self._is_call_after_loop_due

    def before_batch(self, batch: int, position: int, *, is_first: bool) -> PatternProgress:
        """``position``: the run's, before this batch. ``is_first``: it is the loop's first batch in this process."""
        has_drifted = self.has_drifted or position - self.start != batch - 1 or batch <= self.last_call
        progress = self._replace(batch=batch, has_drifted=has_drifted, had_remainder=False)
        if not self.pattern.interval and 1 < self.pattern.first_call == self.last_call:
            progress = progress._with_interval(self.last_call, num_steps_ahead=0)  # the epoch went on after that call
        if is_first and self.last_call != batch - 1:
            return progress._replace(last_call=batch - 1, last_gap=0)
        return progress

    def after_call(self, is_at_first_step: bool) -> PatternProgress:
        """Call it before the step is added to ``num_steps``."""
        pattern = self.pattern
        gap = self.batch - self.last_call
        progress = self._replace(last_call=self.batch, last_gap=gap)
        if not pattern.interval:
            if gap > 1 and (gap == self.last_gap or 0 < self.last_gap == self.last_call < gap):
                return progress._with_interval(gap, num_steps_ahead=1)
            is_interval = is_at_first_step and not (self.last_call or self.num_steps)
            return progress._replace(pattern=pattern._replace(first_call=self.batch * is_interval))
        is_early = self.last_gap > 0 and gap < pattern.interval
        if (self.batch - pattern.first_call) % pattern.interval:
            is_last = is_early and (self.last_call - pattern.first_call) % pattern.interval == 0
            remainder = Remainder.STEPPED if is_last else Remainder.CARRIED
            pattern = pattern._replace(remainder=max(pattern.remainder, remainder))
        num_early_calls = self.num_early_calls + (is_early and self.batch < self.length)
        is_regular = self.is_regular and num_early_calls <= _MAX_EARLY_CALLS
        return progress._replace(pattern=pattern, num_early_calls=num_early_calls, is_regular=is_regular)

    def _with_interval(self, interval: int, *, num_steps_ahead: int) -> PatternProgress:
        pattern = CallPattern(interval, Remainder.UNKNOWN, (self.last_call - 1) % interval + 1, self.start)
        count, _ = pattern.count_calls(self.start, self.last_call)
        # The script may have begun to call this scheduler in mid-epoch.
        steps_at_start = min(self.steps_at_start, self.num_steps + num_steps_ahead - count)
        return self._replace(pattern=pattern._replace(steps_at_origin=steps_at_start), steps_at_start=steps_at_start)

    def after_batch(self, position: int) -> PatternProgress:
        return self if position - self.start == self.batch else self._replace(has_drifted=True)

    def after_batch_without_call(self) -> PatternProgress:
        return self._replace(is_regular=False) if self.is_call_due else self

    def after_epoch(self, end: int, peers: PatternProgress | None) -> PatternProgress:
        """Begins the epoch at position ``end``. ``peers``: the result of ``merge_pattern_progress`` for all workers."""
        if peers and (self.batch - self.last_call >= peers.pattern.interval or peers.length != self.length):
            peers = None  # this script does not call the scheduler now, or has yet to resize it
        has_drifted = self.has_drifted or end - self.start != self.batch
        known = merge_pattern_progress([self._replace(has_drifted=has_drifted), peers], end)
        fresh = PatternProgress(end, self.num_steps, self.num_steps, self.length, CallPattern(), self.is_regular)
        if known is None:
            return fresh._replace(has_drifted=has_drifted)
        count, has_remainder = known.pattern.count_calls(known.start, end - known.start - known.offset)
        if known.start == end:  # a peer has begun the next epoch
            _, has_remainder = known.pattern.count_calls(self.start, end - self.start - self.offset)
        has_drifted |= known.has_drifted
        pattern = known.pattern._replace(origin=known.pattern.origin + known.offset * (known.start < end))
        fresh = fresh._replace(pattern=pattern, has_drifted=has_drifted, had_remainder=has_remainder)
        if not has_drifted:
            return fresh._replace(steps_at_start=self.num_steps + fresh._is_call_after_loop_due)
        if known.start == end:
            return fresh._replace(steps_at_start=known.steps_at_start)
        count += has_remainder and known.pattern.remainder >= Remainder.STEPPED_AFTER_LOOP
        steps = max(known.steps_at_start + count, known.num_steps)
        if end - known.start - known.offset == self.length and (end - pattern.origin) % self.length == 0:
            steps = max(steps, pattern.count_steps_until(end, self.length))  # the remainder may have been unknown
        return fresh._replace(steps_at_start=steps)

    def with_call_after_loop_of(self, peers: PatternProgress | None) -> PatternProgress:
        """Adds the step for which only other workers have called after the last loop, once they have begun this one."""
        if peers is None or (peers.start, peers.length) != (self.start, self.length):
            return self
        if not self.pattern.remainder < Remainder.STEPPED_AFTER_LOOP == peers.pattern.remainder or not self.has_pattern:
            return self
        return self._replace(pattern=peers.pattern, steps_at_start=peers.steps_at_start, has_drifted=True)

    def resized(self, length: int, offset: int, steps: int) -> PatternProgress:
        """``steps``: the count at this epoch's start, had all epochs had ``length`` batches."""
        num_epochs = (self.start - self.pattern.origin) // self.length
        pattern = self.pattern._replace(
            origin=self.start - num_epochs * length,
            steps_at_origin=self.pattern.steps_at_origin * length // self.length,
        )
        return PatternProgress(self.start, steps, steps, length, pattern, self.is_regular, True, offset=offset)

    def after_call_behind_loop(self) -> PatternProgress:
        is_new = self.pattern.remainder < Remainder.STEPPED_AFTER_LOOP
        pattern = self.pattern._replace(remainder=Remainder.STEPPED_AFTER_LOOP) if is_new else self.pattern
        steps = self.steps_at_start + (is_new and self.had_remainder) if self.has_drifted else self.num_steps + 1
        return self._replace(pattern=pattern, steps_at_start=steps, had_remainder=False)


def merge_pattern_progress(by_worker: Iterable[PatternProgress | None], max_start: int) -> PatternProgress | None:
    """Combines what the workers know of the latest epoch up to ``max_start``. Returns None if none has a pattern."""
    known = [each for each in by_worker if each is not None and each.has_pattern and each.start <= max_start]
    if not known:
        return None
    furthest = max(known)
    latest = [each for each in known if each.start == furthest.start]
    pattern = max(each.pattern for each in latest)
    if furthest.start < max_start and any(each.batch > each.last_call for each in latest):
        pattern = pattern._replace(remainder=max(pattern.remainder, Remainder.DROPPED))
    return furthest._replace(
        num_steps=max(each.num_steps for each in latest),
        pattern=pattern,
        has_drifted=any(each.has_drifted for each in latest),
    )
