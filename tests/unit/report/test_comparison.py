"""Claims about comparing runs: the table's figures, and advice that follows from them."""

import math
from collections.abc import Sequence
from pathlib import Path

import msgspec
import pytest

from paceline import config_file
from paceline.config import Job
from paceline.errors import UsageError
from paceline.events import Metric, RunInfo
from paceline.report.comparison import advice, compare, notes
from paceline.report.run_directories import RunFiles, read_run
from tests.support.reports import size


def falling(start: float, steps: int = 100) -> list[float | None]:
    return [start * 0.97**step for step in range(steps)]


def a_run(
    folder: Path, losses: Sequence[float | None], *, step_s: float = 1.0, samples: int = 8, args: tuple[str, ...] = (),
    workers: int = 2, pace: str = "sync", seed: int = 0,
) -> RunFiles:  # fmt: skip
    """Writes a run with a line for each loss; a worker waits a quarter of the time."""
    directory = folder / f"{len(list(folder.iterdir()))}-train"
    directory.mkdir()
    job = Job("train", pace=pace, seed=seed, workers=workers)  # type: ignore[arg-type]
    (directory / "config.toml").write_text(config_file.dump(job, "train.py", args))
    info = RunInfo(run=directory.name, status="done", argv=[], seed=seed, pace=pace, workers=workers, servers=0)
    (directory / "run.json").write_bytes(msgspec.json.encode(info))
    lines = [Metric(n, 1, (n + 1) * step_s, loss, samples, 0.5, 0.25, 0.25) for n, loss in enumerate(losses, 1)]
    (directory / "metrics.jsonl").write_bytes(b"".join(msgspec.json.encode(line) + b"\n" for line in lines))
    return read_run(directory)


def test_losses_are_compared_after_the_samples_that_all_runs_have(tmp_path: Path) -> None:
    long, short = a_run(tmp_path, falling(4.0, 200)), a_run(tmp_path, falling(4.0), pace="async")
    found = compare([long, short])
    assert (found.common, found.unit) == (800, "samples")
    first, second = found.table()["sync"], found.table()["async"]
    assert first["loss_at_common"] == pytest.approx(second["loss_at_common"])
    assert second["loss_at_common"] == pytest.approx(second["loss"])
    assert first["loss"] == pytest.approx([0.97**100 * (second["loss"][0] or 0)], rel=0.2)
    assert first["waiting"] == [0.25]


def test_the_way_that_reaches_the_common_loss_clearly_first_is_advised_after_two_seeds(tmp_path: Path) -> None:
    slow, quick = a_run(tmp_path, falling(4.0)), a_run(tmp_path, falling(4.0), pace="async", step_s=0.5)
    found = compare([slow, quick])
    assert [row["seconds_to_common_loss"] for row in found.table().values()] == [[99.0], [49.5]]
    result = f"reached a loss of {found.goal:.3g} 2.0 times as fast as sync, the second best"
    assert advice(found).startswith(f"no recommendation from one seed: async {result}; ")
    again = a_run(tmp_path, falling(4.0), seed=1), a_run(tmp_path, falling(4.0), pace="async", step_s=0.5, seed=1)
    assert advice(compare([slow, quick, *again])) == f"use async: it {result}"


def test_no_way_is_advised_if_seeds_differ_more_than_ways(tmp_path: Path) -> None:
    runs = [
        a_run(tmp_path, falling(4.0), pace=pace, step_s=step_s, seed=seed)
        for pace, times in {"sync": (1.0, 2.0), "async": (0.5, 1.5)}.items()
        for seed, step_s in enumerate(times)
    ]
    found = compare(runs)
    assert [len(curves) for curves in found.ways.values()] == [2, 2]
    assert advice(found).startswith("no clear winner: async and sync reach")
    assert "use sync" in advice(found)


def test_runs_share_a_row_only_if_nothing_but_the_seed_differs(tmp_path: Path) -> None:
    losses = falling(4.0, 20)
    runs = [
        a_run(tmp_path, losses, workers=1),
        a_run(tmp_path, losses, workers=1, seed=1),
        a_run(tmp_path, losses, args=("--lr", "0.1")),
        a_run(tmp_path, losses),
        a_run(tmp_path, losses),
    ]
    assert {name: len(curves) for name, curves in compare(runs).ways.items()} == {
        "sync, no arguments, 1 worker": 2,
        "sync, --lr 0.1, 2 workers": 1,
        "sync, no arguments, 2 workers": 1,
        "sync, no arguments, 2 workers (4-train)": 1,
    }


def test_notes_tell_of_different_numbers_of_updates_and_of_seeds_without_effect(tmp_path: Path) -> None:
    same = [a_run(tmp_path, falling(4.0), seed=seed) for seed in (0, 1)]
    assert ["all seeds gave the same losses at sync" in note for note in notes(compare(same))] == [True]
    mixed = compare([same[0], a_run(tmp_path, falling(3.0), pace="async")])
    assert ["divide batch_size" in note for note in notes(mixed)] == [True]


def test_runs_without_losses_or_samples_are_compared_by_speed(tmp_path: Path) -> None:
    found = compare([a_run(tmp_path, [None] * 30, samples=0), a_run(tmp_path, [None] * 20, pace="async")])
    assert (found.common, found.unit, found.goal) == (20, "steps", None)
    assert "run.log(loss=loss)" in advice(found)


def test_a_run_without_steps_cannot_be_compared(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="'1-train' has finished no step"):
        compare([a_run(tmp_path, [1.0]), a_run(tmp_path, [])])


def test_runs_without_losses_are_not_drawn(tmp_path: Path) -> None:
    from paceline.report.plots import comparison_plot

    found = compare([a_run(tmp_path, [None] * 9), a_run(tmp_path, [None] * 9, pace="async")])
    assert comparison_plot(found, tmp_path / "compare.png") is None
    assert not (tmp_path / "compare.png").exists()
    assert "call run.log(loss=loss) in the script" in advice(found)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("losses", [falling(4.0), [None] * 9, [math.nan, 2.0], [5.0], [-1.0, 0.0, -2.0]])
def test_any_runs_can_be_drawn(tmp_path: Path, losses: list[float | None]) -> None:
    from paceline.report.plots import comparison_plot

    found = compare([a_run(tmp_path, losses), a_run(tmp_path, falling(1e4), pace="async")])
    path = comparison_plot(found, tmp_path / "compare.png")
    assert path is not None
    assert size(path)[0] == 1440
