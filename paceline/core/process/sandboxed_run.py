"""Runs a user's script as a trial, in which it cannot change files or write to experiment trackers such as W&B.

``paceline plan``, ``--dry-run`` and other commands that only inspect a script run it inside ``trial()``. The process
that runs the script, or forks its workers, then calls ``enter``. That protects the files (``filesystem_sandbox.py``)
with an overlay mount if the kernel allows it, and otherwise with a copy of the script's folder.
"""

from __future__ import annotations

import errno
import os
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import cache
from pathlib import Path

from paceline.errors import HostError
from paceline.system.filesystem_sandbox import copy, cover_all, write_only_in
from paceline.system.spawn import python_command

OVERLAY, COPY = "overlay", "copy"
_SENT = "known trackers are off, but what else the script sends to other machines is sent"
_TOLD = {
    OVERLAY: f"the script's files stay as they are; {_SENT}",
    COPY: f"the script runs in a copy of its folder, and can write nowhere else but in caches (~/.cache); {_SENT}",
}
# Environment variables that disable trackers, or make them write to local files. None: deletes a server's address.
# Names as in W&B 0.32, MLflow 3.18, Comet 3.59, Neptune 1.14 and scale 0.30, ClearML 2.1, SwanLab 0.10, Trackio 0.47.
_TRACKERS: dict[str, str | None] = {
    "WANDB_MODE": "disabled",
    "MLFLOW_TRACKING_URI": None,
    "COMET_AUTO_LOG_DISABLE": "1",
    "COMET_START_ONLINE": "0",
    "NEPTUNE_MODE": "offline",
    "CLEARML_OFFLINE_MODE": "1",
    "SWANLAB_MODE": "disabled",
    "TRACKIO_SPACE_ID": None,
    "TRACKIO_SERVER_URL": None,
    "TRACKIO_BUCKET_ID": None,
}
_TRIAL = "_PACELINE_TRIAL"  # environment variable, set during a trial: "overlay:FOLDER" or "copy:FOLDER"
# Variables that name cache folders. These stay writable, since libraries create lock files even to read a cache.
_CACHES = ("XDG_CACHE_HOME", "HF_HOME", "TORCH_HOME")


def trial() -> AbstractContextManager[Path]:
    """Makes processes that start within the ``with`` block protect the user's files. Yields a temporary folder for
    their results. Raises HostError if this machine allows no protection."""
    return _trial(_view())


def is_trial() -> bool:
    return _TRIAL in os.environ


def what_a_trial_changes() -> str:
    """Returns a sentence on what a script can still change during a trial. Raises HostError if no trial is possible."""
    return _TOLD[_view()]


@cache
def _view() -> str:
    """Returns OVERLAY or COPY, the first that works on this machine. Raises HostError if neither works."""
    command = python_command(__name__, "enter")
    for kind in (OVERLAY, COPY):
        with _trial(kind):
            ended = subprocess.run(command, capture_output=True, text=True, check=False)
        if ended.returncode == 0:
            return kind
    reason = ended.stderr.strip().rpartition("\n")[2]
    raise HostError(
        "a trial run of the script could change your files on this machine",
        why=f"it needs mounts in a user namespace, or Landlock (Linux 5.13): {reason}",
        fix="in a container: docker run --privileged",
    )


@contextmanager
def _trial(kind: str) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="paceline-", ignore_cleanup_errors=True) as name:
        directory = Path(name).resolve()
        (directory / "run").mkdir()
        variables = _TRACKERS | {"TRACKIO_DIR": str(directory / "trackio"), _TRIAL: f"{kind}:{directory}"}
        before = {variable: os.environ.get(variable) for variable in variables}
        _set(variables)
        try:
            yield directory / "run"
        finally:
            _set(before)


def _set(variables: Mapping[str, str | None]) -> None:
    for name, value in variables.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def enter() -> None:
    """Protects the user's files from this process and its future child processes, if ``trial`` was active when the
    process started. The process must have one thread. Raises OSError."""
    kind, _, name = os.environ.get(_TRIAL, "").partition(":")
    if not name:
        return
    os.environ[_TRIAL] = kind
    directory, current, home = Path(name), os.getcwd(), os.path.realpath(os.path.expanduser("~"))
    if kind == OVERLAY:
        is_writable = os.access(current, os.W_OK)
        cover_all(directory, {path for path in (current, home) if os.path.isdir(path)})
        os.chdir(current)
        if is_writable and not os.access(current, os.W_OK):
            raise OSError(errno.EROFS, "no overlay can be mounted over the current folder", current)
    else:
        os.chdir(copy(Path(current), directory / "copy"))
        os.environ["TMPDIR"] = str(directory)
        caches = [os.environ[name] for name in _CACHES if name in os.environ]
        write_only_in([str(directory), f"{home}/.cache", *caches, "/dev", "/proc"])
