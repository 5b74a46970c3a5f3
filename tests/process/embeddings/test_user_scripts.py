"""Claims about what scripts and options may do with embeddings on row servers."""

from __future__ import annotations

import re

import pytest

from tests.support.embeddings.scripts import HABITS
from tests.support.processes.runner import Ended, Runner

pytestmark = pytest.mark.long


def result(ended: Ended) -> str:
    assert ended.code == 0, ended.out + ended.err
    return re.findall(r"result: (\S+)", ended.out)[0]


def test_several_norms_in_a_step_and_reused_buffers_train_as_one_process(runner: Runner) -> None:
    ended = runner.paceline("run", "--workers", "2", HABITS, "three-norms", "buffers")
    assert result(ended) == result(runner.python(HABITS, "three-norms"))
    assert "warning" not in ended.out + ended.err


def test_rows_that_are_loaded_by_id_train_as_in_one_process(runner: Runner) -> None:
    ended = runner.paceline("run", "--workers", "2", HABITS, "pretrained")
    assert result(ended) == result(runner.python(HABITS, "pretrained"))


def test_a_run_begins_with_the_rows_that_another_has_left(runner: Runner) -> None:
    left = runner.paceline("run", "--workers", "2", "--save-weights", "last.safetensors", HABITS)
    begin = "run", "--workers", "2", "--init-weights", "last.safetensors", HABITS
    assert result(runner.paceline(*begin, "untrained")) == result(left)
    assert "worker 1 has other rows in films.weight than worker 0" in runner.paceline(*begin, "frozen").error


def test_state_that_is_loaded_after_wrap_is_refused(runner: Runner) -> None:
    ended = runner.paceline("run", "--workers", "2", HABITS, "loads-state")
    assert "call optimizer.load_state_dict(...) before run.wrap" in ended.error


def test_a_nan_in_rows_drops_the_gradient_of_that_worker_only(runner: Runner) -> None:
    ended = runner.paceline("run", "--workers", "2", HABITS, "only-rows", "nan", "clips")
    assert result(ended) != "nan"
    told = re.findall(
        r"worker (\d): the gradient of step \d+ is NaN or infinite in users.weight", ended.out + ended.err
    )
    assert len(set(told)) == 1


def test_a_model_of_only_embeddings_can_diverge(runner: Runner) -> None:
    assert "training diverged" in runner.paceline("run", "--workers", "2", HABITS, "only-rows", "diverges").error


@pytest.mark.parametrize("habit", ["exports", "forgets"])
def test_the_last_checkpoint_stays_only_if_the_script_has_not_saved_its_rows(runner: Runner, habit: str) -> None:
    assert runner.paceline("run", "--workers", "2", HABITS, "stops", habit).code != 0
    done = runner.paceline("resume")
    assert done.code == 0, done.out + done.err
    is_told = "has not saved the rows" in done.out + done.err
    is_kept = runner.paceline("rows", "--output", "model.safetensors").code == 0
    assert is_told == is_kept == (habit == "forgets")
