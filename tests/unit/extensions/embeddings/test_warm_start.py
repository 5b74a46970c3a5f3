"""Claims about ``paceline.load_model`` in one process. Checkpoints of real runs: ``tests/process/embeddings``."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import paceline
from paceline.errors import ConfigError
from paceline.extensions.embeddings.row_records import decode_records
from tests.support.embeddings import days
from tests.support.embeddings.click_model import IDS, ClickModel, train_click_model
from tests.support.paths import ROOT

RELEASED_RUN = ROOT / "tests/process/released/0.2/embedding"
RELEASED_CHECKPOINT = RELEASED_RUN / "checkpoints/step-00000020"


@pytest.fixture
def export(tmp_path: Path) -> Path:
    paceline.export_model(days.train(*days.build("SGD", 1), "1"), tmp_path / "model.safetensors")
    return tmp_path / "model.safetensors"


@pytest.mark.slow
def test_training_from_export_equals_training_from_state_dict_without_counters(export: Path) -> None:
    expected, expected_optimizer = days.build("SGD", 2)
    saved = days.train(*days.build("SGD", 1), "1").state_dict()
    del saved["films.sketch"]
    expected.load_state_dict(saved)
    model, optimizer = days.build("SGD", 3)
    with pytest.warns(UserWarning, match="has no optimizer state"):
        paceline.load_model(model, export, optimizer)
    export.unlink()
    torch.testing.assert_close(
        days.sorted_state(days.train(model, optimizer, "2")),
        days.sorted_state(days.train(expected, expected_optimizer, "2")),
        rtol=0,
        atol=0,
    )


def test_loaded_model_can_be_exported_before_any_lookup(tmp_path: Path) -> None:
    trained = train_click_model(ClickModel())
    paceline.export_model(trained, tmp_path / "first")
    paceline.export_model(paceline.load_model(ClickModel(), tmp_path / "first"), tmp_path / "second")
    assert torch.equal(paceline.open_model(ClickModel(), tmp_path / "second")(IDS), trained(IDS))


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"width": 4}, "users is a float64 table of width 4 in the model and a float64 table of width 3 in the file"),
        ({"dtype": torch.float32}, "users is a float32 table of width 3 in the model and a float64 table"),
    ],
)
def test_model_that_does_not_fit_is_refused_and_unchanged(export: Path, options: dict, why: str) -> None:
    model = days.DailyModel(**options)
    before = {name: value.clone() for name, value in model.state_dict().items()}
    with pytest.raises(ConfigError, match="does not fit the model") as raised:
        paceline.load_model(model, export)
    assert why in raised.value.why
    torch.testing.assert_close(dict(model.state_dict()), before)


def test_table_that_file_lacks_is_refused_unless_frozen(export: Path) -> None:
    model = days.DailyModel()
    model.words = paceline.Embedding.from_pretrained(torch.ones(2, 2), freeze=False)
    with pytest.raises(ConfigError) as raised:
        paceline.load_model(model, export)
    assert raised.value.why == "words is a float32 table of width 2 in the model and missing in the file"
    model.words.requires_grad_(False)
    assert paceline.load_model(model, export).words(torch.tensor([1])).tolist() == [[1, 1]]


def test_paths_without_a_model_are_explained(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="is not a checkpoint, nor a run that has one"):
        paceline.load_model(days.DailyModel(), tmp_path)
    with pytest.raises(ConfigError, match="cannot open"):
        paceline.load_model(days.DailyModel(), tmp_path / "missing")


def released_model() -> nn.Module:
    return nn.ModuleDict({"top": nn.Linear(3, 1).double(), "table": paceline.Embedding(3, dtype=torch.float64)})


def test_checkpoint_of_format_1_has_rows_and_optimizer_state() -> None:
    model = released_model()
    optimizer = torch.optim.Adagrad(model.parameters())
    paceline.load_model(model, RELEASED_RUN, optimizer)
    file = load_file(RELEASED_CHECKPOINT / "rows-0-0.safetensors")
    rows = decode_records(file["head"].numpy().tobytes(), file["records"].numpy())
    assert torch.equal(model.table(rows["ids"]), rows["weight"])
    saved = load_file(RELEASED_CHECKPOINT / "optimizer.safetensors")
    assert torch.equal(optimizer.state[model.top.weight]["sum"], saved["top.weight/sum"])


def test_other_optimizer_class_is_refused() -> None:
    model = released_model()
    with pytest.raises(ConfigError, match="does not fit the optimizer") as raised:
        paceline.load_model(model, RELEASED_RUN, torch.optim.RMSprop(model.parameters()))
    assert "has the state of Adagrad, and the script gives it to RMSprop" in raised.value.why


def test_damaged_rows_are_noticed_when_they_are_read(tmp_path: Path) -> None:
    path = shutil.copytree(RELEASED_CHECKPOINT, tmp_path / "copy") / "rows-0-0.safetensors"
    path.write_bytes(path.read_bytes()[:-1] + b"\xff")
    model = paceline.load_model(released_model(), tmp_path / "copy")
    with pytest.raises(ConfigError, match=r"rows-0-0\.safetensors is damaged"):
        model.table(torch.tensor([1]))
