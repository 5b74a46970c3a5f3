"""Runs one trial of ``paceline check``: trains in a sandbox and, if needed, resumes the run there."""

from __future__ import annotations

import hashlib
import json
import os
import signal
import subprocess
import sys
import zipfile
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import msgspec

from paceline.config import Job
from paceline.config.config_file import dump_config
from paceline.core.process.entrypoint import Script
from paceline.core.process.sandboxed_run import enter_sandbox, hide_sandbox_from_script, sandboxed
from paceline.errors import HostError, Interrupted
from paceline.protocol.restart_check import (
    FAULT_FILE,
    STATE_FILE,
    STEPS_FILE,
    TRIAL_ENV_VAR,
    UNRESTORED_FILE,
    ScriptChecksums,
    Trial,
    TrialResult,
)
from paceline.system.file_clock import change_time_ns, read_file_clock_ns
from paceline.system.spawn import python_call_command

_CONFIG_FILE = "config.toml"
_RESULT_FILE = "result.msgpack"


def run_trial(job: Job, program: Script, make_trial: Callable[[str], Trial], *, resumes: bool = True) -> TrialResult:
    """Runs a trial in a new process and sandbox. ``make_trial`` is called with the directory for results. Raises
    HostError."""
    with sandboxed() as directory:
        config = dump_config(replace(job, run_dir=directory / "runs"), str(program.path), program.args)
        (directory / _CONFIG_FILE).write_text(config, encoding="utf-8")
        # Drop the PACELINE_ variables: their options are in the config file already, some with changed values.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("PACELINE_")}
        environment[TRIAL_ENV_VAR] = msgspec.json.encode(make_trial(str(directory))).decode()
        command = python_call_command(__name__, "train_in_sandbox", int(resumes))
        ended = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, check=False)
        if ended.returncode:
            reason = ended.stderr.decode(errors="replace").strip().rpartition("\n")[2]
            raise HostError("a trial of paceline check could not be run", why=reason)
        return msgspec.msgpack.decode((directory / _RESULT_FILE).read_bytes(), type=TrialResult)


def train_in_sandbox(resumes: int) -> None:
    """The main function of a trial's process."""
    directory = Path(msgspec.json.decode(os.environ[TRIAL_ENV_VAR], type=Trial).directory)
    enter_sandbox()
    hide_sandbox_from_script()
    # The user's Ctrl-C must not be mistaken for the trial's simulated Ctrl-C.
    signal.signal(signal.SIGINT, lambda *_: sys.exit(1))
    start_ns = read_file_clock_ns()
    ended = _run_paceline("run", "--json", "--config", str(directory / _CONFIG_FILE))
    if resumes and ended.returncode == Interrupted.exit_code:
        ended = _run_paceline("resume", "--json", "--run-dir", str(directory / "runs"))
    summary = {}
    with suppress(ValueError):
        summary = json.loads(ended.stdout.rstrip().rpartition("\n")[2])
    state = _read_if_present(directory / STATE_FILE)
    files = _hash_files_written_since(start_ns)
    result = TrialResult(
        exit_code=ended.returncode,
        error=summary.get("error") or "",
        steps=summary.get("steps") or 0,
        named=[*dict.fromkeys(_read_if_present(directory / UNRESTORED_FILE).decode().splitlines())],
        state=msgspec.msgpack.decode(state, type=ScriptChecksums) if state else None,
        files={name: digest for name, (digest, _) in files.items()},
        file_sizes={name: size_bytes for name, (_, size_bytes) in files.items()},
        fault_step=int(_read_if_present(directory / FAULT_FILE) or 0),
        steps_of_worker_0=len(_read_if_present(directory / STEPS_FILE)),
    )
    (directory / _RESULT_FILE).write_bytes(msgspec.msgpack.encode(result))


def _read_if_present(path: Path) -> bytes:
    return path.read_bytes() if path.exists() else b""


def _run_paceline(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [*python_call_command("paceline.cli.main", "main"), *arguments]
    return subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)


def _hash_files_written_since(start_ns: int) -> dict[str, tuple[str, int]]:
    """Returns hash and size of each file below the current directory that was written since ``start_ns``. Skips
    hidden directories and caches."""
    hashes = {}
    for parent, directories, names in os.walk("."):
        directories[:] = sorted(name for name in directories if not name.startswith((".", "__pycache__")))
        for path in (Path(parent, name) for name in sorted(names)):
            with suppress(OSError):
                if path.is_file() and change_time_ns(path.stat()) >= start_ns:
                    hashes[os.fsencode(path).decode(errors="replace")] = _hash_file(path), path.stat().st_size
    return hashes


def _hash_file(path: Path) -> str:
    """Hashes a file. For a ``torch.save`` file, hashes only the tensors' values, since the other bytes depend on the
    memory layout."""
    with suppress(zipfile.BadZipFile), zipfile.ZipFile(path) as archive:
        if any(name.endswith("/data.pkl") for name in archive.namelist()):
            storages = (entry for entry in archive.infolist() if entry.filename.split("/")[-2:-1] == ["data"])
            digest = hashlib.sha256()
            for entry in storages:
                with archive.open(entry) as storage:
                    digest.update(hashlib.file_digest(storage, "sha256").digest())  # type: ignore[call-overload]
            return digest.hexdigest()
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
