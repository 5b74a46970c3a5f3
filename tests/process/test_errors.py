"""What goes wrong in a script, a command line or a call is said in one block, with its exit code."""

from __future__ import annotations

import re

import pytest

from tests.support.processes.runner import CommandResult, Runner

# A small training script with a place for something wrong before its wrap, in its wrap, and in its loop.
SCRIPT = """
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline


class OwnSGD(torch.optim.SGD):
    pass


run = paceline.init()
model = nn.Linear(4, 3)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = DataLoader(TensorDataset(torch.randn(40, 4)), batch_size=4)
{before}
model, optimizer, loader = run.wrap(model, optimizer, loader)
for step, (x, *_) in enumerate(loader):
    {inside}
    optimizer.zero_grad()
    model(x).sum().backward()
    optimizer.step()
{after}
"""


def script(*, before: str = "", inside: str = "", after: str = "") -> str:
    return SCRIPT.format(before=before, inside=inside or "pass", after=after)


def assert_failed(ended: CommandResult, code: int) -> str:
    """The error block, once all places agree that the run failed with this code."""
    assert ended.code == code, ended.err
    assert ended.json_output["status"] == "failed"
    assert ended.json_output["exit_code"] == code
    assert ended.error.startswith(ended.json_output["error"])
    assert (ended.summary["status"], ended.summary["exit_code"]) == ("failed", code)
    assert ended.info["status"] == "failed"
    return ended.error


@pytest.mark.parametrize("rank", [1, pytest.param(0, marks=pytest.mark.long)])
def test_traceback_is_first_and_has_only_user_frames(rank: int, runner: Runner) -> None:
    wrong = f"if run.rank == {rank} and step == 2: check(x)"
    text = script(before="def check(x):\n    raise ValueError(f'{len(x)} samples, \\u00e4h\\nof 4')", inside=wrong)
    ended = runner.run(text)
    error = assert_failed(ended, 1)
    assert error == f"worker {rank} raised ValueError: 4 samples, \u00e4h\n"

    traceback, _, _ = ended.err[ended.err.index("Traceback") :].partition("\n\nerror: ")
    lines = traceback.splitlines()
    assert lines[0] == "Traceback (most recent call last):"
    assert re.fullmatch(r'  File ".*train\.py", line \d+, in <module>', lines[1])
    assert lines[-2:] == ["ValueError: 4 samples, \u00e4h", "of 4"]
    assert "paceline/" not in traceback
    assert "runpy" not in traceback
    assert ended.err.count("Traceback") == 1
    assert traceback in ended.log(rank)
    assert "Traceback" not in ended.log(1 - rank)


@pytest.mark.long
def test_syntax_error_is_reported_in_python_format(runner: Runner) -> None:
    ended = runner.run("import paceline\n\nrun = paceline.init(\n")
    assert (ended.code, ended.error) == (1, "train.py has a syntax error in line 3\n")
    traceback = ended.err[: ended.err.index("error: ")]
    assert "SyntaxError: '(' was never closed" in traceback
    assert re.search(r'^  File ".*train\.py", line 3$', traceback, re.MULTILINE)
    assert "paceline/engine" not in traceback


@pytest.mark.slow
@pytest.mark.parametrize("code", [0, pytest.param(3, marks=pytest.mark.long)])
def test_script_can_exit_despite_hanging_threads(code: int, runner: Runner) -> None:
    hangs = "import os, threading; threading.Thread(target=threading.Event().wait).start()"
    ended = runner.run(script(after=f"{hangs}; os._exit({code})"))
    assert ended.code == code, ended.err
    assert (ended.json_output["steps"], ended.json_output["samples"]) == (5, 40)


@pytest.mark.long
@pytest.mark.parametrize(("value", "shown", "code"), [("'the disk is full'", "'the disk is full'", 1), ("3", "3", 3)])
def test_nonzero_script_exit_fails_run(value: str, shown: str, code: int, runner: Runner) -> None:
    ended = runner.run(script(after=f"if run.is_main: sys.exit({value})"))
    assert assert_failed(ended, code) == f"worker 0: the script exited with {shown}\n"
    assert "Traceback" not in ended.err
    if value != shown.strip("'"):
        assert "the disk is full" in ended.out.splitlines()


