"""What workers of different hosts, and remote workers and their proxies, tell each other, damaged (``decoders.py``).

A case is a conversation: who says what, with which payload. What is said goes the way that it goes behind a link's
frame: decoded, its payload put where it belongs, heard; and what came with it is taken. A bad peer is refused in words
(FrameError, InvalidMessage; ConfigError where an answer is owed), and nothing is made that is larger than it may claim.
"""

from __future__ import annotations

import copy
import random
from collections.abc import Callable
from typing import Any

import msgspec
import torch
from torch import nn, optim

from paceline.core.exchange.replica import PrivateGradient
from paceline.core.params import optimizers
from paceline.core.params.flat_layout import FlatLayout, decode, tabulate
from paceline.errors import ConfigError
from paceline.hosts.allreduce.gradient_buckets import buckets
from paceline.hosts.allreduce.reducers import Reducers
from paceline.hosts.codecs import codec_registry
from paceline.hosts.links.rebuild_optimizer import check, make, make_all
from paceline.network import wire
from paceline.network.tensor_inbox import TensorInbox
from paceline.protocol import messages
from paceline.protocol.applied_steps import AppliedStep, RecentSteps
from paceline.protocol.frame import FrameError
from paceline.protocol.hosts import mirror_messages, reduce_scatter, remote_messages
from paceline.protocol.hosts.link_session import InvalidMessage
from paceline.protocol.hosts.rpc_methods import (
    Calls,
    Notes,
    Parameter,
    Pushed,
    RemoteProcessId,
    SharedOptimizer,
    calling,
)
from paceline.protocol.sharding import ShardAssignment

REFUSES = (FrameError, InvalidMessage, ConfigError)
_MAX_BYTES = 2**20  # of what has come, and of what is made of it
_FAILED = messages.Failed("ConfigError", "w", "y", "f")
_FOLLOW = mirror_messages.ApplyStep(7, 1, [(0, 2.0, 1.0, b"\1\1"), (1, 1.0, 0.5, b"\1\0")], b"")
_STATE: Any = (
    {"0": {"step": {"$": "tensor", "key": "s.0"}, "kind": {"$": "tuple", "is": [1, 2.5]}}},
    {"s.0": ("float32", [2])},
)

_SHARE = bytes(4 * 32)  # of a reducer, in the one cell of what is dense
_ROWS = torch.tensor([1, 3], dtype=torch.int32).numpy().tobytes().ljust(16, b"\0") + bytes(2 * 2 * 8)

# One of each at least; ``test_fuzz.py`` holds that none is missing. Of workers 1 and 2 in turn, to worker 0.


def _round(
    part: bytes, *averages: tuple[reduce_scatter.ReducerMessage, bytes]
) -> list[tuple[reduce_scatter.ReducerMessage, bytes]]:
    """What two others say, of whose dense gradients a ``part`` comes."""
    return [
        (reduce_scatter.GradientShare(0, 1, 0), part),
        (reduce_scatter.GradientShare(0, 1, 0), part),
        (reduce_scatter.SentRows(0, 1, 1, 2, 0, False), _ROWS[:20]),
        (reduce_scatter.SentRows(0, 1, 1, 0, 0, True), b""),
        (reduce_scatter.SentRows(0, 1, 1, 2, 20, True), _ROWS[20:]),
        (reduce_scatter.GradientsSent(0, 1), b""),
        (reduce_scatter.GradientsSent(0, 1), b""),
        *averages,
        (reduce_scatter.Averaged(0, 1), b""),
        (reduce_scatter.Averaged(0, 1), b""),
        (reduce_scatter.AverageCancelled(0, 2), b""),
        (reduce_scatter.SentRows(0, 2, 1, -2, 0, True), _ROWS),
        (
            reduce_scatter.ReducerLetter(
                0,
                2,
                [
                    reduce_scatter.EnclosedMessage(reduce_scatter.GradientShare(0, 2, 0), part),
                    reduce_scatter.EnclosedMessage(reduce_scatter.SentRows(0, 2, 1, 2, 0, True), _ROWS),
                    reduce_scatter.EnclosedMessage(reduce_scatter.GradientsSent(0, 2), b""),
                ],
            ),
            b"",
        ),
    ]


