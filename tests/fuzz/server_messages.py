"""What is said to and by remote servers, damaged (``worker_messages.py``): as such a server hears the coordinator and
workers, as its proxy hears it, and as a worker does."""

from __future__ import annotations

import queue
import random
import threading
from collections.abc import Callable
from typing import Any

import msgspec
import torch
from torch import nn, optim

from paceline.config import Job
from paceline.core.exchange.parameter_server import ServerShard
from paceline.core.exchange.spec import describe
from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import OptimizerMemory, size_bytes
from paceline.core.params.state import StatePlan
from paceline.errors import HostError
from paceline.hosts.allreduce.mirror import expect_values
from paceline.hosts.codecs.codec_registry import make
from paceline.hosts.servers import spec_checks
from paceline.hosts.servers.remote_server import RemoteServer, Stopped
from paceline.hosts.servers.remote_server_proxy import ROLE, _Proxy, _ServedRemotely
from paceline.hosts.servers.server_links import ServerLinks, ShardedPushPull
from paceline.hosts.servers.server_optimizer import ServerOptimizer
from paceline.network import wire
from paceline.network.link import LinkClosed, LinkEnded, PeerConnected, Received
from paceline.network.tensor_inbox import TensorInbox
from paceline.paces import Async, Sync
from paceline.protocol import messages
from paceline.protocol.hosts import mirror_messages, remote_messages, server_ranges
from paceline.protocol.hosts.link_session import Peer
from tests.fuzz.worker_messages import REFUSES as _REFUSES
from tests.fuzz.worker_messages import Saying, _encode, _lay, _read, _twisted

_SERVER, _WORKERS = 1, 2
_MAX_BYTES = 2**22  # of an exchange: one may be larger, but not here
# Who says it: to a server the coordinator, workers 0 and 1 (1 and 2 here), and one that is none; to a proxy its server,
# and another; to a worker.
COORDINATOR, WORKER, STRANGER, PROXY, AT_WORKER = 0, 0, 99, 100, 110


class Raised(Exception):
    """The user's optimizer has, stepped with settings or state that are none of its: the coordinator is told so."""


REFUSES = (*_REFUSES, HostError, Stopped, LinkEnded, Raised)


def spec(*, log: bool) -> OptimizerSpec:
    weight = nn.Parameter(torch.zeros(16, 18))
    table = nn.Parameter(torch.zeros(96, 2, dtype=torch.float64))
    job = Job(name="fuzz", workers=_WORKERS, servers=2, pace=Async() if log else Sync())
    optimizer = optim.Adagrad([{"params": [weight]}, {"params": [table]}], lr=0.1)
    described = describe(optimizer, {}, {id(table)}, job, job.pace)[0]
    sizes = {"workers": _WORKERS, "servers": 2, "shares": 2, "hosts": 2, "parts": 4 if log else 0, "stamps": True}
    return msgspec.structs.replace(described, settings_bytes=512, **sizes)


ROUNDS, LOG = spec(log=False), spec(log=True)
SPECS = {msgspec.msgpack.encode(one): one for one in (ROUNDS, LOG)}
_STATE_BYTES = StatePlan(ROUNDS.table, ROUNDS.state, ROUNDS.blocks).size_bytes
_MASK = b"\1\1"
_SETTINGS = ROUNDS.settings
_FOLLOW = mirror_messages.ApplyStep(1, 0, [(0, 2.0, 1.0, _MASK), (1, -1.0, 1.0, b"")], _SETTINGS)
_BOTH = mirror_messages.ApplyStep(2, 0, [(0, 2.0, 1.0, _MASK), (1, 1.0, 0.5, _MASK)], _SETTINGS)
_NUMBERS = torch.tensor([5, 40, 95]).numpy().tobytes()


def _piece(what: str, payload: bytes, start: int = 0, total: int | None = None) -> tuple[Any, bytes]:
    return remote_messages.TensorPiece(what, start, len(payload) if total is None else total), payload


def _pushed(index: int) -> list[tuple[int, Any, bytes]]:
    """What a worker brings."""
    pieces = [
        _piece(f"gradient/{index}/float32", bytes(256), 1024, 1280),
        _piece(f"count/{index}/1", (3).to_bytes(8, "little")),
        _piece(f"numbers/{index}/1", _NUMBERS),
        _piece(f"values/{index}/1", bytes(48)),
    ]
    return [(WORKER + 1, *piece) for piece in pieces]


