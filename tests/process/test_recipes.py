"""The manual's recipes work. Each test takes the script and the command from the page, and downloads nothing."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import signal
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from tests.support import readme
from tests.support.processes import pause_points
from tests.support.processes.runner import CommandResult, Runner, RunningCommand, await_death, open_pids

pytestmark = pytest.mark.timeout(400)

DRIVE = "/content/drive/MyDrive"
SENTENCE = "You may pack my box with five dozen jugs "
COMPARE_LOSSES = f"""
tokens = tokenizer.encode({SENTENCE * 7!r}, return_tensors="pt")
with model.disable_adapter():
    print(model(tokens, labels=tokens).loss.item())
print(model(tokens, labels=tokens).loss.item())
"""


def needs(module: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(find_spec(module) is None, reason=f"{module} is not installed")


def read_page(name: str, edits: dict[str, str] | None = None) -> str:
    page = (readme.ROOT / "docs" / name).read_text(encoding="utf-8")
    for old, new in (edits or {}).items():
        assert old in page
        page = page.replace(old, new)
    return page


def start_recipe(runner: Runner, page: str, command_end: str = "") -> RunningCommand:
    """Writes the page's script, and starts its first ``paceline run`` that ends with ``command_end``."""
    for name, script in readme.files(page).items():
        runner.write(name, script)
    command = next(line for line in readme.commands(page) if "paceline run" in line and line.endswith(command_end))
    assignments, _, arguments = command.partition("paceline ")
    variables = dict(assignment.split("=") for assignment in assignments.split())
    return runner.start("-m", "paceline", *shlex.split(arguments), HF_HUB_OFFLINE="1", **variables)


def end_without_warning(running: RunningCommand) -> CommandResult:
    ended = running.end()
    assert ended.code == 0, ended.err
    assert "warning:" not in ended.out + ended.err
    return ended