REDUCERS = _round(_SHARE, (reduce_scatter.AveragedShare(0, 1, 0), bytes(4 * 48)))
REDUCERS_OF_ALL = _round(bytes(4 * 128))  # who average everything
CODEC = "int4"
REDUCERS_CODED = _round(
    bytes(4 + 16), (reduce_scatter.AveragedShare(0, 1, 0), bytes(4 + 24))
)  # shares of 32 and 48 values


def _notes() -> list[Any]:
    made: list[Any] = []
    notes: Notes = calling(made.append)
    notes.fetched(0)
    notes.report_data_fingerprint(0, 9)
    notes.on_batch(0, 4)
    notes.read_ahead(0, 3, 1)
    notes.on_prefetch(0, 2)
    notes.on_step_boundary(False)
    notes.on_loop_break(0, 5)
    notes.ended(5)
    notes.log(0.5, {"loss": 0.25})
    notes.show_notice("warning")
    notes.local_step(0, False, 1, True, b"\1\0")
    notes.dropped(0, True)
    notes.has_sent(0, 4096)
    notes.forbid_replay()
    notes.mute(True)
    notes.report_gradient_fingerprint(3)
    notes.orders_rows("dataset.x", 3, 4)
    notes.report_batch_norm()
    notes.scale_step(0.5)
    notes.release_claim()
    return made


def _calls() -> list[Any]:
    settings = optimizers.encode([{"lr": 0.1, "betas": [0.9, 0.99]}])
    parameters = [
        Parameter("w", (3, 2), (2, 1), "float32", 0, False),
        Parameter("t", (4, 2), (2, 1), "float64", 0, True),
    ]
    made = _notes()  # each may also be sent as a call
    proxy: Calls = calling(made.append)
    proxy.get_run_config("host", 77)
    proxy.wrap_optimizer(
        SharedOptimizer("torch.optim.sgd:SGD", settings, parameters, None, b"spec", mirror_messages.HOST, [0], [0, 1])
    )
    proxy.wrap_optimizer(SharedOptimizer("torch.optim.adam:Adam", settings, parameters, _STATE, b"spec"))
    proxy.wrap_store(SharedOptimizer("torch.optim.sgd:SGD", settings, parameters, None, b"spec"))
    proxy.register(RemoteProcessId("host", 77, b"\0door", are_apart=True))
    proxy.copy_first(msgspec.msgpack.encode(tabulate([("w", 0, torch.zeros(2))])), [7])
    proxy.wrap_buffers(msgspec.msgpack.encode(_table()))
    proxy.wrap_loader(9, 32)
    proxy.agree("plan", b"\1")
    proxy.follow_steps(0)
    proxy.serve_rows(b"\1")
    proxy.barrier()
    proxy.edit(0, b"\1\0")
    proxy.claim_batch(4, False)
    proxy.store_batch(False, Pushed(b"\1\0"), b"")
    proxy.begin_loop(0, 12, True, 3)
    proxy.divide(0, 1, 0, 8)
    proxy.divided(0, 1, 0)
    proxy.acquire_lease(0, 12, 3, True)
    proxy.drop_lease(0)
    proxy.begin_lease(0)
    proxy.wait_for_more_batches(0)
    proxy.end_loop(0, 4)
    proxy.step_optimizer(0, False, Pushed(b"\1\1", {1: -3}, True, 0.5), settings, b"")
    proxy.step_optimizer(0, False, Pushed(b"\1\1", {1: -3}, finite=True), settings, b"\1\0")
    proxy.flush({0: settings})
    proxy.norm(0, Pushed(b"\1\1", {1: 2}), b"\1\0", 2.0)
    proxy.add_up(1, "run.sum at train.py:9", True, b"\0" * 8, b"\0" * 16)
    proxy.load_checkpoint(0, False, _STATE, 2)
    proxy.show_state(0)
    proxy.finish(True, False, ["model"])
    proxy.report_exception(_FAILED)
    proxy.is_participating()
    proxy.fetching()
    proxy.needs_dummy_batch(0)
    proxy.leave(0)
    proxy.is_host_healthy(0)
    proxy.push_store(0, {0: 1}, settings)
    proxy.pull_store(0, 1)
    proxy.save_variables(0)
    proxy.load_variables(1)
    proxy.current_epoch(0)
    proxy.missed_batches()
    proxy.await_peer(0)
    proxy.await_store(0)
    return made


