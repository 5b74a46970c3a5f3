"""What a restarted script does at its top holds and destroys nothing, and workers that come or go get their values."""

from __future__ import annotations

import signal

import pytest

from tests.support.processes.generated_scripts import names_in_warnings
from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import CommandResult, Runner

TOP = """
import os, shutil, signal, sys
import torch
from safetensors.torch import load_file, save_file
from torch.utils.data import DataLoader, TensorDataset
import paceline

run = paceline.init()
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
model, optimizer, loader = run.wrap(model, optimizer, DataLoader(TensorDataset(torch.ones(24, 1)), batch_size=2))

def train(x):
    optimizer.zero_grad()
    model(x).mean().backward()
    optimizer.step()

def die_once(rank=0):
    if run.rank == rank and not os.path.exists("died"):
        os.close(os.open("died", os.O_CREAT))
        os.kill(os.getpid(), signal.SIGKILL)
"""
SAVING = """
saves = run.is_main
if saves:
    shutil.rmtree("out", ignore_errors=True)
    os.makedirs("out")
    torch.save(-1, "out/first.pt")
    with open("out/log.csv", "w") as file:
        print("epoch,batches", file=file)
for epoch in range(4):
    batches = 0
    for (x,) in loader:
        train(x)
        batches += 1
        if (epoch, batches, "within") == (2, 3, sys.argv[1]):
            die_once()
    if saves:
        with open("out/log.csv", "a") as file:
            print(f"{epoch},{batches}", file=file)
        save_file({"batches": torch.tensor(batches)}, f"out/{epoch}.safetensors")
        if epoch == 0:
            torch.save(batches, "out/first.pt")
    if (epoch, "between") == (2, sys.argv[1]):
        die_once()
print("saved", torch.load("out/first.pt"), [int(load_file(f"out/{e}.safetensors")["batches"]) for e in range(4)])
"""
COUNTING = """
SMOOTHING = 0.5
step, scale, history = 0, 1.0, []
for epoch in range(4):
    seen = 0
    for (x,) in loader:
        train(x)
        step, scale, seen = step + 1, scale / 2, seen + len(x)
    history.append(run.sum(seen))
print("counted", step, scale, history, SMOOTHING)
"""


def warning_text(ended: CommandResult) -> str:
    return "\n".join(event["text"] for event in ended.events if event.get("kind") == "alarm")


@pytest.mark.slow
def test_replacement_keeps_run_files_and_continues_saving(runner: Runner) -> None:
    ended = runner.run(TOP + SAVING, "--workers", "1", args=["within"])
    assert (ended.code, (runner.cwd / "died").exists()) == (0, True), ended.err
    assert (runner.cwd / "out/log.csv").read_text().split() == ["epoch,batches", *(f"{e},12" for e in range(4))]
    assert ended.log(0).splitlines()[-1] == "saved 12 [12, 12, 12, 12]"
    assert not names_in_warnings(warning_text(ended))
    assert not (ended.directory / "variables").exists()


@pytest.mark.long
def test_log_with_repeated_last_line_is_reported(runner: Runner) -> None:
    ended = runner.run(TOP + SAVING, "--workers", "1", args=["between"])
    assert ended.code == 0, ended.err
    assert "log.csv" in names_in_warnings(warning_text(ended))


@pytest.mark.long
@pytest.mark.parametrize("megabytes", ["0", "64"])
def test_log_opened_before_init_has_each_epoch_once(megabytes: str, runner: Runner) -> None:
    script = """
for epoch in range(4):
    for (x,) in loader:
        train(x)
        if run.step == 27:
            die_once()
    print(epoch, file=log)
log.close()
"""
    # A log that was emptied before ``paceline.init`` gets an old time, as after a slow import.
    first_lines = "import os\nlog = open('log.txt', 'w')\nos.utime(log.fileno(), (1, 1))\nprint('epoch', file=log)"
    ended = runner.run(first_lines + TOP + script, "--workers", "1", "--save-variables", megabytes)
    assert (ended.code, (runner.cwd / "died").exists()) == (0, True), ended.err
    assert (runner.cwd / "log.txt").read_text().split() == ["epoch", "0", "1", "2", "3"]
    assert not names_in_warnings(warning_text(ended))