def _steps() -> list[list[tuple[int, Any, bytes]]]:
    return [
        [*_pushed(0), (COORDINATOR, server_ranges.SyncStep(0, _FOLLOW), b"")],
        [
            *_pushed(0),
            (COORDINATOR, server_ranges.SyncStep(0, _BOTH), b""),
            (WORKER + 2, server_ranges.GetValues(0, 7, 0), b""),
        ],
        [*_pushed(1), (COORDINATOR, server_ranges.Apply(1, 3, 1, 2, [(0, 1, 1.0, _MASK)], [0], _SETTINGS), b"")],
        [
            *_pushed(1),
            (
                COORDINATOR,
                server_ranges.Apply(1, 1, 1, 0, [(0, 1, 2.0, _MASK), (1, 1, 1.0, _MASK)], [1, 0], _SETTINGS),
                b"",
            ),
        ],
        [(COORDINATOR, server_ranges.Apply(1, 3, 1, 0, [], [1], b""), b"")],
    ]


def _server() -> list[list[tuple[int, Any, bytes]]]:
    """What a server hears."""
    filled = [
        (COORDINATOR, server_ranges.Attach(2, msgspec.msgpack.encode(ROUNDS)), b""),
        (COORDINATOR, *_piece("parameters/2/float32", bytes(256), 1024, 1280)),
        (COORDINATOR, *_piece("state/2", bytes(64), 64, _STATE_BYTES)),
        (COORDINATOR, server_ranges.SetValues(2, 1), b""),
        (WORKER + 1, server_ranges.GetValues(2, 1, 1), b""),
    ]
    return [
        *_steps(),
        [
            (COORDINATOR, server_ranges.Fetch(0, 7), b""),
            (COORDINATOR, server_ranges.Fetch(1, 5), b""),
            (COORDINATOR, server_ranges.RunEnded("over"), b""),
        ],
        [
            (WORKER + 1, server_ranges.GetValues(0, 1, 0), b""),
            (WORKER + 2, server_ranges.GetValues(1, 1, 3), b""),
            filled[3],
        ],
        [(STRANGER, server_ranges.GetValues(0, 1, 0), b"")],
        [(WORKER + 1, server_ranges.SyncStep(0, _FOLLOW), b"")],
        *([one] for one in filled[:1]),
        filled,
    ]


def _proxy() -> list[list[tuple[int, Any, bytes]]]:
    """What a proxy hears, which has asked for round 3, entry 3 of each part, and a fetch."""
    said: list[Any] = [
        server_ranges.ServerAddress("10.0.0.1", 4711),
        server_ranges.Stepped(0, 3),
        server_ranges.Applied(1, 1, 2),
        server_ranges.Applied(1, 3, 3),
        server_ranges.Fetched(0, 7),
        server_ranges.ServerTerminated(),
        server_ranges.Failing(messages.Failed("ConfigError", "w", "y", "f")),
    ]
    pieces = [_piece("parameters/0/float32", bytes(256), 1024, 1280), _piece("state/0", bytes(64), 0, _STATE_BYTES)]
    return [
        [(PROXY, one, b"") for one in said],
        [(PROXY, *pieces[0]), (PROXY, *pieces[1]), (PROXY, said[4], b"")],
        *([(PROXY, one, b"")] for one in said[1:]),
        [(STRANGER + PROXY, said[1], b"")],
    ]


def _worker() -> list[list[tuple[int, Any, bytes]]]:
    """What a worker hears, which waits for round 3 of exchange 0."""
    newest: Any = server_ranges.Newest(0, server_ranges.SHARE, 3, [1])
    pieces = [
        _piece("parameters/0/float32", bytes(256), 1024, 1280),
        _piece("numbers/0/0/1", _NUMBERS),
        _piece("rows/0/0/1", bytes(48)),
    ]
    heard = [(AT_WORKER, *piece) for piece in pieces]
    return [
        [*heard, (AT_WORKER, newest, b"")],
        [(AT_WORKER, newest, b"")],
        [
            *heard,
            (AT_WORKER, newest, b""),
            *heard,
            (AT_WORKER, server_ranges.Newest(0, server_ranges.WHOLE, 1, []), b""),
        ],
    ]


SAID = [one for said in (*_server(), *_proxy(), *_worker()) for one in said]


def by_ranges() -> list[bytes]:
    """Conversations, each with one hearer."""
    conversations = [*_server(), *_proxy(), *_worker()]
    return [
        msgspec.msgpack.encode([Saying(sender, payload, _encode(one)) for sender, one, payload in said])
        for said in conversations
    ]


class _Link:
    """To nobody."""

    def __init__(self, peer: Peer) -> None:
        self.peer, self.peer_left = peer, False

    def send(self, message: Any, payload: Any = None, *, writes: bool = False) -> None: ...

    def flush(self, timeout_s: float | None = None) -> None: ...

    def end(self, reason: str) -> None: ...


