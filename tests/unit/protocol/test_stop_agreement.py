"""Workers stop at the position of the fastest one, and never wait for a worker that waits for them."""

from paceline.protocol.stop_agreement import check_may_stop
from paceline.protocol.sync_steps import Waiting


def test_workers_stop_at_equal_positions() -> None:
    assert check_may_stop(3, {1: 3, 2: 3}, is_awaited=False) is True


def test_fastest_worker_waits_and_slower_one_steps() -> None:
    assert isinstance(check_may_stop(3, {1: 2}, is_awaited=False), Waiting)
    assert check_may_stop(2, {0: 3, 2: None}, is_awaited=False) is False


def test_worker_waits_for_training_peer_unless_awaited() -> None:
    assert isinstance(check_may_stop(3, {1: None}, is_awaited=False), Waiting)
    assert check_may_stop(3, {1: None}, is_awaited=True) is False
