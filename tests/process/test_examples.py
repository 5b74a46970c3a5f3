"""The examples, small: what their first lines promise holds."""

from __future__ import annotations

import json
import re

import pytest
import torch
from safetensors.torch import load_file

from tests.support.paths import ROOT
from tests.support.processes.runner import Ended, Runner

EXAMPLES = ROOT / "examples"


def said(ended: Ended, pattern: str) -> list[float]:
    """The numbers that the pattern's groups find in the script's output, all in one list."""
    assert ended.code == 0, ended.err
    return [float(number) for found in re.finditer(pattern, ended.out) for number in found.groups()]


LOSSES = r"Epoch (\d+): Loss (\S+)"
FINAL = r"(?:model parameters|squares solution): w = (\S+), b = (\S+)"


def descent(workers: int, epochs: int) -> tuple[list[float], list[float]]:
    """linear.py in formulas: each of n workers has 1/n of the points, and a step takes 1/n of each one's gradient."""
    torch.manual_seed(0)
    x = torch.randn(100, 1, dtype=torch.float64)
    y = 3 * x + 2 + 0.5 * torch.randn(100, 1, dtype=torch.float64)
    columns = torch.cat([x, torch.ones_like(x)], dim=1)
    model = torch.nn.Linear(1, 1, dtype=torch.float64)
    w = torch.tensor([[model.weight.item()], [model.bias.item()]], dtype=torch.float64)
    losses = []
    for _ in range(epochs):
        shares = zip(columns.chunk(workers), y.chunk(workers), strict=True)
        w = w - 0.1 * sum(2 / len(a) * a.T @ (a @ w - b) for a, b in shares) / workers
        losses.append((columns @ w - y).pow(2).mean().item())
    return losses, w.flatten().tolist()


@pytest.mark.long  # test_run.py has three workers and one process
def test_linear_on_five_workers_draws_the_curve_of_one_process(runner: Runner) -> None:
    alone = runner.python(str(EXAMPLES / "linear.py"), "--method", "batch")
    spread = runner.paceline("demo", "--json", "--workers", "5", "linear", "--method", "batch")

    assert said(spread, LOSSES) == pytest.approx(said(alone, LOSSES), abs=1e-6)
    assert said(spread, FINAL) == pytest.approx(said(alone, FINAL), abs=1e-6)
    losses, w = descent(workers=5, epochs=100)
    shown = [1, *range(10, 101, 10)]
    curve = [number for epoch in shown for number in (epoch, losses[epoch - 1])]
    assert said(spread, LOSSES) == pytest.approx(curve, abs=1e-6)
    assert said(spread, FINAL) == pytest.approx([*w, 3.008202, 1.967103], abs=1e-6)
    assert w == pytest.approx([3.008202, 1.967103], abs=1e-6)
    answer = spread.answer
    assert (answer["workers"], answer["steps"], answer["samples"]) == (5, 100, 100 * 100)
    assert (runner.folder / answer["run"] / "plots" / "linear.png").is_file()


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("images", ["--epochs", "6"]),
        ("tumours", ["--epochs", "5"]),
        ("sensors", ["--epochs", "5"]),
        ("exercises", []),
        ("cancelled", []),
        ("topics", []),
    ],
)
def test_the_network_beats_the_baseline(name: str, options: list[str], runner: Runner) -> None:
    if name == "topics":
        pytest.importorskip("transformers")
    ended = runner.paceline("run", "--json", "--workers", "2", str(EXAMPLES / f"{name}.py"), *options)
    baseline, network = said(ended, r"(?m)^[\w -]+: (?:average precision )?(\d+\.\d+)")
    assert baseline < network


@pytest.mark.long
def test_digits_are_told_apart_after_few_steps(runner: Runner) -> None:
    ended = runner.paceline("run", "--json", "--servers", "1", str(EXAMPLES / "digits.py"), "--steps", "300")
    (accuracy,) = said(ended, r"test accuracy: (\S+)")
    assert accuracy > 0.9
    assert ended.answer["steps"] >= 300
    assert said(ended, r"step (\d+): loss ") == [100, 200, 300]


@pytest.mark.long
def test_the_perceptron_ends_where_ddp_ends(runner: Runner) -> None:
    options = ("--epochs", "3", "--samples", "320", "--save")
    ours = runner.paceline("run", "--json", str(EXAMPLES / "mlp.py"), *options, "ours.safetensors")
    assert ours.code == 0, ours.err
    torchrun = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")
    ddp = runner.python(*torchrun, str(EXAMPLES / "mlp_ddp.py"), *options, "ddp.safetensors")
    assert ddp.code == 0, ddp.err
    mine, theirs = (load_file(runner.folder / f"{name}.safetensors") for name in ("ours", "ddp"))
    assert mine.keys() == theirs.keys()
    for name, value in theirs.items():
        torch.testing.assert_close(mine[name], value, rtol=0, atol=1e-10)
    assert said(ours, r"epoch (\d+): loss (\S+)") == pytest.approx(said(ddp, r"epoch (\d+): loss (\S+)"), abs=1e-9)


