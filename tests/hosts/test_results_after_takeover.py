"""Claims about commands on the first machine, after the standby has taken over a run of `--hosts`."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from paceline.events import Notice, read_records
from tests.support.hosts.machines import COUNTING_SCRIPT, Machines, start_machines
from tests.support.hosts.namespaces import Host, unavailable_reason
from tests.support.hosts.scripts import ENDLESS_TRAIN_SCRIPT
from tests.support.hosts.ssh_server import REMOTE_USER, SERVER, remote_user_home, ssh_server, trust
from tests.support.processes.runner import Runner

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]

SAVING_SCRIPT = COUNTING_SCRIPT + '    open("model" + ".pt", "w").write(f"{epoch} epochs")\n'


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    """Two machines. The second has taken over, and the first has no network."""
    if why := unavailable_reason():
        pytest.skip(why)
    with start_machines(2, tmp_path) as machines:
        machines.write("train.py", SAVING_SCRIPT)
        machines.run()
        machines.lose(0)
        machines.await_coordinator(1)
        yield machines


def status(machines: Machines) -> str:
    (run,) = json.loads(machines.paceline(0, "runs", "list", "--json").end().out)
    return str(run["status"])


def test_run_that_standby_has_finished_is_fetched(machines: Machines) -> None:
    result = machines.finish()
    assert status(machines) == "unknown"
    machines.hosts[0].plug()
    machines.wait(lambda: status(machines) == "done", "an answer")
    attached = machines.paceline(0, "attach").end()
    assert (attached.code, "done in" in attached.out, "warning" in attached.err) == (0, True, False), attached.err
    assert (machines.disks[0] / "model.pt").read_text() == f"{result['epochs']} epochs"
    machines.hosts[0].unplug()
    assert status(machines) == "done"


def test_woken_first_machine_fetches_finished_run_and_does_not_repeat_it(tmp_path: Path) -> None:
    if why := unavailable_reason():
        pytest.skip(why)
    with start_machines(2, tmp_path) as machines:
        machines.write("train.py", SAVING_SCRIPT)
        running = machines.run()
        end = machines.shared_directory / "end"
        with machines.sleep(0):
            machines.await_coordinator(1)
            end.touch()
            machines.wait(lambda: any(machines.working_directories[1].glob("runs/*/summary.json")), "the end")
            end.unlink()  # so the first machine alone would never finish
        ended = running.end()
        assert (ended.code, "the run has finished on 10.77.0.2" in ended.out) == (0, True), ended.out + ended.err
        (result,) = machines.shared_directory.glob("result-*")
        assert (machines.disks[0] / "model.pt").read_text() == f"{json.loads(result.read_text())['epochs']} epochs"
        machines.await_all_exited()
        machines.hosts[0].unplug()
        assert status(machines) == "done"


def test_saved_files_reach_standby_and_final_ones_replace_them_on_first_machine(tmp_path: Path) -> None:
    if why := unavailable_reason():
        pytest.skip(why)
    saves = "        if run.is_main and kept.steps == 2:\n"
    saves += '            open("best.pt", "w").write("a"), open("last.pt", "w").write("a")\n'
    script = COUNTING_SCRIPT.replace("        run.log(", f"{saves}        run.log(")
    with start_machines(2, tmp_path) as machines:
        machines.write("train.py", script + '    open("last.pt", "w").write(open("best.pt").read() + "b")\n')
        machines.run()
        machines.wait(lambda: any(machines.working_directories[1].glob("runs/*/hands/**/last.pt")), "a copy")
        machines.lose(0)
        machines.await_coordinator(1)
        machines.finish()
        machines.hosts[0].plug()
        machines.wait(lambda: status(machines) == "done", "an answer")
        attached = machines.paceline(0, "attach").end()
        assert (attached.code, "warning" in attached.err) == (0, False), attached.err
        assert [(machines.disks[0] / name).read_text() for name in ("best.pt", "last.pt")] == ["a", "ab"]


def test_weights_that_standby_lacks_are_saved_again(tmp_path: Path) -> None:
    if why := unavailable_reason():
        pytest.skip(why)
    saves = '        if run.is_main and kept.steps == 30:\n            open("best.pt", "wb").write(os.urandom(10**7))\n'
    with start_machines(2, tmp_path) as machines:
        machines.write("train.py", COUNTING_SCRIPT.replace("        run.log(", f"{saves}        run.log("))
        machines.hosts[0].slow("2mbit")
        machines.run(every="20")
        machines.wait((machines.disks[0] / "best.pt").exists, "the save")
        machines.await_steps(0, 1)
        machines.lose(0)
        machines.await_coordinator(1)
        machines.finish()
        assert "had not reached this machine" in machines.events(1)
        assert (machines.working_directories[1] / "best.pt").stat().st_size == 10**7


def test_scale_without_worker_0_moves_run_back_without_losing_a_step(machines: Machines) -> None:
    machines.hosts[0].plug()
    machines.wait(lambda: status(machines) == "running", "an answer")
    assert "it continues on 10.77.0.2" in machines.paceline(0, "resume").end().err
    attached = machines.paceline(0, "attach")
    machines.await_coordinator(1, 0)
    scaled = machines.paceline(0, "scale", "--hosts", "localhost")
    scaled.wait_for_output("continues after step")
    machines.await_coordinator(0)
    machines.finish()
    assert (scaled.end().code, attached.end().code, machines.max_rollback(1) <= 0) == (0, 130, True)


def test_run_is_stopped_over_ssh_and_resumed_from_fetched_checkpoint(machines: Machines) -> None:
    machines.hosts[0].plug()
    machines.wait(lambda: status(machines) == "running", "an answer")
    assert "Continue with: paceline resume" in machines.paceline(0, "stop").end().out
    resumed = machines.paceline(0, "resume")
    machines.await_coordinator(0, 1)
    machines.finish()
    assert (resumed.end().code, machines.max_rollback(1) <= 0) == (0, True)


def test_machine_that_has_joined_again_fetches_files_at_end(machines: Machines) -> None:
    machines.hosts[0].plug()
    attached = machines.paceline(0, "attach")
    machines.await_coordinator(1, 0)
    machines.finish()
    assert (attached.end().code, (machines.disks[0] / "model.pt").exists()) == (0, True)


def test_logged_attach_command_works_for_user_who_has_only_the_copy(
    runner: Runner, hosts: tuple[Host, Host], tmp_path_factory: pytest.TempPathFactory
) -> None:
    runner.write("forever.py", ENDLESS_TRAIN_SCRIPT)
    keys = tmp_path_factory.mktemp("keys")
    friend = f"{REMOTE_USER}@{hosts[1].address}"
    with remote_user_home() as home, ssh_server(hosts[1], keys, private_directory=runner.cwd, home=home) as path:
        trust(hosts[1], keys)
        words = ("-m", "paceline", "run", "--hosts", f"localhost,{friend}", "forever.py")
        running = runner.start_in(hosts[0].exec_prefix, *words, PATH=path)
        running.wait_for_output("it trains")
        (events,) = runner.cwd.glob("runs/*/events.jsonl")
        (text,) = (notice.text for notice in read_records(events, Notice) if "  command  " in notice.text)
        ssh = [*hosts[0].exec_prefix, f"{keys}/bin/ssh", friend, text.partition("  command  ")[2]]
        with subprocess.Popen(ssh, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as attached:
            assert attached.stdout is not None
            first_line = attached.stdout.readline()
            running.signal(signal.SIGINT)
            running.end()
            attached.communicate()
        assert ("Ctrl-C leaves it alone" in first_line, attached.returncode) == (True, 130)
