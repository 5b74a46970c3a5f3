"""Claims about the app of ``paceline export flower``, with Flower's own strategies and clients."""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

from paceline.cli.main import run_command_line

pytest.importorskip("flwr", reason="Flower is not installed (make ci installs it)")

from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from tests.support.processes.federation import InProcessGrid, federation, load

pytestmark = pytest.mark.slow

SCRIPT = """\
import os
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
import paceline

torch.manual_seed(int(os.environ["PARTITION"]))
samples = 20 + int(os.environ["MORE"]) * int(os.environ["PARTITION"])
x = torch.randn(samples, 3, dtype=torch.float64)
y = x.sum(1, keepdim=True) + samples
model = nn.Linear(3, 1, dtype=torch.float64)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = DataLoader(TensorDataset(x, y), batch_size=samples)
run = paceline.init()
model, optimizer, loader = run.wrap(model, optimizer, loader)
for inputs, targets in loader:
    loss = nn.functional.mse_loss(model(inputs), targets)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    run.log(loss=loss)
with torch.no_grad():
    run.log(error=nn.functional.mse_loss(model(x), y), samples=samples)
"""


def export_app(directory: Path, script: str = SCRIPT, **settings: Any) -> tuple[Path, dict[str, Any]]:
    """Exports an app. Returns its folder and its settings, with these changed."""
    (directory / "linear.py").write_text(script)
    app = directory / "app"
    assert (
        run_command_line(
            ["export", "flower", "--clients=2", "--rounds=2", f"--output={app}", str(directory / "linear.py")]
        )
        == 0
    )
    assert (app / "train.py").read_text() == script
    found = tomllib.loads((app / "pyproject.toml").read_text())["tool"]["flwr"]["app"]["config"]
    return app, found | {name.replace("_", "-"): value for name, value in settings.items()}


def client_data(clients: Iterable[int], more: int) -> tuple[torch.Tensor, ...]:
    """Returns inputs and targets of these clients together, as SCRIPT makes them."""
    parts = []
    for client in clients:
        torch.manual_seed(client)
        x = torch.randn(20 + more * client, 3, dtype=torch.float64)
        parts.append((x, x.sum(1, keepdim=True) + len(x)))
    return tuple(torch.cat(column) for column in zip(*parts, strict=True))


def sgd_on_all_data(
    first: dict[str, torch.Tensor], more: int, rounds: int, clients: Iterable[int] = range(2)
) -> dict[str, torch.Tensor]:
    """Takes a step of SGD for each round, on the data of the clients together."""
    x, y = client_data(clients, more)
    model = nn.Linear(3, 1, dtype=torch.float64)
    model.load_state_dict(first)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(rounds):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
    return model.state_dict()


@pytest.mark.parametrize(
    ("more", "rounds", "settings"),
    [
        pytest.param(15, 1, {}, id="FedAvg"),
        pytest.param(
            15,
            1,
            {"strategy": "FedAvgM", "strategy-options": "server-learning-rate=0.5", "options": "--workers=1"},
            id="FedAvgM that goes half of the way",
        ),
        pytest.param(0, 1, {"clipping-norm": 1e9, "options": "--workers=1"}, id="differential privacy with noise 0"),
    ],
)
@pytest.mark.sampled
def test_full_batch_client_steps_match_sgd_on_all_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, more: int, rounds: int, settings: dict[str, Any]
) -> None:
    monkeypatch.setenv("MORE", str(more))
    first = {"weight": torch.randn(1, 3, dtype=torch.float64), "bias": torch.zeros(1, dtype=torch.float64)}
    save_file(first, tmp_path / "first.safetensors")
    logs = "    run.log(loss=loss)\n"
    app, config = export_app(tmp_path, SCRIPT.replace(logs, "") if "strategy" in settings else SCRIPT)
    config |= {"begin-with": str(tmp_path / "first.safetensors"), "rounds": rounds, **settings}
    server, client = load(app / "server_app.py"), load(app / "client_app.py")
    server.main(InProcessGrid(client.app, 2, config), Context(1, 0, {}, RecordDict(), config))
    way = 0.5 if "strategy" in settings else 1.0
    for name, value in sgd_on_all_data(first, more, rounds).items():
        expected = torch.lerp(first[name], value, way)
        torch.testing.assert_close(load_file(app / "trained.safetensors")[name], expected, rtol=0, atol=1e-10)


