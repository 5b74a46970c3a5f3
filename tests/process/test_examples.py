"""The examples, small: what their first lines promise holds."""

from __future__ import annotations

import json
import re

import pytest
import torch
from safetensors.torch import load_file

from tests.support.paths import ROOT
from tests.support.processes.runner import CommandResult, Runner

EXAMPLES = ROOT / "examples"


def printed_numbers(ended: CommandResult, pattern: str) -> list[float]:
    """The numbers that the pattern's groups find in the script's output, all in one list."""
    assert ended.code == 0, ended.err
    return [float(number) for found in re.finditer(pattern, ended.out) for number in found.groups()]


LOSSES = r"Epoch (\d+): Loss (\S+)"
FINAL = r"(?:model parameters|squares solution): w = (\S+), b = (\S+)"


def reference_descent(workers: int, epochs: int) -> tuple[list[float], list[float]]:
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
def test_linear_on_five_workers_matches_single_process(runner: Runner) -> None:
    alone = runner.python(str(EXAMPLES / "linear.py"), "--method", "batch")
    spread = runner.paceline("demo", "--json", "--workers", "5", "linear", "--method", "batch")

    assert printed_numbers(spread, LOSSES) == pytest.approx(printed_numbers(alone, LOSSES), abs=1e-6)
    assert printed_numbers(spread, FINAL) == pytest.approx(printed_numbers(alone, FINAL), abs=1e-6)
    losses, w = reference_descent(workers=5, epochs=100)
    shown = [1, *range(10, 101, 10)]
    curve = [number for epoch in shown for number in (epoch, losses[epoch - 1])]
    assert printed_numbers(spread, LOSSES) == pytest.approx(curve, abs=1e-6)
    assert printed_numbers(spread, FINAL) == pytest.approx([*w, 3.008202, 1.967103], abs=1e-6)
    assert w == pytest.approx([3.008202, 1.967103], abs=1e-6)
    answer = spread.json_output
    assert (answer["workers"], answer["steps"], answer["samples"]) == (5, 100, 100 * 100)
    assert (runner.cwd / answer["run"] / "plots" / "linear.png").is_file()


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
def test_network_beats_baseline(name: str, options: list[str], runner: Runner) -> None:
    if name == "topics":
        pytest.importorskip("transformers")
    ended = runner.paceline("run", "--json", "--workers", "2", str(EXAMPLES / f"{name}.py"), *options)
    baseline, network = printed_numbers(ended, r"(?m)^[\w -]+: (?:average precision )?(\d+\.\d+)")
    assert baseline < network


@pytest.mark.long
def test_digits_are_classified_after_few_steps(runner: Runner) -> None:
    ended = runner.paceline("run", "--json", "--servers", "1", str(EXAMPLES / "digits.py"), "--steps", "300")
    (accuracy,) = printed_numbers(ended, r"test accuracy: (\S+)")
    assert accuracy > 0.9
    assert ended.json_output["steps"] >= 300
    assert printed_numbers(ended, r"step (\d+): loss ") == [100, 200, 300]


@pytest.mark.long
def test_digits_are_learned_from_a_folder_of_parquet_files(runner: Runner) -> None:
    pytest.importorskip("datasets", reason="datasets is not installed (make ci installs it)")
    command = "-m", "paceline", "run", "--workers", "2", str(EXAMPLES / "parquet_folder.py")
    ended = runner.python(*command, HF_HUB_OFFLINE="1", HF_HOME=str(runner.cwd / "home"))
    (accuracy,) = printed_numbers(ended, r"accuracy: (\S+)")
    assert accuracy > 0.92
    assert "warning" not in ended.out + ended.err


@pytest.mark.long
def test_mlp_matches_ddp(runner: Runner) -> None:
    options = ("--epochs", "3", "--samples", "320", "--save")
    paceline_run = runner.paceline("run", "--json", str(EXAMPLES / "mlp.py"), *options, "ours.safetensors")
    assert paceline_run.code == 0, paceline_run.err
    torchrun = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")
    ddp = runner.python(*torchrun, str(EXAMPLES / "mlp_ddp.py"), *options, "ddp.safetensors")
    assert ddp.code == 0, ddp.err
    actual, expected = (load_file(runner.cwd / f"{name}.safetensors") for name in ("ours", "ddp"))
    assert actual.keys() == expected.keys()
    for name, value in expected.items():
        torch.testing.assert_close(actual[name], value, rtol=0, atol=1e-10)
    assert printed_numbers(paceline_run, r"epoch (\d+): loss (\S+)") == pytest.approx(
        printed_numbers(ddp, r"epoch (\d+): loss (\S+)"), abs=1e-9
    )