def _said() -> list[Any]:
    said: list[Any] = [
        remote_messages.TensorPiece("state/0", 0, 8),
        remote_messages.CoalescedTensors(
            [
                remote_messages.EnclosedTensor("numbers/0/1", 0, 24, bytes(24)),
                remote_messages.EnclosedTensor("kept/1", 0, 96, bytes(32)),
            ]
        ),
        remote_messages.RpcRequest(
            [],
            calling(lambda call: call).flush({}),
            [remote_messages.EnclosedTensor("gradient/0/float32", 0, 16, bytes(16))],
        ),
        remote_messages.RpcResponse(_status(), [True, 3, False]),
        remote_messages.RpcResponse(remote_messages.Status(), None, _FAILED),
        remote_messages.RunEnded("it is over"),
        mirror_messages.StepApplied(0, 7),
        remote_messages.GetScriptState(True),
        remote_messages.SetScriptState(_STATE, True),
        remote_messages.GetInitialParameters(),
        remote_messages.Final(),
        mirror_messages.SendAverage(0, 7, [2.0, 1.0]),
        mirror_messages.SendOwn(0),
        mirror_messages.CommitStep(0, _FOLLOW, mirror_messages.Position(b"{}", 0, b"\1", 1)),
        remote_messages.KeepServedRows(7, {0: RecentSteps(7, (AppliedStep(7, {0: 2.0}),))}),
        remote_messages.WorkerResponse(_STATE),
        remote_messages.WorkerResponse(None, _FAILED),
        remote_messages.Printed(b"text"),
        remote_messages.IdleReport(1.5),
        remote_messages.GetCallSite(),
        remote_messages.Terminated(True),
    ]
    notes = _notes()
    return said + [
        remote_messages.RpcRequest(notes[place % len(notes) :][:2], call) for place, call in enumerate(_calls())
    ]


def _status() -> remote_messages.Status:
    return remote_messages.Status(
        step=7,
        epochs=[1],
        verdicts={0: True},
        periods=[2],
        fresh={0: [1]},
        follow={0: _FOLLOW},
        brought={1: mirror_messages.ParametersSent(7, 0, True)},
        apart=[2],
        shardings=[None, ShardAssignment(0, 2, ((1, 2),))],
        workers=2,
        numbers=[{"group.d": 0.5}],
    )


def _table() -> FlatLayout:
    made = [("w", 0, nn.Parameter(torch.zeros(3, 2))), ("t", 0, nn.Parameter(torch.zeros(4, 2)))]
    return tabulate(made, {id(made[1][2])})


SAID = _said()  # by remote workers and proxies, one of each at least


# --- conversations ---


class Saying(msgspec.Struct, array_like=True):
    """What one of the others says, encoded."""

    sender: int
    payload: bytes
    message: bytes


_sayings = msgspec.msgpack.Decoder(list[Saying])
_encode, _decode = msgspec.msgpack.encode, msgspec.msgpack.decode
_NUMBERS = (
    0,
    1,
    2,
    3,
    7,
    64,
    2**20,
    2**31,
    2**32,
    2**40,
    2**53,
    2**62 - 1,
    2**62,
    2**64 - 1,
    -1,
    -3,
    -(2**31),
    -(2**63),
)
_TEXTS = ("", "w", "state/0", "int64", "float32", "gradient/0/float32", "numbers/0/1", ".", "\0", "a" * 300)
_OTHERS = (
    None,
    True,
    b"",
    b"\0" * 9,
    [],
    {},
    [0],
    {"0": 0},
    {0: 0},
    0.5,
    float("nan"),
    float("inf"),
    *_NUMBERS,
    *_TEXTS,
)


def _conversation(*said: tuple[Any, bytes]) -> bytes:
    return _encode([Saying(number % 2 + 1, payload, _encode(one)) for number, (one, payload) in enumerate(said)])


