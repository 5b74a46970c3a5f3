"""Claims about the picture of a run. How it looks is for eyes."""

import math
from pathlib import Path

import msgspec
import pytest

from paceline.events import Metric, Notice
from paceline.report.plots import final_loss_in_words, gradient_plot, loss_plot
from paceline.report.series import read_series
from tests.support.reports import size, written


@pytest.mark.sampled
@pytest.mark.parametrize(
    "losses",
    [
        [3.0, 2.0],
        [None, 3.0, None, 2.0],
        [3.0, math.nan, 2.0],
        [10.0 ** -(step / 100) for step in range(600)],
        [0.0, 0.0, 0.0],
        [-5.0, 100.0, -5.0],
        [float(step % 7) for step in range(5000)],
    ],
    ids=["two", "gaps", "nan", "logarithmic", "flat", "negative", "binned"],
)
def test_a_run_with_losses_gets_a_picture(tmp_path: Path, losses: list[float | None]) -> None:
    written(tmp_path, losses)
    path = loss_plot(tmp_path)
    assert path == tmp_path / "plots" / "loss.png"
    assert size(path) == (1152, 720)


@pytest.mark.parametrize("losses", [[], [3.0], [None, None, None]])
def test_a_run_without_losses_gets_none(tmp_path: Path, losses: list[float | None]) -> None:
    written(tmp_path, losses)
    assert loss_plot(tmp_path) is None
    assert not (tmp_path / "plots").exists()


def test_no_metrics_no_picture(tmp_path: Path) -> None:
    assert loss_plot(tmp_path) is None


def test_gradient_norms_get_a_picture_if_there_are_any(tmp_path: Path) -> None:
    written(tmp_path, [3.0, 2.0])
    assert gradient_plot(tmp_path) is None
    looks: list[dict[str, float | None]] = [
        {f"layers.{n}": 0.5**n for n in range(40)},
        {"layers.0": 0.0, "layers.1": None},
    ]
    lines = [
        Metric(step, 1, 0.1, 2.0, 8, 0.1, 0.0, 0.0, gradients=norms) for step, norms in enumerate([*looks, *looks])
    ]
    (tmp_path / "metrics.jsonl").write_bytes(b"\n".join(map(msgspec.json.encode, lines)))
    path = gradient_plot(tmp_path)
    assert path == tmp_path / "plots" / "gradients.png"
    assert size(path) == (1152, 720)


def test_the_heading_claims_no_mean_of_losses_that_are_not_finite(tmp_path: Path) -> None:
    steps = read_series(written(tmp_path, [2.0] * 100))
    assert final_loss_in_words(steps) == "2.00: mean of the last 5 % of 100 steps"
    steps = read_series(written(tmp_path, [*[2.0] * 40, *[math.nan] * 60]))
    assert final_loss_in_words(steps) == "no finite loss after step 40 of 100"
    steps = read_series(written(tmp_path, [2.0 if step % 30 == 0 else None for step in range(100)]))
    assert final_loss_in_words(steps) == "2.00: the last loss, at step 91 of 100"


def test_a_name_with_dollars_is_no_formula_and_deaths_are_marked(tmp_path: Path) -> None:
    run = tmp_path / r"costs $\frac$"
    run.mkdir()
    written(run, [3.0, 2.0, 1.0])
    told = [Notice(1.5, "died", "worker 1 was killed"), Notice(2.5, "resume", "continues")]
    (run / "events.jsonl").write_bytes(b"\n".join(map(msgspec.json.encode, told)))
    assert loss_plot(run) is not None
