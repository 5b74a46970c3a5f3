"""The table of remote calls: the methods that a remote worker can call on its proxy on the coordinator's host.

``proxy.finish()`` on the worker's host calls ``Proxy.finish`` (``hosts/proxy/remote_calls_proxy.py``) and returns its
result. Calls that need no tensors and no conversion go directly to the objects that also serve local workers:
``LocalRuntime``, and ``EpochTracker`` for calls about the script's loops (``protocol/loop_calls.py``). The message
types are generated from the signatures, and the decoder refuses arguments of other types. Tensors are sent before the
call or answer that they belong to.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, ClassVar, Protocol, get_type_hints

import msgspec

from paceline.protocol.batch_claims import BatchClaim
from paceline.protocol.hosts.mirror_messages import OWN
from paceline.protocol.loop_calls import LoopCalls, LoopNotes
from paceline.protocol.messages import Failed, Number

# --- arguments ---


class RemoteProcessId(msgspec.Struct, frozen=True, array_like=True):
    host: str
    pid: Number
    endpoint: bytes  # the address of a Unix socket at which the process listens
    are_apart: bool  # True if the run's workers are on several hosts


class Parameter(msgspec.Struct, frozen=True, array_like=True):
    name: str
    shape: tuple[Number, ...]
    stride: tuple[Number, ...]
    dtype: str
    group: Number
    rows: bool  # the parameter has sparse gradients


class SharedOptimizer(msgspec.Struct, frozen=True, array_like=True):
    optimizer: str
    settings: bytes
    parameters: list[Parameter]
    state: Any  # the optimizer's state without its tensors
    spec: bytes  # describes the parameters and the optimizer; must be equal on all workers
    memory: str = OWN  # where the worker keeps its parameters: one of the constants in ``mirror_messages.py``
    members: Sequence[Number] = ()  # ranks of this host's workers, if the host averages their gradients before sending
    # Ranks of all workers whose gradients are all-reduced between hosts; empty if the coordinator averages them.
    server_group: Sequence[Number] = ()
    # Set if the script has wrapped an optimizer again with other parameters: the index of the earlier wrapped
    # optimizer.
    replaces: Number | None = None
    mark: Number = 0  # hash of the parameters of a joining worker, whose script may have loaded its own checkpoint
    # True if the worker's machine can take over as coordinator, and so needs checkpoint metadata with each step
    is_standby: bool = False


class Pushed(msgspec.Struct, frozen=True, array_like=True):
    """Describes the gradients that the worker has sent just before this call."""

    mask: bytes = b""  # a byte for each parameter: 1 if it has a gradient
    rows: dict[Number, int] = {}  # sparse parameter -> number of gradient rows; negative if row indices repeat
    offers: bool = False  # the gradients are in the host's shared memory, and are sent only on request
    # The script has multiplied the gradients by this factor after they were sent to compute a gradient norm.
    factor: float | None = None
    finite: bool = False  # the gradients have no NaN or infinity
    computed_s: float = 0.0  # how long the script has computed since the last step; 0: not measured


# --- the calls ---


class RuntimeNotes(Protocol):
    """Calls by which a remote worker reports to the coordinator's host without waiting for an answer. ``WorkerRuntime``
    (``core/worker/runtime.py``) documents each method."""

    def log(self, loss: float | None, values: dict[str, float]) -> None: ...

    def show_notice(self, text: str, kind: str = "alarm") -> None: ...

    def report_gradient_fingerprint(self, mark: Number) -> None: ...

    def orders_rows(self, column: str, rows: Number, order: Number) -> None: ...

    def report_batch_norm(self) -> None: ...

    def scale_step(self, factor: float) -> None: ...

    def release_claim(self) -> None: ...


class RuntimeCalls(RuntimeNotes, Protocol):
    """Calls of a remote worker that ``LocalRuntime`` answers, the class that also serves the coordinator's own
    workers."""

    def is_participating(self) -> bool:
        """Returns whether this worker's gradients are used: False until a replacement worker has joined the others."""

    def barrier(self) -> None: ...


class ProxyNotes(Protocol):
    """Calls that a remote worker makes to its proxy on the coordinator's host without waiting for an answer."""

    def local_step(
        self, dist_optimizer: Number, void: bool, bad: Number | None = None, brings: bool = False, mask: bytes = b""
    ) -> None:
        """Reports an optimizer step that changed only this worker's parameters. ``bad``: index of a parameter whose
        gradient was not finite. ``brings``: True if the worker has also sent the combined update of its local steps,
        for the parameters selected by ``mask``."""

    def dropped(self, index: Number, current_batch: bool) -> None:
        """Reports that the script has zeroed the gradients of optimizer ``index`` without a step. ``current_batch``:
        True if that included the current batch's gradient."""

    def has_sent(self, dist_optimizer: Number, size_bytes: Number) -> None:
        """The worker has sent this many bytes of gradients to workers on other hosts since the last such call."""

    def forbid_replay(self) -> None: ...

    def mute(self, is_muted: bool) -> None: ...


