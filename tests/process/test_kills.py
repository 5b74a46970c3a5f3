"""Several workers of a job are killed at random moments: training goes on, and each sample counts once an epoch."""

from __future__ import annotations

import json

import pytest

from tests.support.processes import kills
from tests.support.processes.runner import Runner, await_death, open_pids

SAMPLES, EPOCHS, KILLS = 1200, 3, 6


SECOND_WORKER_DIES = """
import os, signal

import paceline, torch

weight = torch.nn.Parameter(torch.zeros(()))
run = paceline.init()
optimizer, loader = run.wrap(torch.optim.SGD([weight], 0.1), torch.utils.data.DataLoader(range(20)))
for batch in loader:
    (weight * batch).mean().backward()
    optimizer.step()
    if run.rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.long
@pytest.mark.linux_only
def test_crash_with_served_data_ends_the_run_whatever_min_workers_is(runner: Runner) -> None:
    ended = runner.run(SECOND_WORKER_DIES, "--workers", "2", "--data", "served", "--min-workers", "1")
    assert ended.code != 0
    assert "was killed by SIGKILL" in ended.err


@pytest.mark.parametrize(
    "options",
    [
        "--pace sync",
        pytest.param("--pace sync --assign lease", marks=pytest.mark.long),
        pytest.param("--pace sync --servers 1", marks=pytest.mark.long),
        pytest.param("--pace quorum:2", marks=pytest.mark.long),
        pytest.param("--pace bounded:1", marks=pytest.mark.long),
        pytest.param("--pace async", marks=pytest.mark.long),
        pytest.param("--pace local:4", marks=pytest.mark.long),
        pytest.param("--pace overlap:5", marks=pytest.mark.long),
        pytest.param("--pace async:4", marks=pytest.mark.long),
        pytest.param("--pace async --assign hash", marks=pytest.mark.long),
        pytest.param("--pace async --servers 2", marks=pytest.mark.long),  # test_scale_servers.py kills servers too
    ],
)
def test_random_kills_count_each_sample_once_per_epoch(options: str, runner: Runner) -> None:
    given = ["--workers", "3", *options.split()]
    ended = kills.run(runner, *given, samples=SAMPLES, epochs=EPOCHS, kills=KILLS, chance=0.03, seed=1)
    assert ended.code == 0, ended.err
    assert kills.read_counts(ended, options.split()[1]) == [EPOCHS] * SAMPLES
    pace = options.split()[1].partition(":")[0]
    if pace not in ("sync", "local", "overlap"):  # these do not report a step whose workers were all killed at once
        assert ended.json_output["samples"] == SAMPLES * EPOCHS
    died = [event for event in ended.events if event.get("kind") == "died"]
    assert died
    assert all(event["text"].endswith("was killed by SIGKILL; another takes its place") for event in died)
    await_death(open_pids(process["pid"] for process in ended.info["processes"]))


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", ["--pace sync", pytest.param("--pace async --assign round_robin", marks=pytest.mark.long)]
)
def test_exception_in_loop_does_not_end_epoch(options: str, runner: Runner) -> None:
    """A worker that has got on for a while raises once: its successor goes on in that pass."""
    raises = """
        if run.rank and epoch == 1 and steps and not (run.directory / "kill-0").exists():
            while time.monotonic() < begun_s + 0.01:  # so that the time is over before the pass is
                pass
            if time.monotonic() > raise_at_s and take_one():
                raise ValueError("once")
        begun_s = time.monotonic()
"""
    script = kills.SCRIPT.replace("        draw_lots()\n", raises.lstrip("\n"))
    script = script.replace("for epoch in", "begun_s = time.monotonic()\nraise_at_s = begun_s + 0.8\nfor epoch in")
    script = script.replace("import threading\n", "import threading\nimport time\n")
    runner.write("counting.py", kills.COUNTING_MODULE)
    arguments = [str(SAMPLES), str(EPOCHS), "1", "0", "1"]
    ended = runner.run(script, "--workers", "2", *options.split(), args=arguments)
    assert ended.code == 0, ended.err
    assert any(event.get("kind") == "raised" for event in ended.events)
    assert json.loads((ended.directory / "counts.json").read_text()) == [EPOCHS] * SAMPLES


# In the middle of each epoch worker 1 or 2 kills itself. After each, worker 0 prints the threads and descriptors
# of itself and of the launcher.
COUNTS_RESOURCES = """
import json, os, signal

from counting import job, mark

import paceline

run = paceline.init()
counts, optimizer, loader = job(96)
optimizer, loader = run.wrap(optimizer, loader)
for epoch in range(14):
    for step, (numbers,) in enumerate(loader):
        mark(counts, numbers)
        if step == 1 and run.rank == 1 + epoch % 2 and not os.path.exists(f"died-{epoch}"):
            open(f"died-{epoch}", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.step()
    if run.rank == 0:
        processes = json.loads((run.directory / "run.json").read_text())["processes"]
        launcher = next(one["pid"] for one in processes if one["role"] == "front")
        held = [len(os.listdir(f"/proc/{pid}/{what}")) for pid in (os.getpid(), launcher) for what in ("task", "fd")]
        print("holds", json.dumps(held))
"""


@pytest.mark.slow
@pytest.mark.parametrize("groups", ["gloo", "off"])
@pytest.mark.linux_only
def test_deaths_leak_no_threads_or_descriptors_in_survivors(groups: str, runner: Runner) -> None:
    """Each death makes the survivors form new process groups, which have three threads each."""
    runner.write("counting.py", kills.COUNTING_MODULE)
    ended = runner.start_run(COUNTS_RESOURCES, "--workers", "3", "--restarts", "100", PACELINE_GROUPS=groups).end()
    assert ended.code == 0, ended.err
    assert sum(event.get("kind") == "died" for event in ended.events) >= 10
    held = [json.loads(line.removeprefix("holds")) for line in ended.log(0).splitlines() if line.startswith("holds")]
    for counts in zip(*held, strict=True):
        assert min(counts[-3:]) <= max(counts[:3]), held
