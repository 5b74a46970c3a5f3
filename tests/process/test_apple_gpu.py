"""Scripts train on a stand-in for Apple's GPU, which has its own random generator and no float64."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.support.device.apple_gpu import build_apple_gpu
from tests.support.device.library_scripts import LIBRARY_SCRIPTS
from tests.support.processes.runner import CommandResult, Runner

pytestmark = pytest.mark.timeout(400)

# With $FAULT, a worker kills itself once, or raises an error, before step 11.
DROPOUT = """
import json, os, signal, torch

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 16), torch.nn.Dropout(0.5), torch.nn.Linear(16, 1)).to("mps")
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
loader = torch.utils.data.DataLoader(torch.randn(112, 4), batch_size=4)
rank = int(os.environ.get("RANK", 0))
# WRAP
step = 0
for x in loader:
    if step == 10 and "FAULT" in os.environ and os.system("test -e struck"):
        os.system("touch struck")
        assert os.environ["FAULT"] == "kill"
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    loss = (model(x.to("mps")) - 1).square().mean()
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
    optimizer.step()
    step += 1
with open(f"result-{rank}.json", "w") as file:
    json.dump({"weights": model[0].weight.flatten().tolist()}, file)
"""
WRAP = """
import paceline
run = paceline.init()
model, optimizer, loader = run.wrap(model, optimizer, loader)
rank = run.rank
"""
WRAPPED_DROPOUT = DROPOUT.replace("# WRAP", WRAP)


@pytest.fixture(scope="module")
def mac(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    return build_apple_gpu(tmp_path_factory.mktemp("mac"))


def take_results(ended: CommandResult) -> list[dict[str, Any]]:
    assert ended.code == 0, ended.err
    assert "warning:" not in ended.err
    paths = sorted(ended.cwd.glob("result-*.json"))
    results = [json.loads(path.read_text()) for path in paths]
    for path in paths:
        path.unlink()
    return results


def long_case(*values: object) -> Any:
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("library", "num_workers", "args", "device"),
    [
        ("accelerate", 2, [], "mps"),
        ("lightning", 2, [], "mps"),
        long_case("trainer", 2, [], "mps"),
        long_case("fabric", 3, [], "mps"),
        long_case("lightning", 1, ["strategy='ddp'"], "mps"),
        long_case("lightning", 2, ["devices=2"], "mps"),
        long_case("lightning", 2, ["accelerator='cpu'"], "cpu"),
        long_case("lightning", 2, ["strategy=lightning.pytorch.strategies.DDPStrategy()"], "cpu"),
    ],
)
def test_library_on_mac_matches_cpu(
    runner: Runner, mac: dict[str, Any], library: str, num_workers: int, args: list[str], device: str
) -> None:
    pytest.importorskip({"trainer": "transformers", "fabric": "lightning"}.get(library, library))
    command = LIBRARY_SCRIPTS[library], "--workers", str(num_workers)
    results = take_results(runner.start_run(*command, args=args, **mac).end())
    # Lightning's DDP shuffles the data, and on a Mac one worker does without DDP.
    expected = take_results(runner.run(*command, args=args if num_workers > 1 else []))[0]
    assert results == [results[0]] * num_workers
    assert results[0]["devices"] == [device]
    assert results[0]["weights"] == pytest.approx(expected["weights"], abs=1e-5)
    assert results[0]["score"] == pytest.approx(expected["score"], abs=1e-5)


@pytest.mark.long
@pytest.mark.parametrize("library", LIBRARY_SCRIPTS)
def test_library_with_default_options_matches_python(runner: Runner, mac: dict[str, Any], library: str) -> None:
    pytest.importorskip({"trainer": "transformers", "fabric": "lightning"}.get(library, library))
    (result,) = take_results(runner.start_run(LIBRARY_SCRIPTS[library], **mac).end())
    (expected,) = take_results(runner.python("train.py", **mac))
    assert result["devices"] == ["mps"]
    assert result["weights"] == pytest.approx(expected["weights"], abs=1e-5)


@pytest.mark.slow
def test_killed_script_with_dropout_matches_python(runner: Runner, mac: dict[str, Any]) -> None:
    ended = runner.start_run(DROPOUT, "--checkpoint-every", "4", FAULT="kill", **mac).end()
    assert "1 worker on this machine" in ended.err
    assert "1 GPU" in ended.err
    assert "the run continues from the checkpoint of step" in ended.err
    result = json.loads((ended.cwd / "result-0.json").read_text())
    (expected,) = take_results(runner.python("train.py", **mac))
    assert result["weights"] == pytest.approx(expected["weights"], abs=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("options", ["--pace local:2", long_case("--workers 2"), long_case("--batches-per-step 2")])
def test_wrapped_script_with_dropout_resumes_bit_exact(runner: Runner, mac: dict[str, Any], options: str) -> None:
    command = WRAPPED_DROPOUT, "--checkpoint-every", "4", *options.split()
    assert "AssertionError" in runner.start_run(*command, FAULT="error", **mac).end().err
    resumed = take_results(runner.python("-m", "paceline", "resume", **mac))
    assert resumed == take_results(runner.start_run(*command, **mac).end())


@pytest.mark.long
def test_doctor_names_apple_gpu(runner: Runner, mac: dict[str, Any]) -> None:
    assert "Apple's GPU (mps)" in runner.python("-m", "paceline", "doctor", **mac).out
