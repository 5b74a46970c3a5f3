"""Claims about where a run stands, from its records alone."""

import pytest
from msgspec.structs import replace

from paceline.cli.terminal.console import format_plain_progress
from paceline.config import Job
from paceline.events import Epoch, Metric
from paceline.protocol.run_progress import WARM_UP_STEPS, RunProgress
from tests.support.fake_engine import metric


def feed_steps(progress: RunProgress, first: int, last: int, epoch: int = 1, contributors: int = 0) -> None:
    for step in range(first, last + 1):
        progress.add_metric(replace(metric(step, epoch=epoch), contributors=contributors))


def test_rate_and_eta_use_record_times() -> None:
    progress = RunProgress(Job("train", epochs=3))
    progress.reset_epoch_progress(Epoch(0.0, 2, 200))
    feed_steps(progress, 1, 50, epoch=2)  # ten rounds of 32 samples a second
    standing = progress.compute_progress_line_data()

    assert standing.label == "epoch 2/3"
    assert standing.fraction_done == 0.25
    assert standing.samples_per_s == pytest.approx(320)
    assert standing.eta_s == pytest.approx(15 + 20)  # one epoch follows


def test_epoch_progress_resumes_from_checkpoint() -> None:
    progress = RunProgress(Job("train"))
    progress.reset_epoch_progress(Epoch(0.0, 1, 200, samples_done=100 * 32))
    feed_steps(progress, 101, 150)
    standing = progress.compute_progress_line_data()

    assert standing.fraction_done == 0.75
    assert standing.eta_s == pytest.approx(5)


def test_rate_forgets_old_steps() -> None:
    progress = RunProgress(Job("train"))
    feed_steps(progress, 1, 100)
    progress.compute_progress_line_data()
    for step in range(101, 401):  # from here ten times as fast
        progress.add_metric(metric(step, time_s=10 + (step - 100) / 100))
        if step % 10 == 0:
            progress.compute_progress_line_data()
    for step in range(401, 1401):
        progress.add_metric(metric(step, time_s=13 + (step - 400) / 100))
        if step % 10 == 0:
            progress.compute_progress_line_data()
    assert progress.compute_progress_line_data().samples_per_s == pytest.approx(3200)


def test_loss_is_unbiased_running_mean() -> None:
    progress = RunProgress(Job("train"))
    assert progress.compute_progress_line_data().loss is None
    progress.add_metric(metric(1, loss=5.0))
    assert progress.compute_progress_line_data().loss == pytest.approx(5.0)
    progress.add_metric(metric(2, loss=None))
    assert progress.compute_progress_line_data().loss == pytest.approx(5.0)


def test_epoch_total_is_capped_by_step_limit() -> None:
    progress = RunProgress(Job("train", steps=40))
    progress.reset_epoch_progress(Epoch(0.0, 1, 1000))
    feed_steps(progress, 1, 10)
    standing = progress.compute_progress_line_data()
    assert (standing.total_steps, standing.fraction_done) == (40, 0.25)
    assert standing.eta_s == pytest.approx(3)


def test_eta_falls_back_to_epoch_end() -> None:
    progress = RunProgress(Job("train"))
    progress.reset_epoch_progress(Epoch(0.0, 2, 200))
    feed_steps(progress, 1, 50, epoch=2)
    assert progress.compute_progress_line_data().eta_s == pytest.approx(15)


def test_bar_without_epoch_length_uses_step_limit_or_is_hidden() -> None:
    limited, endless = RunProgress(Job("train", steps=40)), RunProgress(Job("train"))
    for progress in (limited, endless):
        progress.reset_epoch_progress(Epoch(0.0, 1, None))
        feed_steps(progress, 1, 10)
    assert (limited.compute_progress_line_data().label, limited.compute_progress_line_data().fraction_done) == (
        "steps",
        0.25,
    )
    assert (endless.compute_progress_line_data().fraction_done, endless.compute_progress_line_data().eta_s) == (
        None,
        None,
    )


def test_steady_speed_excludes_warm_up() -> None:
    progress = RunProgress(Job("train"))
    for step in range(1, WARM_UP_STEPS + 1):
        progress.add_metric(metric(step, time_s=step * 10.0))
    assert progress.steady_samples_per_s is None
    for step in range(1, 21):
        progress.add_metric(metric(WARM_UP_STEPS + step, time_s=WARM_UP_STEPS * 10.0 + step / 10))
    assert progress.steady_samples_per_s == pytest.approx(320)
    assert progress.wait_and_exchange_fraction == pytest.approx(0.2)


def test_values_logged_after_epoch_are_shown_but_not_counted() -> None:
    progress = RunProgress(Job("train"))
    feed_steps(progress, 1, 20)
    before = progress.compute_progress_line_data()
    progress.add_metric(Metric(20, 1, 2.0, 1.0, 0, 0.0, 0.0, 0.0, values={"accuracy": 0.5}))
    after = progress.compute_progress_line_data()
    assert (after.steps_done, after.logged_values) == (before.steps_done, {"accuracy": 0.5})
    assert after.loss is not None
    assert before.loss is not None
    assert after.loss < before.loss


