"""Claims about which program a command line names: a file, a module or an installed command."""

import os
import subprocess
import sys
import zipapp
from pathlib import Path

import pytest

from paceline.cli.main import run_command_line
from paceline.cli.parsing.script import resolve_new_run
from paceline.core.process.entrypoint import Script
from paceline.core.process.script_source import find_script_file
from paceline.errors import ScriptError, UsageError
from paceline.starters.ssh.file_sync_manifest import imported_third_party_packages
from tests.support.installed_package import install_package


@pytest.fixture(autouse=True)
def packages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Installs the command ``tune-cli``, and changes to an empty project."""
    modules = {"__init__": "raise ImportError", "cli": "from . import train", "train": "import torch.distributed"}
    directory = install_package(tmp_path, "tune", modules, commands={"tune-cli": "tune.cli:main"})
    monkeypatch.syspath_prepend(directory)
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    return directory


def write(name: str, text: str = "") -> Path:
    path = Path(name).absolute()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def resolve(*words: str) -> Script:
    return resolve_new_run(words, {})[1]


def test_command_is_stored_by_name_and_package_decides_kind(packages: Path) -> None:
    Path("tune-cli").mkdir()  # such as its output
    settings, program = resolve_new_run(["tune-cli", "sft"], {})
    assert (program, settings.values["script_kind"]) == (Script(Path("tune-cli"), ("sft",)), "ddp")
    assert program.plain_command == ["tune-cli", "sft"]
    assert find_script_file(program) == packages / "tune" / "cli.py"


def test_other_machines_need_package_of_command(packages: Path) -> None:
    assert imported_third_party_packages([str(packages / "tune" / "cli.py")]) == ["tune"]


def test_file_precedes_command_of_same_name() -> None:
    file = write("tune-cli")
    assert find_script_file(resolve("tune-cli")) == file


@pytest.mark.parametrize("name", ["tune-cli", "tune-cli.exe"])
def test_executable_of_command_resolves_to_name(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    executable = write(f"Scripts/{name}", "MZ\0")
    monkeypatch.setattr("sys.executable", str(executable.with_name("python")))
    assert resolve(str(executable)).path == Path("tune-cli")


@pytest.mark.parametrize(
    ("interpreter", "is_accepted"),
    [(sys.executable, True), ("/usr/bin/env python3", True), ("/other/bin/python", False), ("/bin/sh", False)],
)
def test_script_on_path_must_be_for_this_python(
    interpreter: str, is_accepted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = write("bin/fit-model", f"#!{interpreter}\n")
    script.chmod(0o755)
    monkeypatch.setenv("PATH", str(script.parent), prepend=os.pathsep)
    if is_accepted:
        assert resolve("fit-model").path == script
    else:
        with pytest.raises(UsageError, match="not a command of this Python"):
            resolve("fit-model")


@pytest.mark.parametrize("launcher", ["python", "python3.12", "torchrun", "accelerate launch"])
def test_fix_drops_other_launcher(launcher: str, monkeypatch: pytest.MonkeyPatch) -> None:
    words = [*launcher.split(), "train.py", "--lr", "1"]
    monkeypatch.setattr("sys.argv", ["paceline", "run", "--seed", "1", *words])
    with pytest.raises(UsageError) as raised:
        resolve(*words)
    assert raised.value.fix == "paceline run --seed 1 train.py --lr 1"


@pytest.mark.parametrize("line", ["absent-command", "trian.py", "train2.py", "tools", "./tune-cli", "-m trian", ""])
def test_fix_names_no_other_script(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    write("train.py")
    write("tools/cleanup.py")
    assert run_command_line(["run", *line.split()]) == 2
    fix = capsys.readouterr().err.partition("fix:")[2]
    assert fix.split()[:2] == ["paceline", "run"]
    with pytest.raises(UsageError):
        resolve(*fix.split()[2:])


@pytest.mark.parametrize("packages_with_init", [(), ("src",), ("src/time",)])
def test_module_is_found_in_namespace_packages(packages_with_init: tuple[str, ...]) -> None:
    for package in packages_with_init:
        write(f"{package}/__init__.py")
    module = write("src/time/train.py")
    main = write("src/time/__main__.py")
    assert find_script_file(resolve("-m", "src.time.train")) == module
    assert find_script_file(resolve("-m", "src.time")) == main
    for name in ("src", "src.absent", "src.time.train.x", "src..time", ".src"):
        assert find_script_file(Script(Path("-m"), (name,))) is None


@pytest.mark.parametrize("source", ["x = 1\nprint('end'\n", "if 1:\nx = 1\n", "x = 1\nreturn x\n"])
def test_syntax_error_is_shown_as_by_python(source: str, capsys: pytest.CaptureFixture[str]) -> None:
    script = write("train.py", source)
    expected = subprocess.run([sys.executable, "-S", script], capture_output=True, text=True).stderr
    assert run_command_line(["run", "--open", "--min-hosts", "2", "train.py"]) == 1
    assert capsys.readouterr().err == f"{expected}\nerror: train.py has a syntax error in line 2\n"
    assert not Path("runs").exists()


def test_syntax_error_counts_only_in_modules_that_script_must_import() -> None:
    write("model.py", "import layers")
    write("layers.py", "print 1")
    write("train.py", "try:\n    import model\nexcept SyntaxError:\n    pass")
    assert resolve("train.py").name == "train"
    write("train.py", "import model")
    with pytest.raises(ScriptError, match=r"layers\.py has a syntax error"):
        resolve("train.py")


def test_archive_is_not_compiled() -> None:
    zipapp.create_archive(write("app/__main__.py").parent, "app.pyz")
    assert resolve("app.pyz").name == "app"
