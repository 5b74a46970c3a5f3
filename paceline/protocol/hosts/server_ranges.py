"""Parameter servers on several hosts: which parameters each server has, and its messages (docs/design/server-hosts.md).

    worker --gradients--> remote server --Newest, parameters--> worker
    the server's proxy on the coordinator's host --SyncStep, Apply--> remote server --Stepped, Applied--> the proxy

Server ``m`` is on host ``m % hosts`` of the hosts with servers; the first of these is the coordinator's. Only the
server has the values of its parameters. The coordinator's host records which steps have been applied.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, TypeAlias

import msgspec

from paceline.protocol.hosts.mirror_messages import ApplyStep, OptimizerMessage, RemoteMessage, mistaken
from paceline.protocol.hosts.remote_messages import RunEnded, TensorPiece
from paceline.protocol.messages import Failed, Number

# Special values of the field ``part`` in messages. SHARE: the server's shard of the parameters in synchronous training.
# WHOLE: all parameters that the server has.
SHARE, WHOLE = 0, -1

_Part = Annotated[int, msgspec.Meta(ge=WHOLE, lt=2**62)]
_Host = Annotated[str, msgspec.Meta(pattern=r"\A[!-~]{1,255}\Z")]
_Port = Annotated[int, msgspec.Meta(ge=1, le=65535)]


def is_elsewhere(server: int, hosts: int) -> bool:
    """True if this server is not on the coordinator's host. ``hosts``: the number of hosts with servers."""
    return server % hosts != 0


def parts_of(server: int, servers: int, parts: int) -> list[int]:
    """Returns the indices of the parameter shards that this server updates; [SHARE] in synchronous training."""
    return list(range(server, parts, servers)) if parts else [SHARE]


