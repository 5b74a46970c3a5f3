"""With ``--auto``, a library's script ends with the weights that it has under ``python``, or says why it cannot."""

from __future__ import annotations

import re
import signal

import pytest

from tests.support.ddp.commands import Oracle, assert_finished, assert_refused, installed_version, start_paceline
from tests.support.ddp.outcomes import assert_close, assert_equal_parameters_on_all_ranks, read_outcome
from tests.support.processes import pause_points
from tests.support.processes.runner import CommandResult, Runner

pytestmark = pytest.mark.timeout(600)

SCRIPT = "one_process_job.py"
TOLERANCE = 1e-6  # TRL computes its loss in float32


def slow(*values: object) -> object:
    return pytest.param(*values, marks=pytest.mark.slow)


def long(*values: object) -> object:
    return pytest.param(*values, marks=pytest.mark.long)


def assert_trained_as_python(ended: CommandResult, oracle: Oracle, job: str, faults: str = "") -> None:
    assert_finished(ended, faults)
    assert "warning:" not in ended.err, ended.err
    outcome = read_outcome(ended.cwd)
    assert_equal_parameters_on_all_ranks(outcome)
    expected = oracle(f"{SCRIPT} {job}", 0).ranks[0]
    for key in ("parameters", *["counters"] * ("batch_norm" not in job)):  # its statistics are those of rank 0
        assert_close(outcome.ranks[0][key], expected[key], TOLERANCE)


@pytest.mark.parametrize(
    ("job", "num_ranks"),
    [
        slow("accelerate batch=5 loss=tokens accumulate=2", 2),
        slow("trl batch=5 accumulate=3", 2),
        long("trl batch=1 accumulate=4", 3),
        long("trainer batch=5 loss=tokens accumulate=3", 2),
        long("trainer batch=5 loss=contrastive accumulate=4", 2),
        long("sentence_transformers", 2),
        long("lightning batch=7", 3),
        long("lightning batch=5 loss=batch_norm accumulate=3", 2),
        long("fabric batch=5 loss=tokens", 2),
    ],
)
def test_auto_trains_the_job_of_python(job: str, num_ranks: int, runner: Runner, oracle: Oracle) -> None:
    if job == "sentence_transformers":
        installed_version("sentence-transformers")
    ended = start_paceline(runner, f"{SCRIPT} {job}", "--auto", num_ranks=num_ranks).end()
    assert_trained_as_python(ended, oracle, job)
    assert "becomes" not in ended.err


@pytest.mark.parametrize(
    "job",
    [
        slow("lightning batch=5 accumulate=4"),
        long("accelerate batch=5 loss=tokens"),
        long("trl batch=5 accumulate=3"),
        long("trainer batch=3 accumulate=4"),
        long("fabric"),
    ],
)
def test_divided_job_survives_resume_and_kills(job: str, runner: Runner, oracle: Oracle) -> None:
    faults = "1:backward:0,0:backward:4:pause,1:backward:7"
    pause_points.prepare(runner, [4])
    running = start_paceline(runner, f"{SCRIPT} {job}", "--auto", faults=faults)
    with pause_points.paused_at(runner, running, 4) as events:
        running.signal(signal.SIGINT)
        events.wait_for_output("stopping after this step")
    assert running.end().code == 130
    resumed = runner.start("-m", "paceline", "resume", "--json", FAULTS=faults, HF_HUB_OFFLINE="1")
    assert_trained_as_python(resumed.end(), oracle, job, faults)


@pytest.mark.parametrize(
    "job",
    [
        slow("trainer loss=tokens accumulate=3"),
        long("trainer"),
        long("accelerate loss=tokens"),
        long("lightning"),
        long("fabric"),
    ],
)
def test_faster_rank_gets_larger_slices_through_resume_and_kills(job: str, runner: Runner, oracle: Oracle) -> None:
    is_accumulated = "accumulate" in job
    job += " slow=1 batch=16 rows=950 epochs=2"
    pause, kill = (17, 33) if is_accumulated else (50, 100)
    faults = f"0:backward:{pause}:pause,1:backward:{kill}"
    pause_points.prepare(runner, [pause])
    running = start_paceline(runner, f"{SCRIPT} {job}", "--auto", faults=faults)
    with pause_points.paused_at(runner, running, pause) as events:
        running.signal(signal.SIGINT)
        events.wait_for_output("stopping after this step")
    sizes = re.search(r"balance: .* (\d+) \+ (\d+) samples", running.end().err)
    assert sizes
    assert int(sizes[1]) > int(sizes[2])
    resumed = runner.start("-m", "paceline", "resume", "--json", FAULTS=faults, HF_HUB_OFFLINE="1")
    assert_trained_as_python(resumed.end(), oracle, job, faults)


