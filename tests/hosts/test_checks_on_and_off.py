"""A run computes the same bits with and without the checks that fork a worker, on every route of the gradients."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from tests.support.hosts.machines import Machines, start_machines
from tests.support.hosts.namespaces import unavailable_reason
from tests.support.hosts.ssh_server import SERVER

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]

# From 128 KiB on, a model sends gradients during backward.
SCRIPT = """
import hashlib, json, os, sys
import torch, paceline
from torch import nn
from paceline.extensions.first_step import input_reporter

kind, check, board = sys.argv[1:]
epoch, fork_epochs = 0, set()
if check == "off":
    input_reporter._MAX_LOADERS = 0  # the comparison of data sets has no option
run = paceline.init()
torch.manual_seed(0)
width = 2100 if kind == "large" else 256
first = paceline.Embedding(width, admit=2) if kind == "rows" else nn.Embedding(500, width, sparse=kind == "sparse")
model = nn.Sequential(first, nn.Linear(width, width), nn.ReLU(), nn.Dropout(0.1), nn.Linear(width, 1))
model.to(torch.bfloat16 if kind == "bfloat16" else torch.float32)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001, momentum=0 if kind in ("sparse", "rows") else 0.9)
loader = torch.utils.data.DataLoader(torch.randint(500, (120,)), batch_size=4 if kind != "large" else 30, shuffle=True)
os.register_at_fork(after_in_parent=lambda: fork_epochs.add(epoch))
model, optimizer, loader = run.wrap(model, optimizer, loader)
for epoch in range(1, 8):
    for numbers in loader:
        optimizer.zero_grad()
        (model(numbers)[:, 0] - numbers.sin()).square().mean().backward()
        if kind == "clipped":
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
run.barrier()
with torch.no_grad():
    values = [first.eval()(torch.arange(500)), *model[1:].parameters()]
    weights = torch.cat([value.flatten().float() for value in values])
result = {"weights": hashlib.sha256(weights.numpy()).hexdigest(), "fork_epochs": sorted(fork_epochs)}
assert weights.isfinite().all()
json.dump(result, open(f"{board.removeprefix('at:')}/{check}-{run.rank}.json", "w"))
"""

# The epochs before which worker 0 forks; 0 is run.wrap. A worker with a proxy compares only the data sets.
DATA_CHECK = {0}
GRADIENT_CHECKS = {1, 3, 6}
# The number of workers on each host, the kind of model, the run's options, and the checks that must have run.
ROUTES = {
    "reducers": ((1, 1), "dense", "", DATA_CHECK),
    "reducers_with_clipping": ((1, 1), "clipped", "", DATA_CHECK),
    "reducers_with_two_workers": ((2, 2), "dense", "", DATA_CHECK),
    "reducers_with_large_model": ((1, 1), "large", "", DATA_CHECK),
    "reducers_with_16_bits": ((1, 1, 1), "bfloat16", "", DATA_CHECK),
    "reducers_with_codec": ((1, 1), "dense", "--codec int8", DATA_CHECK),
    "reducers_with_sparse_rows": ((1, 1, 1), "sparse", "", DATA_CHECK),
    "schedule": ((1, 1, 1, 1, 1), "dense", "", DATA_CHECK),
    "star_of_batches": ((1, 1), "dense", "--batches-per-step 2", DATA_CHECK | GRADIENT_CHECKS),
    "star_with_server": ((1, 1), "dense", "--servers 1", DATA_CHECK | GRADIENT_CHECKS),
    "local_steps": ((1, 1), "dense", "--pace local:5", DATA_CHECK),
    "overlapped_local_steps": ((1, 1), "dense", "--pace overlap:5", DATA_CHECK),
    "embedding_servers": ((1, 1), "rows", "", DATA_CHECK | GRADIENT_CHECKS),
    "shared_memory": ((2,), "dense", "", GRADIENT_CHECKS),
    "shared_memory_with_large_model": ((2,), "large", "", GRADIENT_CHECKS),
    "shared_memory_with_sparse_rows": ((2,), "sparse", "", GRADIENT_CHECKS),
    "shared_memory_with_server": ((2,), "dense", "--servers 1", GRADIENT_CHECKS),
    "process_groups": ((2,), "dense", "", GRADIENT_CHECKS),
}


@pytest.mark.parametrize("route", [pytest.param(r, marks=[pytest.mark.slow] * (r == "reducers")) for r in ROUTES])
def test_checks_leave_weights_bitwise_identical(route: str, tmp_path: Path, monkeypatch) -> None:
    if why := unavailable_reason():
        pytest.skip(why)
    workers_by_host, kind, options, fork_epochs = ROUTES[route]
    server_forks = DATA_CHECK if kind == "rows" else set()  # run.wrap also forks to start embedding servers
    if route == "process_groups":
        monkeypatch.setenv("PACELINE_GROUPS", "gloo")
    with start_machines(len(workers_by_host), tmp_path, variables="PACELINE_GROUPS") as machines:
        machines.write("train.py", SCRIPT)
        names = ["localhost", *(host.address for host in machines.hosts[1:])]
        hosts = ",".join(f"{name}:{count}" for name, count in zip(names, workers_by_host, strict=True))
        where = ("--hosts", hosts) if len(names) > 1 else ("--workers", str(workers_by_host[0]))
        checked, unchecked = (train(machines, *where, *options.split(), kind=kind, check=c) for c in ("warn", "off"))

    assert len(checked) == len(unchecked) == sum(workers_by_host)
    assert len({result["weights"] for result in checked + unchecked}) == 1
    assert set(checked[0]["fork_epochs"]) - set(unchecked[0]["fork_epochs"]) >= fork_epochs - server_forks


def train(machines: Machines, *options: str, kind: str, check: str) -> list[dict]:
    """Returns each worker's result, by rank."""
    arguments = ("train.py", kind, check, f"at:{machines.shared_directory}")
    options += ("--check-first-step", check, "--run-dir", f"runs/{check}")
    ended = machines.paceline(0, "run", *options, *arguments).end()
    assert ended.code == 0, ended.err
    events = (machines.disks[0] / "runs" / check).glob("*/events.jsonl")
    text = "".join(path.read_text() for path in events)
    assert "not compared" not in text.replace("not compared: worker 0 trains over the network", "")
    return [json.loads(path.read_text()) for path in sorted(machines.shared_directory.glob(f"{check}-*.json"))]
