"""Claims about the fix for a script's error on another machine. The tracebacks are those of the real libraries."""

import sys
import traceback
from importlib import metadata
from pathlib import Path

import pytest

from paceline.cli.commands.failure_advice import add_failure_advice
from paceline.config import Job
from paceline.errors import ScriptError

JOB = Job("train", engine="ssh", hosts="localhost,desk")
H5PY_TEXT = "Unable to open file (unable to open file: name = 'data/a b', errno = 2, error message = 'No such file')"


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def fail(code: str) -> str:
    try:
        exec(code, {"need": pytest.importorskip})
    except Exception:  # noqa: BLE001
        return traceback.format_exc()
    raise AssertionError("no error")


def find_fix(text: str, job: Job = JOB) -> str:
    return add_failure_advice(ScriptError("raised", traceback=text, remote_host="desk"), job).fix


@pytest.mark.parametrize(
    "code",
    [
        "open('data/a b')",
        "open(f'/home/me/.cache/paceline/me@laptop/files{need(\"os\").getcwd()}/data/a b')",
        "need('numpy').loadtxt('data/a b')",
        "need('torch').from_file('data/a b', size=1)",
        "need('safetensors').safe_open('data/a b', 'np')",
        f"raise FileNotFoundError(2, {H5PY_TEXT!r})",
        pytest.param("need('pyarrow.parquet').read_table('data/a b')", marks=pytest.mark.slow),
        pytest.param("need('pyarrow.csv').read_csv('data/a b')", marks=pytest.mark.slow),
    ],
)
def test_missing_file_is_to_be_included_if_this_machine_has_it(code: str) -> None:
    text = fail(code)
    assert find_fix(text).startswith("check the path")
    Path("data/a b").mkdir(parents=True)
    assert find_fix(text) == "add --include-files 'data/a b'"


def test_missing_variable_is_to_be_forwarded(monkeypatch: pytest.MonkeyPatch) -> None:
    text = fail("need('os').environ['SLOPE']")
    assert find_fix(text) == "export SLOPE=..., and add --env SLOPE"
    monkeypatch.setenv("SLOPE", "5")
    assert find_fix(text) == "add --env SLOPE"
    assert find_fix(text, Job("train", engine="torchrun")).startswith("export SLOPE=... on every machine")


@pytest.mark.parametrize("code", ["{}['SLOPE']", "try: import absent\nexcept ImportError: 1 / 0"])
def test_other_error_gets_general_fix(code: str) -> None:
    assert find_fix(fail(code)).startswith("correct the script; if it works on one machine, give desk")


@pytest.mark.slow
def test_missing_module_is_to_be_installed_or_included() -> None:
    text = fail("import absent")
    assert find_fix(text).startswith("python -m pip install absent")
    pinned = f"ssh desk {sys.executable} -m pip install numpy=={metadata.version('numpy')}"
    assert find_fix(text.replace("absent", "numpy")) == pinned
    Path("own").mkdir()
    assert find_fix(text.replace("absent", "own")) == "add --include-files own"
    excluding = Job("train", engine="ssh", hosts="localhost,desk", exclude_files=("own",))
    assert find_fix(text.replace("absent", "own"), excluding).startswith("put it on desk yourself")


@pytest.mark.slow
@pytest.mark.parametrize("status", [401, 403])
def test_refusal_of_hub_needs_token(status: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_TOKEN", "secret")
    text = fail(f"""
hub = need('huggingface_hub.utils._http')
http = getattr(hub, 'httpx2', None) or need('httpx')
hub.hf_raise_for_status(http.Response({status}, request=http.Request('GET', 'https://hub.invalid/a/b/resolve/main/c')))
""")
    assert find_fix(text) == "add --env HF_TOKEN", text
