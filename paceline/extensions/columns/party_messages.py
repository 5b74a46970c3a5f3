"""Messages between workers and the processes that each hold one data table and train its sub-model (*parties* in the
docs).

A table's process also handles WRITE, READ, WRITE_STATE, READ_STATE and SCALE of ``network/tensor_commands.py``.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from paceline.core.process.table_scalings import SavedScaling
from paceline.network.tensor_commands import SCALE, Norm, encode

__all__ = ["SCALE", "Norm", "encode"]

WELCOME = "welcome"  # the first message from a worker to a table's process
HERE = "here"  # the first message from a table's process to a worker
ROWS = "rows"  # sends keys to a table's process; the answer has the row number of each key
MATCH = "match"  # sends encrypted keys for a private set intersection; the answer shows which keys both owners have
SPELLED = "spelled"  # sends, unencrypted, the keys that both data owners have; the answer has their row numbers
COMPUTE = "compute"  # requests a forward pass of a table's sub-model on some rows; the answer has the activations
GRADIENT = "gradient"  # sends the activations' gradient for the backward pass of a party's sub-model; gets no reply
NORM = "norm"  # requests the norm of the gradient of a table's sub-model, averaged over the workers
OPTIMIZER = "optimizer"  # makes a table's process create an optimizer like the script's for its own parameters
BEGIN = "begin"  # sent by a worker that starts training; carries the number of the last finished optimizer step
STEP = "step"  # tells a table's process that a worker has finished an optimizer step
SAVE = "save"  # makes a table's process save its state for a checkpoint, under the current step's number
LOAD = "load"  # makes a table's process load the state that it saved for the checkpoint of a given step
KEEP = "keep"  # makes another data owner's process save its parameters in a file; the answer has the file's ID
TAKE = "take"  # makes another data owner's process load its parameters from a file; carries the file's ID
ANSWERED = "answered"

UNANSWERED = (GRADIENT, SCALE, BEGIN, STEP)

Step_ = Annotated[int, msgspec.Meta(ge=-1, lt=2**62)]


class Described(msgspec.Struct, frozen=True, array_like=True):
    """Describes a parameter or buffer of a table's sub-model."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    wants: bool | None  # ``requires_grad`` of a parameter; None for a buffer


class PartyWelcome(msgspec.Struct, frozen=True):
    party: str
    run: str  # the name of the run, which stays the same when the run is resumed
    launch: str  # a random token, new each time the run is started or resumed
    ports: list[int]  # worker k listens for the table's process at ``ports[k]``
    steps: Step_ = -1  # number of the last optimizer step that the table's process has saved; -1 if none
    return_s: float = 60.0


class PartyDescription(msgspec.Struct, frozen=True):
    name: str
    steps: Step_  # number of the last optimizer step that this process has done; -1 if none
    tensors: list[Described]
    modules: list[str]
    match: str
    is_private: bool  # True if the table belongs to another owner, who hides the parameters from the workers
    start_s: Annotated[float, msgspec.Meta(ge=0)] = 0.0  # seconds taken to read the table and build the sub-model
    scalings: list[SavedScaling] = []  # how the table's columns were scaled; empty if ``is_private``


def return_s(timeout_s: float, start_s: float) -> float:
    """Returns how many seconds a worker waits for the replacement of a crashed process that held a table. The
    replacement must read the table again. That took ``start_s`` the first time; twice as long is allowed, in case the
    machine is busy."""
    return timeout_s + 2 * start_s


class AskedRows(msgspec.Struct, frozen=True):
    """Payload of a request to look up rows by key: the type of each key column. The keys are sent as tensors."""

    kinds: list[str]


class PartyNotice(msgspec.Struct, frozen=True):
    text: str  # a message for the user, such as which keys were not found; "" if none


class Compute(msgspec.Struct, frozen=True, array_like=True):
    training: bytes  # one byte for each submodule: 1 in training mode, 0 in eval mode
    wants: bytes  # one byte for each parameter: its ``requires_grad``
    autocast: str  # the dtype of autocast, such as "bfloat16"; "" if autocast is off


class PartyOptimizer(msgspec.Struct, frozen=True):
    path: str
    settings: bytes
    groups: list[int]  # for each parameter, the index of its parameter group; -1 if it is in no group of the optimizer


class Save(msgspec.Struct, frozen=True):
    number: Step_
    most: Annotated[int, msgspec.Meta(ge=1)]  # how many saved states to keep; older ones are deleted


def is_question(order: str, told: object, *, trains: bool) -> bool:
    """True if handling the message changes nothing in the table's process."""
    if isinstance(told, Compute):
        return not trains and not any(told.training)
    return order in (ROWS, MATCH, SPELLED)


class PartyGradient(msgspec.Struct, frozen=True, array_like=True):
    call: int  # ID of the forward request whose activations this gradient belongs to
    settings: bytes  # the optimizer's encoded hyperparameters; empty if they have not changed


class PartyStep(msgspec.Struct, frozen=True, array_like=True):
    number: Step_
    averaged: dict[int, float]  # worker's rank -> the factor of its gradient in the weighted average
    chosen: bytes = b""  # one byte for each parameter, 1 if it has a gradient; empty if the worker did not train
    settings: bytes = b""  # the optimizer's encoded hyperparameters; empty if they have not changed
