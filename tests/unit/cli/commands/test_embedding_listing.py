"""``paceline embeddings`` lists and exports what the row servers have saved in a checkpoint."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch

import paceline
from paceline.cli.commands.run import run_script
from paceline.cli.main import answer
from paceline.core.checkpoint.checkpoints import Checkpoints
from paceline.core.checkpoint.safetensors import Tensor
from paceline.extensions.embeddings.export_file import bytes_of
from paceline.extensions.embeddings.row_records import ID, words
from paceline.extensions.embeddings.row_store import RowStore
from paceline.extensions.embeddings.table_spec import owners
from tests.support.embeddings.click_model import IDS, Clicks, trained
from tests.support.played import Played


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of a run that is done."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "clicks.py").touch()
    run_script(["clicks.py"], {"quiet": True}, Played())
    return next((tmp_path / "runs").glob("*clicks*"))


def saved(run: Path, servers: int = 2, without: str = "") -> Any:
    """Returns a trained model, and writes the checkpoint that servers would write of it."""
    model = trained(Clicks())
    files: dict[str, dict[str, Tensor]] = {"model": {}}
    for name, values in (*model.named_parameters(), *model.named_buffers()):
        if name != without:
            key = f"optimizer1.{name}" if name.startswith("top.1.") else name
            dtype = str(values.dtype).removeprefix("torch.")
            files["model"][key] = Tensor(dtype, tuple(values.shape), bytes_of(values))
    for number, table in enumerate((model.users, model.films)):
        whole = table.window.rows.store.snapshot()
        records = whole.take(whole.rows)
        for server in range(servers):
            store = RowStore(table.window.rows.spec)
            store.restore(whole.head, records[owners(words(records)[:, ID].copy(), servers) == server])
            part = store.snapshot()
            own = part.take(part.rows)
            files[f"rows-{number}-{server}"] = {
                "head": Tensor("uint8", (len(part.head),), part.head),
                "records": Tensor("uint8", own.shape, own.data),
            }
    files.pop(without, None)
    Checkpoints(run).write(6, files, {"rows": {"tables": ["users.weight", "films.weight"], "servers": servers}})
    return model


def test_list_has_the_figures_of_the_tables(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    users = saved(run).users.state_dict()
    assert answer(["embeddings", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    rows, occurrences = len(users["ids"]), int(users["count"].sum())
    assert (found["step"], [table["table"] for table in found["tables"]]) == (6, ["users", "films"])
    assert found["tables"][0] == {
        "table": "users",
        "rows": rows,
        "width": 3,
        "dtype": "float32",
        "size_bytes": rows * (32 + 2 * 3 * 4),
        "occurrences": occurrences,
        "oldest_steps": 5,
        "newest_steps": 0,
        "oldest_s": float(users["time"] - users["last_time"].min()),
    }
    assert answer(["embeddings", "clicks", "users"]) == 0
    cells = capsys.readouterr().out.splitlines()[-1].split()
    assert cells[:3] + cells[-4:] == ["users", str(rows), "3", str(occurrences), "0", "to", "5"]


@pytest.mark.slow
@pytest.mark.parametrize("servers", [1, 3])
def test_exports_answer_as_the_trained_model(run: Path, servers: int) -> None:
    model = saved(run, servers)
    assert answer(["embeddings", "--output", "model.safetensors"]) == 0
    assert torch.equal(paceline.open_model(Clicks(), "model.safetensors")(IDS), model(IDS))
    assert answer(["embeddings", "clicks", "films.weight", "--output", "films.safetensors", "--json"]) == 0
    films = paceline.EmbeddingBag.open("films.safetensors", mode="max")
    assert torch.equal(films(IDS[:, None]), model.films(IDS[:, None]))


def test_errors_say_what_to_do(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def error(*words: str) -> str:
        assert answer(["embeddings", *words]) != 0
        return capsys.readouterr().err

    assert "unless --keep-checkpoints or --checkpoint-every is given\nfix:   call table.export(path)" in error()
    Checkpoints(run).write(1, {"model": {}}, {})
    assert "has no paceline.Embedding" in error()
    saved(run)
    assert "fix:   paceline embeddings clicks users\n" in error("clicks", "user")


@pytest.mark.slow
@pytest.mark.parametrize("without", ["rows-1-1", "films.rare"])
def test_incomplete_checkpoint_is_not_exported(run: Path, without: str, capsys: pytest.CaptureFixture[str]) -> None:
    saved(run, without=without)
    assert answer(["embeddings", "--output", "out/model.safetensors"]) == 3
    assert without in capsys.readouterr().err
    assert not list(Path().glob("out/*"))
