"""The Flower server: averages the clients' weights in each federated round.

Does not import the training script, because a script that seeds torch would make the noise of differential privacy
predictable.
"""

from __future__ import annotations

import json
import math
import os
import shlex
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any

from flwr.app import ArrayRecord, Context, MetricRecord
from flwr.serverapp import Grid, NeighboringRelation, PrivacyConfig, RdpAccountant, SamplingMethod, ServerApp, strategy
from safetensors.torch import load_file, save_file

SCRIPT = Path(__file__).with_name("train.py")
AVERAGES = ("FedAvg", "FedProx", "FedMedian", "FedTrimmedAvg", "Krum", "MultiKrum", "Bulyan")
# Strategies that run a server-side optimizer on the mean update.
OPTIMIZERS = ("FedAdam", "FedAdagrad", "FedYogi", "FedAvgM")

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Runs all federated rounds. After each, saves the weights to the file that the setting ``leave`` names."""
    settings = context.run_config
    leave = Path(str(settings["leave"]))
    if not leave.parent.is_dir():
        raise refusal(f"the server has no folder {leave.parent} for the trained weights", "leave='/a/folder/here/file'")
    first = ArrayRecord(first_weights(settings))
    chosen = choose_strategy(settings, first)

    def after_round(number: int, arrays: ArrayRecord) -> MetricRecord | None:
        if arrays is not first:  # ``arrays`` is still the initial weights until a round has succeeded
            save(arrays, first, leave)
            if settings["keep-rounds"]:
                save(arrays, first, leave.with_stem(f"{leave.stem}-{number}"))
        return evaluate(settings, arrays, number) if settings["evaluate-on-server"] else None

    rounds, timeout_s = int(settings["rounds"]), float(settings["round-timeout-s"])
    if not chosen.start(grid, first, rounds, timeout=timeout_s, evaluate_fn=after_round).arrays:
        raise RuntimeError("no round has succeeded, so there are no trained weights; the clients' output says why")
    print(f"The trained weights are in {leave}", flush=True)


def save(arrays: ArrayRecord, first: ArrayRecord, path: Path) -> None:
    """Writes the weights to a file, with the dtypes of the initial weights ``first``. Flower can change dtypes."""
    types = {name: tensor.dtype for name, tensor in first.to_torch_state_dict().items()}
    part = path.with_name(f"{path.name}.part")
    save_file({name: tensor.to(types[name]) for name, tensor in arrays.to_torch_state_dict().items()}, part)
    part.replace(path)


def first_weights(settings: dict[str, Any]) -> dict[str, Any]:
    """Returns the initial weights: from the file ``begin-with``, else as the script initializes its model."""
    if settings["begin-with"]:
        return dict(load_file(str(settings["begin-with"])))
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "first.safetensors")
        run_script(
            settings, [f"--save-weights={path}", f"--run-dir={directory}"], {"PARTITIONS": str(settings["clients"])}
        )
        return dict(load_file(path))


def evaluate(settings: dict[str, Any], arrays: ArrayRecord, number: int) -> MetricRecord:
    """Evaluates the weights on the server's data. Returns the values that the script logs after its training loop."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "begin.safetensors")
        save(arrays, arrays, path)
        done = run_script(settings, [f"--init-weights={path}", f"--run-dir={directory}"], {"ROUND": str(number)})
    logged = done["values"] | ({} if done["loss"] is None else {"loss": done["loss"]})
    return MetricRecord({name: math.nan if value is None else value for name, value in logged.items()})