class HeardByRanges:
    """What is said goes the way that it goes behind a link, to its hearer: the first one says which."""

    def __init__(self) -> None:
        self._decoders = {
            said: msgspec.msgpack.Decoder(said)
            for said in (
                server_ranges.FromCoordinator,
                server_ranges.WorkerToServer,
                server_ranges.ToCoordinator,
                server_ranges.ToWorker,
            )
        }
        self._server: _Server | None = None
        self._proxy, self._worker = _AtProxy(), _AtWorker()

    def __call__(self, data: bytes) -> None:
        said = _read(data)
        if not said:
            return
        if said[0].sender < PROXY:
            if self._server is None or self._server.is_spoilt:
                self._server = _Server()
            self._server.reset()
            self._server.hear(said, self._decoders)
        elif said[0].sender < AT_WORKER or said[0].sender == STRANGER + PROXY:
            self._proxy.hear(said, self._decoders[server_ranges.ToCoordinator])
        else:
            self._worker.hear(said, self._decoders[server_ranges.ToWorker])


def _tell(
    link: Any,
    decoder: msgspec.msgpack.Decoder[Any],
    saying: Saying,
    place: Callable[..., memoryview | None],
    sink: Callable[[Any], None],
) -> Any:
    message = wire.decode_body(decoder, saying.message)
    if saying.payload:
        _lay(place(link, message, len(saying.payload)), saying.payload)
    sink(Received(link, message, None))
    return message


class _Server:
    """Server 1, which has two exchanges: one in rounds, one with a log."""

    def __init__(self) -> None:
        self.is_spoilt = False
        server = self._server = RemoteServer.__new__(RemoteServer)
        self._coordinator: Any = _Link(Peer(_SERVER, "proxy"))
        server._server, server._coordinator, server._events = _SERVER, self._coordinator, queue.SimpleQueue()
        server._inboxes, server._coordinator_inbox, server._dist_optimizers = {}, TensorInbox(0), {}
        server._workers, server._wants, server._expecting = {}, {}, threading.Lock()
        self._links = {sender: _Link(Peer(sender - 1, "worker")) for sender in (1, 2, STRANGER)}
        for index, encoded in enumerate(SPECS):
            server._hear_coordinator(Received(self._coordinator, server_ranges.Attach(index, encoded), None))

    def reset(self) -> None:
        server = self._server
        server._events, server._wants, server._workers = queue.SimpleQueue(), {}, {}
        server._dist_optimizers = {index: held for index, held in server._dist_optimizers.items() if index < len(SPECS)}
        for held in server._dist_optimizers.values():
            held.memory._memory[:] = bytes(len(held.memory._memory))
            held.loads, held._done = 0, dict.fromkeys(held.parts, 0)
            held.memory.state.present.fill_(1)  # an Adagrad has state from the beginning
            held._sent.clear()

    def hear(self, said: list[Saying], decoders: dict[Any, msgspec.msgpack.Decoder[Any]]) -> None:
        server, joined = self._server, set()
        for saying in said:
            link: Any = self._links.get(saying.sender, self._coordinator)
            if link is self._coordinator:
                heard = _tell(
                    link,
                    decoders[server_ranges.FromCoordinator],
                    saying,
                    server._coordinator_inbox.get_buffer,
                    self._hear_coordinator,
                )
                # Settings stay with those who step.
                told = heard.follow if isinstance(heard, server_ranges.SyncStep) else heard
                self.is_spoilt |= getattr(told, "settings", _SETTINGS) != _SETTINGS
            else:
                if saying.sender not in joined:
                    joined.add(saying.sender)
                    server._hear_worker(PeerConnected(link))
                _tell(link, decoders[server_ranges.WorkerToServer], saying, server._place, server._hear_worker)
            self._take()
            assert not any(inbox._boxes for inbox in (server._coordinator_inbox, *server._inboxes.values()))

    def _hear_coordinator(self, event: Any) -> None:
        told = event.message
        is_new = isinstance(told, server_ranges.Attach) and told.spec not in SPECS
        if is_new and size_bytes(spec_checks.decode(told.spec)) > _MAX_BYTES:
            raise HostError("too large for here")
        self._server._hear_coordinator(event)

    def _take(self) -> None:
        while not self._server._events.empty():
            try:
                self._server._handle(self._server._events.get())
            except Exception as error:
                self.is_spoilt = not isinstance(error, Stopped)  # some of it may have been done
                if isinstance(error, REFUSES):
                    raise
                if _is_optimizers(error):
                    raise Raised from error
                raise


