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
from paceline.core.params.flat_layout import build_layout
from paceline.core.params.packing import unpack
from paceline.errors import ConfigError, HostError, PacelineError
from paceline.hosts.allreduce.peers import PEER_ROLE, PeerLinks
from paceline.hosts.links.rebuild_optimizer import rebuild_optimizer
from paceline.network.link import PeerConnected
from paceline.network.tensor_inbox import TensorInbox, make_meta_optimizer_state, send_tensor
from paceline.protocol.hosts import mirror_messages, reduce_scatter, remote_messages
from paceline.protocol.hosts.link_session import InvalidMessageError, PeerIdentity
from paceline.protocol.hosts.rpc_methods import (
    Notifications,
    OptimizerDescription,
    ParameterDescription,
    PushedGradientsInfo,
    RpcMethods,
)
from tests.fuzz import worker_messages
from tests.support.jobs.driver import run_job

# --- reducers ---


def encode_conversation(sender: int, message: reduce_scatter.ReducerMessage, payload: bytes = b"") -> bytes:
    return msgspec.msgpack.encode([worker_messages.Saying(sender, payload, msgspec.msgpack.encode(message))])


@pytest.mark.parametrize(
    ("message", "payload", "why"),
    [
        (reduce_scatter.GradientShard(0, 1, 7), bytes(128), "nobody expects"),
        (reduce_scatter.GradientShard(0, 1, 0), bytes(132), "nobody expects"),
        (reduce_scatter.GradientShard(0, 1, 0), bytes(124), "124 bytes for 32 values"),
        (reduce_scatter.GradientShard(0, 1, 1), bytes(128), "nobody expects"),
        (reduce_scatter.GradientShard(0, 1, 0), b"", "without values"),
        (reduce_scatter.GradientShard(0, 1, 2**61), b"", "without values"),
        (reduce_scatter.AveragedShard(0, 1, 0), b"", "without values"),
        (reduce_scatter.SparseRowsFragment(0, 1, 0, 2, 0, True), b"", "not sparse"),
        (reduce_scatter.SparseRowsFragment(0, 1, 1, 5, 0, True), b"", "received 5 rows of a table with 4"),
        (reduce_scatter.SparseRowsFragment(0, 1, 1, -(2**61), 0, True), b"", "of a table with 4"),
        (reduce_scatter.SparseRowsFragment(0, 1, 1, 2, 0, True), b"", "incomplete or out of order"),
        (reduce_scatter.SparseRowsFragment(0, 1, 1, 2, 2**61, True), bytes(8), "nobody expects"),
        (
            reduce_scatter.SparseRowsFragment(0, 1, 1, -1, 0, True),
            b"\4" + bytes(31),
            "received row 4 of a table with 4",
        ),
        (
            reduce_scatter.SparseRowsFragment(0, 1, 1, 1, 0, True),
            b"\xff" * 4 + bytes(28),
            "received row -1 of a table with 4",
        ),
        (
            reduce_scatter.CoalescedMessages(
                0, 1, [reduce_scatter.InlineMessage(reduce_scatter.GradientShard(0, 1, 0), bytes(132))]
            ),
            b"",
            "which are not expected",
        ),
        (
            reduce_scatter.CoalescedMessages(
                0, 1, [reduce_scatter.InlineMessage(reduce_scatter.GradientsSent(0, 1), bytes(8))]
            ),
            b"",
            "which are not expected",
        ),
        (
            reduce_scatter.CoalescedMessages(
                0, 1, [reduce_scatter.InlineMessage(reduce_scatter.GradientShard(0, 1, 0), b"")]
            ),
            b"",
            "without values",
        ),
        (reduce_scatter.CoalescedMessages(0, 1, []), bytes(8), "nobody expects"),
    ],
    ids=str,
)
def test_invalid_reducer_message_ends_link(message: reduce_scatter.ReducerMessage, payload: bytes, why: str) -> None:
    with pytest.raises(InvalidMessageError, match=why):
        worker_messages.ReducerTarget()(encode_conversation(1, message, payload))


@pytest.mark.parametrize("peer", [PeerIdentity(7, PEER_ROLE), PeerIdentity(1, "worker")])
def test_reducers_refuse_unknown_peers(peer: PeerIdentity) -> None:
    link: Any = SimpleNamespace(peer=peer)
    peers = PeerLinks.__new__(PeerLinks)
    peers.rank, peers.peer_ranks, peers._links = 0, [1, 2], {}
    with pytest.raises(InvalidMessageError, match="not the first worker of a machine"):
        peers._on_event(PeerConnected(link))
    assert not peers._links


