"""A copy of the model in a variable survives beyond `--save-variables`, and what a snapshot leaves out is named."""

from __future__ import annotations

import pytest

from tests.support.processes.runner import Runner

# Each epoch adds 2 to all weights. Epoch 2 is the best.
SCRIPT = """
import copy, os, queue, torch

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weights = torch.nn.ParameterList(torch.zeros(1 << 19) for _ in range(4))

    def forward(self, _):
        return sum(each.sum() for each in self.weights)

model = Model()
optimizer = torch.optim.SGD(model.parameters(), lr=1)
loader = torch.utils.data.DataLoader(range(2))
{wrap}
best_error, best = 99, None
{setup}
for epoch in range(1, 7):
    for number in loader:
        optimizer.zero_grad()
        (-model(number)).backward()
        optimizer.step()
        {after_step}
    with torch.no_grad():
        error = abs(model(number).item() / (1 << 21) - 4)
    if error < best_error:
        best_error, best = error, copy.deepcopy(model.state_dict())
print("best:", best_error, torch.cat([*best.values()]).unique().tolist())
"""
WRAP = "import paceline\nmodel, optimizer, loader = paceline.init().wrap(model, optimizer, loader)"
# As after a few snapshots of a model of real size.
SPENT_BUDGET = """
from paceline.core.process.process_context import current_worker
variables = current_worker.script_loops.script_variables
budget = variables.time_budget if variables.restart else current_worker._snapshot_timer._budget
budget.record_snapshot_cost(1000, 0)
del variables, budget
"""
KILL = "if (epoch, number) == (3, 1) and not os.system('mkdir killed'): os.kill(os.getpid(), 9)"
DEFINE_STOP = """
def stop():
    from paceline.core.process.process_context import current_context
    from paceline.protocol.messages import Interrupt
    current_context.channel.send(Interrupt(1))
    while not current_context.run_state.is_interrupted:
        os.sched_yield()
"""
STOP = "if (epoch, number) == (4, 1) and not os.system('mkdir stopped'): stop()"


def options(wrap: str) -> list[str]:
    return f"--workers 1 --save-variables 1 --check-first-step off --script-kind {'wrap' if wrap else 'plain'}".split()


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("wrap", [WRAP, ""], ids=["wrap", "plain"])
def test_best_weights_survive_resume(wrap: str, runner: Runner) -> None:
    assert runner.run(SCRIPT.format(wrap=wrap, setup=DEFINE_STOP, after_step=STOP), *options(wrap)).code == 130
    ended = runner.paceline("resume")
    assert "best: 0.0 [4.0]" in ended.out, ended.err
    assert "warning" not in ended.out + ended.err


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("wrap", [WRAP, ""], ids=["wrap", "plain"])
def test_best_weights_survive_kill_after_time_budget_is_spent(wrap: str, runner: Runner) -> None:
    ended = runner.run(SCRIPT.format(wrap=wrap, setup=SPENT_BUDGET, after_step=KILL), *options(wrap))
    assert "another takes its place" in ended.err
    assert "best: 0.0 [4.0]" in ended.out, ended.err


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("wrap", [WRAP, ""], ids=["wrap", "plain"])
def test_undisturbed_run_names_what_snapshots_leave_out(wrap: str, runner: Runner) -> None:
    setup = "memory, pending = torch.zeros(20 << 20), queue.Queue()"
    script = SCRIPT.format(wrap=wrap, setup=setup, after_step="memory[epoch] += 1; pending.put(epoch)")
    ended = runner.run(script, *options(wrap), "--checkpoint-every", "4")
    assert ended.code == 0, ended.err
    assert ended.err.count("a snapshot leaves out `memory`, which") == 1
    assert ended.err.count("may lose the state of `pending`") == bool(wrap)  # a plain script's replay rebuilds it
