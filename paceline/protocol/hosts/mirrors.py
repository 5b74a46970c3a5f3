"""Messages between a remote worker and its proxy about mirrors.

A *mirror* is a copy of the coordinator's parameters and optimizer state on another host. Each step is applied to both
with the same gradients, so parameters need not be sent (docs/design/gradient-exchange.md).
"""

from __future__ import annotations

import msgspec

from paceline.protocol.messages import Number


class RemoteMessage(msgspec.Struct, frozen=True, tag_field="t", array_like=True): ...


class OfExchange(RemoteMessage, frozen=True):
    """Base of the messages about one optimizer."""

    exchange: Number  # index of the wrapped optimizer


# Where a remote worker keeps its parameters:
OWN = "own"  # the worker has its own parameters; the coordinator sends new values after each step
COORDINATOR = "coordinator"  # the worker uses the coordinator's shared memory, on the same host
MIRROR = "mirror"  # one of two workers: updates its own parameters, after receiving the other one's gradients
HOST = "host"  # the workers of one host share a copy of the parameters, and update it together
REDUCER = "reducer"  # the only worker of a host updates its own parameters, after an all-reduce between hosts


# Requests to a worker that has offered its gradient for averaging, and waits for the result.


class SendAverage(OfExchange, frozen=True, tag=65):
    """Requests the average of this host's gradients for step ``number``. Answer: Shown.

    With an all-reduce between hosts (REDUCER), the worker first waits for the result. The answer then has the number of
    bytes that the worker has sent to other hosts since the last answer, or None if the all-reduce was cancelled.
    """

    number: Number
    weights: list[float]  # each worker's weight in the average, lowest rank first


class SendOwn(OfExchange, frozen=True, tag=66):
    """Requests the worker's own gradient, not its host's average. Answer: Shown."""


class Follow(msgspec.Struct, frozen=True, array_like=True):
    """Makes a worker apply step ``number`` to its copy of the parameters. The gradients were sent before."""

    number: Number
    loads: Number  # how many checkpoints the run has loaded
    # Of each worker: rank, weight of its gradient in the average, clipping factor, mask of parameters with a gradient.
    sources: list[tuple[Number, float, float, bytes]]
    settings: bytes  # the hyper-parameters, if they have changed


def mistaken(told: Follow, workers: int, parameters: int, settings_bytes: int) -> str | None:
    """Returns why ``told`` is invalid for a copy of the parameters with these sizes, or None."""
    ranks = [source[0] for source in told.sources]
    if not ranks or len(set(ranks)) < len(ranks) or max(ranks) >= workers:
        return f"what workers {ranks} of {workers} have pushed"
    for rank, _, _, mask in told.sources:
        if mask and len(mask) != parameters:
            return f"worker {rank} has pushed {len(mask)} gradients for {parameters} parameters"
    if len(told.settings) > settings_bytes:
        return f"settings of {len(told.settings)} bytes in room for {settings_bytes}"
    return None


class Position(msgspec.Struct, frozen=True, array_like=True):
    """What a checkpoint of a step needs besides tensors and the script's state. Only the standby's worker gets it."""

    state: bytes  # the checkpoint's ``state.json``
    sums_start: Number  # where ``sums`` belongs in the run's file of ``run.sum`` results
    sums: bytes
    sums_end: Number  # the size of that file


class Close(OfExchange, frozen=True, tag=67):
    """Makes a worker apply a step to its copy of the parameters, at the same time as the coordinator. Answer: Took."""

    follow: Follow
    position: Position | None = None


class Brought(msgspec.Struct, frozen=True, array_like=True):
    """The coordinator has sent new values for the parameters that a host's workers share: those after step ``number``
    and ``loads`` loaded checkpoints. ``comes``: True if it sent them to this worker, False if to another of the host.

    A host with one worker (REDUCER) is always sent the parameters. ``comes`` is then True if the optimizer's state was
    sent too. Without this state, the next step has no all-reduce between hosts.
    """

    number: Number
    loads: Number
    comes: bool


class Took(OfExchange, frozen=True, tag=5):
    """The worker has applied this step to its copy of the parameters, so the proxy may send the next gradients."""

    number: Number
