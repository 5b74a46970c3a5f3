"""Invalid messages to and from servers on other hosts: they can be decoded, but are refused with a reason."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import torch

from paceline.config import Job
from paceline.errors import ConfigError, HostError, PacelineError, error_class_by_name
from paceline.hosts.servers import spec_checks
from paceline.hosts.servers.remote_server_proxy import _ServerProxy
from paceline.network.link import PeerConnected, PeerMessage
from paceline.protocol import messages
from paceline.protocol.frame import FrameError
from paceline.protocol.hosts import mirror_messages, remote_messages, server_protocol
from paceline.protocol.hosts.link_session import InvalidMessageError, PeerIdentity
from tests.fuzz import server_messages
from tests.fuzz.server_messages import AT_WORKER, COORDINATOR, LOG, PROXY, ROUNDS, UNKNOWN_PEER
from tests.fuzz.worker_messages import Saying, _encode

ALL = b"\1\1"
FIRST, SECOND = 1, 2  # workers 0 and 1

SentMessage = tuple[int, Any, bytes]


def deliver(*sent: SentMessage) -> None:
    spoken = [Saying(sender, payload, _encode(message)) for sender, message, payload in sent]
    server_messages.ServerProtocolTarget()(msgspec.msgpack.encode(spoken))


def fragment(sender: int, what: str, payload: bytes) -> SentMessage:
    return sender, remote_messages.TensorFragment(what, 0, len(payload)), payload


def rows(index: int, *numbers: int, count: int | None = None) -> list[SentMessage]:
    """Returns the messages with worker 0's row numbers."""
    announced = len(numbers) if count is None else count
    return [
        fragment(FIRST, f"count/{index}/1", announced.to_bytes(8, "little", signed=True)),
        fragment(FIRST, f"numbers/{index}/1", torch.tensor(numbers).numpy().tobytes()),
    ]


def step(
    *sources: tuple[int, float, float, bytes], number: int = 1, index: int = 0, settings: bytes = b""
) -> SentMessage:
    return (
        COORDINATOR,
        server_protocol.ApplySyncStep(
            index, mirror_messages.ApplyStep(number, 0, list(sources), settings or ROUNDS.hyperparameters)
        ),
        b"",
    )


def apply(
    part: int, members: Sequence[tuple[int, int, float, bytes]], workers: Sequence[int], index: int = 1, number: int = 1
) -> SentMessage:
    return (
        COORDINATOR,
        server_protocol.ApplyAsyncStep(
            index, part, number, 0, members, workers, LOG.hyperparameters if members else b""
        ),
        b"",
    )


ONE = (0, 1.0, 1.0, ALL)
NEW = (COORDINATOR, server_protocol.AttachOptimizer(2, msgspec.msgpack.encode(ROUNDS)), b"")


@pytest.mark.parametrize(
    ("sent", "why"),
    [
        ([step(ONE, index=5)], "the coordinator referred to optimizer 5; this server has 2"),
        ([step(ONE, index=1)], "that is stepped asynchronously"),
        ([step(ONE), step(ONE)], "step 1 behind step 1"),
        ([step()], r"what workers \[\] of 2"),
        ([step((7, 1.0, 1.0, ALL))], r"workers \[7\] of 2"),
        ([step((0, 1.0, 1.0, b"\1"))], "1 gradients for 2 parameters"),
        ([step((0, 1.0, 1.0, b""))], "did not say which gradients"),
        ([step((0, float("nan"), 1.0, ALL))], "with weight nan"),
        ([step(ONE, (1, 1.0, -1.0, ALL))], "factor -1.0"),
        ([step(ONE, settings=bytes(999))], "hyperparameters of 999 bytes; the limit is 512"),
        ([step(ONE, settings=b"\x90")], "received settings of 0 parameter groups; the optimizer has 2"),
        ([NEW, step(ONE, index=2)], "has not sent the parameters"),
        ([NEW, (COORDINATOR, server_protocol.FetchParamsOrState(2, 7), b"")], "before it sent the parameters"),
        ([(COORDINATOR, server_protocol.FetchParamsOrState(2, 7), b"")], "optimizer 2"),
        ([(COORDINATOR, server_protocol.ParametersLoaded(2, 0), b"")], "optimizer 2"),
        (
            [(COORDINATOR, server_protocol.AttachOptimizer(7, NEW[1].spec), b"")],
            "sent new optimizer 7; this server has 2",
        ),
        (
            [(COORDINATOR, server_protocol.AttachOptimizer(2, NEW[1].spec, "int9"), b"")],
            "unknown codec 'int9'; it must be one of none, bf16",
        ),
        ([*rows(0, 5, 96), step(ONE)], "rows beyond the 96 rows of table 1"),
        ([*rows(0, -1), step(ONE)], "rows beyond the 96 rows of table 1"),
        ([*rows(0, 5, count=97), step(ONE)], "rows beyond the 96 rows of table 1"),
        ([*rows(0, 5, count=-(2**63)), step(ONE)], "rows beyond the 96 rows of table 1"),
        ([*rows(0, 5, 3), step(ONE)], "in the wrong order"),
        ([*rows(0, 5, 5), step(ONE)], "in the wrong order"),
        ([*rows(1, 96), apply(3, [(0, 1, 1.0, ALL)], [0])], "rows beyond the 96 rows of table 1"),
        ([apply(3, [], [0], index=0)], "that is stepped synchronously"),
        ([apply(0, [], [0])], r"shard 0; this server has \[1, 3\] of 4"),
        ([apply(3, [], [])], "nobody gets a copy of"),
        ([apply(3, [], [2])], r"copy for workers \[2\] of 2"),
        ([apply(3, [(9, 1, 1.0, ALL)], [0])], r"push of workers \[9\] of 2"),
        ([apply(3, [(0, 1, 1.0, b"")], [0])], "0 gradients of worker 0"),
        ([apply(3, [], [0], number=2), apply(3, [], [0])], "update 1 to shard 3, after update 2"),
        ([(COORDINATOR, server_protocol.ApplyAsyncStep(1, 3, 1, 0, [], [0], b"\x90"), b"")], "nobody who has them"),
    ],
)
def test_server_refuses_invalid_steps(sent: list[SentMessage], why: str) -> None:
    with pytest.raises((HostError, ConfigError), match=why):
        deliver(*sent)