def run_script(settings: dict[str, Any], options: list[str], variables: dict[str, str]) -> dict[str, Any]:
    """Runs the training script in a subprocess with zero training steps, to initialize or evaluate the model. Returns
    the run's summary."""
    command = [sys.executable, "-m", "paceline", "run", "--workers=1", "--steps=0", "--quiet", "--json", *options]
    done = subprocess.run(
        [*command, "--", str(SCRIPT), *shlex.split(str(settings["arguments"]))],
        env={"PARTITION": "0", "PARTITIONS": "1", **variables, **os.environ},
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    if done.returncode:
        raise RuntimeError(
            "the script does not run on the server, perhaps because its data is not here\n"
            "fix: on a machine with the data: paceline run --workers 1 --steps 0 --save-weights first.safetensors "
            "train.py\n"
            "     then copy the file here, name it in the setting begin-with, and set evaluate-on-server=false"
        )
    summary: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return summary


def choose_strategy(settings: dict[str, Any], first: ArrayRecord) -> strategy.Strategy:
    """Returns Flower's strategy for the settings. Raises ValueError if settings are wrong or exclude each other."""
    clients, least, share = (settings[name] for name in ("clients", "clients-at-least", "fraction-evaluate"))
    clip, noise, mu = (float(settings[name]) for name in ("clipping-norm", "noise", "proximal-mu"))
    name = "FedProx" if mu and settings["strategy"] == "FedAvg" else settings["strategy"]
    if name not in AVERAGES + OPTIMIZERS:
        raise refusal(f"strategy is {name!r}, and can be {', '.join(AVERAGES + OPTIMIZERS)}", "strategy='FedAvg'")
    if (name == "FedProx") != (mu > 0):
        raise refusal(f"strategy is {name}, and proximal-mu is {mu}", "strategy='FedProx' proximal-mu=0.1")
    if not 1 <= least <= clients:
        raise refusal(f"clients-at-least is {least}, and there are {clients} clients", f"clients-at-least={clients}")
    if not 0 <= share <= 1:
        raise refusal(f"fraction-evaluate is {share}, and must be from 0 to 1", "fraction-evaluate=1.0")
    whole = [name for name, array in first.items() if not array.dtype.startswith("float")]
    if whole and (clip or name in OPTIMIZERS):
        raise refusal(
            f"{'clipping-norm' if clip else name} is set, and {whole[0]} has whole numbers",
            "torch.nn.GroupNorm instead of BatchNorm",
            why="Flower cannot clip whole numbers, and the statistics of a BatchNorm layer reveal data"
            if clip
            else "it would also change the statistics of a BatchNorm layer, whose variance can become negative",
        )
    if noise and not clip:
        raise refusal(
            "noise is set, and clipping-norm is not",
            "clipping-norm=1.0",
            why="noise hides a client only if the size of its update is limited",
        )
    options = {"fraction_evaluate": float(share), "min_train_nodes": least, "min_evaluate_nodes": 1}
    options |= {"min_available_nodes": least} | ({"proximal_mu": mu} if mu else {})
    try:
        own = tomllib.loads("\n".join(str(settings["strategy-options"]).split()))
        average: strategy.Strategy = getattr(strategy, name)(
            **options, **{key.replace("-", "_"): value for key, value in own.items()}
        )
    except (TypeError, ValueError) as error:
        text = settings["strategy-options"]
        raise refusal(f"{name} does not take strategy-options={text!r}: {error}", "as 'eta=0.01 tau=0.001'") from None
    if not clip:
        return average
    if name not in ("FedAvg", "FedProx") or own or least < clients or share:
        raise refusal(
            "clipping-norm is set, with settings that it does not allow: another strategy than FedAvg or FedProx, "
            "strategy-options, clients-at-least or fraction-evaluate",
            f"strategy='FedAvg' strategy-options='' clients-at-least={clients} fraction-evaluate=0.0",
            why="epsilon is known only if all clients take part and send nothing but their weights",
        )
    single = [name for name, array in first.items() if not array.shape]
    if single:
        raise refusal(
            f"clipping-norm is set, and {single[0]} has the shape ()",
            "give it the shape (1,), as nn.Parameter(torch.zeros(1))",
            why="Flower 1.42 neither clips parameters without dimensions, nor adds noise to them",
        )
    return strategy.DifferentialPrivacyServerSideFixedClipping(
        average, noise, clip, clients, accountant=accountant(settings) if noise else None
    )


def refusal(what: str, fix: str, why: str = "") -> ValueError:
    return ValueError("\n".join([what, *([f"why: {why}"] if why else []), f"fix: {fix}"]))


def accountant(settings: dict[str, Any]) -> RdpAccountant:
    """Returns the accountant that computes epsilon after each round, for rounds in which all clients take part."""
    config = PrivacyConfig(
        target_delta=float(settings["delta"]),
        population_size=int(settings["clients"]),
        neighboring_relation=NeighboringRelation.ADD_OR_REMOVE_ONE,
        sampling_method=SamplingMethod.NO_AMPLIFICATION,
        max_epsilon=float(settings["max-epsilon"]) or None,
    )
    return RdpAccountant(config)
