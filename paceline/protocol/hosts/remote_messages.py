"""Messages between a remote worker and its proxy on the coordinator's host. A tag is never reused.

The worker makes a call (``calls.py``), the proxy runs it and answers, one call at a time. Tensors are sent in pieces,
before the message that they belong to.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, Any, TypeAlias

import msgspec

from paceline.protocol.applied_steps import RecentSteps
from paceline.protocol.deals import Deal
from paceline.protocol.hosts.calls import CALLS, NOTES, Call
from paceline.protocol.hosts.mirrors import Brought, Close, Follow, RemoteMessage, SendAverage, SendOwn, Took
from paceline.protocol.messages import Failed, Number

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


class Letter(RemoteMessage, frozen=True, tag=73):
    """Several small tensors in one message."""

    enclosed: list[EnclosedTensor]


# Requests to a worker that waits for the answer to its call.


class Show(RemoteMessage, frozen=True, tag=60):
    """Requests the state of objects in the worker's script, such as learning rate schedulers. Answer: Shown."""

    random: bool = False  # include the states of random number generators


class Keep(RemoteMessage, frozen=True, tag=61):
    """Replaces the state of objects in the worker's script, such as learning rate schedulers. Answer: Shown."""

    kept: Any
    random: bool = False  # include the states of random number generators


class Fill(RemoteMessage, frozen=True, tag=69):
    """Requests the initial parameters for all workers. Answer: Shown, with the optimizer's state."""


class Where(RemoteMessage, frozen=True, tag=56):
    """Requests the line of the script at which the worker waits. Answer: Shown."""


class Final(RemoteMessage, frozen=True, tag=98):
    """Requests what the file of ``--leave`` has. Answer: Shown, with ``FinalWeights``."""


class KeepServedRows(RemoteMessage, frozen=True, tag=99):
    """Makes row servers keep their rows for a checkpoint, after these steps. Answer: Shown, with ``SavedRows``."""

    checkpoint: Number
    recent: dict[Number, RecentSteps]


class FinalTensor(msgspec.Struct, frozen=True, array_like=True):
    """A tensor of the file. ``shared``: the optimizer and the parameter's place in it, whose newest values the
    coordinator has. Else the worker has sent the values."""

    name: str
    shared: tuple[Number, Number] | None = None
    dtype: str = ""
    shape: tuple[Number, ...] = ()


class FinalWeights(msgspec.Struct, frozen=True, array_like=True):
    tensors: list[FinalTensor]
    notes: dict[str, str]


class Shown(RemoteMessage, frozen=True, tag=62):
    """Answers a request of the proxy. ``failure``: why the request has failed."""

    kept: Any = None
    failure: Failed | None = None


class Ask(RemoteMessage, frozen=True, tag=2):
    """A worker's call, after earlier calls without answers (``notes``), and small tensors. Answer: Answer, or
    RunEnded."""

    notes: list[Note]
    call: AnyCall
    enclosed: Sequence[EnclosedTensor] = ()


class Await(msgspec.Struct, frozen=True, array_like=True):
    """Makes the worker wait for the newest values of the remote servers (server_ranges.py)."""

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
    # loader -> whether a step has used the gradient of its last batches. Results are sent once.
    verdicts: dict[int, bool] = {}
    periods: list[int] = []  # for each optimizer, the number of local steps since the workers last averaged
    # optimizer whose new parameters were sent -> indices of the parameters of which only changed rows were sent
    fresh: dict[int, list[int]] = {}
    buffers: bool = False  # averaged buffers, such as those of BatchNorm, were sent
    follow: dict[int, Follow] = {}  # optimizer -> instructions to apply a step to this host's copy of its parameters
    # optimizer -> the version of the new values for this host's copy of its parameters
    brought: dict[int, Brought] = {}
    apart: list[int] = []  # optimizers whose parameters this host's workers must no longer share
    deals: list[Deal | None] = []  # this worker's share of each loader's batches
    workers: int = 0  # how many workers the run should have
    first: bool = False  # the worker is worker 0, or all with a lower rank are lost for good
    joined: bool = True  # False while gradients of this newly added worker are not used yet
    behind: bool = False  # the script must repeat finished epochs to catch up
    takes: bool = False  # the script's state, such as schedulers, must be restored before the next batch
    saves: bool = False  # a checkpoint is due after this batch
    awaits: dict[int, Await] = {}  # optimizer -> the new parameters to wait for, from servers on other hosts
    coded: list[int] = []  # optimizers whose new parameters were sent as compressed differences from the old
    # worker -> weight of its gradient in the last average; only with ``--layout``, or embeddings on row servers
    averaged: dict[int, float] = {}
    numbers: list[dict[str, float]] = []  # after a step: what it has set in the optimizer's ``param_groups``, by group
    recent: dict[int, RecentSteps] = {}  # optimizer with embeddings -> its steps since the last answer


class Answer(RemoteMessage, frozen=True, tag=3):
    """The call has returned ``value``, or raises ``failure`` in the script."""

    status: Status
    value: Any = None
    failure: Failed | None = None


class RunEnded(RemoteMessage, frozen=True, tag=4):
    reason: str


class Printed(RemoteMessage, frozen=True, tag=63):
    data: bytes


class IdleReport(RemoteMessage, frozen=True, tag=64):
    """Reports that the worker's process has done nothing for ``seconds``, though it does not wait for an answer."""

    seconds: float


class Terminated(RemoteMessage, frozen=True, tag=68):
    """The worker's process got a SIGTERM, so all workers should stop after the same step and save a checkpoint."""

    comes_again: bool  # torchrun may restart the process. If another worker is missing too, training does not stop.


FromWorker: TypeAlias = Ask | Took | Shown | Printed | IdleReport | Terminated
FromProxy: TypeAlias = (
    Answer | RunEnded | Show | Keep | KeepServedRows | Fill | Final | Where | SendAverage | SendOwn | Close
)
Any_: TypeAlias = TensorPiece | Letter | FromWorker | FromProxy
