"""A model of several owners is used after its training: each owner's part is kept, and found again or refused."""

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from paceline.errors import ConfigError
from paceline.extensions.columns.columns_module import Columns
from paceline.extensions.columns.party import Party
from paceline.extensions.columns.party_channels import LocalSockets
from paceline.extensions.columns.party_endpoints import PartyEndpoint
from paceline.extensions.columns.party_process import PartyProcess
from paceline.extensions.columns.submodel_files import ModelParts, delete_unused
from paceline.run import weight_files
from paceline.run.session import Run
from tests.support.jobs.driver import run_job

KEYS = list(range(20))


def office(directory: Path, width: int = 4, tell: Callable[[str], None] = print) -> Callable[[PartyEndpoint], None]:
    """Another owner's process, whose net begins anew each time."""

    def live(endpoint: PartyEndpoint) -> None:
        features = torch.randn(20, 3, generator=torch.Generator().manual_seed(1))
        net = nn.Sequential(nn.Linear(3, width), nn.BatchNorm1d(width), nn.Linear(width, 2))
        party = Party(endpoint.name, Columns(keys=[KEYS], features=features, net=net), directory, secret=b"secret")
        PartyProcess(party, LocalSockets(endpoint.launch), (endpoint.host, endpoint.ports[0]), tell, 10.0).run()

    return live


def model_of(run: Run) -> tuple[nn.Module, Tensor]:
    columns = run.columns("weather", lambda: pytest.fail("only the office has the table"))
    return nn.Sequential(columns, nn.Linear(2, 1)), columns.rows(KEYS)


def predicted(model: nn.Module, rows: Tensor) -> list[float]:
    model.eval()
    with torch.no_grad():
        return model(rows).flatten().tolist()


def steps(model: nn.Module, optimizer: torch.optim.Optimizer, rows: Tensor) -> None:
    model.train()
    for _ in range(3):
        optimizer.zero_grad()
        (model(rows).squeeze(1) - rows).square().mean().backward()
        optimizer.step()


@pytest.fixture
def trained(tmp_path: Path) -> tuple[dict[str, Any], list[float]]:
    """Trains; returns the weights that a script saves, and what the model predicts with them. Leaves a.safetensors."""

    def body(run: Run) -> Any:
        model, rows = model_of(run)
        model, optimizer = run.wrap(model, torch.optim.SGD(model.parameters(), lr=0.1))
        steps(model, optimizer, rows)
        best = {name: value.clone() for name, value in model.state_dict().items()}
        right = predicted(model, rows)
        weight_files.FinalWeightsFile(tmp_path / "a.safetensors", [model]).save_weights({})
        steps(model, optimizer, rows)
        assert predicted(model, rows) != right
        model.load_state_dict(best)
        assert predicted(model, rows) == right
        return best, right

    (result,) = run_job(body, workers=1, parties={"weather": office(tmp_path / "office")})
    return result


def test_saved_model_predicts_the_next_day_what_it_predicted_after_training(
    tmp_path: Path, trained: tuple[dict[str, Any], list[float]]
) -> None:
    weights, right = trained

    def load(run: Run) -> list[float]:
        model, rows = model_of(run)
        assert predicted(model, rows) != right
        model.load_state_dict(weights)
        return predicted(model, rows)

    def begin(run: Run) -> list[float]:
        model, rows = model_of(run)
        return predicted(run.wrap(model), rows)

    first = str(tmp_path / "a.safetensors")
    assert run_job(load, workers=1, parties={"weather": office(tmp_path / "office")}) == [right]
    assert run_job(begin, workers=1, parties={"weather": office(tmp_path / "office")}, begin_with=first) == [right]


@pytest.mark.parametrize(
    ("directory", "width", "says"),
    [("elsewhere", 4, "saved weights for this model are missing"), ("office", 5, "the data owner's net does not fit")],
)
def test_part_that_does_not_belong_to_the_model_is_refused(
    tmp_path: Path, trained: tuple[dict[str, Any], list[float]], directory: str, width: int, says: str
) -> None:
    told: list[str] = []

    def load(run: Run) -> None:
        model, _ = model_of(run)
        with pytest.raises(ConfigError, match=re.escape(says)):
            model.load_state_dict(trained[0])

    run_job(load, workers=1, parties={"weather": office(tmp_path / directory, width, told.append)})
    assert "If this process is killed, start it again within 60 s" in told[0]
    assert says in told[1]


def test_weights_that_name_no_part_can_be_loaded_and_the_user_is_told(
    tmp_path: Path, trained: tuple[dict[str, Any], list[float]]
) -> None:
    weights = {name: value for name, value in trained[0].items() if name != "0.part"}
    assert weights.keys() == {"1.weight", "1.bias"}
    told: list[str] = []

    def load(run: Run) -> None:
        model, _ = model_of(run)
        model[0].party.say = told.append  # type: ignore[index, union-attr]
        model.load_state_dict(weights)

    run_job(load, workers=1, parties={"weather": office(tmp_path / "office")})
    assert told == ["the weights do not tell which part of weather belongs to them, so weather stays as it is"]


def test_part_that_no_run_has_used_for_a_year_is_deleted(tmp_path: Path) -> None:
    parts = ModelParts(tmp_path / "parts", b"secret")
    marks = [parts.keep("run", {"weight": torch.full((2,), value)}) for value in (1.0, 2.0, 3.0)]
    for path in tmp_path.glob("parts/*"):
        os.utime(path, (0, 0))
    parts.find(marks[0])
    parts.keep("run", {"weight": torch.full((2,), 2.0)})
    delete_unused(tmp_path)
    left = [path.stem.removeprefix("run-") for path in tmp_path.glob("parts/*")]
    assert sorted(left) == sorted(mark.hex() for mark in marks[:2])