UNSUITABLE = {
    "a batch without a count": (
        {"before": "loader = [[{'n': 1}]] * 8"},
        ["cannot tell how many samples a batch of type list has", "fix: ", "count=len"],
    ),
    "models that differ": (
        {"before": "model = nn.Linear(4, 3 + run.rank)\noptimizer = torch.optim.SGD(model.parameters())"},
        ["built different models: weight [4, 4] float32 on worker 1, weight [3, 4]", "on worker 0", "fix: "],
    ),
    "parameters in another order": (
        {"before": "optimizer = torch.optim.SGD([*model.parameters()][:: 1 - 2 * run.rank])"},
        ["the optimizer has its parameters in another order on each worker", "the order of a set", "fix: "],
    ),
    "a wrap of worker 0 alone": (
        {"before": "if not run.is_main: sys.exit()"},
        ["worker 1 has finished, but worker 0 waits for it in run.wrap at", "run.is_main"],
    ),
    "LBFGS": (
        {"before": "optimizer = torch.optim.LBFGS(model.parameters())"},
        ["LBFGS is not supported", "fix: "],
    ),
}


# In the first two no other process has a part; tests/jobs/test_training_loop.py has the last one.
IN_ONE_PROCESS = {"a batch without a count", "LBFGS", "a wrap of worker 0 alone"}


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    "what", [pytest.param(what, marks=pytest.mark.long) if what in IN_ONE_PROCESS else what for what in UNSUITABLE]
)
def test_untrainable_setup_is_rejected_with_reason(what: str, runner: Runner) -> None:
    parts, sentences = UNSUITABLE[what]
    ended = runner.run(script(**parts))
    error = assert_failed(ended, 3)
    for sentence in sentences:
        assert sentence in error
    assert "Traceback" not in ended.err


@pytest.mark.long
def test_oversized_model_is_rejected_with_both_sizes(runner: Runner) -> None:
    # Of the largest values there are: the table has an entry for each so many of them.
    huge = "model.scale = nn.Parameter(torch.zeros(1, dtype=torch.complex128).expand(2**34))"
    ended = runner.run(script(before=f"{huge}\noptimizer.add_param_group({{'params': [model.scale]}})"))
    error = assert_failed(ended, 4)
    found = re.search(r"SGD over 17179869199 parameters needs ([\d,.]+) MB .* has ([\d,.]+) MB left", error)
    assert found, error
    needed, left = (float(number.replace(",", "")) for number in found.groups())
    assert needed > 16e-6 * 2**34 * 3  # the values, and a gradient of each worker
    assert 0 < left < needed
    assert "fix: " in error


@pytest.mark.slow
def test_server_rejects_optimizer_defined_in_script(runner: Runner) -> None:
    own = script(before="optimizer = OwnSGD(model.parameters(), lr=0.1)")
    error = assert_failed(runner.run(own, "--servers", "1"), 3)
    assert "servers cannot import the optimizer class OwnSGD" in error
    assert "fix:   move the class to a module next to the script, or use --servers 0" in error


@pytest.mark.long
def test_servers_import_module_from_script_directory(runner: Runner) -> None:
    runner.write("own.py", "import torch\n\n\nclass OwnSGD(torch.optim.SGD):\n    pass\n")
    ended = runner.run(
        script(before="import own\noptimizer = own.OwnSGD(model.parameters(), lr=0.1)"), "--servers", "1"
    )
    assert ended.code == 0, ended.err
    assert ended.json_output["steps"] == 5


MISUSES = {
    "an unknown pace": (["--pace", "bounded:", "train.py"], "pace 'bounded:' has '' where an integer belongs"),
    "a quorum of nobody knows how many": (
        ["--pace", "quorum", "train.py"],
        "fix:   paceline run --json --pace quorum:2 train.py",
    ),
    "a quorum of more than there are": (
        ["--pace", "quorum:3", "train.py"],
        "fix:   paceline run --workers 3 --json --pace quorum:3 train.py",
    ),
    "damping at a pace without staleness": (["--staleness-damping", "train.py"], "is for the modes bounded and async"),
    "a misspelt pace": (["--pace", "synk", "train.py"], "fix:   paceline run --json --pace sync train.py"),
    "no workers": (["--workers", "0", "train.py"], "workers is 0; it must be 1 or more"),
    "a word for a number": (["--workers", "two", "train.py"], "--workers is 'two'; it must be an integer"),
    "an unknown flag": (["--wrokers", "2", "train.py"], "fix:   paceline run --json --workers 2 train.py"),
    "a missing script": (["trian.py"], "fix:   paceline run --json path/to/trian.py"),
    "no script": ([], "no script is given"),
}


