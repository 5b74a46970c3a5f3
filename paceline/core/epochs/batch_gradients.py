"""Stores the gradient of each batch of a step in shared memory, with ``--batches-per-step``.

A worker claims a batch, computes its gradient and stores it, until all batches of the step have a gradient. The step is
then *sealed*, and the workers average the stored gradients. ``protocol/batch_claims.py`` decides which worker computes
which batch.

Every batch starts from the same model buffers, such as batch norm's statistics. After the step, the buffers are the
mean of their values after each batch.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from zlib import crc32

import torch
from msgspec import msgpack

from paceline.core.epochs.data_position import loader_of, number_of
from paceline.core.exchange.average_buffers import Buffers
from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.exchange.shards import VOID
from paceline.core.process.context import Context
from paceline.core.steps import determinism_errors
from paceline.protocol import audit, messages
from paceline.protocol.audit import Vote
from paceline.protocol.batch_claims import MAX_FINDINGS, BatchClaim, BatchClaims, OpenStep
from paceline.protocol.sync_steps import Waiting, is_out


class BatchGradients:
    """Claims batches of a step for this worker, and stores their gradients in shared memory. ``dist_optimizers``: the
    wrapped optimizers, at most one.
    """

    def __init__(self, context: Context, dist_optimizers: Sequence[DistOptimizer]) -> None:
        self._context, self._run_state, self._lock, self._rank = context, context.run_state, context.lock, context.rank
        self._dist_optimizers, self._job = dist_optimizers, context.job
        assert self._job.batches_per_step is not None
        self.per_step = self._job.batches_per_step
        self.buffers: list[Buffers] = []  # model buffers in shared memory: a copy for each batch, then one for the step
        self._step, self._number = OpenStep(0, 0), 0
        self._is_after_step = False  # False if the script has left or ended a loop since its last step
        self._batch: int | None = None  # the batch that this worker has claimed
        self.own_samples = 0.0  # number of samples in the gradients that this worker has stored in this step
        self._all_samples = 0.0  # number of samples in all workers' gradients of the completed step
        self.factor: float | None = None  # factor by which the script has clipped the step's mean gradient
        self._settings = b"", 0  # the last hyper-parameters, encoded, and their hash
        self.has_repeated = False  # True if the last batch was recomputed only to check another worker's gradient
        self._told: set[str] = set()
        if (self._job.until_loss is not None or self._job.patience) and not (self._rank or self._run_state.deaths[0]):
            self._tell(determinism_errors.stops_by_loss())

    @property
    def _claims(self) -> BatchClaims:
        return self._dist_optimizers[0].memory.claims

    def _members(self) -> list[int]:
        run_state, since = self._run_state, self._dist_optimizers[0].memory.since
        return [
            w
            for w in range(run_state.width)
            if w == self._rank or (since[w] <= self._number and not is_out(w, run_state))
        ]

    # --- the first batch of a step ---

    def open(self, key: int, count: int, *, reads_ahead: bool) -> None:
        """Begins the next step, which has ``count`` batches. ``key``: ID of the epoch."""
        self._number = number = self._dist_optimizers[0].step + 1
        # The ID includes the epoch: if scripts leave an epoch within a step, the next epoch reuses the step's number.
        stamp = number << 20 | (number_of(key) & 0xFFF) << 8 | loader_of(key) & 0xFF
        share = self._job.audit
        audited = audit.audited_batch(self._job.seed, number, count, share) if share else None
        self._step = OpenStep(stamp, count, audited, takes_over=not reads_ahead)
        self.own_samples, self.factor, self._dist_optimizers[0].was_finite = 0.0, None, True

    def await_others(self) -> None:
        """Blocks until all active workers have reached this step. They cannot finish the step without this worker, so
        their schedulers and hyper-parameters stay as they were before the step.
        """
        with self._lock:
            self._claims.claim(self._step, self._rank, None)
        self._run_state.notify(self._rank)

        def ask() -> Waiting | None:
            late = next((w for w in self._members() if not self._claims.has_arrived(self._step, w)), None)
            return None if late is None else Waiting(late, f"worker {late} has not come to step {self._number}")

        self._run_state.wait(ask)

    def claim(self) -> BatchClaim:
        """Claims this worker's first batch of the step, if one is free, and returns what to compute. Does not wait."""
        with self._lock:
            members = self._members()
            if self.buffers and not self._is_after_step:
                self._compare_buffers(members)
            for buffers in self.buffers:
                buffers.publish_buffers(self._number - 1, 1.0, self.per_step)
            turn = self._take(self._claims.next_batch(self._step, self._rank, members), members)
        self._run_state.notify(self._rank)
        return turn

    def _compare_buffers(self, members: Sequence[int]) -> None:
        """Warns if another worker has begun this step with different model buffers. Ignores restarted workers, which
        reach the step before they publish their buffers.
        """
        others = [w for w in members if w != self._rank and self._claims.has_arrived(self._step, w)]
        is_written = any(not self._run_state.deaths[worker] for worker in others)
        if is_written and not all(buffers.equal(self._number - 1, self.per_step) for buffers in self.buffers):
            self.tell_once("buffers", determinism_errors.buffers_differ(self._number))

    def _take(self, answer: int | Waiting | None, members: Sequence[int]) -> BatchClaim:
        self._batch = answer if isinstance(answer, int) else None
        self._claims.claim(self._step, self._rank, self._batch)
        return self._claims.turn(self._step, self._rank, members, self._batch)

    def withdraw(self) -> None:
        """Releases the batch that this worker has claimed. Call it when the script does not train on the batch."""
        if self._dist_optimizers:
            self._batch, self._is_after_step = None, False
            self._claims.withdraw(self._rank)
            # Wake the other workers without taking the lock: the garbage collector may call this method while this
            # process holds the lock.
            self._run_state.notify(self._run_state.common)

    # --- gradients ---

    def store(self, samples: int, *, void: bool) -> BatchClaim | None:
        """Stores the gradient that the script has computed from ``samples`` samples. Blocks until this worker has
        another batch to compute, and returns it; or until all batches of the step have a gradient, and returns None.
        ``void``: True if the gradient must not be applied.
        """
        self._dist_optimizers[0].replica.check_unchanged()
        self.has_repeated = self._batch == self._step.audited and bool(self._claims.votes(self._step))
        if self._batch is not None:
            self._write(self._batch, samples, void=void)
        turn = self._next_turn()
        self._take_buffers(self._number if turn is None else self._number - 1)
        if turn is None:
            self._is_after_step = True
            slots = self._dist_optimizers[0].memory.batch_slots[: self._step.count]
            self._all_samples = sum(max(slot.weight(self._number), 0.0) for slot in slots)
        return turn

    def _write(self, batch: int, samples: int, *, void: bool) -> None:
        dist_optimizer, step, claims = self._dist_optimizers[0], self._step, self._claims
        is_audited = batch == step.audited
        vote = Vote(self._rank, _digest(dist_optimizer) if is_audited and not void else 0)
        with self._lock:
            must_store = claims.must_store(step, batch, self._members(), vote)
            if must_store:
                claims.erase(batch)
        if must_store:
            dist_optimizer.was_finite = void or dist_optimizer.pushing.write_batch(batch)
            weight = float(samples) if dist_optimizer.was_finite and not void else VOID
            dist_optimizer.memory.batch_slots[batch].write_weight(self._number, weight)
            for buffers in self.buffers:
                buffers.publish_buffers(self._number, weight, batch)
            self.own_samples += max(weight, 0.0)
        settings = self._hash_settings(dist_optimizer)
        with self._lock:
            if must_store:
                claims.store(step, batch, vote, settings)
            for worker in claims.vote(step, vote) if is_audited else ():
                is_last = claims.findings(worker) >= MAX_FINDINGS
                self._tell(determinism_errors.computes_wrongly(worker, batch, self._number, is_last=is_last))
            self._take(None, [self._rank])
            self._run_state.notify(self._run_state.common)

    def _hash_settings(self, dist_optimizer: DistOptimizer) -> int:
        """Returns a hash of the hyper-parameters. Leaves out keys that the script has added after ``run.wrap``, as
        schedulers add ``initial_lr``, because the process that represents a remote worker does not have them.
        """
        dist_optimizer.replica.write_settings(dist_optimizer.optimizer)
        written = dist_optimizer.replica.slot.settings
        if written != self._settings[0]:
            pairs = zip(msgpack.decode(written), msgpack.decode(dist_optimizer.spec.settings), strict=True)
            self._settings = written, crc32(msgpack.encode([[now.get(key) for key in first] for now, first in pairs]))
        return self._settings[1]

    def _next_turn(self) -> BatchClaim | None:
        while True:
            with self._lock:
                members = self._members()
                answer = self._claims.next_batch(self._step, self._rank, members)
                if isinstance(answer, int):
                    return self._take(answer, members)
                if answer is None:
                    self._seal()
                    return None
            self._run_state.wait(self._ask)

    def _ask(self) -> int | Waiting | None:
        answer = self._claims.next_batch(self._step, self._rank, self._members())
        # Any worker must be able to wake this one: an audit result or a joining worker can reassign a batch to it.
        return Waiting(self._run_state.common, answer.reason) if isinstance(answer, Waiting) else answer

    def _seal(self) -> None:
        """Closes the step to further gradients, and averages the model buffers. Call it under the run's lock."""
        step, claims, number = self._step, self._claims, self._number
        if claims.is_sealed(step):
            return
        slots = self._dist_optimizers[0].memory.batch_slots
        if step.audited is not None and audit.is_disputed(votes := claims.votes(step)):
            slots[step.audited].write_weight(number, VOID)
            self.tell_once(
                "disputed", determinism_errors.disputed(sorted({vote.worker for vote in votes}), step.audited, number)
            )
        if not claims.have_one_setting(step):
            self.tell_once("settings", determinism_errors.settings_differ(number))
        counted = [batch for batch in range(step.count) if slots[batch].weight(number) > 0]
        self._take_buffers(number - 1)  # the buffers from before the step stay if no batch's gradient is used
        for buffers in self.buffers:
            buffers.average(number, counted)
            buffers.publish_buffers(number, 1.0, self.per_step)
        claims.seal(step)

    def end_batches(self) -> float:
        """Returns the number of samples in all batches of the step. Called after the optimizer step."""
        if self._dist_optimizers[0].replica.slot.has_edits(self._number) and self._rank == 0:
            self.tell_once("edits", determinism_errors.edits_parameters())
        return self._all_samples

    # --- buffers ---

    def take_last_buffers(self) -> None:
        """Sets the script's buffers to those after the run's last step, if shared memory has them."""
        if self._dist_optimizers:
            with self._lock:
                self._take_buffers(self._dist_optimizers[0].step)

    def _take_buffers(self, number: int) -> None:
        for buffers in self.buffers:
            buffers.average(number, [self.per_step])

    # --- messages ---

    def tell_once(self, kind: str, text: str) -> None:
        if kind not in self._told:
            self._told.add(kind)
            self._tell(text)

    def _tell(self, text: str) -> None:
        self._context.channel.send(messages.UserNotice(text))


def _digest(dist_optimizer: DistOptimizer) -> int:
    """Returns a hash of the script's gradient, or 0 if the gradient has NaN or infinite values."""
    if not dist_optimizer.pushing.measure():
        return 0
    found = blake2b(digest_size=8)
    for part in dist_optimizer.replica.slot.parts():
        if part.numel():
            found.update(part.view(torch.uint8).numpy().data)
    return int.from_bytes(found.digest())