@pytest.mark.long
@pytest.mark.parametrize("megabytes", ["0", "64"])
def test_files_in_new_output_directory_are_reported(megabytes: str, runner: Runner) -> None:
    script = """
out = "second" if os.path.exists("died") else "first"
os.mkdir(out)
for epoch in range(4):
    for (x,) in loader:
        train(x)
        if run.step == 27:
            die_once()
    if epoch == 0:
        torch.save(model.state_dict(), f"{out}/best")
"""
    ended = runner.run(TOP + script, "--workers", "1", "--save-variables", megabytes)
    assert (ended.code, names_in_warnings(warning_text(ended))) == (0, {"second", "best"}), ended.err


def run_until_stopped(runner: Runner, steps: int, *options: str) -> CommandResult:
    ended = runner.run(TOP + COUNTING, "--checkpoint-every", str(steps), "--steps", str(steps), *options)
    assert ended.code == 0, ended.err
    return ended


@pytest.mark.long
def test_new_worker_copies_counters_but_not_epoch_sums(runner: Runner) -> None:
    ended = resume_run(runner, run_until_stopped(runner, 16, "--workers", "1"), "--workers", "2", "--steps", "99")
    assert ended.code == 0, ended.err
    assert [ended.log(rank).splitlines()[-1] for rank in (0, 1)] == [f"counted 32 {2.0**-32} [24, 24, 24, 24] 0.5"] * 2
    assert "worker 1 is new, and has copied" in str(ended.events)


@pytest.mark.long
def test_sums_of_exited_workers_are_reported(runner: Runner) -> None:
    ended = resume_run(runner, run_until_stopped(runner, 8), "--workers", "1", "--steps", "99")
    assert (ended.code, names_in_warnings(warning_text(ended))) == (0, {"seen"}), ended.err


@pytest.mark.long
def test_edited_values_apply_and_others_are_restored(runner: Runner) -> None:
    first = run_until_stopped(runner, 16, "--workers", "1")
    runner.write("train.py", TOP + COUNTING.replace("= 0.5", "= 0.9").replace("0, 1.0, []", "0, 2.0**34, []"))
    ended = resume_run(runner, first, "--steps", "99")
    assert (ended.code, names_in_warnings(warning_text(ended))) == (0, {"scale"}), ended.err
    assert ended.log(0).splitlines()[-1] == "counted 48 4.0 [24, 24, 24, 24] 0.9"  # halved in the last 32 steps


@pytest.mark.long
def test_worker_0_successor_gets_worker_0_only_variables(runner: Runner) -> None:
    script = """
history = []
for epoch in range(4):
    for (x,) in loader:
        train(x)
        if epoch == 2:
            die_once()
    if run.is_main:
        history.append(epoch)
print(history)
"""
    ended = runner.run(TOP + script, "--restarts", "0", "--min-workers", "1")
    assert (ended.code, ended.log(1).splitlines()[-1]) == (0, "[0, 1, 2, 3]"), ended.err


@pytest.mark.long
def test_step_loop_ends_at_requested_count(runner: Runner) -> None:
    script = """
batches = iter(loader)
for step in range(40):
    try:
        (x,) = next(batches)
    except StopIteration:
        batches = iter(loader)
        (x,) = next(batches)
    train(x)
    if step == 29:
        die_once()
"""
    ended = runner.run(TOP + script, "--workers", "1")
    assert (ended.code, ended.summary["steps"], (runner.cwd / "died").exists()) == (0, 40, True), ended.err


