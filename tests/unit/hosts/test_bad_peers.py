"""Invalid messages from workers on other hosts and from proxies: they can be decoded, but are refused with a
reason."""

from __future__ import annotations

import re
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

from paceline.core.params import optimizers
from paceline.core.params.flat_layout import tabulate
from paceline.core.params.packing import unpack
from paceline.errors import ConfigError, HostError, PacelineError
from paceline.hosts.allreduce.peers import ROLE, Peers
from paceline.hosts.links.rebuild_optimizer import make
from paceline.network.link import PeerConnected
from paceline.network.tensor_inbox import TensorInbox, send, without_values
from paceline.protocol.hosts import mirror_messages, reduce_scatter, remote_messages
from paceline.protocol.hosts.link_session import InvalidMessage, Peer
from paceline.protocol.hosts.rpc_methods import Calls, Notes, Parameter, Pushed, SharedOptimizer
from tests.fuzz import worker_messages
from tests.support.jobs.driver import run_job

# --- reducers ---


def said(sender: int, message: reduce_scatter.ReducerMessage, payload: bytes = b"") -> bytes:
    return msgspec.msgpack.encode([worker_messages.Saying(sender, payload, msgspec.msgpack.encode(message))])


@pytest.mark.parametrize(
    ("message", "payload", "why"),
    [
        (reduce_scatter.GradientShare(0, 1, 7), bytes(128), "nobody expects"),
        (reduce_scatter.GradientShare(0, 1, 0), bytes(124), "nobody expects"),
        (reduce_scatter.GradientShare(0, 1, 1), bytes(128), "nobody expects"),
        (reduce_scatter.GradientShare(0, 1, 0), b"", "without values"),
        (reduce_scatter.GradientShare(0, 1, 2**61), b"", "without values"),
        (reduce_scatter.AveragedShare(0, 1, 0), b"", "without values"),
        (reduce_scatter.SentRows(0, 1, 0, 2, 0, True), b"", "not sparse"),
        (reduce_scatter.SentRows(0, 1, 1, 5, 0, True), b"", "received 5 rows of a table with 4"),
        (reduce_scatter.SentRows(0, 1, 1, -(2**61), 0, True), b"", "of a table with 4"),
        (reduce_scatter.SentRows(0, 1, 1, 2, 0, True), b"", "only some have come"),
        (reduce_scatter.SentRows(0, 1, 1, 2, 2**61, True), bytes(8), "nobody expects"),
        (reduce_scatter.SentRows(0, 1, 1, -1, 0, True), b"\4" + bytes(31), "received row 4 of a table with 4"),
        (reduce_scatter.SentRows(0, 1, 1, 1, 0, True), b"\xff" * 4 + bytes(28), "received row -1 of a table with 4"),
        (
            reduce_scatter.ReducerLetter(
                0, 1, [reduce_scatter.EnclosedMessage(reduce_scatter.GradientShare(0, 1, 0), bytes(124))]
            ),
            b"",
            "which are not expected",
        ),
        (
            reduce_scatter.ReducerLetter(
                0, 1, [reduce_scatter.EnclosedMessage(reduce_scatter.GradientsSent(0, 1), bytes(8))]
            ),
            b"",
            "which are not expected",
        ),
        (
            reduce_scatter.ReducerLetter(
                0, 1, [reduce_scatter.EnclosedMessage(reduce_scatter.GradientShare(0, 1, 0), b"")]
            ),
            b"",
            "without values",
        ),
        (reduce_scatter.ReducerLetter(0, 1, []), bytes(8), "nobody expects"),
    ],
    ids=str,
)
def test_an_invalid_message_to_an_reducer_ends_the_link(
    message: reduce_scatter.ReducerMessage, payload: bytes, why: str
) -> None:
    with pytest.raises(InvalidMessage, match=why):
        worker_messages.HeardByReducers()(said(1, message, payload))


@pytest.mark.parametrize("peer", [Peer(7, ROLE), Peer(1, "worker")])
def test_reducers_refuse_unknown_peers(peer: Peer) -> None:
    link: Any = SimpleNamespace(peer=peer)
    mine = Peers.__new__(Peers)
    mine.rank, mine.others, mine._links = 0, [1, 2], {}
    with pytest.raises(InvalidMessage, match="not the first worker of a machine"):
        mine._sink(PeerConnected(link))
    assert not mine._links


# --- arrays and documents ---


