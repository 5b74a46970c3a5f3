"""Arrays over a link: small ones go together in one message, large ones on their own, all in their order."""

from __future__ import annotations

import pytest
import torch

from paceline.network import tensor_inbox
from paceline.network.link import Received
from paceline.network.tensor_bytes import as_bytes
from paceline.network.tensor_inbox import CoalescingSender, TensorInbox
from paceline.protocol.hosts import remote_messages
from paceline.protocol.hosts.rpc_methods import calling
from tests.support.hosts.ends import WAIT_S, Pair


@pytest.mark.parametrize("most", [0, 20, 128 * 1024])
def test_small_arrays_come_together_and_in_order(most: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tensor_inbox, "LETTER_BYTES", most)
    come = TensorInbox()
    first, large, numbers = torch.arange(10.0), torch.rand(100_000), torch.tensor([3, 1])
    with Pair(messages=remote_messages.Any_, place=come.get_buffer) as pair:
        letters = CoalescingSender(pair.join())
        sizes = [
            letters.add("first", first, 2, 6),
            letters.add("large", large, 0, 100_000),
            letters.add("none", torch.zeros(0), 0, 0),
            letters.add("numbers", numbers, 0, 2),
            letters.add("first", first, 6, 10),
        ]
        pair.near.send(remote_messages.RpcRequest([], calling(lambda call: call).barrier(), letters.take()))
        if most:
            numbers.zero_()  # what is enclosed was copied
        pair.near.flush(WAIT_S)
        assert sizes == [16, 400_000, 0, 16, 16]
        said = []
        while not said or not isinstance(said[-1], remote_messages.RpcRequest):
            event = pair.server.events.get(timeout=WAIT_S)
            if isinstance(event, Received):
                come.unpack(event.message)
                said.append(event.message)
    kinds = [type(message).__name__ for message in said]
    expected = {
        0: ["TensorPiece"] * 4 + ["Ask"],
        20: ["Letter", "TensorPiece", "Letter", "Ask"],
        128 * 1024: ["Letter", "TensorPiece", "Ask"],
    }
    assert kinds == expected[most]
    assert come.take("first", torch.float32).tolist() == [0.0, 0.0, *range(2, 10)]
    assert torch.equal(come.take("large", torch.float32), large)
    assert come.take("numbers", torch.int64).tolist() == [3, 1]


def test_a_single_number_may_have_any_stride() -> None:
    """As the row's number has in a sparse gradient of one row."""
    assert bytes(as_bytes(torch.tensor(3).expand(1))) == bytes([3, 0, 0, 0, 0, 0, 0, 0])