@pytest.mark.timeout(300)
@pytest.mark.long
def test_tls_federation_survives_lost_client(tmp_path: Path) -> None:
    """During the round, client 1 ends its own SuperNode. So the weights are those of client 0, which then evaluates."""
    lost = """\
if os.environ["PARTITION"] == "1":
    import signal
    os.kill(int(os.environ["NODE"]), signal.SIGTERM)
    signal.pause()
"""
    app, _ = export_app(tmp_path, SCRIPT.replace("import paceline\n", f"import paceline\n{lost}"))
    first = {"weight": torch.zeros(1, 3, dtype=torch.float64), "bias": torch.zeros(1, dtype=torch.float64)}
    save_file(first, tmp_path / "first.safetensors")
    settings = f"begin-with='{tmp_path}/first.safetensors' clients-at-least=1 rounds=1 options='--workers=1'"
    with federation(tmp_path, clients=2, variables={"MORE": "15"}) as run:
        output = run(app, f"{settings} fraction-evaluate=1.0 evaluate-on-server=true keep-rounds=true")
    last = sgd_on_all_data(first, 15, 1, clients=[0])
    for file in ("trained", "trained-1"):
        torch.testing.assert_close(load_file(app / f"{file}.safetensors"), dict(last))
    x, y = client_data([0], 15)
    error = nn.functional.mse_loss(x @ last["weight"].T + last["bias"], y).item()
    # Client 0 evaluates, and then the server, which has the same data.
    found = re.findall(r"MetricRecord: {'error': ([\d.]+)", output)
    assert [float(text) for text in found[-2:]] == pytest.approx([error, error])


@pytest.mark.long
def test_epsilon_matches_accountant(tmp_path: Path) -> None:
    dp_accounting = pytest.importorskip("dp_accounting")
    app, config = export_app(tmp_path, clipping_norm=1.0, noise=2.0)
    client = ClientApp()

    @client.train()
    def train(message: Message, context: Context) -> Message:
        moved = {name: value + 1 for name, value in message.content["arrays"].to_torch_state_dict().items()}
        content = RecordDict({"arrays": ArrayRecord(moved), "metrics": MetricRecord({"num-examples": 1})})
        return Message(content=content, reply_to=message)

    first = ArrayRecord({"weight": torch.zeros(3)})
    strategy = load(app / "server_app.py").choose_strategy(config, first)
    strategy.start(InProcessGrid(client, 2, config), first, 3)
    own = dp_accounting.rdp.RdpAccountant()
    own.compose(dp_accounting.GaussianDpEvent(2.0), 3)
    assert strategy.privacy_spent().epsilon == own.get_epsilon(1e-5)


WEIGHT = {"weight": torch.zeros(3)}


@pytest.mark.parametrize(
    ("settings", "arrays", "message"),
    [
        ({"noise": 1.0}, WEIGHT, "noise is set, and clipping-norm is not"),
        ({"strategy": "Adam"}, WEIGHT, "strategy is 'Adam', and can be FedAvg, "),
        ({"strategy": "FedProx"}, WEIGHT, "strategy is FedProx, and proximal-mu is 0.0"),
        ({"strategy": "FedAdam", "strategy-options": "etta=1"}, WEIGHT, "FedAdam does not take .*'etta'"),
        ({"strategy": "FedAdam", "strategy-options": "eta"}, WEIGHT, "FedAdam does not take strategy-options='eta'"),
        ({"strategy": "FedAdam"}, nn.BatchNorm1d(2).state_dict(), "num_batches_tracked has integers"),
        ({"clients-at-least": 3}, WEIGHT, "clients-at-least is 3, and there are 2 clients"),
        ({"fraction-evaluate": 2}, WEIGHT, "fraction-evaluate is 2, and must be from 0 to 1"),
        ({"clipping-norm": 1.0, "clients-at-least": 1}, WEIGHT, "clipping-norm is set, with .* clients-at-least"),
        ({"clipping-norm": 1.0}, nn.BatchNorm1d(2).state_dict(), "num_batches_tracked has integers"),
        ({"clipping-norm": 1.0}, {"weight": torch.zeros(3), "scale": torch.zeros(())}, r"scale has the shape \(\)"),
    ],
)
def test_conflicting_settings_are_rejected(
    tmp_path: Path, settings: dict[str, Any], arrays: dict[str, torch.Tensor], message: str
) -> None:
    app, config = export_app(tmp_path)
    with pytest.raises(ValueError, match=message):
        load(app / "server_app.py").choose_strategy(config | settings, ArrayRecord(arrays))


