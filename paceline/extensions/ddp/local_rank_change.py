"""Notices that a restarted rank has another ``LOCAL_RANK``, because it has moved to another machine."""

from __future__ import annotations

import os
from collections.abc import Sequence

import msgspec

from paceline.errors import ConfigError
from paceline.extensions.ddp.replay_log import ReplayLog

_LOCAL_RANK_VALUE = "the first local rank"
_SHARDS_VALUE = "the first shards"


class LocalRankChange:
    """Create it before the script runs."""

    def __init__(self, log: ReplayLog) -> None:
        self._log = log
        self._current = os.environ.get("LOCAL_RANK", "")
        self._first = self._find_first_value(_LOCAL_RANK_VALUE, self._current.encode()).decode()
        self.has_changed = self._first != self._current

    def check_shards(self, shard_indices: Sequence[int]) -> None:
        """Raises ConfigError if the samplers' ranks have changed with ``LOCAL_RANK``. Call it in the first step."""
        shards = msgspec.msgpack.encode(shard_indices)
        if self._find_first_value(_SHARDS_VALUE, shards) != shards and self.has_changed:
            raise ConfigError(
                f"the script divides its data by LOCAL_RANK, which was {self._first} and is {self._current} here",
                why="LOCAL_RANK counts the ranks of one machine, so two ranks would train on the same samples",
                fix="give the sampler rank=torch.distributed.get_rank()",
            )

    def _find_first_value(self, name: str, current: bytes) -> bytes:
        """A history of version 0.7 or earlier lacks these values, and gets the current ones."""
        self._log.store_value(name, (0, 0), current)
        first = self._log.find_value(name, (0, 0))
        return current if first is None else first
