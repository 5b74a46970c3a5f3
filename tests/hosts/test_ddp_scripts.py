"""Unchanged scripts for torchrun train on two hosts with ``--hosts``. The hosts share the working directory."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Callable, Iterator

import pytest

from tests.support.ddp import snippets
from tests.support.ddp.commands import Oracle, assert_finished, assert_matches_torchrun, assert_refused, copy_script
from tests.support.ddp.commands import oracle as oracle
from tests.support.ddp.outcomes import assert_close, assert_equal_parameters_on_all_ranks, read_outcome
from tests.support.hosts.namespaces import Host
from tests.support.hosts.ssh_server import SERVER, ssh_server, trust
from tests.support.processes import pause_points
from tests.support.processes.runner import CommandResult, Runner

pytestmark = [
    pytest.mark.timeout(400),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]

RunOnHosts = Callable[..., CommandResult]


@pytest.fixture
def run_on_hosts(
    hosts: tuple[Host, Host], runner: Runner, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> Iterator[RunOnHosts]:
    """Yields a function that runs ``paceline run ARGUMENTS`` with one worker on each host.

    ``request.param``, if given: a subdirectory of the working directory that the hosts do not share.
    """
    private = runner.cwd / getattr(request, "param", tmp_path_factory.mktemp("unused"))
    keys = tmp_path_factory.mktemp("keys")
    command = ("-m", "paceline", "run", "--hosts", f"localhost,{hosts[1].address}", "--standby", "none")
    with ssh_server(hosts[1], keys, private_directory=private) as path:
        trust(hosts[1], keys)
        yield lambda *arguments: runner.start_in(hosts[0].exec_prefix, *command, *arguments, PATH=path).end()


def copy_script_with_faults(runner: Runner, script: str, faults: str) -> None:
    """Sets the variables in faults.py, since SSH does not forward them."""
    copy_script(runner.cwd, script)
    with (runner.cwd / "faults.py").open("a") as file:
        file.write(f"\nos.environ.update(FAULTS={faults!r}, HF_HUB_OFFLINE='1')\n")


@pytest.mark.parametrize("faults", ["", "1:backward:17", "1:evaluation:17"])
@pytest.mark.parametrize("script", ["ddp_loop.py", "trainer.py"])
def test_two_hosts_match_torchrun(
    script: str, faults: str, runner: Runner, run_on_hosts: RunOnHosts, oracle: Oracle
) -> None:
    copy_script_with_faults(runner, script, faults)
    assert_matches_torchrun(run_on_hosts(script), oracle(script), faults)


@pytest.mark.parametrize("faults", ["1:average:5,0:before_step:9"])
def test_read_gradients_on_two_hosts_match_torchrun(
    faults: str, runner: Runner, run_on_hosts: RunOnHosts, oracle: Oracle
) -> None:
    command = "read_gradients.py accumulate decide"
    copy_script_with_faults(runner, command, faults)
    assert_matches_torchrun(run_on_hosts(*command.split()), oracle(command), faults)


@pytest.mark.parametrize("run_on_hosts", ["out"], indirect=True)
@pytest.mark.parametrize("faults", ["", "0:end:0", "1:end:0"])
def test_trainer_ends_with_best_model_on_host_without_checkpoints(
    faults: str, runner: Runner, run_on_hosts: RunOnHosts, oracle: Oracle
) -> None:
    copy_script_with_faults(runner, "trainer.py", faults)
    assert_finished(run_on_hosts("trainer.py"), faults)
    assert_close(read_outcome(runner.cwd).ranks, oracle("trainer.py").ranks)


@pytest.mark.parametrize("option", ["--codec bf16", "--pace local:4"])
@pytest.mark.parametrize("script", ["ddp_loop.py", "trainer.py"])
def test_slow_link_option_trains_to_end(
    script: str, option: str, runner: Runner, run_on_hosts: RunOnHosts, oracle: Oracle
) -> None:
    copy_script(runner.cwd, script)
    assert_finished(run_on_hosts(*option.split(), script))
    outcome = read_outcome(runner.cwd)
    assert len(outcome.ranks) == 2
    assert_equal_parameters_on_all_ranks(outcome)
    if script == "ddp_loop.py":  # the Trainer's early stopping depends on the weights
        assert (outcome.counters, outcome.names) == (oracle(script).counters, oracle(script).names)


def test_object_collective_is_refused_with_insecure(runner: Runner, run_on_hosts: RunOnHosts) -> None:
    runner.write("train.py", snippets.GATHERS_OBJECTS)
    ended = run_on_hosts("--insecure", "train.py")
    assert_refused(ended, "object")
    assert "--insecure" in ended.error


def test_tensor_collectives_work_with_insecure(runner: Runner, run_on_hosts: RunOnHosts) -> None:
    runner.write("train.py", snippets.SETUP + "dist.all_reduce(torch.ones(1))\n" + snippets.TRAIN)
    assert_finished(run_on_hosts("--insecure", "train.py"))


@pytest.mark.parametrize("options", [(), ("--checkpoint-every", "13")])
def test_moving_average_survives_ctrl_c_on_two_hosts(
    options: tuple[str, ...], hosts: tuple[Host, Host], runner: Runner, tmp_path_factory: pytest.TempPathFactory
) -> None:
    runner.write("train.py", snippets.COUNTING_SETUP[2] + snippets.MOVING_AVERAGE)
    pause_points.prepare(runner, [14])
    keys = tmp_path_factory.mktemp("keys")
    command = ("run", "--hosts", f"localhost,{hosts[1].address}", "--standby", "none", *options, "train.py")
    with ssh_server(hosts[1], keys, private_directory=tmp_path_factory.mktemp("unused")) as path:
        trust(hosts[1], keys)
        running = runner.start_in(hosts[0].exec_prefix, "-m", "paceline", *command, PATH=path)
        with pause_points.paused_at(runner, running, 14) as events:
            running.signal(signal.SIGINT)
            events.wait_for_output("stopping after this step")
        assert running.end().code == 130
        resumed = runner.start_in(hosts[0].exec_prefix, "-m", "paceline", "resume", PATH=path).end()
    assert (resumed.code, "warning:" in resumed.err) == (0, False), resumed.err
    assert read_outcome(runner.cwd).ranks == pytest.approx([snippets.RIGHT_MOVING_AVERAGE] * 2)


def test_spawned_rank_on_other_host_gets_secrets_and_path(runner: Runner, run_on_hosts: RunOnHosts) -> None:
    faults = "1:before_step:9"
    copy_script_with_faults(runner, "spawned_state.py", faults)
    assert_finished(run_on_hosts("spawned_state.py"), faults)
    local, remote = ((runner.cwd / f"seen-1-{rank}.json").read_text() for rank in range(2))
    assert local == remote
    assert "Bearer hidden1234-1" in remote