@pytest.mark.parametrize(
    ("sent", "why"),
    [
        ((UNKNOWN_PEER, server_protocol.PullParameters(0, 1, 0), b""), "worker 98 is not one of the 2 workers"),
        (fragment(FIRST, "parameters/0/float32", bytes(1280)), "nobody expects"),
        (fragment(FIRST, "gradient/7/float32", bytes(1280)), "nobody expects"),
        (fragment(COORDINATOR, "gradient/0/float32", bytes(1280)), "nobody expects"),
        (fragment(COORDINATOR, "kept/0", bytes(8)), "nobody expects"),
        (fragment(FIRST, "numbers/0/1", bytes(8 * 97)), "nobody expects"),
        ((UNKNOWN_PEER + PROXY, server_protocol.SyncStepApplied(0, 3), b""), "not for worker 1"),
        (fragment(UNKNOWN_PEER + PROXY, "parameters/0/float32", bytes(1280)), "nobody expects"),
        (fragment(PROXY, "kept/0", bytes(8)), "nobody expects"),
        ((PROXY, server_protocol.SyncStepApplied(0, 4), b""), "without being asked"),
        ((PROXY, server_protocol.SyncStepApplied(0, 0), b""), "without being asked"),
        ((PROXY, server_protocol.SyncStepApplied(9, 1), b""), "reported optimizer 9, which it does not have"),
        ((PROXY, server_protocol.AsyncStepApplied(1, 3, 4), b""), "without being asked"),
        ((PROXY, server_protocol.AsyncStepApplied(1, 2, 1), b""), "without being asked"),
        ((PROXY, server_protocol.AsyncStepApplied(1, -1, 1), b""), "without being asked"),
        ((PROXY, server_protocol.AsyncStepApplied(0, 0, 1), b""), "without being asked"),
        ((PROXY, server_protocol.ParamsOrStateFetched(0, 8), b""), "without being asked"),
        ((AT_WORKER, server_protocol.ParametersUpdated(0, 0, 3, [1] * (2**16 + 1)), b""), "more shards or parameters"),
        (
            (AT_WORKER, server_protocol.ParametersUpdated(9, 0, 3, [], is_compressed=True), b""),
            "compressed parameters, but this run has no codec",
        ),
    ],
    ids=lambda sent: type(sent[1]).__name__ if isinstance(sent, tuple) else sent,
)
def test_unexpected_message_ends_link(sent: SentMessage, why: str) -> None:
    with pytest.raises(InvalidMessageError, match=why):
        deliver(sent)


