"""Claims about ``paceline.Embedding`` with ``--hosts``: row servers on several machines, any of which may be lost."""

from __future__ import annotations

import json
import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.embeddings.scripts import FAULTS, ORACLE, TWINS, result
from tests.support.hosts.machines import Machines, some_machines
from tests.support.hosts.namespaces import missing
from tests.support.hosts.ssh_server import SERVER, processes_on
from tests.support.processes.runner import Ended

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]
Some = Callable[[int], Machines]
EPOCHS = 20
# Makes twins.py a script for ``Machines.run``: it notes its steps, which are slow until the file ``end`` appears.
_NOTED = """
        time.sleep(0.3 * (not os.path.exists(f"{board}/end")))  # stands for the computing of a larger model
        with open(f"{board}/steps-{open('machine').read()}", "a") as steps:
            steps.write(f"{time.time()} {run.step}\\n")
        optimizer.step()
"""
SLOW = f"import sys, time\nboard, sys.argv[1] = sys.argv[1].removeprefix('at:'), '{EPOCHS}'\n"
SLOW += Path(TWINS).read_text().replace("\n        optimizer.step()\n", _NOTED)


@pytest.fixture
def some(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Some]:
    """Makes machines that keep their rows on their own disks."""
    if why := missing():
        pytest.skip(why)
    with ExitStack() as opened:

        def make(count: int) -> Machines:
            machines = opened.enter_context(some_machines(count, tmp_path, variables="TMPDIR STARTED_BY_A_TEST"))
            monkeypatch.setenv("TMPDIR", str(tmp_path / "work"))
            for disk in machines.disks:
                (disk / "train.py").write_text(SLOW)
            return machines

        yield make


def command(machines: Machines, count: int, *words: str) -> Ended:
    """Runs ``paceline run`` or ``paceline resume`` on the first ``count`` machines."""
    names = ",".join(["localhost", *(host.address for host in machines.hosts[1:count])])
    return replace(machines.paceline(0, words[0], "--hosts", names, *words[1:]).end(), folder=machines.disks[0])


def rows_on(machines: Machines) -> list[int]:
    return [number for number, disk in enumerate(machines.disks) for _ in disk.glob("paceline-rows-*")]


def finish(machines: Machines) -> None:
    """Lets the script end. Checks that no gradient is lost or applied twice, and that nothing is left."""
    (machines.run_state / "end").touch()
    machines.await_quiet()
    results = [disk for disk in machines.disks if (disk / "result.json").exists()]
    assert len(results) == 1, machines.report()
    result(Ended(0, "", "", results[0]), EPOCHS)
    assert rows_on(machines) == []


@pytest.mark.parametrize(("count", "options"), [(2, ()), (3, ()), (2, ("--servers", "3"))])
def test_machines_train_as_one_process(some: Some, count: int, options: tuple[str, ...]) -> None:
    machines = some(count)
    ended = command(machines, count, "run", *options, ORACLE, "found.json")
    assert ended.code == 0, ended.out + ended.err
    found = json.loads((ended.folder / "found.json").read_text())
    assert len(found) == 9
    assert max(found.values()) < 1e-12, found
    assert "warning" not in ended.out + ended.err
    assert rows_on(machines) == []


@pytest.mark.parametrize("pace", ["sync", "async", "bounded:2"])
def test_no_gradient_is_lost_or_applied_twice_when_processes_are_killed(some: Some, pace: str) -> None:
    machines = some(2)
    ended = command(machines, 2, "run", "--pace", pace, "--restarts", "9", TWINS, "8", *FAULTS)
    result(ended, 8)
    assert all((machines.disks[1] / fault).exists() for fault in FAULTS)
    assert "was killed by SIGKILL; another takes its place" in ended.out + ended.err
    assert rows_on(machines) == []


def test_a_stopped_run_continues_on_another_number_of_machines(some: Some) -> None:
    machines = some(3)
    running = machines.paceline(0, "run", "--hosts", f"localhost,{machines.hosts[1].address}", *_script(machines))
    machines.await_steps(0, 1)
    assert rows_on(machines) == [0, 1]
    running.signal(signal.SIGINT)
    assert running.end().code == 130
    (machines.run_state / "end").touch()
    resumed = command(machines, 3, "resume")
    result(resumed, EPOCHS)
    assert "on 3 row servers" in resumed.out + resumed.err


def _script(machines: Machines) -> tuple[str, str]:
    return "train.py", f"at:{machines.run_state}"


@pytest.mark.parametrize("pace", ["sync", "async"])
def test_the_run_returns_to_its_checkpoint_without_a_lost_machine_which_joins_again(some: Some, pace: str) -> None:
    machines = some(3)
    running = machines.run("--pace", pace)
    machines.lose(1)
    running.until("are lost; the run continues from the checkpoint of step")
    assert "with 2 workers" in running.out + running.err
    machines.await_steps(0, 2)
    machines.hosts[1].plug()
    machines.await_steps(1)
    assert rows_on(machines) == [0, 2]
    finish(machines)
    ended = running.end()
    assert ended.code == 0, ended.err
    assert "error" not in ended.out + ended.err


def test_a_machine_that_is_cut_off_deletes_its_rows_and_a_run_without_a_checkpoint_starts_again(some: Some) -> None:
    machines = some(2)
    running = machines.run("--standby", "none", every="60m")
    machines.hosts[1].unplug()
    running.until("the run continues from the start, as there is no checkpoint, with 1 worker")
    machines.await_steps(0)
    assert rows_on(machines) == [0]
    assert not [one for one in processes_on(machines.hosts[1]) if "paceline:keeper" in one or "paceline:r" in one]
    machines.kill(1)  # its hand would wait for ten minutes
    finish(machines)


def test_the_standby_continues_with_the_rows_of_the_copied_checkpoint(some: Some) -> None:
    machines = some(3)
    machines.run()
    assert [*machines.disks[1].glob("runs/*/checkpoints/step-*/rows-1-2.safetensors")]
    machines.lose(0)
    machines.await_coordinator(1, 2)
    machines.wait(lambda: "continues from the checkpoint of step" in machines.events(1), "the takeover")
    machines.await_steps(1, 2)
    assert rows_on(machines) == [0, 1, 2]
    machines.lose(2)  # the new coordinator, too, outlives row servers
    machines.wait(lambda: "are lost; the run continues from" in machines.events(1), "the return to a checkpoint")
    for lost in (0, 2):
        shutil.rmtree(machines.disks[lost])
    finish(machines)


def test_a_killed_run_leaves_no_rows(some: Some) -> None:
    machines = some(2)
    machines.run(every="60m").signal(signal.SIGKILL)
    machines.await_quiet()
    assert rows_on(machines) == []
