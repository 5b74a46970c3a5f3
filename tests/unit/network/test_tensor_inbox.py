"""Arrays over a link: small ones go together in one message, large ones on their own, all in their order."""

from __future__ import annotations

import pytest
import torch

from paceline.network import tensor_inbox
from paceline.network.link import PeerMessage
from paceline.network.tensor_bytes import as_bytes
from paceline.network.tensor_inbox import CoalescingSender, TensorInbox
from paceline.protocol.hosts import remote_messages
from paceline.protocol.hosts.rpc_methods import make_rpc_stub
from tests.support.hosts.link_pair import WAIT_S, LinkPair


@pytest.mark.parametrize("most", [0, 20, 128 * 1024])
def test_small_arrays_are_coalesced_in_order(most: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tensor_inbox, "MAX_COALESCED_BYTES", most)
    come = TensorInbox()
    first, large, numbers = torch.arange(10.0), torch.rand(100_000), torch.tensor([3, 1])
    with LinkPair(message_types=remote_messages.AnyRemoteMessage, get_buffer=come.get_buffer) as pair:
        letters = CoalescingSender(pair.join())
        sizes = [
            letters.send_range("first", first, 2, 6),
            letters.send_range("large", large, 0, 100_000),
            letters.send_range("none", torch.zeros(0), 0, 0),
            letters.send_range("numbers", numbers, 0, 2),
            letters.send_range("first", first, 6, 10),
        ]
        pair.near.send(remote_messages.RpcRequest([], make_rpc_stub(lambda call: call).barrier(), letters.take_items()))
        if most:
            numbers.zero_()  # what is enclosed was copied
        pair.near.flush(WAIT_S)
        assert sizes == [16, 400_000, 0, 16, 16]
        sent = []
        while not sent or not isinstance(sent[-1], remote_messages.RpcRequest):
            event = pair.server.events.get(timeout=WAIT_S)
            if isinstance(event, PeerMessage):
                come.store_inline_tensors(event.message)
                sent.append(event.message)
    kinds = [type(message).__name__ for message in sent]
    expected = {
        0: ["TensorFragment"] * 4 + ["RpcRequest"],
        20: ["CoalescedTensors", "TensorFragment", "CoalescedTensors", "RpcRequest"],
        128 * 1024: ["CoalescedTensors", "TensorFragment", "RpcRequest"],
    }
    assert kinds == expected[most]
    assert come.take("first", torch.float32).tolist() == [0.0, 0.0, *range(2, 10)]
    assert torch.equal(come.take("large", torch.float32), large)
    assert come.take("numbers", torch.int64).tolist() == [3, 1]


def test_single_element_may_have_any_stride() -> None:
    """As the row's number has in a sparse gradient of one row."""
    assert bytes(as_bytes(torch.tensor(3).expand(1))) == bytes([3, 0, 0, 0, 0, 0, 0, 0])