def twisted(sample: bytes, random_: random.Random, damaged: Callable[[bytes], bytearray]) -> bytes:
    """One to three things of it made others: values of another type, out of range or absurd, or twice there; payloads
    of another size; bytes; what is said said twice, or not at all."""
    said = _sayings.decode(sample)
    for _ in range(random_.randrange(1, 4)):
        place = random_.randrange(len(said))
        one = said[place]
        match random_.randrange(10):
            case 0:
                said.insert(random_.randrange(len(said) + 1), copy.copy(one))
            case 1 if len(said) > 1:
                del said[place]
            case 2:
                one.payload = random_.choice((b"", one.payload[:-1], one.payload + b"\0", damaged(one.payload)))
            case 3 | 4:
                one.message = bytes(damaged(one.message))
            case _:
                one.message = _twisted(one.message, random_)
    return _encode(said)


def _twisted(message: bytes, random_: random.Random) -> bytes:
    try:
        whole = [_decode(message)]
    except ValueError:
        return message  # it was damaged before
    holder, key = random_.choice(_places(whole, []))
    if isinstance(holder, list) and random_.random() < 0.1:
        holder.insert(key, copy.deepcopy(holder[key]))
        return _encode(whole[0])
    before = holder[key]
    match before:
        case bytes() if before and random_.random() < 0.7:
            place = random_.randrange(len(before))
            changed: Any = before[:place] + random_.choice((b"", random_.randbytes(1) + before[place + 1 :]))
        case bool() if random_.random() < 0.7:
            changed = not before
        case int() if random_.random() < 0.8:
            changed = random_.choice((*_NUMBERS, max(before - 1, 0), min(before + 1, 2**63)))
        case str() if random_.random() < 0.8:
            changed = random_.choice(_TEXTS)
        case _:
            changed = copy.deepcopy(random_.choice(_OTHERS))
    holder[key] = changed
    return _encode(whole[0])


def _places(value: Any, found: list[tuple[Any, Any]]) -> list[tuple[Any, Any]]:
    """Where in it there is something: (a list or dict, index or key)."""
    pairs = enumerate(value) if isinstance(value, list) else value.items() if isinstance(value, dict) else ()
    for key, item in pairs:
        found.append((value, key))
        _places(item, found)
    return found


class Network:
    """That of ``Reducers``, to nobody."""

    rank, others = 0, (1, 2)

    def add(self, dist_optimizer: int, hears: Any) -> None: ...

    def send(self, other: int, message: reduce_scatter.ReducerMessage, payload: memoryview | None = None) -> None: ...

    def flush(self) -> None: ...


class HeardByReducers:
    """By worker 0 of three, of an optimizer of one matrix and one table."""

    def __init__(self, *, is_for_all: bool = False, codec: str = "none") -> None:
        self._is_for_all, self._codec = is_for_all, codec_registry.make(codec)
        self._decoder: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(reduce_scatter.AnyReducerMessage)
        self._table = tabulate(
            [
                ("w", 0, nn.Parameter(torch.zeros(16, 6))),
                ("t", 0, table := nn.Parameter(torch.zeros(4, 2, dtype=torch.float64))),
            ],
            {id(table)},
        )
        self._averages = PrivateGradient.of(self._table)

    def __call__(self, data: bytes) -> None:
        network: Any = Network()
        mine = Reducers(
            0,
            network,
            self._table,
            buckets(self._table),
            self._averages,
            {0: [0], 1: [1], 2: [2]},
            lambda hosts: False,
            is_for_all=self._is_for_all,
            codec=self._codec,
        )
        mine.begin_average(1, is_on=True)
        for saying in _read(data):
            message, sender = wire.decode_body(self._decoder, saying.message), saying.sender % 2 + 1
            if saying.payload:
                _lay(mine.place(sender, message, len(saying.payload)), saying.payload)
            mine.heard(sender, message, len(saying.payload))
        self._average(mine)

    def _average(self, mine: Reducers) -> None:
        """What of it is to be averaged."""
        gathering = mine._gathering
        while gathering.has_next:
            cell, ticket = gathering.next()
            mine._average_cell(gathering.number, cell, gathering.shares)
            gathering.average(gathering.number, cell, ticket, gathering.shares)


