"""Suggests the option that an unknown config key or Python argument stands for."""

from __future__ import annotations

import difflib
import re
from collections.abc import Collection

LAUNCHER_FLAG_ALIASES = {  # option of torchrun, accelerate or mpirun -> paceline's option
    "-n": "--workers",
    "-np": "--workers",
    "--nproc-per-node": "--workers",
    "--nproc": "--workers",
    "--num-processes": "--workers",
    "--num-cpu-threads-per-process": "--threads",
    "--max-restarts": "--restarts",
    "--log-dir": "--run-dir",  # logs are in each run's directory
}
_MIN_SIMILARITY = 0.75  # difflib's default of 0.6 takes "auto" for "audit", and "model" for "codec"


def suggest_option_name(typed: str, names: Collection[str]) -> str:
    """Returns one of ``names``, or "" if none is likely to be meant."""
    name = flag_to_key(typed)
    aliases = {flag_to_key(alias): flag_to_key(flag) for alias, flag in LAUNCHER_FLAG_ALIASES.items()}
    # By spelling alone, num_workers would be min_workers.
    candidates = [name, aliases.get(name, name), re.sub(r"^(n|num|max)_", "", name)]
    candidates += difflib.get_close_matches(name, names, n=1, cutoff=_MIN_SIMILARITY)
    return next((candidate for candidate in candidates if candidate in names), "")


def flag_to_key(flag: str) -> str:
    """Returns ``run_dir`` for ``--run-dir`` and for ``PACELINE_RUN_DIR``."""
    return flag.lower().lstrip("-").replace("-", "_").removeprefix("paceline_")
