"""A Python whose frames paceline cannot read is refused in one line, before anything is started."""

import sys
import sysconfig
from pathlib import Path

import pytest

import paceline
from paceline.cli.main import run_command_line
from paceline.errors import HostError
from paceline.system.known_pythons import is_python_known


@pytest.fixture(params=["next version", "free-threaded", "PyPy"])
def unknown_python(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    if request.param == "next version":
        monkeypatch.setattr("paceline.system.known_pythons._NEWEST_VERSION", (3, sys.version_info.minor - 1))
    elif request.param == "free-threaded":
        monkeypatch.setitem(sysconfig.get_config_vars(), "Py_GIL_DISABLED", 1)
    else:
        monkeypatch.setattr(sys.implementation, "name", "pypy")


def test_this_python_is_known() -> None:
    assert is_python_known()


@pytest.mark.usefixtures("unknown_python")
@pytest.mark.parametrize("line", ["run a.py", "resume", "demo", "check a.py", "compare a.py", "plan a.py", "join"])
def test_command_that_trains_is_refused(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command_line(line.split()) == HostError.exit_code
    (error,) = capsys.readouterr().err.splitlines()
    assert "need the standard build of CPython 3.13 to 3." in error
    assert not [*Path().iterdir()]


@pytest.mark.usefixtures("unknown_python")
def test_launch_is_refused() -> None:
    with pytest.raises(HostError, match="standard build of CPython"):
        paceline.launch(print)
    assert not [*Path().iterdir()]