def _read(data: bytes) -> list[Saying]:
    try:
        return _sayings.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError):
        raise FrameError("a damaged case") from None


def _lay(place: memoryview | None, payload: bytes) -> None:
    """As a link does it."""
    if place is None or len(place) != len(payload):
        raise InvalidMessage("nobody expects so much")
    place[:] = payload


class HeardByProxy:
    """By a proxy, and by its worker: what of it is arrays, documents, tables and settings is taken."""

    def __init__(self) -> None:
        self._decoder: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(remote_messages.Any_)
        self._parameters = [nn.Parameter(torch.zeros(3, 2)), nn.Parameter(torch.zeros(4, 2))]
        self._settings = optim.Adam(self._parameters)

    def __call__(self, data: bytes) -> None:
        inbox = TensorInbox(_MAX_BYTES)
        inbox.expect("gradient/0/float32", torch.zeros(4))
        inbox.register_buffer("numbers/0/1", torch.zeros(5, dtype=torch.int64))
        for saying in _read(data):
            message = wire.decode_body(self._decoder, saying.message)
            if saying.payload:
                # A link is not let claim what it does not expect either.
                _lay(inbox.get_buffer(None, message, len(saying.payload)), saying.payload)  # type: ignore[arg-type]
            inbox.unpack(message)
            self._take(inbox, message)
        assert sum(map(len, inbox._boxes.values())) == inbox._boxes_bytes <= _MAX_BYTES

    def _take(self, inbox: TensorInbox, message: Any) -> None:
        match message:
            case remote_messages.RpcRequest(call=call):
                self._take_call(inbox, call)
            case remote_messages.SetScriptState(kept=kept) | remote_messages.WorkerResponse(kept=kept) if (
                kept is not None
            ):
                inbox.take_packed("state", kept)
            case remote_messages.RpcResponse(value=value, status=status):
                inbox.take_states("state", value, self._parameters)
                for told in status.follow.values():
                    self._follow(told)
            case mirror_messages.CommitStep(follow=told):
                self._follow(told)

    def _take_call(self, inbox: TensorInbox, call: Any) -> None:
        if call.is_to(Calls.wrap_optimizer, Calls.wrap_store) and check(call.asked.parameters) <= _MAX_BYTES:
            make(call.asked)
        elif call.is_to(Calls.copy_first, Calls.wrap_buffers):
            entries = decode(call.table).entries
            if check(entries) <= _MAX_BYTES:
                for place, tensor in enumerate(make_all(entries)):
                    inbox.take_into(f"state/{place}", tensor)
        elif call.is_to(Calls.step_optimizer, Calls.push_store):
            optimizers.load_settings(self._settings, optimizers.decode(call.settings))
        elif call.is_to(Calls.load_checkpoint):
            inbox.take_states("state", call.state, self._parameters)

    def _follow(self, told: mirror_messages.ApplyStep) -> None:
        if mirror_messages.mistaken(told, 2, 2, 64) is None:
            assert all(worker in (0, 1) for worker, *_ in told.sources)


def by_reducers(said: list[tuple[reduce_scatter.ReducerMessage, bytes]]) -> list[bytes]:
    """A whole round and what may come before the next, and parts of it."""
    return [_conversation(*said), *(_conversation(*said[place : place + 4]) for place in range(0, 9, 2))]


def by_proxies() -> list[bytes]:
    """Each message, with the arrays that come before it."""
    state = (remote_messages.TensorPiece("state/0", 0, 8), bytes(8))
    pieces = [
        (remote_messages.TensorPiece("gradient/0/float32", 0, 16), bytes(8)),
        (remote_messages.TensorPiece("gradient/0/float32", 8, 16), bytes(8)),
        (remote_messages.TensorPiece("numbers/0/1", 0, 24), bytes(24)),
        (remote_messages.TensorPiece("kept/1", 0, 4096), bytes(64)),
        (remote_messages.TensorPiece("kept/1", 64, 4096), bytes(64)),
    ]
    return [_conversation(*pieces), *(_conversation(state, (said, b"")) for said in SAID)]
