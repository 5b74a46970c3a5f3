"""``paceline key``: creates the secret key that machines need to train together."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from paceline.cli.parsing.options import Flags
from paceline.network.job_key import KEY_FILE_ENV_VAR, create_job_key_file


def create_key_file(arguments: Sequence[str], flags: Flags) -> int:
    path = Path(next(iter(arguments), "job.key"))
    key = create_job_key_file(path)
    print(f"{path} is the new job key (fingerprint {key.fingerprint}); only you can read the file")
    print(f"next: copy the file to every machine that takes part, and set {KEY_FILE_ENV_VAR}={path} there")
    return 0
