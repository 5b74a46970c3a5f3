"""The rules of ``batch_claims.py`` and ``audit.py`` that simulated schedules seldom or never tell apart."""

from __future__ import annotations

from collections import Counter

import pytest

from paceline.protocol import audit
from paceline.protocol.audit import Vote
from paceline.protocol.batch_claims import BatchClaim, BatchClaims, OpenStep, words_needed
from paceline.protocol.sync_steps import Waiting

MEMBERS = [0, 1, 2]


def new_claims() -> BatchClaims:
    return BatchClaims(memoryview(bytearray(8 * words_needed(3, 6))).cast("Q"), 3)


def compute_all(claims: BatchClaims, step: OpenStep, worker: int) -> list[int]:
    """Returns the batches that ``worker`` computes until it has to wait."""
    batches = []
    while isinstance(batch := claims.next_batch(step, worker, MEMBERS), int):
        claims.store(step, batch, Vote(worker, 0), 0)
        batches.append(batch)
    return batches


@pytest.mark.parametrize(("takes_over", "batches"), [(True, [1, 4, 5, 3]), (False, [1, 4])])
def test_fast_worker_takes_the_last_batches_of_others_but_not_their_first(takes_over: bool, batches: list[int]) -> None:
    claims, step = new_claims(), OpenStep(1, 6, takes_over=takes_over)
    assert compute_all(claims, step, 1) == batches
    waiting = claims.next_batch(step, 1, MEMBERS)
    assert isinstance(waiting, Waiting)
    assert waiting.on == 0


def test_turn_tells_the_place_among_the_members_and_a_spare_batch_that_exists() -> None:
    claims, step = new_claims(), OpenStep(1, 2)
    assert claims.turn(step, 2, [0, 2], 1) == BatchClaim(1, 1, 2)
    assert claims.turn(step, 2, MEMBERS, None) == BatchClaim(0, 2, 3, is_spare=True)


def test_worker_gets_no_batch_in_the_step_of_a_finding_and_none_ever_after_the_second() -> None:
    claims = new_claims()
    for findings in (1, 2):
        step = OpenStep(findings, 3, audited=0)
        assert isinstance(claims.next_batch(step, 1, MEMBERS), int)
        assert [claims.vote(step, vote) for vote in (Vote(1, 9), Vote(0, 5), Vote(2, 5))] == [[], [], [1]]
        assert claims.findings(1) == findings
        assert isinstance(claims.next_batch(step, 1, MEMBERS), Waiting)
    assert isinstance(claims.next_batch(OpenStep(3, 3), 1, MEMBERS), Waiting)
    assert claims.next_batch(OpenStep(3, 3), 1, [1]) == 0  # unless no other worker is left


def test_batch_of_a_worker_that_withdraws_is_free_again() -> None:
    claims, step = new_claims(), OpenStep(1, 6)
    claims.claim(step, 0, 5)
    claims.withdraw(0)
    assert 5 in compute_all(claims, step, 1)


def test_stored_gradient_is_replaced_only_by_another_one_that_two_workers_agree_on() -> None:
    claims, step = new_claims(), OpenStep(1, 3, audited=0)
    for batch in (0, 1):
        claims.store(step, batch, Vote(0, 9), 0)
    for vote in (Vote(0, 9), Vote(1, 5)):
        claims.vote(step, vote)
    assert [claims.must_store(step, 0, MEMBERS, Vote(2, digest)) for digest in (5, 9, 7)] == [True, False, False]
    assert not claims.must_store(step, 1, MEMBERS, Vote(2, 5))
    claims.erase(1)
    assert claims.must_store(step, 1, MEMBERS, Vote(2, 5))


def test_nothing_is_stored_or_voted_after_the_seal() -> None:
    claims, step = new_claims(), OpenStep(1, 3, audited=0)
    claims.seal(step)
    claims.vote(step, Vote(0, 5))
    assert not claims.must_store(step, 0, MEMBERS, Vote(0, 5))
    assert claims.votes(step) == []


def test_other_settings_at_one_batch_are_noticed() -> None:
    claims, step = new_claims(), OpenStep(1, 2)
    for settings in (7, 8):
        claims.store(step, 0, Vote(0, 0), 7)
        claims.store(step, 1, Vote(1, 0), settings)
        assert claims.have_one_setting(step) == (settings == 7)


def test_share_of_audited_steps_is_as_asked_and_all_batches_are_audited_alike() -> None:
    audited = Counter(audit.audited_batch(3, step, 4, 0.2) for step in range(4000))
    assert [audited[batch] for batch in range(4)] == pytest.approx([200] * 4, abs=45)


@pytest.mark.parametrize(
    ("votes", "workers", "voters"),
    [
        ([(0, 5)], [0], []),
        ([(0, 5)], [0, 1, 2], [1, 2]),
        ([(0, 5), (1, 5)], [0, 1, 2], []),
        ([(0, 5), (1, 6)], [0, 1, 2], [2]),
        ([(0, 5), (1, 6)], [0, 1], [0, 1]),
        ([(0, 5), (1, 6), (0, 5)], [0, 1], [1]),
        ([(0, 5), (1, 6), (0, 5), (1, 6)], [0, 1, 2], []),
        ([(0, 5), (1, 6), (2, 7)], [0, 1, 2, 3], []),
    ],
)
def test_audit_asks_a_third_worker_or_else_both_again(
    votes: list[tuple[int, int]], workers: list[int], voters: list[int]
) -> None:
    assert audit.next_voters([Vote(*vote) for vote in votes], workers) == voters