@pytest.mark.parametrize(
    "name", ["FedAdam", "FedAdagrad", "FedYogi", "FedMedian", "FedTrimmedAvg", "Krum", "MultiKrum", "Bulyan"]
)
def test_each_strategy_moves_towards_client_results(tmp_path: Path, name: str) -> None:
    app, config = export_app(tmp_path, strategy=name, clients=5)
    client = ClientApp()

    @client.train()
    def train(message: Message, context: Context) -> Message:
        moved = {name: value + 1 for name, value in message.content["arrays"].to_torch_state_dict().items()}
        content = RecordDict({"arrays": ArrayRecord(moved), "metrics": MetricRecord({"num-examples": 1})})
        return Message(content=content, reply_to=message)

    server, first = load(app / "server_app.py"), ArrayRecord({"weight": torch.zeros(3)})
    last = server.choose_strategy(config, first).start(InProcessGrid(client, 5, config), first, 2).arrays
    server.save_weights(last, first, tmp_path / "saved.safetensors")
    weight = load_file(tmp_path / "saved.safetensors")["weight"]
    assert weight.dtype == torch.float32
    assert (weight > 0.01).all()


def test_fedprox_requires_proximal_term_in_script(tmp_path: Path) -> None:
    app, _ = export_app(tmp_path)
    context = Context(1, 1, {"partition-id": 0, "num-partitions": 2}, RecordDict(), {})
    with pytest.raises(ValueError, match="the script does not add FedProx's term"):
        load(app / "client_app.py").build_script_environment(context, {"proximal-mu": 0.1, "server-round": 1})


@pytest.mark.long
def test_fedprox_pulls_clients_towards_round_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MORE", "0")
    term = (
        'float(os.environ["PROXIMAL_MU"]) / 2 * sum((p - b).square().sum() for p, b in zip(model.parameters(), begun))'
    )
    script = SCRIPT.replace("for inputs", "begun = [p.detach().clone() for p in model.parameters()]\nfor inputs")
    script = script.replace("    optimizer.zero", f"    loss = loss + {term}\n    optimizer.zero").replace(
        "=samples)", "=5)"
    )
    moved = []
    for mu in (0.0, 5.0):
        (tmp_path / str(mu)).mkdir()
        app, config = export_app(tmp_path / str(mu), script, proximal_mu=mu, options="--workers=1", rounds=1)
        config["begin-with"] = str(tmp_path / "first.safetensors")
        save_file({"weight": torch.zeros(1, 3).double(), "bias": torch.zeros(1).double()}, config["begin-with"])
        server, client = load(app / "server_app.py"), load(app / "client_app.py")
        server.main(InProcessGrid(client.app, 2, config), Context(1, 0, {}, RecordDict(), config))
        moved.append(load_file(config["leave"])["bias"].abs().item())
    assert moved[1] < 0.8 * moved[0]


@pytest.mark.long
def test_script_error_text_is_not_sent_to_server(tmp_path: Path) -> None:
    app, config = export_app(tmp_path, "import paceline\nraise ValueError('patient 7')\n")
    client = load(app / "client_app.py")
    with pytest.raises(RuntimeError, match="the script ended with code") as caught:
        client.run_script([f"--run-dir={tmp_path}"], config, dict(os.environ))
    assert "patient" not in str(caught.value)