@pytest.mark.sampled
@pytest.mark.parametrize("what", MISUSES)
def test_invalid_command_line_starts_nothing(what: str, runner: Runner) -> None:
    runner.write("train.py", script())
    arguments, sentence = MISUSES[what]
    ended = runner.paceline("run", "--json", *arguments)
    assert ended.code == 2
    assert sentence in ended.error
    assert "Traceback" not in ended.err
    assert (ended.json_output["status"], ended.json_output["exit_code"]) == ("failed", 2)
    assert not (runner.cwd / "runs").exists()


@pytest.mark.long
def test_launch_without_main_guard_is_reported(runner: Runner) -> None:
    path = runner.write("main.py", "import paceline\n\n\ndef work(rank):\n    pass\n\n\npaceline.launch(work)\n")
    ended = runner.python(str(path))
    assert ended.code == 1
    assert "UsageError: a worker has called paceline.launch(work)" in ended.err
    assert "if __name__ == '__main__':" in ended.err


@pytest.mark.slow
def test_launch_reports_unpicklable_objects(runner: Runner) -> None:
    lines = "def work(*things):\n    pass\n\n\nif __name__ == '__main__':\n    import paceline\n\n    paceline.launch"
    for call in ("(work, (lambda: 1,))", "(lambda rank: 1)"):
        ended = runner.python(str(runner.write("main.py", f"{lines}{call}\n")))
        assert ended.code == 1
        name = "work" if call.startswith("(work") else "<lambda>"
        assert f"ConfigError: {name} and its arguments cannot be sent to workers: " in ended.err
        assert "<lambda>" in ended.err
        assert "fix:   define functions and classes at the top level of a module" in ended.err
    session = "import sys\nsys.modules['cloudpickle'] = None\nimport paceline\ndef work(rank): pass\npaceline.launch"
    ended = runner.python("-c", f"{session}(work)")
    assert "ConfigError: work is defined in a notebook or interactive session" in ended.err
    assert "fix:   pip install cloudpickle" in ended.err
    assert not (runner.cwd / "runs").exists()


# A process may have files of so many bytes (which shared memory is), or so much address space beyond what it has.
LIMITED_FILES = """
import resource, runpy, sys

resource.setrlimit(resource.RLIMIT_FSIZE, (2 << 20, resource.RLIM_INFINITY))
sys.argv = ["paceline", "run", "--json", "train.py"]
runpy.run_module("paceline", run_name="__main__")
"""
LIMITED_SPACE = """
import resource
used = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_AS, (used + (16 << 20), resource.RLIM_INFINITY))
"""


@pytest.mark.slow
@pytest.mark.no_fork_server
@pytest.mark.linux_only
def test_shared_memory_limit_fails_run_with_message(runner: Runner) -> None:
    runner.write("train.py", script().replace("nn.Linear(4, 3)", "nn.Linear(4, 100_000)"))
    ended = runner.python("-c", LIMITED_FILES)
    assert ended.code == 4, ended.err
    assert "SGD over 500000 parameters needs " in ended.error
    assert " of shared memory, which could not be reserved: File too large" in ended.error
    assert "why:   this container or user has a memory limit" in ended.error
    assert "fix:   raise the limit, or use fewer workers (--workers) or a smaller model" in ended.error
    assert (ended.json_output["status"], ended.json_output["exit_code"]) == ("failed", 4)


@pytest.mark.no_fork_server
@pytest.mark.long
def test_unmappable_shared_memory_fails_run_with_message(runner: Runner) -> None:
    large = script(before=LIMITED_SPACE).replace("nn.Linear(4, 3)", "nn.Linear(4, 3_000_000)")
    ended = runner.run(large)
    assert ended.code == 4, ended.err
    assert " of shared memory could not be mapped: Cannot allocate memory" in ended.error
    assert "ulimit -v" in ended.error
    assert (ended.json_output["status"], ended.json_output["exit_code"]) == ("failed", 4)