def place(inbox: TensorInbox, what: str, start: int, total: int, size: int) -> memoryview | None:
    link: Any = None
    return inbox.get_buffer(link, remote_messages.TensorPiece(what, start, total), size)


def test_all_announced_arrays_share_one_size_limit() -> None:
    inbox = TensorInbox(100)
    assert place(inbox, "a", 0, 101, 1) is None
    assert place(inbox, "a", 0, 60, 8) is not None
    assert place(inbox, "b", 0, 41, 8) is None
    assert place(inbox, "b", 0, 40, 8) is not None
    assert place(inbox, "a", 0, 61, 8) is None
    assert place(inbox, "a", 0, 50, 8) is not None  # in place of what was there
    inbox.take("b", torch.uint8)
    assert place(inbox, "c", 0, 50, 8) is not None
    assert place(TensorInbox(2**62), "a", 0, 2**61, 8) is None  # more than there is


@pytest.mark.parametrize(
    ("start", "total", "size"), [(0, 8, 8), (8, 16, 16), (0, 16, 17), (2**40, 16, 8), (0, 2**40, 16)]
)
def test_an_unexpected_enclosed_array_is_refused_by_name(start: int, total: int, size: int) -> None:
    inbox, gradient = TensorInbox(100), torch.zeros(4)
    inbox.expect("gradient/0/float32", gradient)
    letter = remote_messages.CoalescedTensors(
        [remote_messages.EnclosedTensor("gradient/0/float32", start, total, bytes([1]) * size)]
    )
    with pytest.raises(InvalidMessage, match="unexpected bytes of gradient/0/float32"):
        inbox.unpack(letter)
    assert not gradient.any()


@pytest.mark.parametrize(("dtype", "shape"), [(torch.int64, (-1,)), (torch.float32, (2, 2)), (torch.float32, ())])
def test_an_array_of_another_size_is_refused_by_name(dtype: torch.dtype, shape: tuple[int, ...]) -> None:
    inbox = TensorInbox()
    place(inbox, "value/0", 0, 12, 12)
    with pytest.raises(ConfigError, match="received 12 bytes for value/0"):
        inbox.take("value/0", dtype, shape)


@pytest.mark.parametrize(
    "told",
    [
        3,
        [{}],
        [{}, {"a": ("float32", [-1])}],
        [{}, {"a": ("object", [1])}],
        [{"0": {"$": "tensor", "key": "b"}}, {}],
        [{"0": {"$": "float", "is": "a"}}, {}],
        [{"0": {"a": {"$": "pairs", "is": [[[], 1]]}}}, {}],
        [{"1": {}}, {}],
        [{"0": 1}, {}],
        [[], {}],
    ],
    ids=str,
)
def test_an_invalid_state_document_is_refused(told: Any) -> None:
    with pytest.raises(ConfigError):
        TensorInbox().take_states("state", told, [nn.Parameter(torch.zeros(1))])
    with pytest.raises(ConfigError):
        without_values("state", told, [nn.Parameter(torch.zeros(1))])


@pytest.mark.parametrize("shape", [[2**40], [2**61, 2**61], [2**61, 0, 2**61]], ids=str)
def test_a_state_of_impossible_size_is_refused(shape: list[int]) -> None:
    with pytest.raises(ConfigError, match="of more than 256 GB"):
        without_values("state", [{}, {"a": ("float32", shape)}], [])


@pytest.mark.parametrize("dtype", ["O", "V8", "i8,i8", "nothing"])
def test_an_array_that_is_not_of_numbers_is_refused(dtype: str) -> None:
    with pytest.raises((ValueError, TypeError)):
        unpack({"$": "array", "key": "a", "dtype": dtype}, {"a": torch.zeros(8, dtype=torch.uint8)})


def wrap(*parameters: Parameter, settings: bytes = b"\x91\x80", optimizer: str = "torch.optim.sgd:SGD") -> None:
    make(SharedOptimizer(optimizer, settings, list(parameters), None, b""))


@pytest.mark.parametrize(
    "call",
    [
        lambda: wrap(Parameter("w", (2**40,), (1,), "float32", 0, False)),
        lambda: wrap(Parameter("w", (2,), (2**61,), "float32", 0, False)),
        lambda: wrap(Parameter("w", (2,), (1, 1), "float32", 0, False)),
        lambda: wrap(Parameter("w", (-2,), (1,), "float32", 0, False)),
        lambda: wrap(Parameter("w", (2,), (1,), "object", 0, False)),
        lambda: wrap(Parameter("w", (2,), (1,), "float32", 1, False)),
        lambda: wrap(settings=b"\x01"),
        lambda: wrap(settings=b""),
        lambda: wrap(optimizer=""),
        lambda: wrap(optimizer=".a:B"),
        lambda: wrap(optimizer="a\0:B"),
        lambda: wrap(optimizer="builtins:int"),
    ],
)
def test_an_invalid_optimizer_description_is_refused(call: Callable[[], None]) -> None:
    with pytest.raises(ConfigError):
        call()


