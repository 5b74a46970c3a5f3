"""Sends the gradients of all other workers to a mirror: a copy of the parameters on another host (mirror.py).

    gradients in shared memory -> send_buffer.py -> network
    at the end of each step: averaging coefficients and hyper-parameters (Follow) -> network

Runs on the coordinator's host, in the proxy of the mirror's worker. If several workers share the mirror, only the first
one's proxy sends gradients.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.exchange.shards import counting
from paceline.core.params.average import counted_as
from paceline.hosts.allreduce.gradient_buckets import buckets
from paceline.hosts.allreduce.mirror import sources_of
from paceline.hosts.allreduce.send_buffer import SendBuffer
from paceline.hosts.allreduce.sparse_allgather import written_of
from paceline.network.link import Link
from paceline.network.tensor_inbox import LETTER_BYTES, CoalescingSender
from paceline.protocol.hosts import mirror_messages


class Forward:
    """Sends the gradients of ``others`` to a copy of the parameters on another host (a mirror).

    ``members``: the workers that share the mirror; empty if only one uses it. ``link``: None if another process sends
    the gradients. ``closed(request)``: called after a step, with the request to repeat the step on the mirror.
    """

    def __init__(
        self,
        dist_optimizer: DistOptimizer,
        index: int,
        others: Sequence[int],
        members: Sequence[int],
        link: Link | None,
        closed: Callable[[mirror_messages.ApplyStep], None],
    ) -> None:
        self._closed = closed
        self._memory, self._table, self._index = dist_optimizer.memory, dist_optimizer.spec.table, index
        self._others, self._members = tuple(others), frozenset(members)
        self._follow: mirror_messages.ApplyStep | None = None
        self._settings = (-1, -1)  # the worker whose hyper-parameters were sent last, and their version
        self._rows_bytes = 0
        self._send_buffer: SendBuffer | None = None
        if link is not None:
            name = f"push/{index}/{self._others[0]}"
            self._send_buffer = SendBuffer(
                self._memory,
                self._table,
                buckets(self._table),
                others,
                name,
                link,
                dist_optimizer.step + 1,
                send_rows=self._send_rows,
            )
        rounds = dist_optimizer.step_synchronizer
        assert rounds is not None
        rounds.mirror = self

    @property
    def sent_bytes(self) -> int:
        return self._rows_bytes + (0 if self._send_buffer is None else self._send_buffer.sent_bytes)

    def stop(self) -> None:
        if self._send_buffer is not None:
            self._send_buffer.stop()

    def took(self, number: int) -> None:
        """Called when the remote copy of the parameters has applied a step. Allows sending the next gradients."""
        if self._send_buffer is not None:
            self._send_buffer.allow(number + 1)

    def follow(self, number: int) -> mirror_messages.ApplyStep | None:
        """Returns the request to repeat step ``number`` on the other host. None: send new parameters instead."""
        return self._follow if self._follow is not None and self._follow.number == number else None

    def forward_round(self, number: int, contributors: tuple[int, ...]) -> None:
        """Called when it is decided which gradients step ``number`` uses. Makes the mirror apply the step."""
        slots = self._memory.slots
        weights = [slots[worker].weight(number) for worker in contributors]
        counted = {w: s for w, s in zip(contributors, counting(weights), strict=True) if s is not None}
        follows = not self._members or all(slots[w].lies_in(number) is not None for w in self._members)
        # if a script has changed parameters itself, for example with ``clamp_``, the remote copy lacks the changes
        follows = follows and not any(slots[w].has_edits(number) for w in contributors)
        if self._send_buffer is not None:
            others = [w for w in counted if (w not in self._members if self._members else w in self._others)]
            factors = [slots[w].factor(number) for w in others]
            as_one = counted_as([counted[w] for w in others], factors)
            self._send_buffer.finish_average(number, dict(zip(others, as_one, strict=True)) if follows else {})
        self._follow = None
        if not follows:
            return
        first = contributors[0]
        known = (first, slots[first].settings_version)
        settings = b"" if known == self._settings else slots[first].settings
        self._settings = known
        sources = sources_of(slots, number, contributors)
        # Reads each worker's count of loaded checkpoints at this step. ``memory.loads`` may include a later load.
        loads = max(slots[worker].loads(number) for worker in contributors)
        self._follow = mirror_messages.ApplyStep(number, loads, sources, settings)
        self._closed(self._follow)

    def _send_rows(self, letters: CoalescingSender) -> None:
        (worker,) = self._others
        slot, name = self._memory.slots[worker], f"push/{self._index}/{worker}"
        for param, area in slot.rows.items():  # also sends tables without a gradient; their row count is 0
            numbers, values, _ = written_of(slot, param, self._table.entries[param])
            # Large arrays are sent later, when the worker may have overwritten them: send a copy.
            for what, some in (("count", area[:1]), ("numbers", numbers), ("values", values.view(-1))):
                own = some.clone() if some.nbytes > LETTER_BYTES else some
                self._rows_bytes += letters.add(f"{name}/{what}/{param}", own, 0, len(own))
