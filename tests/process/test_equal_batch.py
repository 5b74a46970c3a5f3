"""One process and the workers that it is compared with train on equally many samples in a step."""

from __future__ import annotations

import json

import pytest

from benchmarks.workloads.jobs import JOBS, find_job
from benchmarks.workloads.rivals import WAYS
from tests.support.processes.runner import Runner

# Runs a demo with real processes, and prints the samples of the first step of each of its runs.
DEMO = """
import sys
from paceline.cli.commands.demo import run_demo
from paceline.events import Metric
from paceline.run.local_launch import launch_locally

first_steps = {}

def engine(job, program, *, watch, argv):
    def record_first_step(record):
        if isinstance(record, Metric):
            first_steps.setdefault(job.workers, record.samples)
        watch(record)
    return launch_locally(job, program, watch=record_first_step, argv=argv)

run_demo(sys.argv[1:], {"compare": True, "steps": "8", "check_first_step": "off"}, engine)
print([first_steps[1], first_steps[2]])
"""


@pytest.mark.parametrize(
    ("arguments", "global_batch"),
    [
        pytest.param("linear --method minibatch --epochs 1", 8, marks=pytest.mark.slow),
        pytest.param("linear --method batch --epochs 1", 100, marks=pytest.mark.long),
        pytest.param("digits", 100, marks=pytest.mark.long),
    ],
)
def test_demo_baseline_has_global_batch_of_workers(runner: Runner, arguments: str, global_batch: int) -> None:
    ended = runner.python("-c", DEMO, *arguments.split())
    assert ended.code == 0, ended.err
    assert json.loads(ended.out.splitlines()[-1]) == [global_batch, global_batch]


@pytest.mark.parametrize(
    ("way", "samples"), [("threads", 128), ("one", 128), ("pipeline", 128), ("1f1b", 128), ("sync", 64), ("ddp", 64)]
)
def test_benchmark_ways_have_equal_global_batch(way: str, samples: int) -> None:
    job = find_job(WAYS[way].job_at("mlp", 128).name)  # a way's processes get only the name
    (inputs,), targets = job.batches(seed=0)[0]
    assert job.samples == len(inputs) == len(targets) == samples


def test_benchmark_job_without_suffix_is_unchanged() -> None:
    assert {name: find_job(name) for name in JOBS} == JOBS
    assert (find_job("gpt@0.5").clip, find_job("gpt@0.5").samples) == (0.5, JOBS["gpt"].samples)
