"""An export has what the table has, and a table that is opened from it answers as the trained one does."""

from __future__ import annotations

import copy
import inspect
import json
import os
import resource
import signal
import tracemalloc
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors import numpy as with_numpy
from safetensors import safe_open
from safetensors import torch as with_torch
from torch import nn

import paceline
from paceline.errors import ConfigError, HostError
from paceline.extensions.embeddings.export_file import LookupOptions, write_export
from paceline.extensions.embeddings.export_index import find_rows_in_index
from tests.support.embeddings.click_model import IDS, ClickModel, train_click_model


@pytest.fixture
def ssh_path(tmp_path: Path) -> Path:
    return tmp_path / "table.safetensors"


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"admit": 3, "padding_idx": -1},
        {"expire": 2, "scale": 0.5},
        {"dtype": torch.float64},
        {"dtype": torch.bfloat16},
        {"dtype": torch.float16, "admit": 2, "expire": 3},
    ],
    ids=str,
)
def test_opened_table_matches_trained_table(options: dict[str, Any], ssh_path: Path) -> None:
    table = train_click_model(paceline.Embedding(3, **options))
    table.export(ssh_path)
    state = torch.get_rng_state()
    served = paceline.Embedding.open(ssh_path)
    assert torch.equal(torch.get_rng_state(), state)
    for ids in (IDS, IDS[:0], IDS[:12].view(2, 2, 3), IDS[-1]):
        torch.testing.assert_close(served(ids), table(ids), rtol=0, atol=0)
    assert not served(IDS).requires_grad
    saved = table.state_dict()
    for name, tensor in with_torch.load_file(ssh_path).items():
        assert name == "index" or name.startswith(".padding") or torch.equal(tensor, saved[name]), name


def test_opened_bag_defaults_to_trained_pooling_mode(ssh_path: Path) -> None:
    bag = train_click_model(paceline.EmbeddingBag(4, mode="sum", padding_idx=0, include_last_offset=True))
    bag.export(ssh_path)
    offsets = torch.tensor([0, 5, 5, len(IDS)])
    assert torch.equal(paceline.EmbeddingBag.open(ssh_path)(IDS, offsets), bag(IDS, offsets))
    bag.mode = "max"
    assert torch.equal(paceline.EmbeddingBag.open(ssh_path, mode="max")(IDS, offsets), bag(IDS, offsets))
    paceline.Embedding(4).export(ssh_path)
    with pytest.raises(ConfigError, match="does not say how to pool"):
        paceline.EmbeddingBag.open(ssh_path)


def test_table_without_rows_is_served(ssh_path: Path) -> None:
    table = paceline.Embedding(2)
    table.export(ssh_path)
    assert torch.equal(paceline.Embedding.open(ssh_path)(IDS), table(IDS))


def test_numpy_reads_ids_counts_and_settings(ssh_path: Path) -> None:
    table = paceline.Embedding(1, scale=0.0)
    optimizer = torch.optim.SGD(table.parameters(), lr=1.0)
    for ids in ([7, 7, -3], [7, 2**62]):
        optimizer.zero_grad()
        table(torch.tensor(ids)).sum().backward()
        optimizer.step()
    table.export(ssh_path)
    found = with_numpy.load_file(ssh_path)
    rows = zip(found["ids"], found["weight"][:, 0], found["count"], found["last_step"], strict=True)
    assert sorted(rows) == [(-3, -1.0, 1, 1), (7, -3.0, 3, 2), (2**62, -1.0, 1, 2)]
    assert _contents(ssh_path)["tables"][""]["spec"]["width"] == 1


def test_opened_model_matches_trained_model(ssh_path: Path) -> None:
    model = train_click_model(ClickModel())
    paceline.export_model(model, ssh_path)
    served = paceline.open_model(ClickModel(), ssh_path)
    assert torch.equal(served(IDS), model(IDS))
    assert torch.equal(paceline.Embedding.open(ssh_path, "users")(IDS), model.users(IDS))
    assert "unsaved" not in with_numpy.load_file(ssh_path)
    with pytest.raises(ConfigError, match=r"(?s)has 2 tables.*'users', 'films'"):
        paceline.Embedding.open(ssh_path)