def save_tiny_language_model(directory: Path) -> None:
    """Saves a Llama with random weights, and a tokenizer for the words of ``SENTENCE``."""
    import tokenizers
    import transformers

    vocabulary = {word: index for index, word in enumerate(SENTENCE.split())}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(directory)
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    torch.manual_seed(0)
    config = transformers.LlamaConfig(vocab_size=len(vocabulary), **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(directory)


@needs("peft")
@pytest.mark.filterwarnings("ignore:Importing .* torchao:DeprecationWarning")  # torchao 0.15 warns of its own imports
@pytest.mark.parametrize(
    "flag",
    [
        pytest.param("", id="lora", marks=pytest.mark.slow),
        pytest.param("--qlora", id="qlora", marks=[pytest.mark.long, needs("bitsandbytes")]),  # `make programs`
    ],
)
def test_saved_adapter_loads_and_lowers_loss(flag: str, runner: Runner) -> None:
    page = read_page("fine-tuning.md", {"HuggingFaceTB/SmolLM2-135M-Instruct": "tiny"})
    save_tiny_language_model(runner.cwd / "tiny")
    runner.write("notes.txt", SENTENCE * 1000)
    end_without_warning(start_recipe(runner, page, flag))

    # In a process of its own, since PEFT would load the adapter to the simulated device of an earlier test.
    runner.write("load.py", readme.blocks(page, "python")[-1] + COMPARE_LOSSES)
    loaded = runner.python("load.py", HF_HUB_OFFLINE="1")
    assert loaded.code == 0, loaded.err
    base_loss, loss = map(float, loaded.out.split()[-2:])
    assert loss < base_loss - 0.02


@pytest.mark.slow
def test_notebook_ends_with_undisturbed_weights_after_machine_loss(
    runner: Runner, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """The run has 200 steps, and is killed ten steps after its only checkpoint."""
    drive = tmp_path_factory.mktemp("drive")
    edits = {
        DRIVE: str(drive),
        "range(200)": "range(2)",
        "--checkpoint-every 30s": "--checkpoint-every 130",
        "import sys\n": "import sys\nfrom standing import stand\n",
        "optimizer.step()\n": "optimizer.step()\n        run = paceline.init()\n"
        "        if run.is_main and run.step == 140: stand(140)\n",
    }
    page = read_page("notebooks.md", edits)
    pause_points.prepare(runner, [140])
    running = start_recipe(runner, page)
    running.wait_for_output("stands at 140.")
    running.wait_for_output("step 130 is copied to ")
    processes = open_pids(running.descendant_pids())
    running.close()  # sends SIGKILL to all processes
    await_death(processes)
    shutil.rmtree(runner.cwd)

    runner.cwd.mkdir()
    runner.write("standing.py", pause_points.PAUSE_MODULE)
    runner.write("stood-140", "")
    assert "continues after step 130," in end_without_warning(start_recipe(runner, page)).out
    resumed = (drive / "spirals.pt").rename(drive / "resumed.pt")
    assert "begins a new one" in end_without_warning(start_recipe(runner, page)).err
    assert resumed.read_bytes() == (drive / "spirals.pt").read_bytes()


@pytest.mark.slow
@needs("optuna")
def test_sweep_prunes_same_trials_on_both_workers_and_saves_best_settings(runner: Runner) -> None:
    ended = end_without_warning(start_recipe(runner, read_page("sweeps.md")))
    trials = read_trials(ended.log(0))
    assert trials == read_trials(ended.log(1))
    assert len(trials) == 12
    assert any("pruned" in trial for trial in trials)
    accuracy, settings = re.search(r"best accuracy (\S+)% with (.*)", ended.out).groups()
    assert float(accuracy) > 90
    assert str(json.loads((runner.cwd / "best.json").read_text())) == settings


@pytest.mark.long
@needs("optuna")
def test_resumed_sweep_has_trials_of_undisturbed_sweep(runner: Runner) -> None:
    edits = {
        "import json\n": "import json\nfrom standing import stand\n",
        "optimizer.step()\n": "optimizer.step()\n            if run.step == 400 and run.is_main: stand(400)\n",
    }
    page = read_page("sweeps.md", edits)
    pause_points.prepare(runner, [400])
    running = start_recipe(runner, page)
    with pause_points.paused_at(runner, running, 400):
        running.signal(signal.SIGINT)
        running.wait_for_output("stopping after this step")
    assert running.end().code == 130
    resumed = end_without_warning(runner.start("-m", "paceline", "resume"))
    undisturbed = end_without_warning(start_recipe(runner, page))
    trials = read_trials(resumed.out + resumed.err)
    assert len(trials) == 12
    assert trials == read_trials(undisturbed.out + undisturbed.err)


def read_trials(output: str) -> list[str]:
    return re.findall(r"Trial \d+ (?:finished|pruned).*", output)


@pytest.mark.slow
def test_classifier_from_image_folders_names_class_of_new_image(runner: Runner) -> None:
    random = np.random.default_rng(0)
    for channel, color in enumerate(["red", "green", "blue"]):
        folder = runner.cwd / "images" / color
        folder.mkdir(parents=True)
        (folder / "Thumbs.db").touch()
        for index in range(35):
            pixels = random.integers(128, size=(20 + index, 40, 3), dtype=np.uint8)
            pixels[..., channel] += 127
            mode, suffix = ("RGB", "JPG") if index % 2 else ("RGBA", "png")
            Image.fromarray(pixels).convert(mode).save(folder / f"{index}.{suffix}")
    page = read_page("image-folders.md")
    assert "epoch 5: accuracy 100.0% on 21 images" in end_without_warning(start_recipe(runner, page)).out

    Image.new("RGB", (60, 50), (190, 60, 60)).save(runner.cwd / "new.jpg")
    runner.write("predict.py", readme.blocks(page, "python")[-1])
    assert runner.python("predict.py").out == "red\n"
