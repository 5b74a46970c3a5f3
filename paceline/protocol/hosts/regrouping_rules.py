"""Decides when the hosts form a new all-reduce group. A group ends when a worker dies or joins, or a link breaks.

1. With each gradient, and at the end of its shard, a worker *offers* to join a new group: it sends the key of its host.
2. The first proxy to take the run's lock then decides for all. A new *group* needs offers of all its members:
   - When a new worker has got its shard, the owners of the shards form one.
   - After a worker's last step, the other contributors form one.
   - After a fault, the contributors of a step form one, if the same workers have contributed to the last few steps.
3. The members connect before their next step. If one fails or dies, all continue without an all-reduce.
4. A group ends when a worker outside it contributes to a step, or in the cases listed in ``host_aggregation_rules.py``.

A group's *generation* tells when it was formed; that of the first group is 0.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple
from zlib import crc32

from paceline.protocol.sync_steps import IntColumn

# At ``sync``, a group forms only after this many steps with the same workers. This keeps groups from forming in the
# last steps of an epoch, in which some workers have no batch. With local steps, it forms at once. If the set of
# workers changes outside a planned join or departure, it forms in the third step that all workers take.
MIN_STABLE_STEPS = 8
# A host keeps its optimizer state current for this many steps without a group. Each costs it an update and a checksum.
MAX_RELAYED_STEPS = 64
CANNOT_JOIN = 0
COORDINATOR_HOST_KEY = 1  # the host key of a worker that can map the coordinator's memory
END_OF_SHARD = 0  # in an offer, in place of a step's number
_COST_FACTOR = 10
_NUM_HOST_KEYS = 1 << 24


class GroupSettings(NamedTuple):
    """What ``--auto`` may change from one all-reduce group to the next."""

    codec: str
    is_balanced: bool


def host_key(host_id: str) -> int:
    return COORDINATOR_HOST_KEY + 1 + crc32(host_id.encode()) % (_NUM_HOST_KEYS - 2)


def generation_after(step: int, *, is_resharded: bool = False) -> int:
    """Returns the generation of a group that forms with this step, or with a new sharding before the next step."""
    return 2 * step + is_resharded


def encode_offer(step: int, key: int, *, can_leave: bool = False) -> int:
    """Encodes a worker's offer to join an all-reduce: its host key, and the step for which the offer is valid. The step
    is needed since a fast worker may make its next offer before a slow proxy reads this one.
    ``can_leave``: if the worker is asked to leave, this is its last step."""
    return (2 * step + can_leave) * _NUM_HOST_KEYS + key % _NUM_HOST_KEYS


def offered_key(step: int, offer: int) -> int:
    return offer % _NUM_HOST_KEYS if offer // _NUM_HOST_KEYS // 2 == step else CANNOT_JOIN


def find_staying_workers(step: int, contributors: Sequence[int], offers: IntColumn, leaving: IntColumn) -> list[int]:
    """Returns the contributors for which this is not the last step. A leaving worker that only sends its last changes
    makes no offer for that step."""
    return [worker for worker in contributors if not leaving[worker] or offers[worker] // _NUM_HOST_KEYS == 2 * step]


def can_form_group(step: int, contributors: Sequence[int], offers: IntColumn) -> bool:
    """True if all ``contributors`` have offered to join an all-reduce, and are on several hosts. The lowest rank must
    be on the coordinator's host, since it writes the average to the coordinator's memory."""
    keys = [offered_key(step, offers[worker]) for worker in contributors]
    return len(set(keys)) > 1 and keys[0] == COORDINATOR_HOST_KEY and CANNOT_JOIN not in keys


def retry_delay_s(last_attempt_s: float, num_failures_in_a_row: int) -> float:
    """Returns how long a worker waits before it tries again to join an all-reduce. The delay ensures that attempts take
    at most a tenth of the time. It doubles with each failure, since a firewall may block every attempt."""
    return float(_COST_FACTOR * last_attempt_s * 2 ** min(num_failures_in_a_row, 10))
