"""What paceline cannot do as torchrun does is refused by name, or warned of."""

from __future__ import annotations

import re

import pytest

from tests.support.ddp import snippets
from tests.support.ddp.commands import assert_refused, start_paceline
from tests.support.processes.runner import Runner

pytestmark = [pytest.mark.timeout(400), pytest.mark.long]


@pytest.mark.parametrize("case", snippets.NEED_TORCH_GROUPS)
def test_feature_is_refused_by_name_on_paceline_groups(case: str, runner: Runner) -> None:
    script, pattern = snippets.NEED_TORCH_GROUPS[case]
    ended = runner.run(script, "--workers", "2", "--process-groups", "paceline")
    assert_refused(ended, pattern, fix="--process-groups torch")


@pytest.mark.parametrize(("strategy", "fix"), [("fsdp", "--process-groups torch"), ("deepspeed", "torchrun")])
def test_lightning_sharding_strategy_is_refused_by_name(strategy: str, fix: str, runner: Runner) -> None:
    ended = start_paceline(runner, f"lightning_module.py --strategy {strategy}", "--process-groups", "paceline").end()
    assert_refused(ended, f"(?i){strategy}", fix=fix)


def test_lightning_devices_other_than_workers_are_refused(runner: Runner) -> None:
    assert_refused(start_paceline(runner, "lightning_module.py --num-devices 3").end(), "devices", fix="--workers 3")


@pytest.mark.parametrize("ending", ["", "dist.barrier()\n"], ids=["exit", "barrier"])
@pytest.mark.parametrize("longer_rank", [0, 1])
def test_unequal_step_counts_end_with_error(longer_rank: int, ending: str, runner: Runner) -> None:
    """The runner fails the test if the run hangs."""
    training = f"train(DistributedDataParallel(module), 6 if rank == {longer_rank} else 4)\n"
    ended = runner.run(snippets.SETUP + training + ending, "--workers", "2")
    assert ended.code > 0, ended.err
    assert re.search(r"\bsteps?\b", ended.error), ended.err


def test_unforeseen_grad_read_is_warned_of_with_line(runner: Runner) -> None:
    ended = runner.run(snippets.READS_GRAD, "--workers", "2", "--process-groups", "paceline")
    assert ended.code == 0, ended.err
    line = snippets.READS_GRAD.splitlines().index(snippets.GRAD_LINE) + 1
    _, _, warning = (ended.out + ended.err).partition("warning:")
    assert ".grad" in warning, ended.out + ended.err
    assert re.search(rf"(train\.py:|line ){line}\b", warning), warning