@pytest.mark.parametrize(
    ("epochs", "label", "eta_s"), [(None, "epoch 1/3", 55), (2, "epoch 1/2", 35), (9, "epoch 1/3", 55)]
)
def test_run_ends_at_earlier_of_script_loop_and_option(epochs: int | None, label: str, eta_s: float) -> None:
    progress = RunProgress(Job("train", epochs=epochs))
    progress.reset_epoch_progress(Epoch(0.0, 1, 200, last_epoch=3))
    feed_steps(progress, 1, 50)
    standing = progress.compute_progress_line_data()
    assert (standing.label, standing.eta_s, standing.is_epoch_eta) == (label, pytest.approx(eta_s), False)


def test_script_loop_that_trains_twice_per_iteration_gives_no_run_eta() -> None:
    progress = RunProgress(Job("train"))
    for epoch, last_epoch in ((1, 5), (2, 6), (3, 6)):
        progress.reset_epoch_progress(Epoch(0.0, epoch, 200, last_epoch=last_epoch))
    feed_steps(progress, 1, 50, epoch=3)
    standing = progress.compute_progress_line_data()
    assert (standing.label, standing.is_epoch_eta) == ("epoch 3", True)


def test_slow_second_step_does_not_lengthen_eta() -> None:
    progress = RunProgress(Job("train", steps=110))
    for step in range(1, 11):
        progress.add_metric(metric(step, time_s=step / 10 + 6 * (step > 1)))
    assert progress.compute_progress_line_data().eta_s == pytest.approx(10)


def test_eta_includes_time_between_epochs() -> None:
    progress = RunProgress(Job("train", epochs=5))
    for epoch, time_s in ((1, 0.0), (2, 90.0), (3, 120.0)):  # an epoch trains for 20 s, and evaluates for 10 s
        progress.reset_epoch_progress(Epoch(time_s, epoch, 200))
    feed_steps(progress, 1, 50, epoch=3)
    assert progress.compute_progress_line_data().eta_s == pytest.approx(15 + 2 * 30)


def shown(progress: RunProgress) -> str:
    return " ".join(format_plain_progress(progress.compute_progress_line_data()).split())


@pytest.mark.parametrize(
    "workers_by_step", [[3] * 20 + [2] * 120, [3] * 20 + [1] * 40 + [4] * 50], ids=["loss", "join"]
)
def test_bar_is_share_of_trained_batches_while_workers_change(workers_by_step: list[int]) -> None:
    progress = RunProgress(Job("train"))
    progress.reset_epoch_progress(Epoch(0.0, 1, 100, shards=3))
    for step, workers in enumerate(workers_by_step, 1):
        assert "100 %" not in shown(progress)
        feed_steps(progress, step, step, contributors=workers)
        assert progress.compute_progress_line_data().fraction_done == pytest.approx(sum(workers_by_step[:step]) / 300)
    assert "100 %" in shown(progress)


def test_epoch_with_partial_last_step_ends_at_100_percent() -> None:
    progress = RunProgress(Job("train"))
    progress.reset_epoch_progress(Epoch(0.0, 1, 3, shards=2))
    feed_steps(progress, 1, 2, contributors=2)
    feed_steps(progress, 3, 3, contributors=1)
    assert "100 %" in shown(progress)


def test_epoch_longer_than_expected_shows_step() -> None:
    progress = RunProgress(Job("train"))
    progress.reset_epoch_progress(Epoch(0.0, 1, 10))
    feed_steps(progress, 1, 12)
    assert shown(progress).startswith("epoch 1 step 12 ")


def test_epochs_advance_without_worker_0() -> None:
    progress = RunProgress(Job("train"))
    progress.reset_epoch_progress(Epoch(0.0, 1, 10, shards=2))
    feed_steps(progress, 1, 10, contributors=2)
    feed_steps(progress, 11, 20, epoch=2, contributors=1)
    assert shown(progress).startswith("epoch 2 50 % ")


def test_resumed_run_shows_step_of_checkpoint_until_it_trains() -> None:
    progress = RunProgress(Job("train"), resume_step=300)
    assert shown(progress) == "resuming step 300"
    progress.reset_epoch_progress(Epoch(0.0, 2, 200, samples_done=100 * 32))
    assert shown(progress) == "resuming step 300"
    feed_steps(progress, 301, 302, epoch=2)
    assert shown(progress).startswith("epoch 2 51 % ")


def test_resume_within_period_counts_only_remaining_steps() -> None:
    progress = RunProgress(Job("train", pace="overlap:4"), resume_step=7)
    progress.reset_epoch_progress(Epoch(0.0, 1, 16, samples_done=7 * 32))
    feed_steps(progress, 8, 8)
    assert progress.compute_progress_line_data().steps_done == 8


@pytest.mark.parametrize("next_step", [21, 40], ids=["steps are repeated", "lines are lost"])
def test_attached_bar_continues_after_takeover(next_step: int) -> None:
    progress = RunProgress(Job("train"))
    progress.reset_epoch_progress(Epoch(0.0, 1, 100, shards=3))
    feed_steps(progress, 1, 37, contributors=3)
    progress.reset_epoch_progress(Epoch(9.0, 1, 150, samples_done=30 * 32, shards=2))
    assert shown(progress).startswith("resuming step 37 ")
    feed_steps(progress, next_step, next_step, contributors=2)
    assert progress.compute_progress_line_data().fraction_done == pytest.approx(0.21, abs=0.02)
