"""The rules of ``batch_claims.py`` and ``audit.py`` that simulated schedules seldom or never tell apart."""

from __future__ import annotations

from collections import Counter

import pytest

from paceline.protocol import audit
from paceline.protocol.audit import AuditVote
from paceline.protocol.batch_claims import BatchClaim, BatchClaims, OpenStep, claim_table_num_words
from paceline.protocol.sync_steps import Waiting

MEMBERS = [0, 1, 2]


def new_claims() -> BatchClaims:
    return BatchClaims(memoryview(bytearray(8 * claim_table_num_words(3, 6))).cast("Q"), 3)


def compute_all(claims: BatchClaims, step: OpenStep, worker: int) -> list[int]:
    """Returns the batches that ``worker`` computes until it has to wait."""
    batches = []
    while isinstance(batch := claims.next_batch(step, worker, MEMBERS), int):
        claims.mark_stored(step, batch, AuditVote(worker, 0), 0)
        batches.append(batch)
    return batches


@pytest.mark.parametrize(("takes_over", "batches"), [(True, [1, 4, 5, 3]), (False, [1, 4])])
def test_fast_worker_steals_last_batches_but_not_first(takes_over: bool, batches: list[int]) -> None:
    claims, step = new_claims(), OpenStep(1, 6, allows_stealing=takes_over)
    assert compute_all(claims, step, 1) == batches
    waiting = claims.next_batch(step, 1, MEMBERS)
    assert isinstance(waiting, Waiting)
    assert waiting.awaited_rank == 0


def test_claim_has_member_index_and_valid_spare_batch() -> None:
    claims, step = new_claims(), OpenStep(1, 2)
    assert claims.make_claim_message(step, 2, [0, 2], 1) == BatchClaim(1, 1, 2)
    assert claims.make_claim_message(step, 2, MEMBERS, None) == BatchClaim(0, 2, 3, is_spare=True)


def test_mismatch_excludes_worker_for_step_then_permanently() -> None:
    claims = new_claims()
    for findings in (1, 2):
        step = OpenStep(findings, 3, audited_batch=0)
        assert isinstance(claims.next_batch(step, 1, MEMBERS), int)
        assert [claims.add_audit_vote(step, vote) for vote in (AuditVote(1, 9), AuditVote(0, 5), AuditVote(2, 5))] == [
            [],
            [],
            [1],
        ]
        assert claims.num_failed_audits(1) == findings
        assert isinstance(claims.next_batch(step, 1, MEMBERS), Waiting)
    assert isinstance(claims.next_batch(OpenStep(3, 3), 1, MEMBERS), Waiting)
    assert claims.next_batch(OpenStep(3, 3), 1, [1]) == 0  # unless no other worker is left


def test_withdrawn_claim_frees_batch() -> None:
    claims, step = new_claims(), OpenStep(1, 6)
    claims.claim(step, 0, 5)
    claims.release_claim(0)
    assert 5 in compute_all(claims, step, 1)


def test_stored_gradient_is_replaced_only_if_two_workers_agree() -> None:
    claims, step = new_claims(), OpenStep(1, 3, audited_batch=0)
    for batch in (0, 1):
        claims.mark_stored(step, batch, AuditVote(0, 9), 0)
    for vote in (AuditVote(0, 9), AuditVote(1, 5)):
        claims.add_audit_vote(step, vote)
    assert [claims.must_store_gradient(step, 0, MEMBERS, AuditVote(2, digest)) for digest in (5, 9, 7)] == [
        True,
        False,
        False,
    ]
    assert not claims.must_store_gradient(step, 1, MEMBERS, AuditVote(2, 5))
    claims.invalidate_gradient(1)
    assert claims.must_store_gradient(step, 1, MEMBERS, AuditVote(2, 5))


def test_complete_step_accepts_no_gradients_or_votes() -> None:
    claims, step = new_claims(), OpenStep(1, 3, audited_batch=0)
    claims.mark_complete(step)
    claims.add_audit_vote(step, AuditVote(0, 5))
    assert not claims.must_store_gradient(step, 0, MEMBERS, AuditVote(0, 5))
    assert claims.audit_votes(step) == []


def test_differing_settings_for_batch_are_detected() -> None:
    claims, step = new_claims(), OpenStep(1, 2)
    for settings in (7, 8):
        claims.mark_stored(step, 0, AuditVote(0, 0), 7)
        claims.mark_stored(step, 1, AuditVote(1, 0), settings)
        assert claims.have_same_hyperparameters(step) == (settings == 7)


def test_audit_rate_matches_setting_and_is_uniform() -> None:
    audited = Counter(audit.pick_audited_batch(3, step, 4, 0.2) for step in range(4000))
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
def test_audit_uses_third_worker_or_repeats_both(
    votes: list[tuple[int, int]], workers: list[int], voters: list[int]
) -> None:
    assert audit.next_voters([AuditVote(*vote) for vote in votes], workers) == voters