def test_settings_for_another_number_of_groups_are_refused() -> None:
    with pytest.raises(ConfigError, match="received settings of 2 parameter groups; the optimizer has 1"):
        optimizers.load_settings(optim.SGD([nn.Parameter(torch.zeros(1))], lr=1.0), [{}, {}])


@pytest.mark.parametrize(
    ("sources", "settings", "why"),
    [
        ([], b"", "pushed"),
        ([(2, 1.0, 1.0, b"")], b"", "workers [2] of 2"),
        ([(0, 1.0, 1.0, b""), (0, 1.0, 1.0, b"")], b"", "workers [0, 0] of 2"),
        ([(0, 1.0, 1.0, b"\1")], b"", "1 gradients for 3"),
        ([(0, 1.0, 1.0, b"\1\1\1")], bytes(9), "9 bytes in room for 8"),
    ],
)
def test_a_mirror_refuses_an_invalid_step(sources: Any, settings: bytes, why: str) -> None:
    found = mirror_messages.mistaken(mirror_messages.ApplyStep(1, 0, sources, settings), 2, 3, 8)
    assert found is not None
    assert why in found


@pytest.mark.parametrize(
    "message",
    [[1, -1, 0], [1, 2**62, 0], [6, 0, 1, 0, -(2**62), 0, True], [6, 0, 1, 0, 2, -8, True]],
    ids=str,
)
def test_numbers_out_of_range_are_refused(message: list[Any]) -> None:
    with pytest.raises(msgspec.ValidationError):
        msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=reduce_scatter.AnyReducerMessage)


# --- a proxy, asked by its worker; a worker, told by its proxy ---

