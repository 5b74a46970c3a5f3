"""A stop waits as long as the workers make progress, says what it waits for, and always ends."""

from __future__ import annotations

import pytest

from paceline.protocol.stop_deadline import StopDeadline, StopProgress

IDLE = StopProgress(awaited=("worker 0",))
COMPUTING = StopProgress(computing=("worker 0",))
SENDING = StopProgress(transferring=("worker 1",), computing=("worker 0",))
STEPPING = StopProgress(has_stepped=True)


def notices_until_overdue(first: StopProgress, until_s: int, then: StopProgress) -> dict[int, str]:
    deadline = StopDeadline(0.0, hang_timeout_s=600.0)
    notices = {}
    for now_s in range(10_000):
        decision = deadline.decide(first if now_s <= until_s else then, now_s)
        if decision.notice:
            notices[now_s] = decision.notice
        if decision.is_overdue:
            return notices
    pytest.fail("the stop never ends")


@pytest.mark.parametrize(
    ("first", "until_s", "then", "end_s"),
    [
        (IDLE, 0, IDLE, 10),
        (IDLE, 0, StopProgress(longest_step_s=30.0), 60),
        (COMPUTING, 500, IDLE, 510),
        (COMPUTING, 0, COMPUTING, 600),
        (SENDING, 2000, IDLE, 2010),
        (STEPPING, 2000, COMPUTING, 2600),
        (SENDING, 0, SENDING, 3600),
    ],
)
def test_deadline_follows_progress(first: StopProgress, until_s: int, then: StopProgress, end_s: int) -> None:
    assert max(notices_until_overdue(first, until_s, then)) == end_s


def test_notices_name_what_is_awaited() -> None:
    assert notices_until_overdue(SENDING, 40, IDLE) == {
        3: "stopping for 3 s: waiting for the data of worker 1 to cross the network",
        33: "stopping for 33 s: waiting for the data of worker 1 to cross the network",
        43: "stopping for 43 s: waiting for worker 0",
        50: "workers have not stopped within 50 s, and have made no progress for 10 s; ending them",
    }
