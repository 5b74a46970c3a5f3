"""The patches fit the installed PyTorch, or the run says that they do not. ``make newest`` runs this too."""

from __future__ import annotations

import json

import pytest
import torch

from paceline.system.operating_system import PORTABLE_ENV_VAR
from tests.support.changed_torch import DELETE_PRIVATE_NAME, change_torch
from tests.support.processes.runner import Runner

# Dumps the current signature of each torch function in the patch list to a JSON file.
LIST_PARAMETERS = """
import inspect, json, os, sys, types
from pkgutil import resolve_name
from paceline.core.patches import patch_list
from paceline.core.patches.patch import Patch, undecorated

parameters = {}
for target in (target for patch in Patch.all for target in patch.targets if target.startswith("torch")):
    try:
        function = resolve_name(target)
    except (AttributeError, ImportError):
        continue
    if isinstance(function, types.FunctionType):
        function = undecorated(function) if target in patch_list.CLIPPING.targets else function
        found = inspect.signature(function, follow_wrapped=False).parameters.values()
        parameters[target] = [(each.name, each.kind.name) for each in found]
with open(sys.argv[1], "w") as file:
    json.dump(parameters, file)
"""
SETUP = """
import torch
torch.manual_seed(0)
model = torch.nn.Linear(128, 128).double()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
"""
WRAPPED = f"{SETUP}import paceline\nmodel, optimizer = paceline.init().wrap(model, optimizer)\n"
DDP = f"""{SETUP}
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(model)
inputs = torch.randn(2, 4, 128).double()[torch.distributed.get_rank()]
"""
TRAINING = """
import os
{before}
total_norm = 0
for step in range(4):
    optimizer.zero_grad()
    model(inputs).square().mean().backward()
    gradients = [parameter.grad for parameter in model.parameters()]
    {read}
    total_norm += norm
    if step == 2 and os.environ.get("KILL") == os.environ["RANK"] and not os.path.lexists("killed"):
        os.symlink(".", "killed")
        os.kill(os.getpid(), 9)
    optimizer.step()
with open(f"norm-{{torch.distributed.get_rank()}}", "w") as file:
    file.write(f"{{total_norm.item():.9f}} {{norm.dtype}}")
torch.distributed.barrier()
os._exit(0)
"""
FEATURES = {
    "compiled_read": (
        'total = torch.compile(lambda xs: sum((x * x).sum() for x in xs).sqrt(), fullgraph=True, backend="aot_eager")',
        "norm = total(gradients)",
    ),
    "manual_finalization": (
        "model.require_manual_backward_finalization = True",
        "model.finalize_backward(); norm = torch.nn.utils.get_total_norm(gradients, dtype=torch.float64)",
    ),
}


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("setup", [DDP, WRAPPED], ids=["unchanged", "wrapped"])
def test_patches_accept_all_parameters_of_their_originals(setup: str, runner: Runner) -> None:
    runner.write("list_parameters.py", LIST_PARAMETERS)
    assert runner.python("list_parameters.py", "original.json").code == 0
    ended = runner.run(f"{setup}exec(open('list_parameters.py').read())", "--workers", "1", args=["patched.json"])
    assert ended.code == 0, ended.err
    original, patched = (json.loads((runner.cwd / f"{name}.json").read_text()) for name in ("original", "patched"))
    assert sum(original[target] != patched.get(target) for target in original) > 3
    missing = {
        target: names
        for target in original.keys() & patched.keys()
        if "VAR_KEYWORD" not in dict(patched[target]).values()
        and (names := {name for name, kind in original[target][1:] if "VAR" not in kind} - {*dict(patched[target])})
    }
    assert missing == {}


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("feature", FEATURES)
def test_feature_gives_result_of_torchrun_despite_kill(feature: str, runner: Runner) -> None:
    if feature == "manual_finalization" and not hasattr(torch.nn.parallel.DistributedDataParallel, "finalize_backward"):
        pytest.skip("it needs PyTorch 2.16")
    before, read = FEATURES[feature]
    runner.write("train.py", DDP + TRAINING.format(before=before, read=read))
    options = ("--standalone", "--local-addr", "127.0.0.1", "--nproc-per-node", "2")
    assert runner.python("-m", "torch.distributed.run", *options, "train.py", GLOO_SOCKET_IFNAME="lo").code == 0
    expected = (runner.cwd / "norm-0").read_text()
    (runner.cwd / "norm-0").unlink()
    ended = runner.start_run("train.py", "--workers", "2", KILL="0").end()
    assert ended.code == 0, ended.err
    assert (runner.cwd / "norm-0").read_text() == expected


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.no_fork_server
@pytest.mark.parametrize("variables", [{}, {PORTABLE_ENV_VAR: "1"}], ids=["forked", "spawned"])
def test_missing_private_target_ends_run_before_script_starts(variables: dict[str, str], runner: Runner) -> None:
    path = change_torch(runner.cwd, DELETE_PRIVATE_NAME)
    ended = runner.start_run(f"open('started', 'w')\n{WRAPPED}", PYTHONPATH=path, **variables).end()
    assert (ended.code, (runner.cwd / "started").exists(), "Traceback" in ended.err) == (4, False, False), ended.err
    assert "_maybe_opt_step" in ended.err
    assert f"pip install 'torch!={torch.__version__.partition('+')[0]}'" in ended.err
