"""Decides which worker computes which batch of a step, with ``--batches-per-step`` (docs/design/one-hash.md).

Laws
  1. A worker *claims* a batch, computes it, and *stores* the gradient under the batch's number. A stored gradient
     outlives its worker. A claim does not: it counts only while the worker is a member of the step.
  2. With m workers in the step, the i-th computes the batches i, i + m, ... After that it may take unclaimed batches of
     slower workers, except each worker's first batch.
  3. When all gradients are stored and the audit is over (``audit.py``), a worker *seals* the step. Nothing is stored
     after that. Only then do the workers average the gradients (``sync_steps.py``), in the order of the batches.
  4. If an audit finds a worker's gradient wrong, the worker gets no more batches in that step, and its other gradients
     of the step are computed again. After a second wrong gradient, it never gets a batch again.

A process may be killed between any two writes. So each method's last write is the one that makes the others valid.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import msgspec

from paceline.protocol import audit
from paceline.protocol.audit import MAX_VOTES, Vote
from paceline.protocol.messages import Number
from paceline.protocol.sync_steps import Waiting
from paceline.protocol.update_log import Words

MAX_FINDINGS = 2
_SEALED, _COUNT, _VOTED_IN, _VOTES, _FIRST_VOTE = range(5)
_HEADER = _FIRST_VOTE + 2 * MAX_VOTES
_ARRIVED, _CLAIM, _FINDINGS, _FOUND_IN = range(4)  # offsets of the integers that are stored for each worker
_STORED, _BY, _DIGEST, _SETTINGS = range(4)  # offsets of the integers that are stored for each batch
_EACH = 4


class BatchClaim(msgspec.Struct, frozen=True, array_like=True):
    """Tells a worker which batch of the step to compute. ``members``: the number of workers in the step. ``place``:
    this worker's index among them.

    ``is_spare``: the gradient is not needed. The worker has no batch of its own in this step, and computes one only so
    that its script steps its schedules like the others.
    """

    batch: Number
    place: Number
    members: Number
    is_spare: bool = False


@dataclass(frozen=True, slots=True)
class OpenStep:
    """A step whose batches are being computed. ``stamp``: its ID, above 0. ``count``: its number of batches.
    ``audited``: the batch that is computed twice as a check, or None. ``takes_over``: True if a worker may take batches
    of slower workers."""

    stamp: int
    count: int
    audited: int | None = None
    takes_over: bool = True


def words_needed(workers: int, batches: int) -> int:
    return _HEADER + _EACH * (workers + batches)


class BatchClaims:
    """Records which worker computes which batch of a step, in the shared memory ``words`` (zeros at first).

    Hold the run's lock in the methods that write, and from a decision to the write that follows from it. The argument
    ``members`` lists the workers that take part in the step, lowest rank first.
    """

    def __init__(self, words: Words, workers: int) -> None:
        self._words, self._batches = words, _HEADER + _EACH * workers

    def next_batch(self, step: OpenStep, worker: int, members: Sequence[int]) -> int | Waiting | None:
        """Returns the batch that ``worker`` should claim, Waiting if it has none now, or None if no batch is left."""
        if self.is_sealed(step):
            return None
        trusted = self._trusted(step, members)
        holders = {self._claim_of(other, step): other for other in members if other != worker}
        missing = [batch for batch in range(step.count) if not self._is_stored(step, batch, trusted)]
        free = [batch for batch in missing if batch not in holders] if worker in trusted else []
        own = [batch for batch in free if trusted[batch % len(trusted)] == worker]
        if own:
            return own[0]
        if free and step.takes_over and free[-1] >= len(trusted):
            return free[-1]
        if missing:
            awaited = holders.get(missing[0], trusted[missing[0] % len(trusted)])
            return Waiting(awaited, f"worker {awaited} has not computed batch {missing[0]} of the step")
        if step.audited is None:
            return None
        voters = [holders[step.audited]] if step.audited in holders else audit.next_voters(self.votes(step), trusted)
        if worker in voters:
            return step.audited
        return Waiting(voters[0], f"worker {voters[0]} has not audited batch {step.audited}") if voters else None

    def turn(self, step: OpenStep, worker: int, members: Sequence[int], batch: int | None) -> BatchClaim:
        """Returns the message that tells ``worker`` to compute ``batch``. If ``batch`` is None, the worker computes an
        arbitrary batch, and that gradient is not used."""
        trusted = self._trusted(step, members)
        place = trusted.index(worker) if worker in trusted else 0
        return BatchClaim(place % step.count if batch is None else batch, place, len(trusted), is_spare=batch is None)

    def _trusted(self, step: OpenStep, members: Sequence[int]) -> Sequence[int]:
        """Returns the workers that get batches: those that have not failed an audit, or all if all have failed one."""
        return [worker for worker in members if not self._is_distrusted(step, worker)] or members

    def _is_distrusted(self, step: OpenStep, worker: int) -> bool:
        start = _HEADER + _EACH * worker
        return self._words[start + _FOUND_IN] == step.stamp or self._words[start + _FINDINGS] >= MAX_FINDINGS

    def _is_stored(self, step: OpenStep, batch: int, trusted: Sequence[int]) -> bool:
        start = self._batches + _EACH * batch
        by = self._words[start + _BY]
        if self._words[start + _STORED] != step.stamp:
            return False
        # One batch per step may be audited, that is, computed twice. Keep its gradient even if a faulty worker stored
        # it: the audit corrects this gradient, but would not check a replacement.
        return batch == step.audited or by in trusted or not self._is_distrusted(step, by)

    # --- claims ---

    def claim(self, step: OpenStep, worker: int, batch: int | None) -> None:
        """Records that ``worker`` has reached this step and computes ``batch`` (None: no batch)."""
        start = _HEADER + _EACH * worker
        self._words[start + _CLAIM] = 0 if batch is None else batch + 1
        self._words[start + _ARRIVED] = step.stamp

    def withdraw(self, worker: int) -> None:
        """Records that ``worker`` has left its current step, which frees its batch. Needs no lock."""
        self._words[_HEADER + _EACH * worker + _ARRIVED] = 0

    def has_arrived(self, step: OpenStep, worker: int) -> bool:
        return self._words[_HEADER + _EACH * worker + _ARRIVED] == step.stamp

    def _claim_of(self, worker: int, step: OpenStep) -> int:
        """Returns the batch that ``worker`` computes in this step, or -1."""
        return self._words[_HEADER + _EACH * worker + _CLAIM] - 1 if self.has_arrived(step, worker) else -1

    # --- gradients ---

    def must_store(self, step: OpenStep, batch: int, members: Sequence[int], vote: Vote) -> bool:
        """True if a worker must store its gradient for ``batch``: no usable gradient is stored yet, or recomputing the
        batch has shown that the stored one is wrong."""
        if self.is_sealed(step):
            return False
        if not self._is_stored(step, batch, self._trusted(step, members)):
            return True
        is_right = batch == step.audited and audit.right_digest([*self.votes(step), vote]) == vote.digest
        return is_right and self._words[self._batches + _EACH * batch + _DIGEST] != vote.digest

    def erase(self, batch: int) -> None:
        """Marks the batch's gradient as missing. Call it before overwriting the gradient in shared memory."""
        self._words[self._batches + _EACH * batch + _STORED] = 0

    def store(self, step: OpenStep, batch: int, vote: Vote, settings: int) -> None:
        """Records that the batch's gradient is in shared memory. ``vote``: the worker that computed it, and its hash.
        ``settings``: a hash of the hyper-parameters."""
        words, start = self._words, self._batches + _EACH * batch
        words[start + _BY], words[start + _DIGEST], words[start + _SETTINGS] = vote.worker, vote.digest, settings
        words[start + _STORED] = step.stamp

    def have_one_setting(self, step: OpenStep) -> bool:
        """True if the optimizer had the same hyper-parameters at all batches of the step."""
        return len({self._words[self._batches + _EACH * batch + _SETTINGS] for batch in range(step.count)}) == 1

    # --- the audit ---

    def votes(self, step: OpenStep) -> list[Vote]:
        words = self._words
        count = words[_VOTES] if words[_VOTED_IN] == step.stamp else 0
        return [Vote(words[at], words[at + 1]) for at in range(_FIRST_VOTE, _FIRST_VOTE + 2 * count, 2)]

    def vote(self, step: OpenStep, vote: Vote) -> list[int]:
        """Records a worker's gradient hash for the audited batch. Returns the workers whose gradients this proves
        wrong. Call it after ``store``."""
        words, before = self._words, self.votes(step)
        if len(before) == MAX_VOTES or audit.right_digest(before) is not None or self.is_sealed(step):
            return []
        wrong = audit.wrong_workers([*before, vote])
        for worker in wrong:
            start = _HEADER + _EACH * worker
            if words[start + _FOUND_IN] != step.stamp:
                words[start + _FOUND_IN] = step.stamp
                words[start + _FINDINGS] += 1
        at = _FIRST_VOTE + 2 * len(before)
        words[at], words[at + 1] = vote
        words[_VOTES] = len(before) + 1
        words[_VOTED_IN] = step.stamp
        return wrong

    def findings(self, worker: int) -> int:
        """Returns how many of the worker's gradients proved wrong when other workers recomputed them."""
        return self._words[_HEADER + _EACH * worker + _FINDINGS]

    # --- the end of the step ---

    def seal(self, step: OpenStep) -> None:
        """Marks the step as complete: no more gradients are stored. Call it when ``next_batch`` has returned None."""
        self._words[_COUNT] = step.count
        self._words[_SEALED] = step.stamp

    def is_sealed(self, step: OpenStep) -> bool:
        return self._words[_SEALED] == step.stamp

    @property
    def sealed_count(self) -> int:
        """The number of batches in the last step whose gradients were all computed."""
        return self._words[_COUNT]
