"""Ctrl-C on two hosts stops after the current step, and loses no step of an optimizer or a scheduler."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from functools import partial

import pytest

from tests.support.hosts.namespaces import Host
from tests.support.hosts.ssh_server import SERVER, ssh_server, trust
from tests.support.processes.runner import Runner
from tests.support.processes.two_optimizers import (
    Command,
    assert_each_sample_and_step_counts_once,
    assert_first_checkpoint_resumes_exactly,
    train,
)

pytestmark = [
    pytest.mark.timeout(400),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]


@pytest.fixture
def paceline(hosts: tuple[Host, Host], runner: Runner, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Command]:
    keys = tmp_path_factory.mktemp("keys")
    options = ("--hosts", f"localhost,{hosts[1].address}", "--standby", "none")
    with ssh_server(hosts[1], keys, private_directory=tmp_path_factory.mktemp("unused")) as path:
        trust(hosts[1], keys)
        start = partial(runner.start_in, hosts[0].exec_prefix, "-m", "paceline", PATH=path)
        yield lambda command, *arguments: start(command, *options, *arguments).end()


@pytest.mark.parametrize(("pace", "stops"), [("local:8:nesterov", (11, 16)), ("overlap:5", (9, 20)), ("sync", (11,))])
@pytest.mark.parametrize("script", ["wrap", "ddp"])
def test_resume_is_bit_exact(script: str, pace: str, stops: tuple[int, ...], paceline: Command, runner: Runner) -> None:
    run = partial(train, paceline, runner.cwd, script, f"--pace {pace}")
    assert run(stops=stops) == run()


def test_checkpoint_without_wrapped_loader_is_saved_before_next_local_step(paceline: Command, runner: Runner) -> None:
    assert_first_checkpoint_resumes_exactly(paceline, runner.cwd, "ddp", "--pace overlap:5 --checkpoint-every 10")


@pytest.mark.parametrize("pace", ["async:8", "async"])
def test_async_stop_loses_no_step(pace: str, paceline: Command, runner: Runner) -> None:
    options = f"--assign round_robin --pace {pace}"
    assert_each_sample_and_step_counts_once(train(paceline, runner.cwd, "wrap", options, stops=(11,)))
