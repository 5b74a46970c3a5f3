"""Finds the trial of ``paceline check`` that this process belongs to, and writes to the trial's result files."""

from __future__ import annotations

import os

import msgspec

from paceline.protocol.restart_check import TRIAL_ENV_VAR, Trial
from paceline.system.file_io import open_file


def current_trial() -> Trial | None:
    return msgspec.json.decode(os.environ[TRIAL_ENV_VAR], type=Trial) if os.environ.get(TRIAL_ENV_VAR) else None


def append_to_trial_file(name: str, text: str) -> None:
    """Does nothing outside a trial. Avoids ``open``, which paceline watches to track the script's own files."""
    if (trial := current_trial()) is not None:
        descriptor = open_file(f"{trial.directory}/{name}", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        os.write(descriptor, text.encode(errors="replace"))
        os.close(descriptor)