@pytest.mark.parametrize(
    ("sender", "message"),
    [
        (FIRST, server_protocol.ApplySyncStep(0, mirror_messages.ApplyStep(1, 0, [ONE], b""))),
        (FIRST, server_protocol.ParametersLoaded(0, 0)),
        (FIRST, remote_messages.RunEnded("over")),
        (FIRST, server_protocol.SyncStepApplied(0, 1)),
        (COORDINATOR, server_protocol.PullParameters(0, 1, 0)),
        (COORDINATOR, server_protocol.SyncStepApplied(0, 1)),
        (PROXY, server_protocol.FetchParamsOrState(0, 7)),
        (PROXY, server_protocol.ParametersUpdated(0, 0, 1, [])),
        (PROXY, server_protocol.ServerAddress("a b", 1)),
        (PROXY, server_protocol.ServerAddress("", 1)),
        (PROXY, server_protocol.ServerAddress("a\n", 1)),
        (PROXY, server_protocol.ServerAddress("a", 0)),
        (PROXY, server_protocol.ServerAddress("a", 2**32)),
        (AT_WORKER, remote_messages.RunEnded("over")),
        (AT_WORKER, server_protocol.ParamsOrStateFetched(0, 1)),
        (AT_WORKER, server_protocol.ParametersUpdated(0, -2, 1, [])),
        (AT_WORKER, server_protocol.ParametersUpdated(0, 0, 1, [-1])),
    ],
    ids=str,
)
def test_messages_for_other_process_are_refused(sender: int, message: Any) -> None:
    with pytest.raises(FrameError):
        deliver((sender, message, b""))


def test_unsorted_rows_may_repeat() -> None:
    deliver(*rows(0, 5, 3, 5, count=-3), step(ONE))


def test_server_address_is_accepted_only_once() -> None:
    here = (PROXY, server_protocol.ServerAddress("10.0.0.1", 1), b"")
    deliver(here)
    with pytest.raises(InvalidMessageError, match="has already sent its address"):
        deliver(here, here)


@pytest.mark.parametrize("peer", [PeerIdentity(0, "server"), PeerIdentity(1, "worker")])
def test_proxy_accepts_only_matching_server(peer: PeerIdentity) -> None:
    context: Any = SimpleNamespace(job=Job("test"), rank=1, run_state=None, channel=None)
    link: Any = SimpleNamespace(peer=peer)
    with pytest.raises(InvalidMessageError, match="one connection, of server 1"):
        _ServerProxy(context).on_event(PeerConnected(link))
    proxy = _ServerProxy(context)
    link.peer = PeerIdentity(1, "server")
    proxy.on_event(PeerConnected(link))
    with pytest.raises(InvalidMessageError, match="one connection, of server 1"):
        proxy.on_event(PeerConnected(SimpleNamespace(peer=PeerIdentity(1, "server"))))  # type: ignore[arg-type]


@pytest.mark.parametrize("kind", ["annotations", "__name__", "globals", "nothing", ""])
def test_unknown_failure_kind_is_host_error(kind: str) -> None:
    assert error_class_by_name(kind) is PacelineError
    with pytest.raises(HostError, match="what"):
        deliver((PROXY, server_protocol.ServerFailed(messages.ProcessFailed(kind, "what")), b""))


# --- a worker ---


def latest_rows(
    numbers: Sequence[int], rows: int, *, number: int = 3, tables: Sequence[int] = (1,)
) -> list[SentMessage]:
    param = tables[0]
    pieces = [
        fragment(AT_WORKER, f"numbers/0/0/{param}", torch.tensor(numbers).numpy().tobytes()),
        fragment(AT_WORKER, f"rows/0/0/{param}", bytes(16 * rows)),
    ]
    return [
        *(one for one in pieces if one[2]),
        (AT_WORKER, server_protocol.ParametersUpdated(0, 0, number, tables), b""),
    ]


@pytest.mark.parametrize(
    ("sent", "why"),
    [
        (latest_rows([5, 96], 2), "rows of parameter 1 that belong to another server"),
        (latest_rows([-1], 1), "rows of parameter 1 that belong to another server"),
        (latest_rows([5], 1, tables=[0]), "rows of parameter 0 that belong to another server"),
        (latest_rows([5], 1, tables=[2**40]), "that belong to another server"),
        (latest_rows([5], 1, tables=[1, 1]), "that belong to another server"),
        (latest_rows([], 0), "that belong to another server"),
        (latest_rows([5, 6], 1), "received 16 bytes"),
        (latest_rows([5], 3), "received 48 bytes"),
        (latest_rows([5], 1, number=3 + 2**11), "in step 3"),
    ],
)
def test_worker_refuses_invalid_rows(sent: list[SentMessage], why: str) -> None:
    with pytest.raises((HostError, ConfigError), match=why):
        deliver(*sent)


# --- wants ---


