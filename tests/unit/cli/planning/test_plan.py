"""Claims about ``paceline plan``: what it tries, when it trusts what it has measured, and what it recommends."""

import json
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from paceline.cli.commands.doctor_checks import NetworkProbe, NetworkSpeeds
from paceline.cli.planning import benchmark, plan
from paceline.cli.planning.plan import run_plan
from paceline.cli.planning.plan_candidates import (
    CandidateConfig,
    choose_best,
    equal_batch_candidates,
    initial_candidates,
    multi_process_candidates,
)
from paceline.cli.planning.plan_peer import PeerHost, double_batch_candidate
from paceline.cli.planning.throughput_model import MeasuredStepTiming
from paceline.config import Job
from paceline.errors import ConfigError, PacelineError, ScriptError
from paceline.network.job_key import KEY_ENV_VAR
from paceline.network.listener import Listener
from tests.support.fake_engine import FakeEngine

NO_MEMORY = ScriptError("worker 0 failed: OutOfMemoryError: CUDA out of memory. Tried to allocate 20.00 GiB")
GB = 10**9
JOB_KEY_ENV = {KEY_ENV_VAR: bytes(range(32)).hex()}


@pytest.fixture(autouse=True)
def two_cores(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(benchmark, "cores_used_by_other_programs", lambda before, after: 0.0)
    monkeypatch.setattr(plan, "usable_cores", lambda: 2)
    monkeypatch.setattr(plan, "count_gpus", lambda: 0)
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("")


def plan_as_json(
    capsys: pytest.CaptureFixture[str], engine: FakeEngine, *arguments: str, **flags: str
) -> dict[str, Any]:
    assert run_plan(["train.py", *arguments], {"json": True, **flags}, engine) == 0
    return dict(json.loads(capsys.readouterr().out))


def test_plan_shows_command_for_best_config(capsys: pytest.CaptureFixture[str]) -> None:
    engine = FakeEngine(speeds={1: 10, 2: 19})
    answer = plan_as_json(capsys, engine, "--lr", "0.1")
    assert [(way["way"], round(way["samples_per_s"], -1)) for way in answer["ways"]] == [
        ("one process, 1 thread", 100),
        ("one process, 2 threads", 100),
        ("2 workers, sync", 190),
        ("2 workers, async", 190),
        ("2 workers, 1 server", 190),
        ("2 workers, split batches", 190),
        ("one process, batch x2", 100),
    ]
    assert [way["global_batch"] for way in answer["ways"]] == [10, 10, 19, None, 19, 19, 20]
    assert answer["command"] == "paceline run --workers 2 --split-batches train.py --lr 0.1"
    assert str(answer["why"]).startswith("1.9× faster than one process")
    assert all(job.steps is None and job.run_dir != Path("runs") for job in engine.jobs)
    assert not Path("runs").exists()


@pytest.mark.slow
def test_plan_command_keeps_user_options(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    engine = FakeEngine(speeds={1: 10, 2: 19})
    answer = plan_as_json(capsys, engine, "--pace", "9", clip="1.0", workers="7", epochs="3")
    assert answer["command"] == "paceline run --workers 2 --split-batches --clip 1.0 --epochs 3 train.py --pace 9"
    assert all(job.clip == 1.0 for job in engine.jobs)
    monkeypatch.setenv("PACELINE_PACE", "async")
    assert plan_as_json(capsys, engine)["command"] == "paceline run --workers 2 --pace sync --split-batches train.py"


@pytest.mark.parametrize("speeds", [{1: 10, 2: 30}, {1: 10, 2: 161}])
def test_implausible_speedup_is_shown_as_unknown(capsys: pytest.CaptureFixture[str], speeds: dict[int, int]) -> None:
    assert run_plan(["train.py"], {}, FakeEngine(speeds=speeds)) == 0
    out = capsys.readouterr().out
    assert "2 workers, sync         unknown, other programs use the cores" in out
    assert "\nno recommendation\n" in out


def test_first_trial_is_repeated_if_implausibly_slow(capsys: pytest.CaptureFixture[str]) -> None:
    class ReadsDiskFirst(FakeEngine):
        def __call__(self, job, program, **rest):  # type: ignore[no-untyped-def]
            self.speeds = {1: 100, 2: 190} if self.jobs else {1: 10}
            return super().__call__(job, program, **rest)

    answer = plan_as_json(capsys, ReadsDiskFirst())
    assert [round(way["samples_per_s"], -2) for way in answer["ways"]] == [1000, 1000, 1900, 1900, 1900, 1900, 1000]
    assert answer["command"] == "paceline run --workers 2 --split-batches train.py"


def test_plan_recommends_nothing_on_busy_host(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(benchmark, "cores_used_by_other_programs", lambda before, after: 1.4)
    engine = FakeEngine(speeds={1: 10, 2: 19})
    answer = plan_as_json(capsys, engine)
    assert (answer["command"], answer["others_cores"]) == (None, 1.4)
    assert [way["samples_per_s"] for way in answer["ways"]] == [None]
    assert answer["why"] == "other programs used 1.4 of 2 cores: stop them and measure again"
    assert len(engine.jobs) == 2  # the first way, twice


def measured_candidates(speeds: tuple[float, ...], free_bytes: int = 100 * GB) -> list[CandidateConfig]:
    """The ways on two cores, with these speeds, for a script with a batch_size of 64; each process takes 1 GB."""
    alone = [replace(way, memory_bytes=GB) for way in initial_candidates(Job("x"), 2)]
    ways = [*alone, *multi_process_candidates(alone[-1], None, 2, free_bytes)]
    return with_speeds(ways, speeds)


def with_speeds(ways: list[CandidateConfig], speeds: tuple[float, ...]) -> list[CandidateConfig]:
    def global_batch(way: CandidateConfig) -> int | None:
        batches = 1 if way.job.split_batches else way.job.workers
        return 64 * way.batch_factor * batches if way.job.pace.averages_gradients else None

    pairs = zip(ways, speeds, strict=True)
    return [replace(way, samples_per_s=speed, global_batch=global_batch(way)) for way, speed in pairs]


def with_equal_batch(speeds: tuple[float, ...], equal_batch_speed: float) -> list[CandidateConfig]:
    ways = measured_candidates(speeds)
    return [*ways, *with_speeds(equal_batch_candidates(ways), (equal_batch_speed,))]


@pytest.mark.parametrize(
    ("speeds", "equal_batch_speed", "taken", "why"),
    [
        ((100, 100, 180, 0, 0, 90), 120, "2 workers, sync", "1.5× faster than one process at the same global"),
        ((100, 100, 140, 150, 130, 90), 200, "one process, 2 threads", "one process is fastest: 2 workers are 0.7×"),
        ((100, 100, 140, 0, 0, 90), 133, "one process, 2 threads", "several workers gain too little: 2 workers are"),
        ((100, 100, 140, 0, 0, 120), 200, "2 workers, split batches", "batch_size, one process trains 200 samples/s"),
        ((100, 100, 140, 225, 0, 90), 150, "2 workers, async", "1.5× faster than the best configuration"),
        ((100, 100, 140, 0, 0, 90), 0, "2 workers, sync", "with a batch of 64; it could not be measured with 128"),
    ],
)
def test_workers_are_compared_with_one_process_at_their_global_batch(
    speeds: tuple[float, ...], equal_batch_speed: float, taken: str, why: str
) -> None:
    best, reason = choose_best(with_equal_batch(speeds, equal_batch_speed))
    assert best.name == taken
    assert why in reason


def test_trial_with_unchanged_batch_is_no_baseline() -> None:
    *ways, enlarged = with_equal_batch((100, 100, 140, 0, 0, 90), 100)
    assert "same global batch" not in choose_best([*ways, replace(enlarged, global_batch=64)])[1]


def test_one_process_is_tried_once_for_each_global_batch() -> None:
    alone = initial_candidates(Job("x"), 8)
    ways = [*alone, *multi_process_candidates(alone[-1], None, 8, GB)]
    measured = with_speeds(ways, (100,) * len(ways))
    assert [(way.job.threads, way.batch_factor) for way in equal_batch_candidates(measured)] == [(8, 4), (8, 7), (8, 8)]
    divides_batch_itself = [replace(way, global_batch=100 // way.job.workers * way.job.workers) for way in measured]
    assert equal_batch_candidates(divides_batch_itself) == []
    threads_hurt = measured_candidates((100, 50, 150, 150, 150, 100))
    assert [way.job.threads for way in equal_batch_candidates(threads_hurt)] == [2, 1]


def test_plan_continues_if_script_fails_with_larger_batch(capsys: pytest.CaptureFixture[str]) -> None:
    class HasFixedShapes(FakeEngine):
        def __call__(self, job, program, **rest):  # type: ignore[no-untyped-def]
            summary = super().__call__(job, program, **rest)
            if self.batch_factors[-1] > 1:
                raise ScriptError("shape '[10, -1]' is invalid")
            return summary

    answer = plan_as_json(capsys, HasFixedShapes(steps=10, speeds={1: 10, 2: 19}))
    assert answer["ways"][-1]["error"] == "shape '[10, -1]' is invalid"
    assert "--workers 2" in answer["command"]


@pytest.mark.parametrize(
    ("speeds", "taken"),
    [
        ((100, 105, 110, 110, 110, 110), "one process, 2 threads"),
        ((100, 50, 105, 105, 0, 90), "one process, 1 thread"),
        ((100, 100, 150, 170, 160, 130), "2 workers, sync"),
        ((100, 100, 150, 170, 160, 140), "2 workers, split batches"),
        ((100, 100, 150, 190, 140, 145), "2 workers, async"),
        ((100, 100, 120, 140, 160, 110), "2 workers, 1 server"),
        ((100, 100, 0, 0, 0, 0), "one process, 2 threads"),
    ],
)
def test_more_processes_or_staleness_need_clear_gain(speeds: tuple[float, ...], taken: str) -> None:
    assert choose_best(measured_candidates(speeds))[0].name == taken


def test_layout_is_tried_only_if_workers_lack_memory() -> None:
    way, why = choose_best(measured_candidates((100, 100, 130), free_bytes=int(1.9 * GB)))
    assert way.job.layout == "pipeline:2"
    assert why == (
        "1.3× faster than one process at the same global batch; one takes 1 GB, too much to have one in each worker"
    )
    too_large = replace(initial_candidates(Job("x"), 16)[0], failure=NO_MEMORY)
    assert [way.job.layout for way in multi_process_candidates(too_large, None, 8, 100 * GB)] == ["pipeline:4"]
    few = multi_process_candidates(replace(too_large, failure=None, memory_bytes=GB), None, 8, 3 * GB)
    assert [way.name for way in few if way.job.pace.averages_gradients] == [
        "2 workers, sync",
        "3 workers, sync",
        "2 workers, 1 server",
        "3 workers, split batches",
        "layers over 4 processes",
    ]


def test_plan_aborts_on_baseline_failure_and_shows_other_failures(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(PacelineError, match="CUDA out of memory"):
        run_plan(["train.py"], {}, FakeEngine(failure=NO_MEMORY))

    class FailsTogether(FakeEngine):
        def __call__(self, job, program, **rest):  # type: ignore[no-untyped-def]
            self.failure = ConfigError("its data has one batch") if job.workers > 1 else None
            return super().__call__(job, program, **rest)

    assert run_plan(["train.py"], {}, FailsTogether()) == 0
    out = capsys.readouterr().out
    assert "2 workers, sync         failed: its data has one batch" in out
    assert "take  paceline run --workers 1" in out


def test_plan_reports_script_that_does_not_train() -> None:
    with pytest.raises(ConfigError, match="the script trained too few steps"):
        run_plan(["train.py"], {}, FakeEngine(steps=2))


@pytest.mark.slow
def test_second_host_is_predicted_from_measured_network(capsys: pytest.CaptureFixture[str]) -> None:
    there = NetworkProbe(JOB_KEY_ENV)
    listener = Listener(there.link_settings, port=0, on_refused=lambda line: None)
    answering = threading.Thread(target=there.serve, args=(lambda: None, 1))
    answering.start()
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(KEY_ENV_VAR, JOB_KEY_ENV[KEY_ENV_VAR])
            answer = plan_as_json(capsys, FakeEngine(speeds={1: 10, 2: 19}), peer=f"127.0.0.1:{listener.port}")
    finally:
        answering.join(30)
        listener.close()
    assert answer["command"] == "paceline run --workers 2 --split-batches train.py"
    assert answer["peer"]["host"] == "127.0.0.1"
    assert answer["peer"]["both_mb_s"] > 0
    assert answer["peer"]["same_global_batch"]
    for lowest, highest in answer["peer"]["speedups"].values():
        assert 0 < lowest <= highest <= 2


def test_prediction_starts_from_fastest_sync_config() -> None:
    step = MeasuredStepTiming(0.1, 0.09, 40_000_000)
    found = [replace(way, step_timing=step) for way in measured_candidates((100, 100, 150, 190, 170, 100))]
    other = PeerHost("node7", NetworkSpeeds("1", 0.0003, 118.0, 118.0, 70.0))
    assert other.speedup_prediction_lines(found) == [
        "link  node7: 70 MB/s each way at once, 0.30 ms",
        "  two machines, sync                0.3 to 0.3× this machine's speed in sync mode, predicted",
        "  two machines, sync, --codec int4  1.0 to 1.6× this machine's speed in sync mode, predicted",
        "      this one alone has half the global batch, and could not be measured at that of both",
        "      if the other machine is as fast as this one, with 2 workers on each:",
        "      --hosts localhost:2,node7:2",
        "  on this network, this machine alone may reach a loss sooner than both; compare the loss after the same time",
        "      to send less, and while the machines compute: --auto",
    ]
    assert other.speedup_prediction_lines([]) == ["link  node7: 70 MB/s each way at once, 0.30 ms"]


@pytest.mark.parametrize(("equal_batch_speed", "workers", "factor"), [(120, 2, 2), (200, 1, 4)])
def test_two_hosts_are_compared_with_one_at_their_global_batch(
    equal_batch_speed: float, workers: int, factor: int
) -> None:
    step = MeasuredStepTiming(0.1, 0.09, 40_000)
    found = [replace(way, step_timing=step) for way in with_equal_batch((100, 100, 150, 0, 0, 90), equal_batch_speed)]
    trial = double_batch_candidate(found)
    assert trial is not None
    assert (trial.job.workers, trial.batch_factor) == (workers, factor)
    (doubled,) = with_speeds([trial], (300,))
    peer = PeerHost("node7", NetworkSpeeds("1", 0.0003, 118.0, 118.0, 70.0))
    halves = [speedup / 2 for speedup in peer.predict_speedups(found)["none"]]
    assert list(peer.with_baseline(doubled, found).predict_speedups(found)["none"]) == pytest.approx(halves)
    for invalid in (replace(doubled, global_batch=128), replace(doubled, cores_used_by_other_programs=1.0)):
        assert peer.with_baseline(invalid, found) == peer


def test_plan_varies_only_workers_and_servers_with_batches_per_step(capsys: pytest.CaptureFixture[str]) -> None:
    engine = FakeEngine(speeds={1: 10, 2: 19})
    assert (
        plan_as_json(capsys, engine, batches_per_step="4")["command"]
        == "paceline run --workers 2 --batches-per-step 4 train.py"
    )
    assert [(job.workers, job.servers) for job in engine.jobs] == [(1, 0), (2, 0), (2, 1)]
    assert {(job.batches_per_step, job.threads, job.split_batches) for job in engine.jobs} == {(4, 1, False)}


def test_plan_with_audit_keeps_step_and_second_worker(capsys: pytest.CaptureFixture[str]) -> None:
    command = plan_as_json(capsys, FakeEngine(speeds={1: 10, 2: 10}), audit="0.1", workers="6")["command"]
    assert "--workers 2" in command
    assert "--batches-per-step 6" in command