class ProxyCalls(ProxyNotes, Protocol):
    """Calls that a remote worker makes to its proxy, the process that acts for it on the coordinator's host."""

    # --- the worker ---

    def register(self, process: RemoteProcessId) -> bool:
        """Registers the worker's process; must be the first call. Returns True if the worker is on the coordinator's
        host. The proxy has then sent it file descriptors with which it can use the run's shared memory directly."""

    def get_run_config(self, host: str, pid: Number) -> dict[str, Any]:
        """Returns the run's configuration and directory, the coordinator's CPU and torch version, and how many
        batches a resumed run had trained on."""

    def add_up(self, place: Number, text: str, trains: bool, integers: bytes, others: bytes) -> tuple[bytes, bytes]:
        """Returns the sums of these int64 and float64 numbers over all workers, for ``run.sum`` and ``run.mean``."""

    def finish(self, asked_rank: bool, has_store: bool, left_out: list[str]) -> None:
        """Reports that the script has ended. ``asked_rank``: the script has read its rank. ``has_store``: it has called
        ``run.store``. ``left_out``: warnings about modules that were trained only on this worker."""

    def report_exception(self, failure: Failed) -> None:
        """The script has ended with this exception."""

    # --- optimizers: ``exchange`` is the index of the optimizer ---

    def wrap_optimizer(self, asked: SharedOptimizer) -> tuple[Number, Number] | None:
        """Registers an optimizer with the run. If the worker can map the coordinator's shared memory, returns the
        process ID and file descriptor of that memory. Otherwise sends the worker the newest values and returns None."""

    def step_optimizer(self, dist_optimizer: Number, void: bool, pushed: Pushed, settings: bytes, edits: bytes) -> bool:
        """Does an optimizer step. Returns whether this worker's gradient was applied. ``void``: True to discard the
        gradient. ``settings``: changed hyper-parameters. ``edits``: mask of the parameters that the script has changed
        itself; the worker sends their values before this call."""

    def claim_batch(self, count: Number, reads_ahead: bool) -> BatchClaim:
        """Returns this worker's first batch of the next step, which has ``count`` batches
        (``WorkerRuntime.claim_batch``). The models' buffers are sent to the proxy before the call, and back before the
        answer."""

    def store_batch(self, void: bool, pushed: Pushed, settings: bytes) -> BatchClaim | None:
        """Stores the gradient of the worker's batch. Returns its next batch, or None when the step has all gradients.
        The arguments are as in ``step_optimizer``. The models' buffers are sent both ways, as for ``claim_batch``."""

    def edit(self, dist_optimizer: Number, edits: bytes) -> None:
        """Called at the end of an epoch. Sends the parameters that the script has modified in place since the last
        step, for workers that missed that step. ``edits``: a mask of these parameters."""

    def flush(self, settings: dict[Number, bytes]) -> None:
        """Makes the proxy run the worker's queued calls now. ``settings``: optimizer index -> hyper-parameters that
        have changed during local steps. The worker receives new parameters only if ``settings`` is not empty."""

    def norm(self, dist_optimizer: Number, pushed: Pushed, chosen: bytes, order: float) -> float:
        """Returns the norm of the averaged gradients. ``chosen``: a byte for each parameter, 1 to include it."""

    def load_checkpoint(self, dist_optimizer: Number, parameters: bool, state: Any, undone: Number = 0) -> None:
        """Sends all workers the parameters or the optimizer state of a checkpoint that the script has loaded.
        ``undone``: how many earlier loads were only temporary, for example to evaluate other weights."""

    def show_state(self, dist_optimizer: Number) -> Any:
        """Sends the worker the tensors of the optimizer's state. Returns the rest of the state
        (core/params/packing.py)."""

    def leave(self, dist_optimizer: Number) -> None:
        """Called when the worker stops sharing parameters with its host. Sends the worker the newest parameters."""

    def is_host_healthy(self, dist_optimizer: Number) -> bool:
        """Returns whether all workers of the caller's host are alive and share one copy of the parameters."""

    # --- other tensors ---

    def copy_first(self, table: bytes, checksums: list[Number]) -> list[Number]:
        """Broadcasts worker 0's values of the tensors in ``table`` that differ between workers, and returns their
        indices. ``checksums``: a checksum of each tensor on the calling worker."""

    def wrap_buffers(self, table: bytes) -> None:
        """From now on, averages the buffers in ``table`` over all workers at the end of every epoch. The worker sends
        their values before this call."""

    def wrap_store(self, asked: SharedOptimizer) -> Number:
        """Creates a ``run.store`` that holds the parameters of the optimizer described by ``asked``. Returns the
        store's index."""

    def push_store(self, store: Number, pushed: dict[Number, Number], settings: bytes) -> None:
        """Applies gradients to a ``run.store``. ``pushed``: tensor -> its number of sparse dimensions, 0 for a dense
        gradient. ``settings``: changed hyper-parameters."""

    def pull_store(self, store: Number, tensor: Number) -> None:
        """Sends the worker the newest value of this tensor."""

    def await_store(self, store: Number) -> None:
        """Waits until the worker's last gradients are applied to the store."""

    # --- embedding tables that servers hold: see ``RowCalls`` (``core/worker/embedding_runtime.py``) ---

    def agree(self, name: str, value: bytes) -> bytes: ...

    def follow_steps(self, index: Number) -> Number: ...

    def serve_rows(self, told: bytes) -> None: ...

    # --- the script's variables: see ``VariableCalls`` (``core/epochs/stored_variables.py``). A snapshot is sent as
    # a tensor before the call or its answer ---

    def save_variables(self, loader: Number) -> None: ...

    def load_variables(self, rank: Number) -> None: ...

    def current_epoch(self, loader: Number) -> Number: ...

    def missed_batches(self) -> Number | None: ...

    def await_peer(self, loader: Number) -> Number | None: ...

    # --- epochs: ``loader`` is the index of the loader ---

    def wrap_loader(self, mark: int, size: Number) -> Number:
        """Registers a loader and returns its number. ``mark``: hash of its data. ``size``: batch size, 0 if unknown."""

    def divide(self, loader: Number, epoch: Number, sharding: Number, window: Number) -> list[Number]:
        """For ``--balance``: returns each worker's batch size in the epoch's global batch number ``window``. Returns []
        if all batches of the epoch have the same size."""

    def divided(self, loader: Number, epoch: Number, sharding: Number) -> list[tuple[Number, list[Number]]]:
        """For ``--balance``: returns each change of the workers' batch sizes in an epoch, as (index of the first global
        batch with the new sizes, the sizes)."""

    def acquire_lease(self, loader: Number, total: Number | None, at_least: Number, begins: bool) -> Number | None:
        """Assigns the next free batch to this worker. Returns the batch's index, or None if no batch is free.
        ``begins``: True to call ``begin_lease`` as well, which saves a round trip."""

    def drop_lease(self, loader: Number) -> None:
        """Gives back the batch index that was last assigned to this worker, since it is beyond the end of the data."""

    def begin_lease(self, loader: Number) -> bool:
        """Called when the script begins the oldest batch assigned to this worker. Returns whether the batch is still
        assigned to the worker."""


