"""The ranks of ``mp.spawn`` start with the state that they have under plain ``python``, and no secret is stored."""

from __future__ import annotations

import json
import signal
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.ddp.commands import assert_finished, copy_script
from tests.support.processes import pause_points
from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import Runner

pytestmark = [pytest.mark.timeout(400), pytest.mark.slow]

SCRIPT = "spawned_state.py"
LIBRARY = """\
import logging, os, torch
logging.getLogger("lib").addHandler(logging.NullHandler())
torch.backends.cudnn.allow_tf32 = False
os.environ["SET_BY_LIBRARY"] = "1"
names = []
def define(name):
    assert name not in names
    names.append(name)
    return name
"""
DEFINITIONS = """\
size = library.define("size")
from options import depth
torch.manual_seed(len(size + depth))
"""


def write_project(directory: Path, definitions: str = "") -> None:
    copy_script(directory, SCRIPT)
    (directory / "site-packages").mkdir()
    (directory / "site-packages/library.py").write_text(LIBRARY)
    (directory / "options.py").write_text("import library\ndepth = library.define('depth')")
    imports = f"sys.path.insert(1, 'site-packages')\nimport library\n{definitions or 'torch.manual_seed(9)'}"
    script = directory / SCRIPT
    script.write_text(script.read_text().replace("torch.manual_seed(5)", imports))


def read_seen(directory: Path) -> dict[str, object]:
    return {path.name: json.loads(path.read_text()) for path in directory.glob("seen-*")}


def assert_no_secret_is_stored(directory: Path) -> None:
    files = [path for path in (directory / "runs").rglob("*") if path.is_file()]
    assert files
    assert [path for path in files if b"hidden1234" in path.read_bytes()] == []


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> dict[str, object]:
    directory = tmp_path_factory.mktemp("python")
    write_project(directory, DEFINITIONS)
    with closing(Runner(directory, 300)) as runner:
        ended = runner.python(SCRIPT, GLOO_SOCKET_IFNAME="lo", QUICK="1")
    assert (ended.code, len(read_seen(directory))) == (0, 5), ended.err
    return read_seen(directory)


def test_ranks_and_replacements_match_python(runner: Runner, expected: dict[str, object]) -> None:
    write_project(runner.cwd)
    faults = "0:before_step:3,1:before_step:9"
    ended = runner.start_run(SCRIPT, "--workers", "2", FAULTS=faults, QUICK="1").end()
    assert_finished(ended, faults)
    assert read_seen(runner.cwd) == expected
    assert "warning:" not in ended.err


def test_resumed_ranks_get_secrets_that_no_file_holds(runner: Runner, expected: dict[str, object]) -> None:
    write_project(runner.cwd)
    pause_points.prepare(runner, [3])
    running = runner.start_run(SCRIPT, "--workers", "2", FAULTS="0:before_step:3:pause")
    with pause_points.paused_at(runner, running, 3) as events:
        assert_no_secret_is_stored(runner.cwd)
        running.signal(signal.SIGINT)
        events.wait_for_output("stopping after this step")
    stopped = running.end()
    assert_no_secret_is_stored(runner.cwd)
    ended = resume_run(runner, stopped)
    assert read_seen(runner.cwd) == expected, ended.err
    assert_no_secret_is_stored(runner.cwd)


def test_definitions_that_library_refuses_twice_match_python(runner: Runner, expected: dict[str, object]) -> None:
    write_project(runner.cwd, DEFINITIONS)
    ended = runner.start_run(SCRIPT, "--workers", "2").end()
    assert_finished(ended)
    assert read_seen(runner.cwd) == expected
    assert "raises AssertionError when it runs again" in ended.err
