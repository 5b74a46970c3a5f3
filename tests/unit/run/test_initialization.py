"""Who is told that several processes train alone."""

from __future__ import annotations

import pytest

from paceline.errors import UsageError
from paceline.run.ignored_options import refuse_options_ignored_standalone
from paceline.run.initialization import is_distributed_rank, warn_of_independent_copies

BATCH = {"SLURM_NTASKS": "4", "SLURM_PROCID": "0", "SLURM_JOB_ID": "7"}


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        ({}, ""),
        (BATCH, ""),  # a batch script that trains in one process
        (BATCH | {"SLURM_STEP_NUM_TASKS": "1"}, ""),
        (BATCH | {"SLURM_STEP_NUM_TASKS": "4"}, "srun started 4 copies of this script"),
        (BATCH | {"SLURM_STEP_NUM_TASKS": "4", "SLURM_PROCID": "3"}, ""),
        ({"OMPI_COMM_WORLD_SIZE": "2", "OMPI_COMM_WORLD_RANK": "0"}, "mpirun started 2 copies of this script"),
    ],
)
def test_first_of_independent_copies_warns(
    environment: dict[str, str], expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    warn_of_independent_copies(environment)
    stderr = capsys.readouterr().err
    assert expected in stderr
    assert bool(stderr) == bool(expected)


@pytest.mark.parametrize(
    ("environment", "is_one"),
    [
        ({}, False),
        ({"WORLD_SIZE": "1", "RANK": "0"}, False),  # some notebook services set this for every script
        ({"WORLD_SIZE": "1", "TORCHELASTIC_RUN_ID": "none"}, True),  # torchrun --nproc-per-node 1
        ({"WORLD_SIZE": "2"}, True),
    ],
)
def test_single_torchrun_process_counts_as_rank(environment: dict[str, str], is_one: bool) -> None:
    assert is_distributed_rank(environment) == is_one


def test_standalone_script_refuses_ignored_arguments_that_change_result() -> None:
    refuse_options_ignored_standalone({"pace": "async"})
    with pytest.raises(UsageError, match=r"paceline run --workers 1 --clip 1\.0 "):
        refuse_options_ignored_standalone({"pace": "async", "clip": 1.0})