@pytest.mark.long
def test_the_transformer_runs_on_very_little_text(runner: Runner) -> None:
    ended = runner.paceline("run", "--json", str(EXAMPLES / "text.py"), "--samples", "64", "--write", "9")
    (loss,) = said(ended, r"held-out loss: (\S+), as if guessing among")
    assert 1 < loss < 5.7
    assert (ended.answer["steps"], ended.answer["samples"]) == (2, 64)
    assert "\ndef " in ended.out


@pytest.mark.long
@pytest.mark.parametrize("pace", ["async", "sync"])
def test_ratings_are_guessed_better_than_by_their_items_means(runner: Runner, pace: str) -> None:
    options = ("--pace", pace, "--assign", "round_robin")
    script = (str(EXAMPLES / "ratings.py"), "--epochs", "1")
    ended = runner.paceline("run", "--json", *options, *script)
    *_, last = said(ended, r"held-out RMSE (\S+)")
    (means,) = said(ended, r"each item's mean: RMSE (\S+)")
    assert last < means


@pytest.mark.long
def test_ratings_are_read_with_and_without_a_header(runner: Runner) -> None:
    lines = [f"{user}\t{item}\t{(user + item) % 5 + 1}\t881250949" for user in range(1, 31) for item in range(7, 27)]
    files = {"u.data": lines, "ml-100k.inter": ["user_id:token\titem_id:token\trating:float\ttimestamp:float", *lines]}
    told = []
    for name, text in files.items():
        (runner.folder / name).write_text("\n".join(text) + "\n")
        told.append(said(runner.python(str(EXAMPLES / "ratings.py"), "--data", name, "--epochs", "1"), r"RMSE (\S+)"))
    assert told[0] == told[1]
    assert len(told[0]) == 2


@pytest.mark.long
@pytest.mark.parametrize("options", [(), ("--vocabulary",)], ids=["ids", "vocabulary"])
@pytest.mark.parametrize("start", [(), ("-m", "paceline", "run", "--workers", "2")], ids=["alone", "two_workers"])
def test_lectures_are_rated_better_than_by_their_lecturers_means(
    runner: Runner, start: tuple[str, ...], options: tuple[str, ...]
) -> None:
    ended = runner.python(*start, str(EXAMPLES / "lectures.py"), "--epochs", "2", *options)
    baseline, network = said(ended, r"RMSE (\S+)")
    assert network < baseline - 0.02


@pytest.mark.long
def test_a_model_beyond_the_limit_of_a_process_is_trained_by_four(runner: Runner) -> None:
    alone = runner.python(str(EXAMPLES / "large.py"), "--steps", "2")
    assert alone.code != 0
    assert "can't allocate memory" in alone.err
    ranks = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "4"]
    four = runner.start(*ranks, str(EXAMPLES / "large.py"), "--steps", "2", PACELINE_LAYOUT="pipeline:4").end()
    assert list(said(four, r"step (\d+): loss")) == [1, 2]


@pytest.mark.long
def test_clients_together_learn_more_digits_than_each_alone(runner: Runner) -> None:
    ended = runner.python(str(EXAMPLES / "federated" / "compare.py"), "--clients", "3", "--rounds", "2")
    best = said(ended, r"to (\S+)% of the test digits")
    together = said(ended, r"round \d: (\S+)% with the clients' average")
    assert together[1] > best[0]


@pytest.mark.long
def test_two_owners_find_more_late_payments_than_the_bank_alone(runner: Runner) -> None:
    options = ("--customers", "4000", "--epochs", "2")
    ended = runner.paceline("run", "--json", "--local-parties", "telecom", str(EXAMPLES / "late_payments.py"), *options)
    alone, together = said(ended, r"average precision (\S+),")
    assert alone < together
    calls_alone, calls_together = said(ended, r"(\d+)% found")
    assert calls_alone < calls_together
    expected, late = said(ended, r"expected late payments: (\d+), and there are (\d+)")
    assert late / 2 < expected < late * 2  # with the class weight left in, it would be tenfold


@pytest.mark.long
def test_notebook_trains_on_two_workers_and_shows_the_loss(runner: Runner) -> None:
    cells = json.loads((EXAMPLES / "notebook.ipynb").read_text(encoding="utf-8"))["cells"]
    code = ["".join(cell["source"]) for cell in cells if cell["cell_type"] == "code"]
    ended = runner.python("-c", "\n".join([*code, "print(trained.summary.workers, trained._repr_png_()[1:4])"]))
    [right, of] = said(ended, r"(\d+) of (\d+)")
    assert right / of > 0.9
    assert ended.out.endswith("2 b'PNG'\n")
