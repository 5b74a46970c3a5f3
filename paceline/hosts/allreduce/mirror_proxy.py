"""Sends the gradients of all other workers to a mirror: a copy of the parameters on another host (mirror.py).

    gradients in shared memory -> send_buffer.py -> network
    at the end of each step: averaging coefficients and hyper-parameters (ApplyStep) -> network

Runs on the coordinator's host, in the proxy of the mirror's worker. If several workers share the mirror, only the first
one's proxy sends gradients.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeAlias

from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.exchange.shards import effective_averaging_weights
from paceline.core.memory.worker_slot import GradientSlot
from paceline.core.params.average import weights_times_clip_coefs
from paceline.core.params.flat_layout import is_bitwise_equal
from paceline.hosts.allreduce.gradient_buckets import make_buckets
from paceline.hosts.allreduce.mirror import describe_contributors
from paceline.hosts.allreduce.send_buffer import AveragingSender
from paceline.hosts.allreduce.sparse_allgather import view_encoded_sparse_gradient
from paceline.hosts.allreduce.streaming_sender import choose_sender_class
from paceline.network.link import Link
from paceline.network.tensor_inbox import MAX_COALESCED_BYTES, CoalescingSender
from paceline.protocol.hosts import mirror_messages

# The gradients that a mirror averages, as in ``ApplyStep.contributors``. Empty if the mirror cannot apply the step.
_Sources: TypeAlias = list[tuple[int, float, float, bytes]]


class MirrorForwarder:
    """Sends the gradients of ``source_ranks`` to a copy of the parameters on another host (a mirror).

    ``mirror_ranks``: the workers that share the mirror; empty if only one uses it. ``link``: None if another process
    sends the gradients. ``on_step_complete(request)``: called after a step, with the request to repeat the step on the
    mirror. A step is not repeated on the mirror if a worker outside ``expected_ranks`` contributed to it.
    """

    def __init__(
        self,
        dist_optimizer: DistOptimizer,
        optimizer_index: int,
        expected_ranks: Sequence[int],
        source_ranks: Sequence[int],
        mirror_ranks: Sequence[int],
        link: Link | None,
        on_step_complete: Callable[[mirror_messages.ApplyStep], None],
    ) -> None:
        self._send_step_command = on_step_complete
        self._memory = dist_optimizer.memory
        self._layout = dist_optimizer.spec.param_layout
        self._optimizer_index = optimizer_index
        self._expected_ranks = frozenset(expected_ranks)
        self._source_ranks = tuple(source_ranks)
        self._mirror_ranks = frozenset(mirror_ranks)
        self._last_step_command: mirror_messages.ApplyStep | None = None
        # The hyper-parameters of the last step: (their worker's rank, their version, their slot in the mirror).
        self._hyperparameters_version = (-1, -1, -1)
        self._sent_hyperparameters_version = self._hyperparameters_version
        self._sparse_sent_bytes = 0
        self._averaging_sender: AveragingSender | None = None
        if link is not None:
            name = f"push/{optimizer_index}/{self._source_ranks[0]}"
            self._averaging_sender = choose_sender_class(self._layout)(
                self._memory,
                self._layout,
                make_buckets(self._layout),
                source_ranks,
                name,
                link,
                dist_optimizer.step + 1,
                send_sparse_rows=self._send_sparse_rows,
            )

    @property
    def sent_bytes(self) -> int:
        return self._sparse_sent_bytes + (0 if self._averaging_sender is None else self._averaging_sender.sent_bytes)

    def stop(self) -> None:
        if self._averaging_sender is not None:
            self._averaging_sender.stop()

    def allow_sending_next_step(self, step: int) -> None:
        """Called when the remote copy of the parameters has applied a step. Allows sending the next gradients."""
        if self._averaging_sender is not None:
            self._averaging_sender.allow_sending_step(step + 1)

    def get_step_command(self, step: int) -> mirror_messages.ApplyStep | None:
        """Returns the request to repeat step ``step`` on the other host; None if parameters must be sent instead."""
        return (
            self._last_step_command
            if self._last_step_command is not None and self._last_step_command.step == step
            else None
        )

    def mark_step_command_sent(self) -> None:
        """Records that the mirror gets the last step's hyper-parameters. If the proxy drops a command and sends
        parameters instead, the next command includes the hyper-parameters again."""
        self._sent_hyperparameters_version = self._hyperparameters_version

    def forward_step(self, step: int, contributors: tuple[int, ...]) -> None:
        """Called once the contributors of step ``step`` are known. Makes the mirror apply the step."""
        slots = self._memory.worker_slots
        # if a script has changed parameters itself, for example with ``clamp_``, the remote copy lacks the changes
        can_mirror = not any(slots[w].has_manual_param_edits(step) for w in contributors)
        can_mirror = can_mirror and self._expected_ranks.issuperset(contributors)
        send_gradients = self._send_batch_gradient if self._memory.batch_slots else self._send_worker_gradients
        sources = send_gradients(step, contributors, can_mirror)
        self._last_step_command = None
        if not sources:
            return
        first = contributors[0]
        self._hyperparameters_version = (first, slots[first].hyperparameters_version, sources[0][0])
        is_unchanged = self._hyperparameters_version == self._sent_hyperparameters_version
        settings = b"" if is_unchanged else slots[first].hyperparameters
        # Use each worker's count of checkpoint loads as of this step, since ``memory.loads`` may include a later load.
        num_loads = max(slots[worker].num_checkpoint_loads(step) for worker in contributors)
        self._last_step_command = mirror_messages.ApplyStep(step, num_loads, sources, settings)
        self._send_step_command(self._last_step_command)

    def _send_worker_gradients(self, step: int, contributors: tuple[int, ...], can_mirror: bool) -> _Sources:
        """Sends the parts of the other workers' averaged gradient that the mirror has not received yet."""
        slots = self._memory.worker_slots
        weights = [slots[worker].averaging_weight(step) for worker in contributors]
        coef_by_worker = {
            w: s for w, s in zip(contributors, effective_averaging_weights(weights), strict=True) if s is not None
        }
        can_mirror = can_mirror and all(slots[w].aggregator_rank(step) is not None for w in self._mirror_ranks)
        if self._averaging_sender is not None:
            source_ranks = [
                w
                for w in coef_by_worker
                if (w not in self._mirror_ranks if self._mirror_ranks else w in self._source_ranks)
            ]
            clip_coefs = [slots[w].clip_coef(step) for w in source_ranks]
            as_one = weights_times_clip_coefs([coef_by_worker[w] for w in source_ranks], clip_coefs)
            self._averaging_sender.finish_average(
                step, dict(zip(source_ranks, as_one, strict=True)) if can_mirror else {}
            )
        return describe_contributors(slots, step, contributors) if can_mirror else []

    def _send_batch_gradient(self, step: int, contributors: tuple[int, ...], can_mirror: bool) -> _Sources:
        """With ``--batches-per-step 2``, sends the batch gradients that the mirror has not received yet.

        The mirror has the last gradient of its own worker, and room for one more in the other worker's slot. Which
        worker has computed which batch does not matter: gradients are compared by value.
        """
        assert self._averaging_sender is not None
        memory = self._memory
        (other_rank,) = self._source_ranks
        own_rank = 1 - other_rank
        batches = memory.batch_slots[: memory.batch_claims.num_batches_in_last_step]
        own = next((batch for batch in batches if _has_same_gradient(batch, memory.worker_slots[own_rank])), None)
        missing = [batch for batch in batches if batch is not own]
        can_mirror = can_mirror and len(missing) <= 1
        if can_mirror and missing:
            self._averaging_sender.finish_with_gradient(step, missing[0].gradient)
        else:
            self._averaging_sender.finish_average(step, {})
        clip_coef = memory.worker_slots[contributors[0]].clip_coef(step)
        return [
            (
                own_rank if batch is own else other_rank,
                batch.averaging_weight(step),
                clip_coef,
                bytes(batch.gradient_mask),
            )
            for batch in (batches if can_mirror else ())
        ]

    def _send_sparse_rows(self, coalescer: CoalescingSender) -> None:
        (worker,) = self._source_ranks
        slot = self._memory.worker_slots[worker]
        name = f"push/{self._optimizer_index}/{worker}"
        # Also sends tables without a gradient; their row count is 0.
        for param, row_buffer in slot.sparse_indices.items():
            row_indices, values, _ = view_encoded_sparse_gradient(slot, param, self._layout.entries[param])
            # Copy large tensors: they are sent later, and the worker may have overwritten them by then.
            for field, tensor in (("count", row_buffer[:1]), ("numbers", row_indices), ("values", values.view(-1))):
                stable_tensor = tensor.clone() if tensor.nbytes > MAX_COALESCED_BYTES else tensor
                self._sparse_sent_bytes += coalescer.send_range(
                    f"{name}/{field}/{param}", stable_tensor, 0, len(stable_tensor)
                )


def _has_same_gradient(first: GradientSlot, second: GradientSlot) -> bool:
    return all(map(is_bitwise_equal, first.iter_transfer_views(), second.iter_transfer_views()))
