"""Starts the scripts of ``scripts/`` under paceline, and under torchrun, which is the oracle.

A ``command`` is a script's name and its arguments: "ddp_loop.py --accumulate 2". ``scripts/faults.py`` explains
``faults``.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import re
import shutil
import tempfile
from collections.abc import Callable
from contextlib import closing
from functools import partial
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

import pytest

from tests.support.ddp.outcomes import Outcome, assert_close, read_outcome
from tests.support.processes.runner import CommandResult, Runner, RunningCommand

Oracle = Callable[..., Outcome]

SCRIPTS = Path(__file__).parent / "scripts"
TORCH_SCRIPTS = [
    "ddp_loop.py",
    "ddp_loop.py --accumulate 2",
    "ddp_loop.py --num-workers 1",
    "endless_loop.py",
    "gan.py",
]
LIBRARY_SCRIPTS = ["accelerate_loop.py", "trainer.py", "lightning_module.py"]
# The programs of test_programs.py, and the distributions that each of them tests.
PROGRAMS = {
    "lightning_metrics.py": ["lightning", "torchmetrics"],
    "fabric_metrics.py": ["lightning", "torchmetrics"],
    "litgpt_lora.py": ["litgpt"],
    "trainer_peft.py": ["transformers", "peft"],
    "trl_sft.py": ["trl"],
    "sentence_embeddings.py": ["sentence-transformers"],
    "accelerate_metrics.py": ["accelerate"],
    "ignite_engines.py": ["pytorch-ignite"],
}
# Only `make programs` installs these. The first two fall back to torch's process groups.
RARE_PROGRAMS = {
    "fastai_learner.py": ["fastai"],
    "torchtune_recipe.py": ["torchtune", "torchdata"],
    "trainer_qlora.py": ["bitsandbytes"],
}
# `make programs` installs each of these into an environment of its own, since their packages would break the others.
ISOLATED_PROGRAMS = {"ultralytics_detector.py": ["ultralytics"], "swift_lora.py": ["ms-swift"]}
TIMEOUT_S = 200.0
_MAX_TORCHRUN_ATTEMPTS = 4
_LIBRARIES = {
    "gan.py": ["tqdm"],
    "accelerate_loop.py": ["accelerate"],
    "trainer.py": ["transformers", "accelerate"],
    "lightning_module.py": ["lightning"],
    "fabric_loop.py": ["lightning"],
    "one_process_job.py": ["transformers", "accelerate", "lightning", "trl"],
    **PROGRAMS,
    **RARE_PROGRAMS,
    **ISOLATED_PROGRAMS,
}
_VARIABLES = {"GLOO_SOCKET_IFNAME": "lo", "HF_HUB_OFFLINE": "1", "PYTHONHASHSEED": "0"}


@pytest.fixture(scope="session")
def oracle(tmp_path_factory: pytest.TempPathFactory) -> Oracle:
    """``oracle(command, num_ranks=2)`` returns the outcome under torchrun, computed once for all test processes.
    With 0 ranks, plain ``python`` runs the script."""
    directory = tmp_path_factory.getbasetemp()
    return partial(cached_torchrun, (directory.parent if "PYTEST_XDIST_WORKER" in os.environ else directory) / "oracle")


def cached_torchrun(cache: Path, command: str, num_ranks: int = 2) -> Outcome:
    name = command.split()[0]
    key = hashlib.sha256(f"{command} {num_ranks} {(SCRIPTS / name).read_text()}".encode()).hexdigest()[:12]
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / f"{name}-{key}.json").open("a+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        if not file.seek(0, os.SEEK_END):
            file.write(json.dumps(vars(_repeat_aborted_torchrun(cache, command, num_ranks))))
        file.seek(0)
        return Outcome(**json.load(file))


def _repeat_aborted_torchrun(cache: Path, command: str, num_ranks: int) -> Outcome:
    """On a busy machine, gloo's threads sometimes abort a rank while Python exits. paceline has no part in that."""
    for _ in range(_MAX_TORCHRUN_ATTEMPTS):
        try:
            return run_torchrun(Path(tempfile.mkdtemp(prefix=f"{command.split()[0]}-", dir=cache)), command, num_ranks)
        except AssertionError as error:
            if "terminate called without an active exception" not in str(error):
                raise
    pytest.fail(f"torchrun has aborted {_MAX_TORCHRUN_ATTEMPTS} times")


def run_torchrun(directory: Path, command: str, num_ranks: int = 2) -> Outcome:
    copy_script(directory, command)
    options = ("--standalone", "--local-addr", "127.0.0.1", "--nproc-per-node", str(num_ranks))
    with closing(Runner(directory, TIMEOUT_S)) as runner:
        launcher = ("-m", "torch.distributed.run", *options) if num_ranks else ()
        ended = runner.python(*launcher, *command.split(), **_VARIABLES)
    assert ended.code == 0, ended.err
    outcome = read_outcome(directory)
    assert len(outcome.ranks) == max(num_ranks, 1)
    return outcome


def copy_script(directory: Path, command: str) -> None:
    """Copies the script and the modules that it imports. Skips the test if a library is missing."""
    name = command.split()[0]
    for library in _LIBRARIES.get(name, []):
        installed_version(library)
    for file in (name, "faults.py", "results.py", "tiny_data.py"):
        shutil.copy(SCRIPTS / file, directory)


def installed_version(distribution: str) -> str:
    """Skips the test if the distribution is missing. Imports nothing, which would take seconds."""
    try:
        return version(distribution)
    except PackageNotFoundError:
        pytest.skip(f"{distribution} is not installed")


def start_paceline(runner: Runner, command: str, *options: str, faults: str = "", num_ranks: int = 2) -> RunningCommand:
    copy_script(runner.cwd, command)
    name, *args = command.split()
    return runner.start_run(name, "--workers", str(num_ranks), *options, args=args, FAULTS=faults, **_VARIABLES)


def assert_finished(ended: CommandResult, faults: str = "") -> None:
    """Asserts that the run has succeeded, and that each of the faults has happened."""
    assert ended.code == 0, ended.out + ended.err
    planned = [f"fault-{index}" for index, fault in enumerate(faults.split(",")) if fault]
    assert {path.name for path in ended.cwd.glob("fault-*")} == set(planned), "a fault's place was never reached"


def assert_matches_torchrun(ended: CommandResult, expected: Outcome, faults: str = "") -> None:
    assert_finished(ended, faults)
    assert_close(read_outcome(ended.cwd), expected)
    assert "warning:" not in ended.out + ended.err, ended.out + ended.err


def assert_refused(ended: CommandResult, pattern: str, *, fix: str = "") -> None:
    """Asserts that the error matches ``pattern`` before its ``fix:``, and has the text ``fix`` after it."""
    assert ended.code > 0, ended.out + ended.err
    problem, _, advice = ended.error.partition("fix:")
    assert re.search(pattern, problem), ended.err
    assert fix in advice, ended.err
