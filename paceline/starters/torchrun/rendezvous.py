"""Collects every rank's host and job key through torch's store, before rank 0 starts the coordinator.

If keys differ, the run ends at once on every host, with the reason. The ranks report again before each restart.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from typing import Any

import msgspec

from paceline.errors import ConfigError, HostError
from paceline.network.job_key import FILE_VARIABLE

COME_S = 600.0  # how long ranks wait for others: scripts may import modules or read data before ``paceline.init``
TELL_S = 10.0  # after this time the user is told which rank is missing
LOOK_S = 0.2


class RankReport(msgspec.Struct, frozen=True):
    host: str = ""  # identifies the rank's host, see ``this_host``
    key: str = ""  # the fingerprint of the job key; "" without encryption
    failed: str = ""  # why this rank cannot take part


def answer(store: Any, coordinator: int, rank: int, own: RankReport) -> None:
    """Publishes this rank's host and key fingerprint for rank 0. ``coordinator``: the next coordinator's number."""
    store.set(_name(coordinator, rank), msgspec.json.encode(own))


def gather(store: Any, coordinator: int, world: int, own: RankReport) -> list[str]:
    """Waits until all ranks have reported, and returns the host of each rank. Only rank 0 calls this function. Raises
    HostError, or ConfigError if job keys differ."""
    entries = [own, *(_read(store, coordinator, rank) for rank in range(1, world))]
    for rank, entry in enumerate(entries):
        if entry.failed:
            raise HostError(f"rank {rank} failed: {entry.failed}", why=f"the output of rank {rank} has more")
    _check_keys([entry.key for entry in entries])
    return [entry.host for entry in entries]


def _check_keys(keys: Sequence[str]) -> None:
    others = [rank for rank, key in enumerate(keys) if bool(key) != bool(keys[0])]
    others = others or [rank for rank, key in enumerate(keys) if key != keys[0]]
    if not others:
        return
    who = f"rank {others[0]} has" if len(others) == 1 else f"ranks {', '.join(map(str, others))} have"
    what = f"{who} {'no job key' if keys[0] else 'a job key'}, and rank 0 has {'one' if keys[0] else 'none'}"
    raise ConfigError(
        f"{who} another job key than rank 0" if all(keys) else what,
        fix=f"copy the same key file to all machines, and set there: {FILE_VARIABLE}=job.key",
    )


def _name(coordinator: int, rank: int) -> str:
    return f"coordinator/{coordinator}/rank/{rank}"


def _read(store: Any, coordinator: int, rank: int) -> RankReport:
    began_s, told = time.monotonic(), False
    while not store.check([_name(coordinator, rank)]):
        waited_s = time.monotonic() - began_s
        if waited_s > COME_S:
            raise HostError(
                f"rank {rank} has not called paceline.init within {COME_S:g} s",
                why=f"its script has ended or hangs; the output of rank {rank} has more",
            )
        if waited_s > TELL_S and not told:
            told = True
            sys.stderr.write(f"paceline: waiting for rank {rank}, which has not called paceline.init yet\n")
        time.sleep(LOOK_S)
    return msgspec.json.decode(store.get(_name(coordinator, rank)), type=RankReport)