ABSURD: dict[str, Callable[[Calls], Any]] = {
    "received a request for loader 9;": lambda proxy: proxy.begin_loop(9, 3, True, 0),
    "received a request for loader 9 before its epoch has begun": lambda proxy: proxy.wait_for_more_batches(9),
    "received a request for loader 0 before its epoch has begun": lambda proxy: proxy.end_loop(0, 0),
    "received a request for a lease, but loader 0 has none": lambda proxy: proxy.acquire_lease(0, 3, 0, True),
    "received a request for a lease, but loader 1 has none": lambda proxy: proxy.begin_lease(1),
    "received a request for a lease, but loader 2 has none": lambda proxy: proxy.drop_lease(2),
    "received a request for loader 3 before its epoch has begun": lambda proxy: proxy.needs_dummy_batch(3),
    "named exchange 4, which does not exist": lambda proxy: proxy.show_state(4),
    "named store 5": lambda proxy: proxy.pull_store(5, 0),
    "received 9 gradients": lambda proxy: proxy.step_optimizer(0, False, Pushed(b"\1" * 9), b"", b""),
    "received a request for the norm of 3 parameters": lambda proxy: proxy.norm(0, Pushed(), b"\1\1\1", 2.0),
    "received invalid optimizer settings": lambda proxy: proxy.step_optimizer(0, False, Pushed(), b"\xc1", b""),
    "received an invalid list of parameters": lambda proxy: proxy.copy_first(b"\xc1", []),
    "received 2 checksums for 0 tensors": lambda proxy: proxy.copy_first(msgspec.msgpack.encode(tabulate([])), [1, 2]),
    "cannot average gradients with workers [7]": lambda proxy: proxy.wrap_optimizer(
        SharedOptimizer("torch.optim.sgd:SGD", b"\x91\x80", [], None, b"", members=[7])
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("why", ABSURD)
def test_a_proxy_refuses_what_cannot_be_in_words(why: str) -> None:
    """The proxy says which part of the worker's request is invalid."""

    def body(run: Any) -> str:
        net = nn.Linear(2, 1)
        net, _, _ = run.wrap(
            net, optim.SGD(net.parameters(), lr=0.1), DataLoader(TensorDataset(torch.zeros(4, 2)), batch_size=2)
        )
        with pytest.raises(PacelineError) as refused:
            ABSURD[why](run.worker.runtime.proxy)
        return str(refused.value)

    (said,) = run_job(body, workers=1, elsewhere=True)
    assert why in said


@pytest.mark.slow
@pytest.mark.parametrize("finite", [False, True])
@pytest.mark.parametrize(
    ("numbers", "values", "told", "why"),
    [
        ([3, 8], 2, -2, "received row 8 of weight"),
        ([-4, 3], 1, -2, "received row -4 of weight|2 row numbers and 1 rows of values"),
        ([3, -9, 2], 2, -3, "received row -9 of weight"),
        ([3, -3], 1, 2, "received row -3 of weight|2 row numbers and 1 rows of values"),
        ([3, 2], 2, -9, "received 9 rows of a table with 8"),
    ],
)
def test_it_refuses_rows_that_a_table_has_not(
    numbers: list[int], values: int, told: int, why: str, finite: bool
) -> None:
    """The proxy refuses sparse gradients with row numbers outside the table."""

    def body(run: Any) -> str:
        table = nn.EmbeddingBag(8, 2, sparse=True)
        table, _ = run.wrap(table, optim.SGD(table.parameters(), lr=0.1))
        if not run.rank:
            return ""
        send(run.worker.runtime.line.link, "numbers/0/0", torch.tensor(numbers))
        send(run.worker.runtime.line.link, "values/0/0", torch.zeros(values, 2))
        with pytest.raises(ConfigError) as refused:
            run.worker.runtime.proxy.step_optimizer(0, False, Pushed(b"\1", {0: told}, finite=finite), b"", b"")
        return str(refused.value)

    assert re.search(why, run_job(body, workers=2, elsewhere=True, hosts=["", "b"])[1])


@pytest.mark.parametrize(
    "note",
    [
        lambda proxy: proxy.fetched(0),
        lambda proxy: proxy.on_batch(5, 1),
        lambda proxy: proxy.on_loop_break(0, 1),
        lambda proxy: proxy.dropped(3, True),
    ],
)
def test_a_proxy_refuses_invalid_notes(note: Callable[[Notes], None]) -> None:
    def body(run: Any) -> str:
        net = nn.Linear(2, 1)
        net, _, _ = run.wrap(
            net, optim.SGD(net.parameters(), lr=0.1), DataLoader(TensorDataset(torch.zeros(4, 2)), batch_size=2)
        )
        note(run.worker.runtime.notes)
        with pytest.raises(ConfigError) as refused:
            run.worker.runtime.proxy.barrier()
        return str(refused.value)

    (said,) = run_job(body, workers=1, elsewhere=True)
    assert re.search("request for loader|named exchange|has begun", said)


@pytest.mark.parametrize(
    "status",
    [
        remote_messages.Status(fresh={1: []}),
        remote_messages.Status(fresh={-1: []}),
        remote_messages.Status(fresh={0: [5]}),
        remote_messages.Status(brought={1: mirror_messages.ParametersSent(1, 0, True)}),
        remote_messages.Status(apart=[3]),
        remote_messages.Status(follow={0: mirror_messages.ApplyStep(1, 0, [], b"")}),
    ],
    ids=str,
)
def test_a_worker_ends_in_words_where_coordinator_tells_it_what_cannot_be(status: remote_messages.Status) -> None:
    """The worker raises an error of paceline's own if the coordinator sends it an invalid status."""

    def body(run: Any) -> bool:
        net = nn.Linear(2, 1)
        net, _ = run.wrap(net, optim.SGD(net.parameters(), lr=0.1))
        before = run.worker.runtime.status
        with pytest.raises((HostError, ConfigError)):
            run.worker.runtime._take_status(status)
        run.worker.runtime.status = before
        return True

    assert run_job(body, workers=1, elsewhere=True, hosts=("b",)) == [True]


@pytest.mark.parametrize("weights", [[], [1.0], [0.0, 0.0], [float("nan"), 1.0], [1.0, 1.0]])
def test_an_impossible_average_is_refused(weights: list[float]) -> None:
    def body(run: Any) -> bool:
        net = nn.Linear(2, 1)
        net, _ = run.wrap(net, optim.SGD(net.parameters(), lr=0.1))
        worker = run.worker.runtime
        with pytest.raises(HostError, match="asked for the average"):
            worker._host.handle_gradient_request(mirror_messages.SendAverage(0, 1, weights), worker.dist_optimizers[0])
        return True

    assert run_job(body, workers=1, elsewhere=True) == [True]