@pytest.mark.long
@pytest.mark.parametrize("batches", ["enumerate(loader)", "enumerate(itertools.islice(loader, 6))"])
def test_ctrl_c_at_end_of_shortened_epoch_changes_nothing(batches: str, runner: Runner) -> None:
    script = f"""
import itertools
history = []
for epoch in range(4):
    total = 0
    for i, (x,) in {batches}:
        if (epoch, i) == (1, 5) and not os.path.exists("stopped"):
            os.close(os.open("stopped", os.O_CREAT))
            print("stop me", flush=True)
            while not paceline.core.process.process_context.current_context.run_state.is_interrupted:
                os.sched_yield()
        train(x)
        total += i
        if i == 5:
            break
    history.append(total)
print(history)
"""
    running = runner.start_run(TOP + script, "--workers", "1")
    running.wait_for_output("stop me")
    running.signal(signal.SIGINT)
    ended = resume_run(runner, running.end())
    assert (ended.code, ended.summary["steps"], warning_text(ended).count("warning")) == (0, 24, 0), ended.err
    assert ended.log(0).splitlines()[-1] == "[15, 15, 15, 15]"


@pytest.mark.long
def test_checkpoint_in_evaluation_step_includes_result(runner: Runner) -> None:
    script = """
tests, step, scores = run.wrap(DataLoader(TensorDataset(torch.ones(8, 1)), batch_size=2)), 0, []
for epoch in range(2):
    for (x,) in loader:
        train(x)
        if (step := step + 1) % 5 == 0:
            with torch.no_grad():
                scores.append((step, sum(len(x) for (x,) in tests)))
print(scores)
"""
    first = runner.run(TOP + script, "--workers", "1", "--checkpoint-every", "15", "--steps", "17")
    ended = resume_run(runner, first, "--steps", "99")
    assert (ended.code, names_in_warnings(warning_text(ended))) == (0, set()), ended.err
    assert ended.log(0).splitlines()[-1] == "[(5, 8), (10, 8), (15, 8), (20, 8)]"


@pytest.mark.long
def test_prefetching_script_does_not_train_on_dummy_batch(runner: Runner) -> None:
    script = """
def prefetched(loader):
    batches = iter(loader)
    held = next(batches)
    for batch in batches:
        yield held
        held = batch
    yield held

seen = 0
for epoch in range(3):
    for (x,) in prefetched(loader):
        train(x)
        seen += len(x)
print(seen)
"""
    first = runner.run(TOP + script, "--workers", "1", "--checkpoint-every", "16", "--steps", "16")
    ended = resume_run(runner, first, "--steps", "99")
    assert (ended.code, ended.summary["steps"], "seen" in names_in_warnings(warning_text(ended))) == (0, 36, True), (
        ended.err
    )


# Worker 0 dies at its first batch. Its replacement waits until worker 1 has taken all batches of that epoch.
READS_LEFTOVER_GRADIENT = """
import os
import signal
import time

import torch
from torch.utils.data import DataLoader

import paceline

weight = torch.nn.Parameter(torch.zeros(()))
optimizer = torch.optim.SGD([weight], lr=1)
run = paceline.init()
while run.rank == 0 and os.path.islink("died") and not os.path.islink("drained"):
    time.sleep(0.01)
optimizer, loader = run.wrap(optimizer, DataLoader(torch.ones(8)))
for index, x in enumerate(loader):
    (weight * x).sum().backward()
    if run.rank == 0 and not os.path.islink("died"):
        os.symlink("nothing", "died")
        os.kill(os.getpid(), signal.SIGKILL)
    if index % 2:
        optimizer.step()
        optimizer.zero_grad()
    if index == 7:
        os.symlink("nothing", "drained")
before = weight.item()
if index % 2 == 0:
    print("leftover", weight.grad.item())
    optimizer.step()
run.barrier()
assert weight.item() == before < 0
"""


@pytest.mark.slow
def test_accumulated_gradient_of_dummy_batch_reads_as_zero_after_loop(runner: Runner) -> None:
    ended = runner.run(READS_LEFTOVER_GRADIENT, "--pace", "async", "--assign", "lease")
    assert ended.code == 0, ended.err
    assert "leftover 0.0" in ended.log(0)
