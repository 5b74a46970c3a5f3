"""Trains a script with one worker on each of several virtual hosts, started as torchrun starts them."""

from __future__ import annotations

import itertools
import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.harness.teams import ROOT
from paceline.network.job_key import KEY_FILE_ENV_VAR, create_job_key_file
from tests.support.hosts.namespaces import Host

_ports = itertools.count(29700)


def train_on_hosts(
    hosts: Sequence[Host], directory: Path, script: Sequence[str], options: Mapping[str, object]
) -> tuple[dict[str, Any], str]:
    """Returns the run's summary and its output. ``options``: paceline's, such as ``{"pace": "async"}``."""
    if not (key_file := directory / "job.key").exists():
        create_job_key_file(key_file)
    variables = {f"PACELINE_{name.upper()}": value for name, value in {**options, "json": 1}.items()}
    variables |= {"WORLD_SIZE": len(hosts), "LOCAL_WORLD_SIZE": 1, "OMP_NUM_THREADS": 1, "PYTHONPATH": ROOT}
    variables |= {"MASTER_ADDR": hosts[0].address, "MASTER_PORT": next(_ports), KEY_FILE_ENV_VAR: key_file}
    processes = [
        subprocess.Popen(
            [*host.exec_prefix, sys.executable, *script],
            cwd=directory,
            env=os.environ | {name: str(value) for name, value in (variables | {"RANK": rank}).items()},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for rank, host in enumerate(hosts)
    ]
    (output, errors), *_ = [process.communicate() for process in processes]
    if any(process.returncode for process in processes):
        raise SystemExit(f"error: a run with {dict(options)} has failed:\n{errors}")
    return json.loads(output.strip().splitlines()[-1]), output + errors
