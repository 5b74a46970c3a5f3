"""Messages between a remote worker and its proxy on the coordinator's host. A tag is never reused.

The worker makes a call (``rpc_methods.py``), the proxy runs it and answers, one call at a time. Tensors are sent in
pieces, before the message that they belong to.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, Any, TypeAlias

import msgspec

from paceline.protocol.applied_steps import RecentSteps
from paceline.protocol.hosts.mirror_messages import (
    ApplyStep,
    CommitStep,
    ParametersSent,
    RemoteMessage,
    SendAverage,
    SendOwn,
    StepApplied,
)
from paceline.protocol.hosts.rpc_methods import CALLS, NOTES, Call
from paceline.protocol.messages import Failed, Number
from paceline.protocol.sharding import ShardAssignment

if TYPE_CHECKING:
    Note: TypeAlias = Call
    AnyCall: TypeAlias = Call
else:  # at run time, the decoder needs all message types
    Note, AnyCall = reduce(or_, NOTES.values()), reduce(or_, CALLS.values())


class TensorPiece(RemoteMessage, frozen=True, tag=1):
    """A piece of tensor ``what``, which has ``total`` bytes. The payload belongs at byte ``start``."""

    what: str
    start: Number
    total: Number


class EnclosedTensor(msgspec.Struct, frozen=True, array_like=True):
    """A small tensor, or a piece of one, inside another message. This is faster than a message of its own."""

    what: str
    start: Number
    total: Number
    data: bytes


class CoalescedTensors(RemoteMessage, frozen=True, tag=73):
    """Several small tensors in one message."""

    enclosed: list[EnclosedTensor]


# Requests from the proxy to its remote worker, which handles them while it waits for the answer to a call.


class GetScriptState(RemoteMessage, frozen=True, tag=60):
    """Requests the state of objects in the worker's script, such as learning rate schedulers. Answer: Shown."""

    random: bool = False  # include the states of random number generators


class SetScriptState(RemoteMessage, frozen=True, tag=61):
    """Replaces the state of objects in the worker's script, such as learning rate schedulers. Answer: Shown."""

    kept: Any
    random: bool = False  # include the states of random number generators


class GetInitialParameters(RemoteMessage, frozen=True, tag=69):
    """Asks a worker for its parameters, which become all workers' initial ones. Answer: Shown, with optimizer state."""


class GetCallSite(RemoteMessage, frozen=True, tag=56):
    """Requests the line of the script at which the worker waits. Answer: Shown."""


class Final(RemoteMessage, frozen=True, tag=98):
    """Asks a worker for the final weights, for the file of ``--save-weights``. Answer: Shown, with ``FinalWeights``."""


class KeepServedRows(RemoteMessage, frozen=True, tag=99):
    """Makes the servers of embedding tables apply the ``recent`` steps, and keep their rows for a checkpoint. Answer:
    Shown, with ``SavedRows``."""

    checkpoint: Number
    recent: dict[Number, RecentSteps]


class FinalTensor(msgspec.Struct, frozen=True, array_like=True):
    """Describes one tensor of the model's final weights. ``shared``: (index of the optimizer, index of the parameter)
    if the coordinator has the newest values. None if the worker has sent the values."""

    name: str
    shared: tuple[Number, Number] | None = None
    dtype: str = ""
    shape: tuple[Number, ...] = ()


class FinalWeights(msgspec.Struct, frozen=True, array_like=True):
    tensors: list[FinalTensor]
    notes: dict[str, str]


class WorkerResponse(RemoteMessage, frozen=True, tag=62):
    """A remote worker's answer to a request of its proxy. ``kept``: the result. ``failure``: the error, if any."""

    kept: Any = None
    failure: Failed | None = None


class RpcRequest(RemoteMessage, frozen=True, tag=2):
    """A remote worker's call to its proxy. ``notes``: earlier calls that need no answer, and run first. ``enclosed``:
    small tensors that the calls need. Answer: Answer, or RunEnded."""

    notes: list[Note]
    call: AnyCall
    enclosed: Sequence[EnclosedTensor] = ()


