"""Runs with default options equal one process, and end with equal replicas, on one to five machines."""

from __future__ import annotations

from importlib.util import find_spec

import pytest

from tests.acceptance.oracle import assert_equals_one_process, assert_learns_like_one_process
from tests.acceptance.scripts.problems import Regression, TextClassification
from tests.acceptance.terminals import Terminal
from tests.acceptance.user import FIRST_CHECKPOINT, User

pytestmark = pytest.mark.timeout(1200)


def stop_and_resume(user: User, running: Terminal) -> Terminal:
    """Presses Ctrl-C after the first checkpoint, and types the command that the run suggests."""
    running.wait_for(FIRST_CHECKPOINT)
    user.wait_for_steps(running, 2)
    running.press_ctrl_c()
    return user.type(running.end(130).wait_for("Continue with: (.*)")[1])


def test_wrap_with_late_joins_and_departure_equals_one_process(start_user) -> None:
    """3 MB. The user has forgotten ``--open``, and runs the fix that ``paceline invite`` prints."""
    user = start_user(3, guests=[1, 2])
    user.hold_run()
    closed = user.type("paceline run wrap.py 850 140")
    user.wait_for_steps(closed)
    running = user.type(user.read_fix("paceline invite"))
    closed.wait_for_exit()
    user.wait_for_steps(running)
    leaving, staying = (user.join(machine, user.invite()) for machine in (1, 2))
    for joined in (leaving, staying):
        user.wait_for_steps(joined)
    leaving.press_ctrl_c()
    leaving.end()
    running.wait_until(lambda: user.count_automatic_checkpoints(), "a checkpoint")
    user.release_run()
    running.end()
    staying.end()
    assert_equals_one_process(user.read_equal_replicas([0, 0, 2]), Regression(850, 140), user.read_batches())
    user.assert_quiet()


@pytest.mark.skipif(not find_spec("transformers"), reason="transformers is not installed")
def test_trainer_with_late_join_equals_one_process(start_user) -> None:
    """1.7 MB. Rank 1 moves to the invited machine."""
    user = start_user(2, guests=[1])
    user.hold_run()
    running = user.type("paceline run --open --workers 2 trainer.py 128 96")
    user.wait_for_steps(running, 20)
    joined = user.join(1, user.invite())
    joined.wait_for("this machine trains")
    running.wait_for(FIRST_CHECKPOINT)
    user.release_run()
    running.end()
    joined.end()
    assert_equals_one_process(user.read_equal_replicas([0, 1]), TextClassification(128, 96), user.read_batches())
    user.assert_quiet()


def test_ddp_on_three_machines_with_resume_equals_one_process(start_user) -> None:
    """18 MB."""
    user = start_user(3)
    user.hold_run()
    resumed = stop_and_resume(user, user.type(f"paceline run --hosts {user.hosts} ddp.py 2100 72"))
    user.release_run()
    resumed.end()
    assert_equals_one_process(user.read_equal_replicas([0, 1, 2]), Regression(2100, 72), user.read_batches())
    user.assert_quiet()


def test_wrap_on_one_machine_with_resume_equals_one_process(start_user) -> None:
    """30 MB. An epoch's last step has a short batch."""
    user = start_user(1)
    user.hold_run()
    resumed = stop_and_resume(user, user.type("paceline run wrap.py 2700 60"))
    user.release_run()
    resumed.end()
    assert_equals_one_process(user.read_equal_replicas([0, 0]), Regression(2700, 60), user.read_batches())
    user.assert_quiet()


@pytest.mark.parametrize(
    ("count", "width", "num_samples"), [(5, 850, 180), (2, 260, 160)], ids=["five_machines", "two_machines"]
)
def test_wrap_over_ssh_equals_one_process(start_user, count: int, width: int, num_samples: int) -> None:
    """3 MB on five machines, of which two have no batch in an epoch's last step; 0.3 MB on two."""
    user = start_user(count)
    user.type(f"paceline run --hosts {user.hosts} wrap.py {width} {num_samples}").end().wait_for(FIRST_CHECKPOINT)
    weights = user.read_equal_replicas([*range(count)])
    assert_equals_one_process(weights, Regression(width, num_samples), user.read_batches())
    user.assert_quiet()


def test_auto_on_slow_network_learns_like_one_process(start_user) -> None:
    """4 MB at 100 Mbit/s, which calls for a codec, and perhaps for local steps."""
    user = start_user(2)
    user.machines.hosts[1].slow("100mbit")
    running = user.type(f"paceline run --hosts {user.hosts} --auto ddp.py 1000 320").end()
    running.wait_for(r"^auto +--pace \S+ --codec")
    running.wait_for(FIRST_CHECKPOINT)
    assert_learns_like_one_process(user.read_equal_replicas([0, 1]), Regression(1000, 320), user.read_batches())
    user.assert_quiet()