@pytest.mark.parametrize(
    ("job", "line", "starts_again"),
    [
        slow("accelerate loss=contrastive", "6 becomes 12, 9 steps per epoch become 5; .*compares samples", True),
        long("lightning loss=contrastive epochs=1", "6 becomes 12, 9 steps become 5; .*compares samples", True),
        long("trainer loss=sum epochs=1", "6 becomes 12, 9 steps become 5; .*not be a mean", True),
        long("fabric loss=fixed_size", "6 becomes 12, 8 steps per epoch become 4; .*RuntimeError", True),
        long("lightning loss=batch_norm batch=5 accumulate=1", "5 becomes 10, .*batch norm", False),
        long("trainer batch=3 accumulate=1", "3 becomes 6, .*too small", False),
    ],
)
def test_undividable_job_trains_as_without_auto(job: str, line: str, starts_again: bool, runner: Runner) -> None:
    faults = "1:backward:3"
    ended = start_paceline(runner, f"{SCRIPT} {job}", "--auto", "--scale-lr=1", faults=faults).end()
    assert_finished(ended, faults)
    assert len(re.findall(f"note: batch {line}", ended.err)) == 1, ended.err
    assert ("the script starts again" in ended.err) == starts_again
    outcome = read_outcome(runner.cwd)
    plain = start_paceline(runner, f"{SCRIPT} {job}").end()
    assert re.search(f"note: batch {line.partition(',')[0]}[^;\n]*\n", plain.err), plain.err
    key = "counters" if job.startswith("trainer") else "parameters"  # without --auto, the Trainer doubles this loss
    assert_close(outcome.ranks[0][key], read_outcome(runner.cwd).ranks[0][key])


@pytest.mark.parametrize(
    "paces", [slow(("sync", "overlap:4", "sync")), long(("overlap:4", "sync", "overlap:4"))], ids=" ".join
)
def test_split_batches_keeps_the_steps_when_resumes_change_the_mode(paces: tuple[str, ...], runner: Runner) -> None:
    options = ("--split-batches", "--checkpoint-every=4", "--steps=8", f"--pace={paces[0]}")
    assert_finished(start_paceline(runner, f"{SCRIPT} accelerate loss=tokens", *options).end())
    for pace, steps in zip(paces[1:], (20, 100), strict=True):
        ended = runner.paceline("resume", f"--pace={pace}", f"--steps={steps}")
        assert (ended.code, "warning:" in ended.err) == (0, False), ended.err
    outcome = read_outcome(runner.cwd)
    assert outcome.counters == [27, 27]
    assert_equal_parameters_on_all_ranks(outcome)


@pytest.mark.long
@pytest.mark.parametrize(
    ("script", "options"),
    [("ddp_loop.py", ()), ("trl_sft.py", ()), ("trainer.py", ("--nproc-per-node", "2"))],
    ids=["DDP", "reads WORLD_SIZE", "torchrun's flag"],
)
def test_script_for_several_ranks_keeps_job_of_torchrun(
    script: str, options: tuple[str, ...], runner: Runner, oracle: Oracle
) -> None:
    ended = start_paceline(runner, script, "--auto", *options).end()
    assert_finished(ended)
    assert "becomes" not in ended.err
    assert_close(read_outcome(runner.cwd), oracle(script))


@pytest.mark.long
def test_one_local_step_of_sgd_on_slices_equals_step_of_python(runner: Runner, oracle: Oracle) -> None:
    job = "accelerate batch=5 loss=tokens accumulate=2"
    ended = start_paceline(runner, f"{SCRIPT} {job}", "--split-batches", "--pace=local:1").end()
    assert_trained_as_python(ended, oracle, job)


@pytest.mark.long
def test_split_batches_refuses_a_batch_of_one(runner: Runner) -> None:
    assert_refused(start_paceline(runner, f"{SCRIPT} accelerate batch=1", "--split-batches").end(), "too small")
