"""Workers on other machines apply edited hyper-parameters at a resume, too."""

from __future__ import annotations

import pytest

from tests.support.hosts.namespaces import Host
from tests.support.hosts.worker_per_host import start
from tests.support.processes import edited_rates
from tests.support.processes.runner import CommandResult, Runner


@pytest.mark.long
@pytest.mark.parametrize("pace", ["sync", "async", "local:3"])
def test_edited_lr_applies_on_all_hosts(pace: str, runner: Runner, hosts: tuple[Host, Host]) -> None:
    def train(**variables: str) -> CommandResult:
        ranks = start(runner, hosts, "train.py", PACELINE_PACE=pace, PACELINE_KEEP_CHECKPOINTS="9", **variables)
        second, first = (running.end() for running in reversed(ranks))
        assert (first.code, second.code) == (0, 0), first.err + second.err
        return first

    runner.write("train.py", edited_rates.SWAPPED_RATES_SCRIPT)
    directory = train(PACELINE_CHECKPOINT_EVERY="4", PACELINE_STEPS="7").directory
    checkpoint = max((directory / "checkpoints").iterdir())
    assert edited_rates.NOTE in train(PACELINE_RESUME=directory.name, EDITED="1").out
    edited_rates.assert_only_new_rates_were_used(directory, checkpoint)