def fetch_word(before: int, *, parameters: bool, state: bool) -> int:
    """Returns the ID of the coordinator's next request for a server's values; ``before`` is the previous ID. The lowest
    two bits say whether parameters and optimizer state are requested."""
    return (before // 4 + 1) * 4 + 2 * parameters + state


def fetches(word: int) -> tuple[bool, bool]:
    """Decodes the ID of a request to a server. Returns (whether it asks for parameters, whether for optimizer
    state)."""
    return bool(word & 2), bool(word & 1)


# Messages from the coordinator to a server. Tensors are sent before the message that they belong to.


class Attach(OptimizerMessage, frozen=True, tag=80):
    """Describes an optimizer that the script has wrapped."""

    spec: bytes
    codec: str = "none"  # name of the compression for tensors between the server and the workers


class SetValues(OptimizerMessage, frozen=True, tag=81):
    """The coordinator has sent the server new values of the server's parameters and optimizer state."""

    loads: Number  # how many checkpoints the run has loaded


class SyncStep(OptimizerMessage, frozen=True, tag=82):
    """Makes the server apply a synchronous step. The server has received the gradients before. Answer: Stepped."""

    follow: ApplyStep


class Apply(OptimizerMessage, frozen=True, tag=83):
    """Makes the server apply an asynchronous step, log entry ``number``, to shard ``part`` of the parameters."""

    part: _Part
    number: Number
    staleness: Number
    # For each worker: rank, how many gradients it has sent, weight in the average, mask of parameters with a gradient.
    members: Sequence[tuple[Number, Number, float, bytes]]
    workers: Sequence[Number]  # ranks of the workers to which the server sends the new parameters
    settings: bytes  # hyper-parameters for this step, from the first worker in ``members``


class Fetch(OptimizerMessage, frozen=True, tag=84):
    """Asks a server for its parameters or optimizer state, while no optimizer step runs. Answer: Fetched."""

    number: Number  # encodes which values are requested; ``fetches`` decodes it


# Messages from a server to the coordinator.


class ServerAddress(RemoteMessage, frozen=True, tag=90):
    """The address at which workers can connect to the server."""

    host: _Host
    port: _Port


class Stepped(OptimizerMessage, frozen=True, tag=91):
    """The server has applied the step, and has sent new parameters to the workers that contributed."""

    number: Number


class Applied(OptimizerMessage, frozen=True, tag=92):
    """The server has applied an asynchronous step to shard ``part``, and has sent the workers the new parameters."""

    part: _Part
    number: Number


class Fetched(OptimizerMessage, frozen=True, tag=93):
    """The server has sent the requested values."""

    number: Number


class Failing(RemoteMessage, frozen=True, tag=94):
    """The server cannot continue."""

    failure: Failed


class ServerTerminated(RemoteMessage, frozen=True, tag=97):
    """The server's process got a SIGTERM, so all workers should stop after the same step and save a checkpoint."""


# Messages between a worker and a server.


class GetValues(OptimizerMessage, frozen=True, tag=95):
    """A worker asks a server for all parameters that the server has. Answer: Newest."""

    number: Number
    loads: Number  # the server answers once the run has loaded this many checkpoints
    again: bool = False  # the worker has values from lossy compression, and now needs the exact values


class Newest(OptimizerMessage, frozen=True, tag=96):
    """The server has sent the worker new values for ``part`` of the parameters."""

    part: _Part
    number: Number  # number of the step, log entry or request that made the server send the values
    tables: Sequence[Number]  # sparse parameters of which only changed rows were sent
    coded: bool = False  # the values are compressed differences from the worker's last values


FromCoordinator: TypeAlias = TensorPiece | RunEnded | Attach | SetValues | SyncStep | Apply | Fetch
ToCoordinator: TypeAlias = TensorPiece | ServerAddress | Stepped | Applied | Fetched | Failing | ServerTerminated
WorkerToServer: TypeAlias = TensorPiece | GetValues
ToWorker: TypeAlias = TensorPiece | Newest
AnyServerMessage: TypeAlias = FromCoordinator | ToCoordinator | WorkerToServer | ToWorker


# --- commands of the coordinator that a server can decode, but may be unable to carry out ---


@dataclass(frozen=True)
class ExchangeSizes:
    workers: int
    parameters: int
    parts: int  # number of parts of the parameters that are updated independently; 0 in synchronous training
    settings_bytes: int  # the most bytes of encoded hyper-parameters


def mistaken_step(told: SyncStep, sizes: ExchangeSizes, done: Mapping[int, int]) -> str | None:
    """Returns why a server cannot apply this synchronous step, or None. ``done``: shard -> its last applied step."""
    follow = told.follow
    if sizes.parts:
        return f"round {follow.number} of an exchange that is stepped as entries of the log come"
    if follow.number <= done[SHARE]:
        return f"round {follow.number} behind round {done[SHARE]}"
    for worker, weight, factor, _ in follow.sources:
        if not math.isfinite(weight) or factor <= 0:
            return f"what worker {worker} has pushed, with weight {weight} and factor {factor}"
    return mistaken(follow, sizes.workers, sizes.parameters, sizes.settings_bytes)


def mistaken_apply(told: Apply, sizes: ExchangeSizes, done: Mapping[int, int]) -> str | None:
    """Returns why a server cannot apply this asynchronous step, or None. ``done``: shard -> its last log entry."""
    if not sizes.parts:
        return f"entry {told.number} of an exchange that is stepped in rounds"
    if told.part not in done:
        return f"an entry to part {told.part}; here are parts {sorted(done)} of {sizes.parts}"
    if told.number <= done[told.part]:
        return f"entry {told.number} to part {told.part}, behind entry {done[told.part]}"
    members = [member[0] for member in told.members]
    for what, ranks in (("push of", members), ("copy for", told.workers)):
        if len(set(ranks)) < len(ranks) or max(ranks, default=0) >= sizes.workers:
            return f"a {what} workers {list(ranks)} of {sizes.workers}"
    if not told.workers:
        return "an entry that nobody gets a copy of"
    if told.settings and not members:
        return "settings, and nobody who has them"
    for worker, _, weight, mask in told.members:
        if not math.isfinite(weight) or len(mask) != sizes.parameters:
            return f"{len(mask)} gradients of worker {worker} for {sizes.parameters} parameters, with weight {weight}"
    if len(told.settings) > sizes.settings_bytes:
        return f"settings of {len(told.settings)} bytes in room for {sizes.settings_bytes}"
    return None
