"""Hosts that train in the star for long, while worker 0 restarts, keep the right weights and all-reduce again."""

from __future__ import annotations

import json
from collections import defaultdict
from itertools import groupby
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from paceline.hosts.allreduce.compressed_updates import MAX_PERIODS
from paceline.protocol.hosts.regrouping_rules import MAX_RELAYED_STEPS
from tests.support.thresholds.runs import TIMEOUT_S, format_hosts, start_hosts

pytestmark = [pytest.mark.long, pytest.mark.timeout(TIMEOUT_S)]

NUMEL, PERIOD, KILL_STEP = 40_000, 2, 12
# The loss is linear, so local steps with SGD give the weights of synchronous ones. Worker 0's replacement waits until
# the others have taken a number of steps. The run ends a few steps after it has joined the all-reduce.
SCRIPT = f"""
import json, os, sys, time
import torch, paceline
from safetensors.torch import save_file

board, optimizer_name, star_steps = sys.argv[1].removeprefix("at:"), sys.argv[2], int(sys.argv[3])
is_replacement = os.uname().nodename.endswith("0") and os.path.islink(f"{{board}}/killed")
while is_replacement and not os.path.islink(f"{{board}}/released"):
    time.sleep(0.05)
run = paceline.init()
model = torch.nn.ParameterList([torch.zeros({NUMEL})])
optimizer = getattr(torch.optim, optimizer_name)(model.parameters(), lr=0.01)
model, optimizer, loader = run.wrap(model, optimizer, torch.utils.data.DataLoader(torch.arange(30_000)))
for number in loader:
    if (run.rank, run.step) == (0, {KILL_STEP}) and not is_replacement:
        os.symlink(".", f"{{board}}/killed")
        os.kill(os.getpid(), 9)
    if (run.rank, run.step) == (1, {KILL_STEP} + star_steps):
        os.symlink(".", f"{{board}}/released")
    time.sleep(0.2 * os.path.islink(f"{{board}}/released"))  # stands for the computing of a larger model
    optimizer.zero_grad()
    (model[0] @ (number * torch.arange({NUMEL}).double()).sin().float()).backward()
    optimizer.step()
    is_in_allreduce = run.worker.runtime.dist_optimizers[0].sender.is_in_allreduce
    log = os.open(f"{{board}}/steps.jsonl", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(log, f"{{json.dumps([number.item(), run.step, run.rank, is_in_allreduce])}}\\n".encode())
    os.close(log)
    if is_replacement and is_in_allreduce and run.step > {KILL_STEP} and not os.path.islink(f"{{board}}/last"):
        os.symlink(str(run.step // {PERIOD} * {PERIOD} + {4 * PERIOD}), f"{{board}}/last")
    if os.path.islink(f"{{board}}/last") and run.step >= int(os.readlink(f"{{board}}/last")):
        break
save_file({{"weights": model[0].detach().clone()}}, f"{{board}}/result-{{run.rank}}.safetensors")
"""
# The options, the optimizer, the steps in the star that cross the limit, and the error that the codec may cause.
CASES = {
    "sync": ((), "Adam", MAX_RELAYED_STEPS + 8, 1e-5),
    "int8": (("--pace", f"local:{PERIOD}", "--codec", "int8"), "SGD", (MAX_PERIODS + 4) * PERIOD, 0.02),
}


@pytest.mark.parametrize("name", CASES)
def test_long_star_matches_one_process(name: str, tmp_path: Path) -> None:
    options, optimizer_name, star_steps, tolerance = CASES[name]
    with start_hosts(3, tmp_path) as machines:
        machines.write("train.py", SCRIPT)
        shared = machines.shared_directory
        script = "train.py", f"at:{shared}", optimizer_name, str(star_steps)
        ended = machines.paceline(0, "run", "--hosts", format_hosts(machines), *options, *script).end()
    assert ended.code == 0, ended.out + ended.err

    first_records = {}  # without the batches that the replacement has replayed
    for number, *record in map(json.loads, (shared / "steps.jsonl").read_text().splitlines()):
        first_records.setdefault(number, record)
    routes = groupby(is_in_allreduce for _, rank, is_in_allreduce in first_records.values() if rank == 1)
    *_, (_, num_star_steps), (is_in_allreduce, _) = ((key, len([*steps])) for key, steps in routes)
    assert (num_star_steps >= star_steps - 2, is_in_allreduce) == (True, True)

    numbers_by_step = defaultdict(list)
    for number, (step, *_) in first_records.items():
        numbers_by_step[step].append(number)
    expected = torch.zeros(NUMEL, requires_grad=True)
    optimizer = getattr(torch.optim, optimizer_name)([expected], lr=0.01)
    for _, numbers in sorted(numbers_by_step.items()):
        expected.grad = (torch.tensor(numbers)[:, None] * torch.arange(NUMEL).double()).sin().float().mean(0)
        optimizer.step()
    first, *others = (load_file(shared / f"result-{rank}.safetensors")["weights"] for rank in range(3))
    assert all(torch.equal(first, other) for other in others)
    assert (first - expected).norm() < tolerance * expected.norm()
