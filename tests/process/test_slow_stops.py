"""A stop waits for a script that is still computing, and its checkpoint resumes even if a worker had already ended."""

from __future__ import annotations

import re
import signal

import pytest

from tests.support.processes.runner import Runner

pytestmark = pytest.mark.timeout(300)

SETUPS = {
    "wrap": """
import paceline
run = paceline.init()
rank = run.rank
optimizer = torch.optim.Adam(layer.parameters(), 0.01)
model, optimizer, loader = run.wrap(layer, optimizer, DataLoader(data, 2))
""",
    "ddp": """
torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
loader = DataLoader(data, 2, sampler=torch.utils.data.DistributedSampler(data))
""",
}
FINAL_EVALUATION = """
import os, subprocess, torch
from torch.utils.data import DataLoader
torch.manual_seed(0)
data, layer = torch.randn(16, 2), torch.nn.Linear(2, 1)
{setup}
losses = []
for epoch in range(3):
    for batch in loader:
        optimizer.zero_grad()
        loss = model(batch).square().mean()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
        {leave}
if rank == 0:
    print("evaluating", flush=True)
    while subprocess.call(["test", "-e", "evaluated"]):
        pass
    print("RESULT", layer.weight.tolist(), len(losses))
    torch.save(layer.state_dict(), "final.pt")
"""
BREAK = "if len(losses) == 6: break\n    if len(losses) == 6: break"


@pytest.mark.parametrize(
    ("pace", "leave"),
    [
        pytest.param("sync", "", marks=pytest.mark.long, id="sync"),
        pytest.param("sync", BREAK, marks=pytest.mark.slow, id="break"),
        pytest.param("local:3", "", marks=pytest.mark.long, id="local"),
    ],
)
@pytest.mark.parametrize("kind", SETUPS)
def test_stop_in_final_evaluation_resumes_after_peer_ended(kind: str, pace: str, leave: str, runner: Runner) -> None:
    script = FINAL_EVALUATION.format(setup=SETUPS[kind], leave=leave)
    running = runner.start_run(script, "--workers", "2", "--pace", pace)
    running.wait_for_output("evaluating")
    (directory,) = (runner.cwd / "runs").iterdir()
    with runner.follow(directory / "events.jsonl") as events:
        events.wait_for_output("worker 1 has finished")
    running.signal(signal.SIGINT)
    running.wait_for_output("waiting for worker 0 to finish computing")
    (runner.cwd / "evaluated").touch()
    stopped = running.end()
    assert stopped.summary["status"] == "interrupted"
    steps = stopped.summary["steps"]
    (runner.cwd / "final.pt").unlink()

    resumed = runner.paceline("resume", "--json")
    assert (resumed.code, resumed.summary["status"], resumed.summary["steps"]) == (0, "done", steps), resumed.err
    (result,) = re.findall("RESULT.*", stopped.out)
    assert result in resumed.out
    assert (runner.cwd / "final.pt").exists()
    is_replayed = (kind, pace) == ("ddp", "sync")
    for ended in (stopped, resumed):
        assert (f"the checkpoint of step {steps} lacks the state of worker 1\n" in ended.err) != is_replayed


LOSING_WORKER_1 = """
import os, signal, torch, paceline
model = torch.nn.Linear(2, 1)
run = paceline.init()
model, optimizer = run.wrap(model, torch.optim.SGD(model.parameters(), 0.01))
for step in range(10**9):
    if step == 6 and run.rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    while step == 6 and not os.path.exists("computed"):
        pass
    optimizer.zero_grad()
    model(torch.ones(2)).sum().backward()
    optimizer.step()
"""


@pytest.mark.long
def test_emergency_checkpoint_waits_for_slow_step_and_keeps_whole_one(runner: Runner) -> None:
    options = "--workers", "2", "--restarts", "0", "--checkpoint-every", "5", "--keep-checkpoints", "1"
    running = runner.start_run(LOSING_WORKER_1, *options)
    running.wait_for_output("waiting for worker 0 to finish computing")
    (runner.cwd / "computed").touch()
    ended = running.end()
    assert "the checkpoint of step 7 lacks the state of worker 1\n" in ended.err
    assert sorted(path.name for path in ended.directory.glob("checkpoints/*")) == ["step-00000005", "step-00000007"]