def test_mismatched_model_is_left_unchanged(ssh_path: Path) -> None:
    paceline.export_model(train_click_model(ClickModel()), ssh_path)
    other = ClickModel(width=4).eval()
    before = other(IDS)
    with pytest.raises(
        ConfigError, match="users is a table of width 4 in the model and a table of width 3 in the file"
    ):
        paceline.open_model(other, ssh_path)
    assert torch.equal(other(IDS), before)


@pytest.mark.parametrize(
    ("options", "fix"),
    [({"padding_idx": 0}, "mode='sum'"), ({"mode": "sum"}, "padding_idx=0"), ({"mode": "sum", "padding_idx": 1}, "=0")],
)
def test_model_that_pools_or_pads_differently_is_refused(options: dict[str, Any], fix: str, ssh_path: Path) -> None:
    paceline.export_model(nn.Sequential(paceline.EmbeddingBag(2, mode="sum", padding_idx=0), nn.Linear(2, 1)), ssh_path)
    other = nn.Sequential(paceline.EmbeddingBag(2, **options), nn.Linear(2, 1))
    before = other(IDS[None])
    with pytest.raises(ConfigError, match=f"(?s)in the model and .* in the file.*fix:.*{fix}"):
        paceline.open_model(other, ssh_path)
    assert torch.equal(other(IDS[None]), before)


@pytest.mark.parametrize(
    ("trained", "served"),
    [
        (paceline.Embedding, partial(paceline.Embedding, padding_idx=0)),
        (paceline.Embedding, paceline.EmbeddingBag),
        (paceline.EmbeddingBag, paceline.Embedding),
        (paceline.EmbeddingBag, partial(paceline.EmbeddingBag, include_last_offset=True)),
    ],
)
@pytest.mark.filterwarnings("error")
def test_serving_may_change_class_offsets_and_new_padding(trained: Any, served: Any, ssh_path: Path) -> None:
    trained(2).export(ssh_path)
    paceline.open_model(served(2), ssh_path)


@pytest.mark.filterwarnings("error")
def test_file_without_lookup_options_takes_those_of_the_model(ssh_path: Path) -> None:
    """An export from a checkpoint is such a file."""
    table = train_click_model(paceline.Embedding(2, padding_idx=0))
    write_export(ssh_path, {"": (table.window.row_source.iter_partitions(), LookupOptions())}, {})
    served = paceline.open_model(paceline.EmbeddingBag(2, mode="sum", padding_idx=0), ssh_path)
    torch.testing.assert_close(served(IDS[None]), table(IDS[None]).sum(1))


needs_jit = pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="PyTorch 2.16 has no TorchScript")


@pytest.mark.parametrize("table", [paceline.Embedding, paceline.EmbeddingBag])
@pytest.mark.parametrize(
    "capture",
    [
        pytest.param(lambda model, inputs: torch.jit.trace(model, inputs), id="trace", marks=needs_jit),
        pytest.param(lambda model, _: torch.jit.script(model), id="script", marks=needs_jit),
        pytest.param(lambda model, _: torch.fx.symbolic_trace(model), id="fx"),
        # A strict export, the default of torch 2.6, fails with Dynamo's own error, as in the next test.
        pytest.param(lambda model, inputs: torch.export.export(model, (inputs,), strict=False).module(), id="export"),
    ],
)
@pytest.mark.filterwarnings("ignore:.*torch.jit")  # torch has deprecated it
def test_graph_capture_is_refused_with_a_way_that_works(capture: Any, table: Any, ssh_path: Path) -> None:
    model = nn.Sequential(table(2), nn.Linear(2, 1))
    ids = IDS[:12].view(4, 3)
    paceline.export_model(model, ssh_path)
    served = paceline.open_model(nn.Sequential(table(2), nn.Linear(2, 1)), ssh_path)
    for whole in (model, served):
        with pytest.raises(ConfigError, match=r"(?s)export_model.*only the layers after the tables"):
            capture(whole, ids)
    top = capture(served[1], served[0](ids + 1))
    assert torch.equal(top(served[0](ids)), model(ids))