class Notes(LoopNotes, RuntimeNotes, ProxyNotes, Protocol):
    """Calls without an answer. They are sent together with the next call that has an answer, and run before it."""


class Calls(LoopCalls, RuntimeCalls, ProxyCalls, Notes, Protocol):
    """All calls that a remote worker can make to its proxy. A call with an answer blocks until the answer arrives."""


# --- messages ---


class Call(msgspec.Struct, frozen=True, array_like=True, tag_field="call"):
    """Base of all calls. The class is named after a method of ``Calls``, and its fields are the arguments."""

    method: ClassVar[Callable[..., Any]]
    returns: ClassVar[Any]

    def is_to(self, *methods: Callable[..., Any]) -> bool:
        return self.method in methods

    @property
    def is_note(self) -> bool:
        return type(self).__name__ in NOTES

    def is_in(self, table: type) -> bool:
        """True if this message calls a method of ``table``, a protocol class such as ``RuntimeCalls``."""
        return hasattr(table, type(self).__name__)

    def answered_by(self, answers: ProxyCalls | RuntimeCalls | LoopCalls) -> Any:
        return getattr(answers, type(self).__name__)(*msgspec.structs.astuple(self))


def _message(method: Callable[..., Any]) -> Any:
    hints = get_type_hints(method, include_extras=True)
    fields: list[Any] = [
        (name, hints[name]) if told.default is told.empty else (name, hints[name], told.default)
        for name, told in inspect.signature(method).parameters.items()
        if name != "self"
    ]
    name, known = method.__name__, {"method": staticmethod(method), "returns": hints["return"]}
    return msgspec.defstruct(name, fields, bases=(Call,), namespace=known, frozen=True, array_like=True, tag=name)


def _methods(table: type) -> dict[str, Callable[..., Any]]:
    return {name: method for name, method in inspect.getmembers(table, inspect.isfunction) if name[0] != "_"}


NOTES = {name: _message(method) for name, method in _methods(Notes).items()}
CALLS = NOTES | {name: _message(method) for name, method in _methods(Calls).items() if name not in NOTES}


def calling(ask: Callable[[Any], Any]) -> Any:
    """Returns an RPC stub with the methods of ``Calls``. Each method passes a message to ``ask``, and returns what
    ``ask`` returns."""

    def method(message: type[Call]) -> Callable[..., Any]:
        return lambda *arguments, **named: ask(message(*arguments, **named))

    return SimpleNamespace(**{name: method(message) for name, message in CALLS.items()})
