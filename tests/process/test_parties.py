"""Runs whose columns are with parties: started by the launcher, or joined by another owner."""

import pytest
from safetensors.torch import load_file

from tests.support.processes.runner import Runner

OFFICE = """
import json, os, signal
import paceline, torch
from torch import nn
run = paceline.init()

def office():
    print("the weather is read")
    features = torch.randn(50, 4, generator=torch.Generator().manual_seed(1))
    return paceline.Columns(keys=[list(range(50))], features=features, net=nn.Linear(4, 8))

def pid_of(role):
    processes = json.loads((run.directory / "run.json").read_text())["processes"]
    return next(process["pid"] for process in processes if process["role"] == role)

weather = run.columns("weather", office)
"""
AIRLINE = (
    OFFICE
    + """
hours = torch.randint(0, 50, (320,), generator=torch.Generator().manual_seed(2))
rows = weather.rows(hours)
model = nn.Sequential(weather, nn.Tanh(), nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(rows, (rows % 3).float()), 16)
model, optimizer, loader = run.wrap(model, optimizer, loader)
for epoch in range(6):
    for rows, wanted in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(rows).squeeze(1), wanted).backward()
        optimizer.step()
    if epoch == 2 and "kill" in os.sys.argv and run.is_main:
        os.kill(pid_of("party"), signal.SIGKILL)
    print("epoch", epoch, flush=True)
    if epoch == 3 and "stop" in os.sys.argv and run.is_main:
        os.kill(pid_of("front"), signal.SIGINT)
run.barrier()
print("trained", [round(float(p.detach().double().sum()), 4) for p in model.parameters() if "show" in os.sys.argv])
"""
)


def result_line(log: str) -> str:
    return next(line for line in log.splitlines() if line.startswith("trained"))


@pytest.mark.slow
def test_killed_party_is_replaced_without_changing_result(runner: Runner) -> None:
    plain = runner.run(AIRLINE, args=["show"])
    apart = runner.run(
        AIRLINE, "--local-parties", "weather", "--save-weights", "trained.safetensors", args=["show", "kill"]
    )
    assert (plain.code, apart.code) == (0, 0), apart.err
    assert result_line(apart.log(0)) == result_line(plain.log(0))
    left = load_file(runner.cwd / "trained.safetensors")
    assert list(left) == ["0.unknown", "0.net.weight", "0.net.bias", "2.weight", "2.bias"]
    assert (
        result_line(apart.log(0)) == f"trained {[round(float(tensor.double().sum()), 4) for tensor in left.values()]}"
    )
    assert any("party weather" in str(event) and "killed by SIGKILL" in str(event) for event in apart.events)
    assert "the weather is read" in apart.log(0, "party")
    assert "the weather is read" not in apart.log(0)


@pytest.mark.long
def test_external_party_joins_and_run_resumes(runner: Runner) -> None:
    runner.write("office.py", OFFICE)
    assert runner.paceline("key", "weather.key").code == 0
    options = ["--party", "weather=weather.key", "--interface", "lo", "--port", "29913"]
    join = ["-m", "paceline", "join", "127.0.0.1:29913", "--key", "weather.key", "office.py"]
    party = runner.start(*join)
    stopped = runner.run(AIRLINE, *options, args=["stop"])
    assert stopped.code == 130
    assert party.end().code == 0
    party = runner.start(*join)
    ended = runner.paceline("resume", "--json")
    assert ended.code == 0
    assert party.end().code == 0