class RankerWithIgnoredTable(nn.Module):
    __jit_ignored_attributes__ = ("table",)

    def __init__(self, table: nn.Module) -> None:
        super().__init__()
        self.table = table
        self.top = nn.Linear(2, 1)

    def forward(self, vectors: torch.Tensor) -> torch.Tensor:
        return torch.sigmoid(self.top(vectors))


@pytest.mark.parametrize("table", [paceline.Embedding, paceline.EmbeddingBag])
@pytest.mark.filterwarnings("ignore:.*torch.jit")
@needs_jit
def test_jit_script_works_with_ignored_table(table: Any) -> None:
    ids = IDS[:12].view(4, 3)
    for ignored in (table(2), nn.Sequential(table(2))):
        model = RankerWithIgnoredTable(ignored).eval()
        expected = model(model.table(ids))
        assert torch.equal(torch.jit.script(model)(model.table(ids)), expected)


# Dynamo hides this warning of its own, unless warnings are errors. It occurs once a layout has patched Module.__call__.
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor that is not a leaf")
@pytest.mark.parametrize("table", [paceline.Embedding, paceline.EmbeddingBag])
def test_compile_works_unless_it_needs_one_graph(table: Any) -> None:
    model = nn.Sequential(table(2), nn.Linear(2, 1))
    ids = IDS[:12].view(4, 3)
    torch.compiler.reset()
    shows_reason = "reason" in inspect.signature(torch.compiler.disable).parameters
    with pytest.raises(RuntimeError, match="export_model" if shows_reason else None):
        torch.compile(model, backend="eager", fullgraph=True)(ids)
    torch.compiler.reset()
    compiled = torch.compile(model, backend="eager")
    for batch in (ids, ids + 1):
        assert torch.equal(compiled(batch), model(batch))


@pytest.mark.slow
def test_opened_table_is_trained_only_as_copy(ssh_path: Path) -> None:
    table = train_click_model(paceline.Embedding(3, admit=2, expire=4))
    table.export(ssh_path)
    served, new = paceline.Embedding.open(ssh_path), paceline.Embedding(3, admit=2, expire=4)
    new.load_state_dict(served.state_dict())
    for name in ("ids", "weight", "count", "last_step", "last_time", "rare", "steps"):
        assert torch.equal(new.state_dict()[name], table.state_dict()[name]), name
    with pytest.raises(ConfigError, match="cannot be copied"):
        copy.deepcopy(served)
    with pytest.raises(ConfigError, match="cannot be trained"):
        served.requires_grad_()(IDS)


def test_new_export_does_not_affect_opened_table(ssh_path: Path) -> None:
    table = train_click_model(paceline.Embedding(3))
    table.export(ssh_path)
    served = paceline.Embedding.open(ssh_path)
    paceline.Embedding(5).export(ssh_path)
    assert torch.equal(served(IDS), table(IDS))


@pytest.mark.slow
def test_rows_are_neither_collected_in_memory_nor_loaded(ssh_path: Path) -> None:
    table, ids = paceline.Embedding(32), torch.arange(400_000) << 40  # 64 MB of records
    optimizer = torch.optim.SGD(table.parameters(), lr=1.0)
    table(ids).sum().backward()
    optimizer.step()
    tracemalloc.start()  # numpy reports its arrays
    try:
        table.export(ssh_path)
        assert tracemalloc.get_traced_memory()[1] < 20e6
    finally:
        tracemalloc.stop()
    served = paceline.Embedding.open(ssh_path)
    mapping = Path("/proc/self/smaps").read_text().partition(str(ssh_path))
    assert mapping[0].splitlines()[-1].split()[1] == "r--s"
    assert int(mapping[2].partition("Rss:")[2].split()[0]) < 5000  # kB; the kernel may map a huge page
    assert torch.equal(served(ids[::7]), table(ids[::7]))


