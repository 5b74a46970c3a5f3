"""A resume redoes the changes that no snapshot holds, or is refused."""

from __future__ import annotations

import json

import pytest

from tests.support.processes.runner import CommandResult, Runner

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

# It counts the steps that this process has computed.
SCRIPT = """
import json, os, random, sys
import numpy, torch
from torch.utils.data import DataLoader, Sampler, Subset, TensorDataset

class ShufflesInPlace(Sampler):
    def __init__(self):
        self.order, self.rng = numpy.arange(8), random.Random(0)

    def __len__(self):
        return 8

    def __iter__(self):
        self.rng.shuffle(self.order)
        return iter(self.order.tolist())

class Images(TensorDataset):
    __module__ = "torch"  # as if it belonged to a library

    def __getitem__(self, index):
        return self.transform(self.tensors[0][index]), self.tensors[1][index]

torch.manual_seed(0)
data = Subset(Images(torch.randn(16, 2), torch.randn(16, 1)), list(range(8)))
data.dataset.transform = torch.neg
loader = DataLoader(data, batch_size=2, sampler=ShufflesInPlace())
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
EPOCHS = range(12)
{setup}
for epoch in EPOCHS:
    for index, (inputs, targets) in enumerate(loader):
        {change}
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        os.environ["COUNT"] = str(int(os.environ.get("COUNT", 0)) + 1)
json.dump([model.weight.tolist(), int(os.environ["COUNT"])], open("result.json", "w"))
"""
WRAP = "import paceline\nmodel, optimizer, loader = paceline.init().wrap(model, optimizer, loader)"
COUNTING = """data.dataset.noise, data.dataset.num_reads = torch.zeros(1), 0
def set_noise(epoch):
    if epoch == 1:
        data.dataset.noise = model.bias.detach().clone()
    return epoch
def counting(read):
    return lambda self, index: (setattr(self, "num_reads", self.num_reads + 1), read(self, index))[1]"""
CHANGES = """if (epoch, index) == (1, 0):
            data.dataset.transform = torch.tanh
        if (epoch, index) == (2, 0):
            data.indices = list(range(8, 16))
        if (epoch, index) == (3, 0):
            model.weight.register_hook(lambda gradient: gradient / 2)"""


def stop_and_resume(runner: Runner, setup: str, change: str, **variables: str) -> CommandResult:
    runner.write("train.py", SCRIPT.format(setup=setup, change=change))
    stopped = runner.paceline("run", "--workers", "1", "--steps", "42", "--checkpoint-every", "6", "train.py")
    assert stopped.code == 0, stopped.err
    return runner.python("-m", "paceline", "resume", "--steps", "99", **variables)


def read_result(runner: Runner) -> list[object]:
    return json.loads((runner.cwd / "result.json").read_text())


def test_resume_replays_changes_of_data_set_transform_and_hooks_and_skips_the_rest(runner: Runner) -> None:
    resumed = stop_and_resume(runner, "", CHANGES)
    assert (resumed.code, "warning" in resumed.out + resumed.err) == (0, False), resumed.err
    weights, num_steps = read_result(runner)
    assert runner.python("train.py").code == 0
    assert weights == read_result(runner)[0]
    assert num_steps <= 48 - (42 - 18 - 1)


@pytest.mark.long
def test_change_that_replay_cannot_repeat_is_refused(runner: Runner) -> None:
    change = 'if epoch == 2 and "RESUMED" not in os.environ: data.indices = list(range(8, 16))'
    refused = stop_and_resume(runner, "", change, RESUMED="1")
    assert (refused.code, "another state of `data.indices`" in refused.err) == (3, True), refused.err


@pytest.mark.long
def test_wrapped_script_repeats_changes_at_start_of_epoch(runner: Runner) -> None:
    resumed = stop_and_resume(runner, WRAP, CHANGES)
    assert (resumed.code, "warning" in resumed.out + resumed.err) == (0, False), resumed.err
    weights, _ = read_result(runner)
    assert runner.paceline("run", "--workers", "1", "train.py").code == 0
    assert weights == read_result(runner)[0]


def test_wrapped_script_that_lost_a_hook_is_refused_until_changes_are_allowed(runner: Runner) -> None:
    refused = stop_and_resume(runner, WRAP, CHANGES.replace("(3, 0)", "(3, 2)"))
    for ended in (refused, runner.paceline("resume", "--steps", "99")):
        assert (ended.code, "another state of the hooks of model" in ended.err) == (3, True), ended.err
    assert runner.paceline("resume", "--steps", "99", "--allow-changes").code == 0


@pytest.mark.long
def test_wrapped_script_that_lost_a_logging_hook_resumes_exactly(runner: Runner) -> None:
    change = "if (epoch, index) == (3, 2): model.register_forward_hook(lambda *args: print(args[2].mean().item()))"
    resumed = stop_and_resume(runner, WRAP, change)
    assert (resumed.code, "the logging hooks of model" in resumed.out + resumed.err) == (0, True), resumed.err
    weights, _ = read_result(runner)
    undisturbed = runner.paceline("run", "--workers", "1", "train.py")
    assert (weights, "warning" in undisturbed.out + undisturbed.err) == (read_result(runner)[0], False), undisturbed.err


@pytest.mark.long
def test_wrapped_script_is_refused_if_repeated_epochs_choose_other_samples(runner: Runner) -> None:
    change = "if (epoch, index) == (1, 0): data.indices = [int(model.bias.item() * 10**n) % 16 for n in range(8)]"
    refused = stop_and_resume(runner, WRAP, change)
    assert (refused.code, "another state of `data.indices`" in refused.err) == (3, True), refused.err


@pytest.mark.long
@pytest.mark.parametrize(
    ("setup", "code"),
    [("EPOCHS = map(set_noise, EPOCHS)", 3), ("Images.__getitem__ = counting(Images.__getitem__)", 0)],
    ids=["setting", "counter"],
)
def test_attribute_that_repeated_epochs_set_otherwise_is_refused_unless_reading_changes_it(
    runner: Runner, setup: str, code: int
) -> None:
    resumed = stop_and_resume(runner, f"{COUNTING}\n{setup}\n{WRAP}", "pass")
    assert (resumed.code, "another state of `data.dataset.noise`" in resumed.err) == (code, code == 3), resumed.err


@pytest.mark.long
@pytest.mark.parametrize(("seed", "code"), [("int(os.environ.get('COUNT', 0))", 0), ("None", 3)])
def test_sampler_with_another_order_is_replayed_or_refused(runner: Runner, seed: str, code: int) -> None:
    setup = f"ShufflesInPlace.__iter__ = lambda _: iter(random.Random({seed}).choices(range(8000), k=8))"
    setup += "\ndata.indices = [*range(8)] * 1000"
    resumed = stop_and_resume(runner, setup, "pass")
    assert (resumed.code, "may differ" in resumed.out + resumed.err) == (code, False), resumed.err
    if code:
        assert "gives another order" in resumed.err
    else:
        weights, _ = read_result(runner)
        assert (runner.python("train.py").code, read_result(runner)[0]) == (0, weights)