# --- arrays and documents ---


def get_buffer(inbox: TensorInbox, what: str, start: int, total: int, size: int) -> memoryview | None:
    link: Any = None
    return inbox.get_buffer(link, remote_messages.TensorFragment(what, start, total), size)


def test_announced_arrays_share_one_size_limit() -> None:
    inbox = TensorInbox(100)
    assert get_buffer(inbox, "a", 0, 101, 1) is None
    assert get_buffer(inbox, "a", 0, 60, 8) is not None
    assert get_buffer(inbox, "b", 0, 41, 8) is None
    assert get_buffer(inbox, "b", 0, 40, 8) is not None
    assert get_buffer(inbox, "a", 0, 61, 8) is None
    assert get_buffer(inbox, "a", 0, 50, 8) is not None  # in place of what was there
    inbox.take("b", torch.uint8)
    assert get_buffer(inbox, "c", 0, 50, 8) is not None
    assert get_buffer(TensorInbox(2**62), "a", 0, 2**61, 8) is None  # more than there is


@pytest.mark.parametrize(
    ("start", "total", "size"), [(0, 8, 8), (8, 16, 16), (0, 16, 17), (2**40, 16, 8), (0, 2**40, 16)]
)
def test_unexpected_inline_array_is_refused_by_name(start: int, total: int, size: int) -> None:
    inbox, gradient = TensorInbox(100), torch.zeros(4)
    inbox.register_destination("gradient/0/float32", gradient)
    letter = remote_messages.CoalescedTensors(
        [remote_messages.InlineTensor("gradient/0/float32", start, total, bytes([1]) * size)]
    )
    with pytest.raises(InvalidMessageError, match="unexpected bytes of gradient/0/float32"):
        inbox.store_inline_tensors(letter)
    assert not gradient.any()


@pytest.mark.parametrize(("dtype", "shape"), [(torch.int64, (-1,)), (torch.float32, (2, 2)), (torch.float32, ())])
def test_array_of_wrong_size_is_refused_by_name(dtype: torch.dtype, shape: tuple[int, ...]) -> None:
    inbox = TensorInbox()
    get_buffer(inbox, "value/0", 0, 12, 12)
    with pytest.raises(ConfigError, match="received 12 bytes for value/0"):
        inbox.take("value/0", dtype, shape)