@pytest.mark.parametrize("share", [0.05, 0.5, 0.99], ids=["rows", "columns", "index"])
def test_full_disk_leaves_only_previous_file(share: float, ssh_path: Path) -> None:
    table = train_click_model(paceline.Embedding(8))
    table.export(ssh_path)
    before, limits = ssh_path.read_bytes(), resource.getrlimit(resource.RLIMIT_FSIZE)
    handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (int(share * len(before)), limits[1]))
    try:
        with pytest.raises(HostError, match="free some space"):
            table.export(ssh_path)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, handler)
    assert (list(ssh_path.parent.iterdir()), ssh_path.read_bytes()) == ([ssh_path], before)


@pytest.mark.parametrize("name", ["rows.csv", "rows.parquet", "."])
def test_other_formats_and_directories_are_rejected(name: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="one safetensors file"):
        paceline.Embedding(2).export(tmp_path / name)


def test_index_hash_is_part_of_format() -> None:
    ids, index = np.array([0, -1, 5, 2**62]), np.array([0, 1, 2, 0, 0, 4, 0, 3, 0], np.int32)
    assert find_rows_in_index(index, 7, ids, np.array([5, 6, 0, -1, 2**62])).tolist() == [2, -1, 0, 1, 3]


def _contents(path: Path) -> Any:
    with safe_open(path, "numpy") as file:
        return json.loads(file.metadata()["paceline"])


@pytest.mark.parametrize(
    ("damage", "why"),
    [
        (lambda tensors, _: tensors["index"].fill(1), "too few free entries"),
        (lambda tensors, _: tensors["index"].fill(2**31 - 1), "a row that does not exist"),
        (lambda tensors, _: tensors["index"].fill(-1), "a row that does not exist"),
        (lambda tensors, _: tensors.update(index=tensors["index"][:0]), r"'index' is int32 \[0\]"),
        (lambda tensors, _: tensors.update(weight=tensors["weight"][1:]), "'weight' is float32"),
        (lambda tensors, _: tensors.update(ids=tensors["ids"].view(np.float64)), "'ids' is float64"),
        (lambda tensors, _: tensors.pop("rare"), "'rare' is missing"),
        (lambda _, contents: contents.update(format=2), "has format 2"),
        (lambda _, contents: contents.update(salt=-1), "cannot be decoded"),
        (lambda _, contents: contents["tables"][""]["spec"].update(dtype="int8"), "has dtype int8"),
        (lambda _, contents: contents["tables"][""]["spec"].update(width=2**40), "a row has"),
    ],
)
def test_damaged_file_is_rejected(damage: Callable[[Any, Any], object], why: str, ssh_path: Path) -> None:
    train_click_model(paceline.Embedding(3, admit=2)).export(ssh_path)
    tensors, contents = with_numpy.load_file(ssh_path), _contents(ssh_path)
    damage(tensors, contents)
    with_numpy.save_file(tensors, ssh_path, {"paceline": json.dumps(contents)})
    with pytest.raises(ConfigError, match=why):
        paceline.Embedding.open(ssh_path)(IDS)


@pytest.mark.slow
def test_corrupted_bytes_raise_only_config_error(ssh_path: Path) -> None:
    train_click_model(paceline.Embedding(1, admit=2, padding_idx=0)).export(ssh_path)
    whole, random = ssh_path.read_bytes(), np.random.default_rng(0)
    for number in range(300):
        data = bytearray(whole)
        data[random.integers(-400, 900)] = random.choice(list(b'019-e."\xff'))  # in the index or the header
        ssh_path.unlink()
        ssh_path.write_bytes(data if number % 10 else data[: random.integers(len(data))])
        with suppress(ConfigError):
            paceline.Embedding.open(ssh_path)(IDS)


def test_non_export_files_are_rejected(ssh_path: Path) -> None:
    with pytest.raises(ConfigError, match="No such file"):
        paceline.Embedding.open(ssh_path)
    with_numpy.save_file({"weight": np.zeros((2, 2))}, ssh_path)
    os.mkfifo(pipe := ssh_path.with_name("pipe"))
    for other, why in (
        (ssh_path, "paceline has not exported it"),
        (pipe, "not a file"),
        (ssh_path.parent, "not a file"),
    ):
        with pytest.raises(ConfigError, match=why):
            paceline.Embedding.open(other)
