"""Messages between a remote worker and its proxy about mirrors.

A *mirror* is a copy of the coordinator's parameters and optimizer state on another host. Each step is applied to both
with the same gradients, so parameters need not be sent (docs/design/gradient-exchange.md).
"""

from __future__ import annotations

import msgspec

from paceline.protocol.messages import Number


class RemoteMessage(msgspec.Struct, frozen=True, tag_field="t", array_like=True): ...


class OptimizerMessage(RemoteMessage, frozen=True):
    """Base of the messages about one optimizer."""

    dist_optimizer: Number  # index of the wrapped optimizer


# Where a remote worker keeps its parameters:
OWN = "own"  # the worker has its own parameters; the coordinator sends new values after each step
COORDINATOR = "coordinator"  # the worker uses the coordinator's shared memory, on the same host
MIRROR = "mirror"  # the run has two workers; this one receives the other's gradients and updates its own parameters
HOST = "host"  # the workers of one host share a copy of the parameters, and update it together
REDUCER = "reducer"  # the only worker of a host updates its own parameters, after an all-reduce between hosts


# Requests from the coordinator to a remote worker whose gradient is ready, and which waits for the step's result.


class SendAverage(OptimizerMessage, frozen=True, tag=65):
    """Asks a worker for its host's average gradient of step ``number``.

    With an all-reduce between hosts (REDUCER), the worker first waits for it to finish. The worker replies with a
    ``WorkerResponse`` message: the bytes sent to other hosts since its last reply, or None if the all-reduce was
    cancelled.
    """

    number: Number
    weights: list[float]  # each worker's weight in the average, lowest rank first


class SendOwn(OptimizerMessage, frozen=True, tag=66):
    """Requests the worker's own gradient, not its host's average. Answer: Shown."""


class ApplyStep(msgspec.Struct, frozen=True, array_like=True):
    """Makes a remote process apply step ``number`` to its copy of the parameters. The gradients precede this
    message."""

    number: Number
    loads: Number  # how many checkpoints the run has loaded
    # For each worker: rank, weight of its gradient in the average, clipping factor, mask of parameters with a gradient.
    sources: list[tuple[Number, float, float, bytes]]
    settings: bytes  # the hyper-parameters, if they have changed


def mistaken(told: ApplyStep, workers: int, parameters: int, settings_bytes: int) -> str | None:
    """Returns why the step command ``told`` is invalid for an optimizer with these sizes, or None if it is valid."""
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
    """The metadata for a checkpoint of one step: all except tensors and the script's state. It is sent only to the
    worker on the standby machine, which takes over if the coordinator's machine is lost."""

    state: bytes  # the checkpoint's ``state.json``
    sums_start: Number  # byte offset of ``sums`` in the run's file of ``run.sum`` results
    sums: bytes
    sums_end: Number  # size in bytes of the run's file of ``run.sum`` results


class CommitStep(OptimizerMessage, frozen=True, tag=67):
    """Makes a worker apply a step to its copy of the parameters, at the same time as the coordinator. Answer: Took."""

    follow: ApplyStep
    position: Position | None = None


class ParametersSent(msgspec.Struct, frozen=True, array_like=True):
    """Announces that the coordinator has sent new parameters to a host. ``number`` (the step) and ``loads`` (the count
    of loaded checkpoints) identify their version. ``comes``: True if they went to this worker, False if to another
    worker of the same host.

    A host with one worker (REDUCER) always receives the parameters. There ``comes`` is True if the optimizer's state
    was sent too. Without this state, the next step has no all-reduce between hosts.
    """

    number: Number
    loads: Number
    comes: bool


class StepApplied(OptimizerMessage, frozen=True, tag=5):
    """The worker has applied this step to its copy of the parameters, so the proxy may send the next gradients."""

    number: Number