@pytest.mark.long
def test_transformer_runs_on_tiny_text(runner: Runner) -> None:
    ended = runner.paceline("run", "--json", str(EXAMPLES / "text.py"), "--samples", "64", "--write", "9")
    (loss,) = printed_numbers(ended, r"held-out loss: (\S+), perplexity")
    assert 1 < loss < 5.7
    assert (ended.json_output["steps"], ended.json_output["samples"]) == (2, 64)
    assert "\ndef " in ended.out


@pytest.mark.long
@pytest.mark.parametrize("pace", ["async", "sync"])
def test_ratings_model_beats_item_means(runner: Runner, pace: str) -> None:
    options = ("--pace", pace, "--assign", "round_robin")
    script = (str(EXAMPLES / "ratings.py"), "--epochs", "1")
    ended = runner.paceline("run", "--json", *options, *script)
    *_, last = printed_numbers(ended, r"held-out RMSE (\S+)")
    (means,) = printed_numbers(ended, r"each item's mean: RMSE (\S+)")
    assert last < means


@pytest.mark.long
def test_ratings_load_with_and_without_header(runner: Runner) -> None:
    lines = [f"{user}\t{item}\t{(user + item) % 5 + 1}\t881250949" for user in range(1, 31) for item in range(7, 27)]
    files = {"u.data": lines, "ml-100k.inter": ["user_id:token\titem_id:token\trating:float\ttimestamp:float", *lines]}
    outputs = []
    for name, text in files.items():
        (runner.cwd / name).write_text("\n".join(text) + "\n")
        outputs.append(
            printed_numbers(runner.python(str(EXAMPLES / "ratings.py"), "--data", name, "--epochs", "1"), r"RMSE (\S+)")
        )
    assert outputs[0] == outputs[1]
    assert len(outputs[0]) == 2


@pytest.mark.long
@pytest.mark.parametrize("options", [(), ("--vocabulary",)], ids=["ids", "vocabulary"])
@pytest.mark.parametrize("start", [(), ("-m", "paceline", "run", "--workers", "2")], ids=["alone", "two_workers"])
def test_lectures_model_beats_lecturer_means(runner: Runner, start: tuple[str, ...], options: tuple[str, ...]) -> None:
    ended = runner.python(*start, str(EXAMPLES / "lectures.py"), "--epochs", "2", *options)
    baseline, network = printed_numbers(ended, r"RMSE (\S+)")
    assert network < baseline - 0.02


@pytest.mark.long
def test_model_over_process_limit_trains_on_four_processes(runner: Runner) -> None:
    alone = runner.python(str(EXAMPLES / "large.py"), "--steps", "2")
    assert alone.code != 0
    assert "can't allocate memory" in alone.err
    ranks = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "4"]
    four = runner.start(*ranks, str(EXAMPLES / "large.py"), "--steps", "2", PACELINE_LAYOUT="pipeline:4").end()
    assert list(printed_numbers(four, r"step (\d+): loss")) == [1, 2]


@pytest.mark.long
def test_federated_digits_beat_single_clients(runner: Runner) -> None:
    ended = runner.python(str(EXAMPLES / "federated" / "compare.py"), "--clients", "3", "--rounds", "2")
    best = printed_numbers(ended, r"to (\S+)% of the test digits")
    together = printed_numbers(ended, r"round \d: (\S+)% with the clients' average")
    assert together[1] > best[0]


@pytest.mark.long
def test_two_parties_find_more_late_payments_than_bank_alone(runner: Runner) -> None:
    options = ("--customers", "4000", "--epochs", "2")
    ended = runner.paceline("run", "--json", "--local-parties", "telecom", str(EXAMPLES / "late_payments.py"), *options)
    alone, together = printed_numbers(ended, r"average precision (\S+),")
    assert alone < together
    calls_alone, calls_together = printed_numbers(ended, r"(\d+)% found")
    assert calls_alone < calls_together
    expected, late = printed_numbers(ended, r"expected late payments: (\d+), and there are (\d+)")
    assert late / 2 < expected < late * 2  # with the class weight left in, it would be tenfold


@pytest.mark.long
def test_notebook_trains_on_two_workers_and_shows_loss(runner: Runner) -> None:
    cells = json.loads((EXAMPLES / "notebook.ipynb").read_text(encoding="utf-8"))["cells"]
    code = ["".join(cell["source"]) for cell in cells if cell["cell_type"] == "code"]
    ended = runner.python("-c", "\n".join([*code, "print(trained.summary.workers, trained._repr_png_()[1:4])"]))
    [right, of] = printed_numbers(ended, r"(\d+) of (\d+)")
    assert right / of > 0.9
    assert ended.out.endswith("2 b'PNG'\n")
