"""Lists the settings that do not work with a script for torchrun, Accelerate, the Trainer or Lightning."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from paceline.errors import UsageError
from paceline.paces import Sync

# Kind of script that is written for torchrun -> its name in messages
DDP_SCRIPT_LABELS = {
    "ddp": "DDP script",
    "accelerate": "Accelerate script",
    "trainer": "Trainer script",
    "lightning": "Lightning script",
    "spawn": "script with mp.spawn",
    "plain": "plain script",  # a script of no other kind; it may use any library for distributed training
}

UNEXPECTED_INIT_MESSAGE = "the script calls paceline.init, but was started as a script without paceline"
_DIVIDES_DATA = "the script divides its data among the ranks itself"
FIXED_WORLD_SIZE_REASON = "the script divides its data by WORLD_SIZE, so the number of workers cannot change"
_ALL_RANKS_STEP = "all ranks of the script take their steps together: the paces sync and local:H work"
_OWN_OPTIMIZER = "each rank of the script has the whole model and its optimizer"
_OWN_EPOCHS = "the script counts its epochs itself; --steps and --until-loss work"
_OWN_WEIGHTS = "the script loads and saves its weights itself"
_NEEDS_COLUMNS = "parties need a script that calls run.columns"


def check_ddp_script_settings(settings: Mapping[str, Any], flag_names: Mapping[str, str]) -> None:
    """Raises UsageError for the first setting that a torchrun script does not support. The suggested fix removes all
    such settings.

    ``settings``: the fields of a ``Job``. ``flag_names``: field -> option name, where the two differ.
    """
    pace = settings["pace"]
    workers = settings["workers"]
    # Field -> (supported values, why other values are not supported).
    rules: dict[str, tuple[tuple[object, ...], str]] = {
        "pace": ((Sync(), pace) if pace.averages_parameters else (Sync(),), _ALL_RANKS_STEP),
        "staleness_damping": ((False,), _ALL_RANKS_STEP),
        "compensate": ((None,), _ALL_RANKS_STEP),
        "servers": ((0,), _OWN_OPTIMIZER),
        "max_servers": ((None,), _OWN_OPTIMIZER),
        "server_hosts": ((0, 1), _OWN_OPTIMIZER),
        "servers_apart": ((False,), _OWN_OPTIMIZER),
        "layout": (("none",), _OWN_OPTIMIZER),
        "balance": ((False,), _DIVIDES_DATA),
        "split_batches": ((False,), _DIVIDES_DATA),
        "audit": ((0,), _DIVIDES_DATA),
        "batches_per_step": ((None,), _DIVIDES_DATA),
        "data": (("shared", "own"), _DIVIDES_DATA),
        "assign": ((None, "round_robin"), _DIVIDES_DATA),
        "min_workers": ((None, workers), FIXED_WORLD_SIZE_REASON),
        "max_workers": ((None, workers), FIXED_WORLD_SIZE_REASON),
        "adapt": ((None, ""), FIXED_WORLD_SIZE_REASON),
        "epochs": ((None,), _OWN_EPOCHS),
        "patience": ((None,), _OWN_EPOCHS),
        "begin_with": ((None,), _OWN_WEIGHTS),
        "leave": ((None,), _OWN_WEIGHTS),
        "apart": ((None,), _NEEDS_COLUMNS),
        "party": ((None,), _NEEDS_COLUMNS),
        "clip": ((None,), "the script clips its gradients itself, as under torchrun"),
        "check_first_step": (("warn", "off"), "the check compares with one process, and the script needs all ranks"),
    }
    reasons = {name: why for name, (allowed, why) in rules.items() if settings[name] not in allowed}
    if settings["save_variables"] == 0:
        reasons["save_variables"] = "a replaced or resumed worker continues from the script's saved variables"
    for name, why in reasons.items():
        value = "" if settings[name] is True else f" {settings[name]}"
        flag = f"--{flag_names.get(name, name).replace('_', '-')}{value}"
        options = {name: "sync" if name == "pace" else None for name in reasons}
        if "servers_apart" in options:  # set by --server-hosts own
            options["server_hosts"] = None
        label = DDP_SCRIPT_LABELS[settings["script_kind"]]
        if settings["script_kind"] == "plain":
            why += "; if one of the script's packages calls run.wrap, add --script-kind wrap"
        raise UsageError(f"{flag} does not work with this {label}", why=why, options=options)