@pytest.mark.parametrize(
    "document",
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
def test_invalid_state_document_is_refused(document: Any) -> None:
    with pytest.raises(ConfigError):
        TensorInbox().take_optimizer_state("state", document, [nn.Parameter(torch.zeros(1))])
    with pytest.raises(ConfigError):
        make_meta_optimizer_state("state", document, [nn.Parameter(torch.zeros(1))])


@pytest.mark.parametrize("shape", [[2**40], [2**61, 2**61], [2**61, 0, 2**61]], ids=str)
def test_state_of_impossible_size_is_refused(shape: list[int]) -> None:
    with pytest.raises(ConfigError, match="of more than 256 GB"):
        make_meta_optimizer_state("state", [{}, {"a": ("float32", shape)}], [])


@pytest.mark.parametrize("dtype", ["O", "V8", "i8,i8", "nothing"])
def test_non_numeric_array_is_refused(dtype: str) -> None:
    with pytest.raises((ValueError, TypeError)):
        unpack({"$": "array", "key": "a", "dtype": dtype}, {"a": torch.zeros(8, dtype=torch.uint8)})


def wrap(
    *parameters: ParameterDescription, settings: bytes = b"\x91\x80", optimizer: str = "torch.optim.sgd:SGD"
) -> None:
    rebuild_optimizer(OptimizerDescription(optimizer, settings, list(parameters), None, b""))


@pytest.mark.parametrize(
    "call",
    [
        lambda: wrap(ParameterDescription("w", (2**40,), (1,), "float32", 0, False)),
        lambda: wrap(ParameterDescription("w", (2,), (2**61,), "float32", 0, False)),
        lambda: wrap(ParameterDescription("w", (2,), (1, 1), "float32", 0, False)),
        lambda: wrap(ParameterDescription("w", (-2,), (1,), "float32", 0, False)),
        lambda: wrap(ParameterDescription("w", (2,), (1,), "object", 0, False)),
        lambda: wrap(ParameterDescription("w", (2,), (1,), "float32", 1, False)),
        lambda: wrap(settings=b"\x01"),
        lambda: wrap(settings=b""),
        lambda: wrap(optimizer=""),
        lambda: wrap(optimizer=".a:B"),
        lambda: wrap(optimizer="a\0:B"),
        lambda: wrap(optimizer="builtins:int"),
    ],
)
def test_invalid_optimizer_description_is_refused(call: Callable[[], None]) -> None:
    with pytest.raises(ConfigError):
        call()


def test_settings_with_wrong_group_count_are_refused() -> None:
    with pytest.raises(ConfigError, match="received settings of 2 parameter groups; the optimizer has 1"):
        optimizers.load_hyperparameters(optim.SGD([nn.Parameter(torch.zeros(1))], lr=1.0), [{}, {}])


@pytest.mark.parametrize(
    ("sources", "settings", "why"),
    [
        ([], b"", "pushed"),
        ([(2, 1.0, 1.0, b"")], b"", "workers [2] of 2"),
        ([(0, 1.0, 1.0, b""), (0, 1.0, 1.0, b"")], b"", "workers [0, 0] of 2"),
        ([(0, 1.0, 1.0, b"\1")], b"", "1 gradients for 3"),
        ([(0, 1.0, 1.0, b"\1\1\1")], bytes(9), "9 bytes; the limit is 8"),
    ],
)
def test_mirror_refuses_invalid_step(sources: Any, settings: bytes, why: str) -> None:
    found = mirror_messages.validate_apply_step(mirror_messages.ApplyStep(1, 0, sources, settings), 2, 3, 8)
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

ABSURD: dict[str, Callable[[RpcMethods], Any]] = {
    "received a request for loader 9;": lambda proxy: proxy.begin_loop(9, 3, True, 0),
    "received a request for loader 9 before its epoch has begun": lambda proxy: proxy.wait_for_more_batches(9),
    "received a request for loader 0 before its epoch has begun": lambda proxy: proxy.end_loop(0, 0),
    "received a request for a lease, but loader 0 has none": lambda proxy: proxy.acquire_lease(0, 3, 0, True),
    "received a request for a lease, but loader 1 has none": lambda proxy: proxy.start_lease(1),
    "received a request for a lease, but loader 2 has none": lambda proxy: proxy.cancel_last_lease(2),
    "received a request for loader 3 before its epoch has begun": lambda proxy: proxy.needs_dummy_batch(3),
    "referred to optimizer 4, which does not exist": lambda proxy: proxy.get_optimizer_state(4),
    "named store 5": lambda proxy: proxy.pull_store(5, 0),
    "received 9 gradients": lambda proxy: proxy.step_optimizer(0, False, PushedGradientsInfo(b"\1" * 9), b"", b""),
    "received a request for the norm of 3 parameters": lambda proxy: proxy.grad_norm(
        0, PushedGradientsInfo(), b"\1\1\1", 2.0
    ),
    "received invalid optimizer settings": lambda proxy: proxy.step_optimizer(
        0, False, PushedGradientsInfo(), b"\xc1", b""
    ),
    "received an invalid list of parameters": lambda proxy: proxy.broadcast(b"\xc1", []),
    "received 2 checksums for 0 tensors": lambda proxy: proxy.broadcast(
        msgspec.msgpack.encode(build_layout([])), [1, 2]
    ),
    "cannot average gradients with workers [7]": lambda proxy: proxy.wrap_optimizer(
        OptimizerDescription("torch.optim.sgd:SGD", b"\x91\x80", [], None, b"", same_host_ranks=[7])
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("why", ABSURD)
def test_proxy_refuses_invalid_message_with_reason(why: str) -> None:
    """The proxy says which part of the worker's request is invalid."""

    def body(run: Any) -> str:
        net = nn.Linear(2, 1)
        net, _, _ = run.wrap(
            net, optim.SGD(net.parameters(), lr=0.1), DataLoader(TensorDataset(torch.zeros(4, 2)), batch_size=2)
        )
        with pytest.raises(PacelineError) as refused:
            ABSURD[why](run.worker.runtime.proxy)
        return str(refused.value)

    (result,) = run_job(body, workers=1, elsewhere=True)
    assert why in result


@pytest.mark.slow
@pytest.mark.parametrize("finite", [False, True])
@pytest.mark.parametrize(
    ("numbers", "values", "announced", "why"),
    [
        ([3, 8], 2, -2, "received row 8 of weight"),
        ([-4, 3], 1, -2, "received row -4 of weight|2 row numbers and 1 rows of values"),
        ([3, -9, 2], 2, -3, "received row -9 of weight"),
        ([3, -3], 1, 2, "received row -3 of weight|2 row numbers and 1 rows of values"),
        ([3, 2], 2, -9, "received 9 rows of a table with 8"),
    ],
)
def test_proxy_refuses_rows_outside_table(
    numbers: list[int], values: int, announced: int, why: str, finite: bool
) -> None:
    """The proxy refuses sparse gradients with row numbers outside the table."""

    def body(run: Any) -> str:
        table = nn.EmbeddingBag(8, 2, sparse=True)
        table, _ = run.wrap(table, optim.SGD(table.parameters(), lr=0.1))
        if not run.rank:
            return ""
        send_tensor(run.worker.runtime.channel.link, "numbers/0/0", torch.tensor(numbers))
        send_tensor(run.worker.runtime.channel.link, "values/0/0", torch.zeros(values, 2))
        with pytest.raises(ConfigError) as refused:
            run.worker.runtime.proxy.step_optimizer(
                0, False, PushedGradientsInfo(b"\1", {0: announced}, is_finite=finite), b"", b""
            )
        return str(refused.value)

    assert re.search(why, run_job(body, workers=2, elsewhere=True, hosts=["", "b"])[1])


@pytest.mark.parametrize(
    "note",
    [
        lambda proxy: proxy.on_batch_fetched(0),
        lambda proxy: proxy.on_batch(5, 1),
        lambda proxy: proxy.on_loop_break(0, 1),
        lambda proxy: proxy.on_zero_grad(3, True),
    ],
)
def test_proxy_refuses_invalid_notifications(note: Callable[[Notifications], None]) -> None:
    def body(run: Any) -> str:
        net = nn.Linear(2, 1)
        net, _, _ = run.wrap(
            net, optim.SGD(net.parameters(), lr=0.1), DataLoader(TensorDataset(torch.zeros(4, 2)), batch_size=2)
        )
        note(run.worker.runtime.client.notification_stub)
        with pytest.raises(ConfigError) as refused:
            run.worker.runtime.proxy.barrier()
        return str(refused.value)

    (result,) = run_job(body, workers=1, elsewhere=True)
    assert re.search("request for loader|referred to optimizer|has begun", result)


@pytest.mark.parametrize(
    "status",
    [
        remote_messages.RemoteStatus(changed_tables_by_optimizer={1: []}),
        remote_messages.RemoteStatus(changed_tables_by_optimizer={-1: []}),
        remote_messages.RemoteStatus(changed_tables_by_optimizer={0: [5]}),
        remote_messages.RemoteStatus(sent_version_by_optimizer={1: mirror_messages.ParametersSent(1, 0, True)}),
        remote_messages.RemoteStatus(optimizers_leaving_allreduce=[3]),
        remote_messages.RemoteStatus(mirror_step_by_optimizer={0: mirror_messages.ApplyStep(1, 0, [], b"")}),
    ],
    ids=str,
)
def test_worker_exits_with_reason_on_invalid_coordinator_data(status: remote_messages.RemoteStatus) -> None:
    """The worker raises an error of paceline's own if the coordinator sends it an invalid status."""

    def body(run: Any) -> bool:
        net = nn.Linear(2, 1)
        net, _ = run.wrap(net, optim.SGD(net.parameters(), lr=0.1))
        client = run.worker.runtime.client
        with pytest.raises((HostError, ConfigError)):
            client.on_status(status, client.status)
        return True

    assert run_job(body, workers=1, elsewhere=True, hosts=("b",)) == [True]


@pytest.mark.parametrize("weights", [[], [1.0], [0.0, 0.0], [float("nan"), 1.0], [1.0, 1.0]])
def test_impossible_average_is_refused(weights: list[float]) -> None:
    def body(run: Any) -> bool:
        net = nn.Linear(2, 1)
        net, _ = run.wrap(net, optim.SGD(net.parameters(), lr=0.1))
        worker = run.worker.runtime
        with pytest.raises(HostError, match="asked for the average"):
            worker.state.groups.first.handle_gradient_request(
                mirror_messages.SendAverage(0, 1, weights), worker.dist_optimizers[0]
            )
        return True

    assert run_job(body, workers=1, elsewhere=True) == [True]
