"""A restarted script repeats what is finished, restores its snapshot once, and replays no batch twice."""

from itertools import product

from paceline.protocol.restart_plan import (
    RestartAction,
    RunView,
    SnapshotView,
    next_run_action,
    next_snapshot_action,
    plan_replay,
)

RUN_VIEWS = [RunView(*flags) for flags in product((False, True), repeat=len(RunView._fields))]
LOOPS = [(0, epoch, index) for epoch in range(3) for index in range(2)]


def test_worker_joins_once_and_never_with_epochs_to_repeat():
    for view in RUN_VIEWS:
        if next_run_action(view) is RestartAction.JOIN_RUN:
            assert not any((view.has_joined, view.has_epochs_to_repeat, view.is_within_replayed_batch)), view


def test_worker_trains_only_after_joining():
    for view in RUN_VIEWS:
        assert view.has_joined or not view.is_training or next_run_action(view) is not None, view


def test_resumed_run_repeats_evaluation_only_on_training_loader():
    view = RunView(is_training=False, is_resumed=True, has_run_begun_next_epoch=True)
    assert next_run_action(view) is None
    assert next_run_action(view._replace(is_training_loader=True)) is RestartAction.REPEAT_LOOP


def test_snapshot_is_restored_at_own_loop_and_dropped_only_after_it():
    for loop, saved, num_batches, *flags in product(LOOPS, LOOPS, (0, 3), *[(False, True)] * 3):
        view = SnapshotView(loop, saved, num_batches, *flags)
        action = next_snapshot_action(view)
        assert (action is RestartAction.RESTORE_SNAPSHOT) == (loop == saved), view
        assert (action is RestartAction.DROP_SNAPSHOT) == (loop > saved and view.is_real), view


def test_loop_before_snapshot_of_next_epoch_gets_no_batch():
    view = SnapshotView((0, 1, 0), (0, 2, 0), is_real=True, is_training=True)
    assert next_snapshot_action(view) is RestartAction.SKIP_LOOP
    assert next_snapshot_action(view._replace(num_snapshot_batches=1)) is None


def test_missed_batches_are_replayed_or_reported():
    for missed, is_real, is_finished, prefetched, rereadable in product(
        (None, 0, 1, 4), (False, True), (False, True), (0, 1), (0, 2, 9)
    ):
        plan = plan_replay(
            missed, is_real=is_real, was_loop_finished=is_finished, num_prefetched=prefetched, num_rereadable=rereadable
        )
        assert plan.is_snapshot_outdated or plan.num_batches == (missed or 0) + prefetched
        assert not plan.rereads or (is_real and plan.num_batches <= rereadable)
