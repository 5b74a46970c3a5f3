"""Thousands of schedules, and that they reach what the claims are about. ``python -m tests.simulation`` runs more."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.simulation.__main__ import run
from tests.simulation.batches import BATCHES
from tests.simulation.mutants import mutants, try_on_schedules
from tests.simulation.plans import GROUPS, OVERLAP, SCHEDULERS, WORLDS
from tests.simulation.world import World

SEEDS = 1200  # ``make simulate`` plays more
DEFAULT_SEEDS = 100  # of these; ``make long`` plays the others
BLOCK = 100
EXPECTED_EVENTS = (
    "killed under the lock",
    "killed asleep",
    "killed in a step",
    "killed with others",
    "killed before it joined",
    "killed again",
    "given up",
    "another deal",
    "a shard for a worker that has joined",
    "added above a gap",
    "removed before it trained",
    "a round without some",
    "stepped by some of its contributors",
    "a share stepped for another",
    "leased",
    "servers",
    "naps",
    "rings that are soon full",
    "resumed",
    "resumed with others",
    "a checkpoint of the script's own",
    "a scheduler after an epoch",
    "sync",
    "local",
    "quorum",
    "bounded",
    "async",
)


@pytest.mark.slow
@pytest.mark.parametrize(
    "first",
    [
        *range(0, DEFAULT_SEEDS, BLOCK),
        *(pytest.param(first, marks=pytest.mark.long) for first in range(DEFAULT_SEEDS, SEEDS, BLOCK)),
    ],
)
def test_invariants_hold_under_any_schedule(first: int) -> None:
    for seed in range(first, first + BLOCK):
        run(WORLDS[seed % len(WORLDS)], seed)


@pytest.mark.long
@pytest.mark.parametrize("first", [0, BLOCK])
def test_invariants_hold_with_process_groups(first: int) -> None:
    for seed in range(first, first + BLOCK):
        run(GROUPS, seed)


@pytest.mark.slow
def test_invariants_hold_with_fragments() -> None:
    met = sum((Counter(run(OVERLAP, seed).met) for seed in range(100)), Counter[str]())
    assert min(met[what] for what in ("an early average", "an early average is missed", "a fragment is sent again"))


@pytest.mark.slow
def test_schedulers_follow_run_with_resumes_breaks_and_warm_ups() -> None:
    simulations = (run(SCHEDULERS, seed) for seed in range(8, 600, 9))  # the first that ``make simulate`` plays
    met = sum((each.met for each in simulations if each.met["resumed"]), Counter[str]())
    for what in ("resumed with others", "added", "a scheduler after break", "a warm-up has ended"):
        assert met[what], what


@pytest.mark.long
@pytest.mark.parametrize("first", range(0, 10 * BLOCK, 2 * BLOCK))
def test_steps_apply_right_batch_gradients_under_any_schedule(first: int) -> None:
    met = sum((run(BATCHES, seed).met for seed in range(first, first + 2 * BLOCK)), Counter[str]())
    for what in ("replaced", "killed under the lock", "given up", "added", "leaves", "resumed", "named", "disputed"):
        assert met[what] > 10, what


@pytest.mark.slow
@pytest.mark.parametrize(
    ("world", "seed"),
    [
        ("rounds", 29878),
        ("log", 30257),
        ("log", 30759),
        ("rounds", 400284),
        ("rounds", 401480),
        ("rounds", 402032),
        ("rounds", 501896),
        ("log", 600059),
        ("rounds", 600110),
        ("rounds", 800706),
        ("rounds", 801262),
        ("rounds", 922148),
        ("rounds", 3208788),
        ("log", 5308541),
        ("log", 5308825),
        ("log", 5401841),
        ("rounds", 5251900),
        ("rounds", 2288),
        ("rounds", 1495),
        ("rounds", 4880),
        ("log", 3526),
        ("rounds", 27270),
        ("log", 1840),
        ("rounds", 22130),
        ("log", 453),
        ("rounds", 374),
        ("log", 681),
        ("groups", 3822),
        ("groups", 6274),
        ("log", 54233),
        ("overlap", 1946),
        ("groups", 3347),
        ("groups", 4597),
        ("overlap", 3063),
        ("log", 2336),
        ("rounds", 8390),
        ("rounds", 1945),
        ("log", 2786),
        ("schedulers", 9188),
        ("schedulers", 627),
        *(("batches", seed) for seed in (47, 275, 642, 722, 1126, 3736)),
    ],
)
def test_regression_seeds_hold(world: str, seed: int) -> None:
    run(world, seed)


def test_cancelled_step_is_repeated_without_failed_all_reduces(capsys: pytest.CaptureFixture[str]) -> None:
    """Both workers of a step die in its second norm. One replacement is slow to begin the first norm again."""
    run(GROUPS, 16754)
    assert "could not average gradients" not in capsys.readouterr().err


@pytest.mark.long
@pytest.mark.timeout(600)
def test_schedules_cover_rare_events() -> None:
    """Kills in all states, several at once, of joining workers; workers given up; rounds without some; all paces."""
    met: Counter[str] = Counter()
    for seed in range(10_000):  # as many as ``make simulate`` plays
        world = run(WORLDS[seed % len(WORLDS)], seed)
        assert isinstance(world, World)
        met.update(world.met)
        met.update([str(world.plan.pace).partition(":")[0]])
        if min(met[what] for what in EXPECTED_EVENTS) >= 2:
            return
    raise AssertionError({what: met[what] for what in EXPECTED_EVENTS})


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    "name",
    [
        "allreduce_commit.has_succeeded: stage >= next_attempt is flipped",
        "sync_steps.find_contributors: snapshot[worker] >= sync_id is flipped",
        "sync_steps.find_barrier_blocker: run_state.worker_state[worker] != EXITED is flipped",
        "step_completion.check_shards_updated: rescuer == rank is flipped",
        "update_log.UpdateLog.append: journaled[_LAST_APPENDED] = seq is dropped",
        (
            "update_log.UpdateLog.mark_ready: "
            "self._journaled_words[_READY_MASK + worker // 64] |= 1 << worker % 64 is dropped"
        ),
        "lease_table.LeaseTable.release: words[_NUM_RELEASED] += 1 is dropped",
        "batch_claims.BatchClaims.next_batch: batch not in holders is flipped",
        "audit.agreed_digest: a.worker != b.worker is flipped",
        "lease_table.LeaseTable.commit: words[start + _FIRST_UNCOMMITTED] = stop is dropped",
    ],
)
def test_protocol_mutant_is_caught(name: str) -> None:
    mutant = next(one for one in mutants() if one.name == name)
    assert try_on_schedules(mutant), f"{name}: no schedule has caught it"
