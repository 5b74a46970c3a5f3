"""``paceline key``: creates the secret key that machines need to train together."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from paceline.cli.parsing.options import Flags
from paceline.network.job_key import FILE_VARIABLE, new_job_key


def make_key(arguments: Sequence[str], flags: Flags) -> int:
    path = Path(next(iter(arguments), "job.key"))
    key = new_job_key(path)
    print(f"{path} is the new job key (fingerprint {key.fingerprint}); only you can read the file")
    print(f"next: copy the file to every machine that takes part, and set {FILE_VARIABLE}={path} there")
    return 0