class Await(msgspec.Struct, frozen=True, array_like=True):
    """Makes a worker wait for new parameters from the parameter servers on other hosts (server_ranges.py)."""

    number: Number  # the step or log entry whose new parameters the worker must wait for
    comes: bool  # True: the servers send the values by themselves. False: the worker must request them.
    loads: Number  # how many checkpoints the run has loaded
    again: bool = False  # the worker has values from lossy compression, and must request the exact values


class Status(msgspec.Struct, frozen=True, array_like=True):
    """The state of the run and of this worker, sent with each answer."""

    over: bool = False  # training has ended
    holds: bool = False  # learning rate schedulers must not step any more, since training has ended
    step: int = 0
    epochs: list[int] = []  # for each loader, the index of its current epoch
    # Loader -> whether a step has used the gradient of the loader's last batches. Each result is sent only once.
    verdicts: dict[int, bool] = {}
    periods: list[int] = []  # for each optimizer, the number of local steps since the workers last averaged
    # The keys are the optimizers whose new parameters were sent. Each value lists the sparse parameters of which only
    # the changed rows were sent.
    fresh: dict[int, list[int]] = {}
    buffers: bool = False  # averaged buffers, such as those of BatchNorm, were sent
    follow: dict[int, ApplyStep] = {}  # optimizer -> instructions to apply a step to this host's copy of its parameters
    # Optimizer -> which version of its parameters the coordinator has sent to this host.
    brought: dict[int, ParametersSent] = {}
    apart: list[int] = []  # optimizers whose parameters this host's workers must no longer share
    shardings: list[ShardAssignment | None] = []  # this worker's share of each loader's batches
    workers: int = 0  # how many workers the run should have
    first: bool = False  # True if this is worker 0, or if all workers with a lower rank have died and are not replaced
    joined: bool = True  # False while gradients of this newly added worker are not used yet
    behind: bool = False  # True while the script must replay finished epochs to catch up with the other workers
    takes: bool = False  # the script's state, such as schedulers, must be restored before the next batch
    saves: bool = False  # a checkpoint is due after this batch
    awaits: dict[int, Await] = {}  # optimizer -> the new parameters to wait for, from servers on other hosts
    coded: list[int] = []  # optimizers whose new parameters were sent as compressed differences from the old
    # Worker -> weight of its gradient in the last average. Sent only with ``--layout``, or if servers hold embeddings.
    averaged: dict[int, float] = {}
    # for each of the optimizer's ``param_groups``: the values that the last step has set there
    numbers: list[dict[str, float]] = []
    recent: dict[int, RecentSteps] = {}  # optimizer with embeddings -> its steps since the last answer
    discards: int = 0  # rises when a restarted script's changes to its parameters must be overwritten


class RpcResponse(RemoteMessage, frozen=True, tag=3):
    """The call has returned ``value``, or raises ``failure`` in the script."""

    status: Status
    value: Any = None
    failure: Failed | None = None


class RunEnded(RemoteMessage, frozen=True, tag=4):
    reason: str


class Printed(RemoteMessage, frozen=True, tag=63):
    data: bytes


class IdleReport(RemoteMessage, frozen=True, tag=64):
    """Reports that the worker's process has been idle for ``seconds``, although it is not waiting for its proxy."""

    seconds: float


class Terminated(RemoteMessage, frozen=True, tag=68):
    """The worker's process got a SIGTERM, so all workers should stop after the same step and save a checkpoint."""

    # True if torchrun may restart the process. In that case training does not stop if another worker is missing too.
    comes_again: bool


FromWorker: TypeAlias = RpcRequest | StepApplied | WorkerResponse | Printed | IdleReport | Terminated
FromProxy: TypeAlias = (
    RpcResponse
    | RunEnded
    | GetScriptState
    | SetScriptState
    | KeepServedRows
    | GetInitialParameters
    | Final
    | GetCallSite
    | SendAverage
    | SendOwn
    | CommitStep
)
Any_: TypeAlias = TensorPiece | CoalescedTensors | FromWorker | FromProxy
