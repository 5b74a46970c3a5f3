"""Only the files that the user was shown leave the first machine, and every result ends up there."""

from __future__ import annotations

import json
import re

import pytest
import torch
import torch.distributed.checkpoint as dcp

from tests.acceptance.user import User

pytestmark = pytest.mark.timeout(600)

SECRET = "made-up-secret"


def list_files_with_secret(user: User, machine: int) -> list[str]:
    paths = (path for path in user.machines.disks[machine].parent.rglob("*") if path.is_file())
    return [str(path) for path in paths if SECRET.encode() in path.read_bytes()]


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_secrets_stay_and_sharded_results_reach_first_machine(start_user) -> None:
    user = start_user(2)
    home = user.machines.homes[0]
    (home / "disk/hf").mkdir(parents=True)
    for path in (home / "disk/hf/token", home / ".netrc", user.project / "local_settings.py"):
        path.write_text(repr(SECRET))
    command = f"paceline run --hosts {user.hosts} --trust-network --exclude-files local_settings.py sharded.py"
    for _ in range(2):
        running = user.type(command).end()
        running.wait_for("merged 2")
        assert not re.search("stay on other machines|warning: ", running.output), running.output
    user.machines.await_all_exited()
    assert list_files_with_secret(user, 1) == []
    state = {"weight": torch.empty(8, 8)}
    dcp.load(state, checkpoint_id=user.project / "result")
    assert state["weight"].tolist() == json.loads((user.project / "predictions/1.json").read_text())


def test_invitation_lists_hidden_and_outside_files_first(start_user) -> None:
    user = start_user(1)
    (user.project / "data").mkdir()
    for path in (*(user.project / f"data/{index}.txt" for index in range(30)), user.machines.homes[0] / "key.json"):
        path.touch()
    (user.project / "data/z.json").symlink_to(user.machines.homes[0] / "key.json")
    with (user.project / "wrap.py").open("a") as script:
        script.write("DATA = 'data'\n")
    running = user.type("paceline run --open --min-hosts 2 wrap.py 10 10")
    running.wait_for("1 of 2 machines")
    user.type("paceline invite").end().wait_for(r"It gets these files:\s+\S*key.json \(0 B, outside the project\)")
    running.press_ctrl_c()
    running.wait_for_exit()