def feed_spec(data: bytes) -> None:
    """A server has an exchange like this, and steps it."""
    one = spec_checks.decode(data)
    if size_bytes(one) > _MAX_BYTES:
        return
    held = ServerOptimizer(0, one, _SERVER, "none")
    held.loads = 0
    held.memory.state.present.fill_(1)  # an Adagrad has state from the beginning
    mask = b"\1" * len(one.table.entries)
    try:
        if one.parts:
            for part in held.parts:
                held.apply(server_ranges.Apply(0, part, 1, 0, [(0, 1, 1.0, mask)], [0], one.settings))
        else:
            held.apply_round(
                server_ranges.SyncStep(0, mirror_messages.ApplyStep(1, 0, [(0, 1.0, 1.0, mask)], one.settings))
            )
    except REFUSES:
        raise
    except Exception as error:
        if _is_optimizers(error):
            raise Raised from error
        raise


def twisted_spec(sample: bytes, random_: random.Random, damaged: Callable[[bytes], bytearray]) -> bytes:
    """As ``worker_messages.twisted``."""
    if random_.random() < 0.1:
        return bytes(damaged(sample))
    for _ in range(random_.randrange(1, 4)):
        sample = _twisted(sample, random_)
    return sample


def _is_optimizers(error: Exception) -> bool:
    """Has it been raised by an optimizer's class, or what stands for its step? Not for rows that are not there."""
    if isinstance(error, IndexError):
        return False
    trace = error.__traceback__
    while trace is not None:
        code = trace.tb_frame.f_code
        if "/torch/optim/" in code.co_filename or code.co_filename.endswith("kernels.py") or code.co_name == "clone":
            return True
        trace = trace.tb_next
    return False


class _AtProxy:
    """The proxy of server 1."""

    def __init__(self) -> None:
        self._link: Any = _Link(Peer(_SERVER, ROLE))
        self._stranger: Any = _Link(Peer(_SERVER, "worker"))
        self._memories = [OptimizerMemory(bytearray(size_bytes(one)), one) for one in SPECS.values()]

    def hear(self, said: list[Saying], decoder: msgspec.msgpack.Decoder[Any]) -> None:
        context: Any = _Context()
        proxy = _Proxy(context)
        proxy.sink(PeerConnected(self._link))
        for index, (encoded, one) in enumerate(SPECS.items()):
            memory: Any = self._memories[index]
            memory._memory[:] = bytes(len(memory._memory))
            beside_coordinator = _served(one, memory)
            made = _ServedRemotely(beside_coordinator, index, encoded, self._link, context, proxy.check)
            made._asked_step, made._asked, made._wanted = 3, [3] * one.parts, 7
            expect_values(proxy.inbox, index, memory, one.table)
            proxy._served[index] = made
        for saying in said:
            link = self._link if saying.sender < AT_WORKER else self._stranger
            _tell(link, decoder, saying, proxy.place, proxy.sink)
        assert not proxy.inbox._boxes
        assert proxy.inbox.events.qsize() <= 1
        proxy.check()


def _served(one: OptimizerSpec, memory: OptimizerMemory) -> ServerShard:
    agents: Any = None  # of a proxy, which steps nothing
    return ServerShard(one, memory, 0, agents, agents)


class _Context:
    """The board and the channel of a proxy."""

    rank = _SERVER

    def __init__(self) -> None:
        self.run_state = self.channel = self
        self.job = Job("fuzz")

    def ring(self, member: int) -> None: ...

    def send(self, message: Any, **given: Any) -> None: ...


class _AtWorker:
    """Worker 0, which waits for server 1."""

    def __init__(self) -> None:
        self._link: Any = _Link(Peer(_SERVER, ROLE))
        self._memory = OptimizerMemory(bytearray(size_bytes(ROUNDS)), ROUNDS)
        links = self._links()
        self._spread = ShardedPushPull(0, ROUNDS, links)
        entry = ROUNDS.table.entries[1]
        self._table = ROUNDS.table.view(entry, self._memory.params[entry.vector])

    def _links(self) -> ServerLinks:
        links = ServerLinks.__new__(ServerLinks)
        links._changed, links.inboxes = threading.Condition(), {_SERVER: TensorInbox(2**20)}
        links._came, links._tables, links._lost, links._wants = {}, [], None, 0
        links.add = {}
        links.by_server = {_SERVER: self._link}
        return links

    def hear(self, said: list[Saying], decoder: msgspec.msgpack.Decoder[Any]) -> None:
        links = self._spread._links = self._links()
        self._spread.expect(self._memory, make("int8"))
        for saying in said:
            _tell(self._link, decoder, saying, links._place, links._sink)
        links._sink(LinkClosed(self._link, "over"))
        inbox = links.inboxes[_SERVER]
        for told in (remote_messages.Await(3, comes=True, loads=0), remote_messages.Await(3, comes=False, loads=0)):
            self._spread.take_newest(told, {1: self._table}.__getitem__)
        assert sum(map(len, inbox._boxes.values())) == inbox._boxes_bytes <= 2**20