def test_replacement_worker_gets_no_stale_responses() -> None:
    server = server_messages._Server()
    server.reset()
    sent: list[Any] = []
    old, new = (server_messages._Link(PeerIdentity(0, "worker", incarnation)) for incarnation in (0, 1))
    new.send = lambda message, payload=None, **given: sent.append(message)  # type: ignore[method-assign]
    remote_server: Any = server._server

    def deliver_to_server(event: Any) -> None:
        remote_server._on_worker_event(event)
        server._take()

    deliver_to_server(PeerConnected(old))  # type: ignore[arg-type]
    deliver_to_server(PeerMessage(old, server_protocol.PullParameters(0, 9, 1), None))  # type: ignore[arg-type]
    deliver_to_server(PeerConnected(new))  # type: ignore[arg-type]
    deliver_to_server(PeerMessage(old, server_protocol.PullParameters(0, 10, 1), None))  # type: ignore[arg-type]
    deliver_to_server(PeerMessage(new, server_protocol.PullParameters(0, 1, 1), None))  # type: ignore[arg-type]
    assert not sent
    remote_server._on_coordinator_event(PeerMessage(server._coordinator, server_protocol.ParametersLoaded(0, 1), None))
    server._take()
    assert [message.version for message in sent if isinstance(message, server_protocol.ParametersUpdated)] == [1]


# --- specs ---

ENTRY = ROUNDS.param_layout.entries[0]
ROWS = ROUNDS.param_layout.entries[1]
ITEM = ROUNDS.state_items[0]
replace = msgspec.structs.replace


def with_entry(place: int, **changed: Any) -> dict[str, Any]:
    entries = list(ROUNDS.param_layout.entries)
    entries[place] = replace(entries[place], **changed)
    return {"param_layout": replace(ROUNDS.param_layout, entries=tuple(entries))}


@pytest.mark.parametrize(
    "changed",
    [
        {"max_workers": 0},
        {"max_workers": 2**40},
        {"max_servers": -1},
        {"num_async_shards": 2**40},
        {"num_async_shards": -1},
        {"max_shards": 2**40},
        {"num_server_hosts": 0},
        {"max_hyperparameter_bytes": 1},
        {"max_hyperparameter_bytes": 2**40},
        {"hyperparameters": b"\xc1"},
        {"hyperparameters": b"\x90"},
        {"delay_compensation": float("nan")},
        {"delay_compensation": 1e39},
        with_entry(0, shape=(2**20, 2**20), numel=2**40),
        with_entry(0, numel=2**40),
        with_entry(0, dtype="object"),
        with_entry(0, offset=64),
        with_entry(0, offset=-64),
        with_entry(0, group_index=2),
        with_entry(0, stride=(2**40, 1)),
        with_entry(1, sparse_row_length=3),
        with_entry(1, sparse_row_length=-2),
        with_entry(1, sparse_row_length=0),
        with_entry(1, stride=(1, 96)),
        {"param_layout": replace(ROUNDS.param_layout, vector_sizes={"float32": 320})},
        {
            "param_layout": replace(
                ROUNDS.param_layout, vector_sizes=ROUNDS.param_layout.vector_sizes | {"float32": 2**50}
            )
        },
        {"state_items": (replace(ITEM, param_index=2),)},
        {"state_items": (replace(ITEM, param_index=-1),)},
        {"state_items": (replace(ITEM, dtype="object"),)},
        {"state_items": (replace(ITEM, kind="nothing"),)},
        {"state_items": (replace(ITEM, shape=(-1,)),)},
        {"state_items": (replace(ITEM, shape=(2**60,)),)},
        {"state_items": (replace(ITEM, kind="float", shape=(2,)),)},
        {"state_items": (replace(ITEM, kind="like", shape=(3,)),)},
    ],
    ids=lambda changed: str(changed)[:80],
)
def test_invalid_spec_is_refused(changed: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"invalid|more than"):
        spec_checks.decode_optimizer_spec(msgspec.msgpack.encode(replace(ROUNDS, **changed)))


@pytest.mark.parametrize("optimizer", ["builtins:int", "torch.optim:Nothing", "", "a\0:B"])
def test_spec_with_unknown_optimizer_is_refused(optimizer: str) -> None:
    with pytest.raises(ConfigError):
        deliver(
            (
                COORDINATOR,
                server_protocol.AttachOptimizer(
                    2, msgspec.msgpack.encode(replace(ROUNDS, optimizer_class_path=optimizer))
                ),
                b"",
            )
        )


def test_spec_without_range_for_server_is_refused() -> None:
    with pytest.raises(ConfigError, match="has 1 servers, and this is server 1"):
        deliver(
            (
                COORDINATOR,
                server_protocol.AttachOptimizer(2, msgspec.msgpack.encode(replace(ROUNDS, max_servers=1))),
                b"",
            )
        )


def test_valid_specs_are_accepted() -> None:
    for spec in (ROUNDS, LOG):
        assert spec_checks.decode_optimizer_spec(msgspec.msgpack.encode(spec)) == spec
