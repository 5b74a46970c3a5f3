"""Lets ``paceline run`` take the flags of ``torchrun`` (torch 2.16) and ``accelerate launch`` (accelerate 1.16).

Each flag is ignored, becomes an environment variable of the script, or is refused. The flags that are other names for
options of paceline, such as ``--nproc-per-node``, are in ``command_line.OPTION_ALIASES``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from paceline.errors import UsageError
from paceline.system.host_limits import usable_cores
from paceline.system.host_load import count_gpus
from paceline.system.shell_words import join_words

_TORCHRUN = ("torchrun",)
_ACCELERATE = ("accelerate launch",)
_BOTH = (*_TORCHRUN, *_ACCELERATE)


@dataclass(frozen=True)
class LauncherFlag:
    """A flag of torchrun or accelerate. ``values``: the values that paceline accepts; None means all. ``variable``: the
    environment variable that receives the value; without a variable, an accepted flag has no effect."""

    launchers: tuple[str, ...]
    values: tuple[str, ...] | None = None
    variable: str = ""
    has_value: bool = True


def _flags(launchers: tuple[str, ...], labels: str, values: tuple[str, ...] | None = None) -> dict[str, LauncherFlag]:
    """Returns a table of flags. ``labels``: their names, separated by spaces; a name ends in ``=`` if the flag takes a
    value."""
    return {label.rstrip("="): LauncherFlag(launchers, values, has_value="=" in label) for label in labels.split()}


_SCRIPT_VARIABLES = {
    "--cpu": "ACCELERATE_USE_CPU",
    "--mixed-precision": "ACCELERATE_MIXED_PRECISION",
    "--dynamo-backend": "ACCELERATE_DYNAMO_BACKEND",
    "--dynamo-mode": "ACCELERATE_DYNAMO_MODE",
    "--dynamo-use-fullgraph": "ACCELERATE_DYNAMO_USE_FULLGRAPH",
    "--dynamo-use-dynamic": "ACCELERATE_DYNAMO_USE_DYNAMIC",
}
_FLAGS = {
    # Flags that are accepted with any value. The rendezvous flags are ignored: paceline has its own rendezvous.
    **_flags(_TORCHRUN, "--standalone --master-addr= --master-port= --local-addr= --rdzv-endpoint= --rdzv-id="),
    **_flags(_TORCHRUN, "--exit-barrier-timeout="),
    **_flags(_BOTH, "--rdzv-backend= --rdzv-conf= --monitor-interval= --role="),
    **_flags(_ACCELERATE, "--main-process-ip= --main-process-port= --same-network --multi-gpu --cpu"),
    **_flags(_ACCELERATE, "--gradient-accumulation-steps= --dynamo-backend= --dynamo-mode="),
    **_flags(_ACCELERATE, "--dynamo-use-fullgraph --dynamo-use-dynamic"),
    # Flags that are accepted only with the listed values
    **_flags(_TORCHRUN, "--nnodes= --nnode=", ("1", "1:1")),
    **_flags(_TORCHRUN, "--node-rank=", ("0",)),
    **_flags(_ACCELERATE, "--num-machines=", ("1",)),
    **_flags(_ACCELERATE, "--machine-rank=", ("0",)),
    **_flags(_ACCELERATE, "--gpu-ids=", ("all",)),
    **_flags(_ACCELERATE, "--mixed-precision=", ("no", "fp16", "bf16")),
    # Flags that are refused
    **_flags(_BOTH, "--no-python --tee= -t=", ()),
    **_flags(
        _TORCHRUN,
        "--start-method= --event-log-handler= --run-path --redirects= -r= --local-ranks-filter= --logs-specs= "
        "--duplicate-stdout-filters= --duplicate-stderr-filters= --numa-binding= --signals-to-handle= "
        "--shutdown-timeout= --virtual-local-rank --log-line-prefix-template= --print-completion=",
        (),
    ),
    **_flags(
        _ACCELERATE,
        "--config-file= --use-fsdp --use-deepspeed --use-megatron-lm --use-parallelism-config --gradient-clipping= "
        "--enable-cpu-affinity --dynamo-use-regional-compilation --debug --mpirun-hostfile= --tpu --tpu-cluster "
        "--no-tpu-cluster --tpu-use-sudo --vm= --main-training-function= --downcast-bf16 "
        "--fp8-use-autocast-during-eval",
        (),
    ),
}
# Prefixes of further ``accelerate launch`` flags. paceline refuses all these flags; each of them takes a value.
_REFUSED_PREFIXES = (
    *("--fsdp-", "--deepspeed-", "--zero-", "--zero3-", "--offload-", "--megatron-lm-", "--parallelism-config-"),
    *("--fp8-", "--aws-"),
)
_NODE_FLAGS = ("--nnodes", "--nnode", "--node-rank", "--num-machines", "--machine-rank")
# Option of paceline -> its name in each launcher that has it
_LAUNCHER_NAMES = {
    "--workers": {"torchrun": "--nproc-per-node", "accelerate launch": "--num-processes"},
    "--restarts": dict.fromkeys(_BOTH, "--max-restarts"),
    "--threads": dict.fromkeys(_ACCELERATE, "--num-cpu-threads-per-process"),
    "--run-dir": dict.fromkeys(_BOTH, "--log-dir"),
}


def find_launcher_flag(name: str) -> LauncherFlag | None:
    """Returns how paceline treats a flag of torchrun or accelerate, or None. ``name`` has dashes, not underscores."""
    if name in _FLAGS:
        return replace(_FLAGS[name], variable=_SCRIPT_VARIABLES.get(name, ""))
    return LauncherFlag(_ACCELERATE, ()) if name.startswith(_REFUSED_PREFIXES) else None


def translate_launcher_flags(groups: Sequence[list[str]], script: Sequence[str]) -> list[list[str]]:
    """Returns the options of ``paceline run`` with the other launchers' flags replaced by ``--script-env``. Raises
    UsageError for a flag that paceline refuses.

    ``groups``: each option with its value. ``script``: the script with its arguments.
    """
    own_groups = list[list[str]]()
    variables = list[str]()
    for group in groups:
        name, value = _split_flag(group)
        if name == "--script-env" and value:
            variables.append(value)
        elif (flag := find_launcher_flag(name)) is None:
            own_groups.append(group)
        elif flag.values != () and flag.has_value and (not value or value.startswith("-")):
            raise UsageError(f"{name} needs a value", fix="paceline run --help")
        elif flag.values is not None and value not in flag.values:
            if name in _NODE_FLAGS:
                raise _several_nodes_error(f"{name} {value}", groups)
            raise _refused_flag_error(f"{name} {value}" if flag.values else name, flag.launchers[0], groups, script)
        elif flag.variable:
            variables.append(f"{flag.variable}={value or 'true'}")
    return [*own_groups, ["--script-env", ",".join(variables)]] if variables else own_groups


def count_processes_like_torchrun(device: str) -> int:
    """Returns the number of processes for ``--nproc-per-node`` auto, cpu or gpu. Raises UsageError."""
    num_gpus = 0 if device == "cpu" else count_gpus()
    if device == "gpu" and not num_gpus:
        raise UsageError("a worker for each GPU is requested, and this machine has no GPU", options={"workers": "cpu"})
    return num_gpus or usable_cores()


def _split_flag(group: Sequence[str]) -> tuple[str, str]:
    name, _, value = group[0].partition("=")
    return name, group[1] if len(group) > 1 else value


def _refused_flag_error(label: str, launcher: str, groups: Sequence[list[str]], script: Sequence[str]) -> UsageError:
    words = launcher.split()
    for name, value in map(_split_flag, groups):
        flag = find_launcher_flag(name)
        if flag is None or launcher not in flag.launchers:
            name = _LAUNCHER_NAMES.get(name, {}).get(launcher, "")
        if name:
            spelling = name[:2] + name[2:].replace("-", "_") if launcher in _ACCELERATE else name
            words += [spelling, value] if value else [spelling]
    return UsageError(
        f"{label} is an option of {launcher} that paceline does not support",
        why="paceline starts and configures the script's processes itself",
        fix=join_words([*words, *script]),
    )


def _several_nodes_error(label: str, groups: Sequence[list[str]]) -> UsageError:
    values = dict(map(_split_flag, groups))
    nodes = values.get("--nnodes") or values.get("--nnode") or values.get("--num-machines", "")
    num_nodes = max(_parse_count(nodes.rpartition(":")[2]), 2)
    num_workers = _parse_count(values.get("--workers", ""))
    if "--num-machines" in values:  # accelerate counts the processes of all machines
        num_workers = max(num_workers // num_nodes, 1)
    hosts = ["localhost", *(f"HOST{number}" for number in range(2, min(num_nodes, 8) + 1))]
    options = {"hosts": ",".join(f"{host}:{num_workers}" for host in hosts), "workers": None}
    return UsageError(
        f"{label} is for a launcher that is started on each of several machines",
        why="paceline run is started once, and starts the workers on the other machines over SSH",
        options=options | {name[2:].replace("-", "_"): None for name in _NODE_FLAGS},
    )


def _parse_count(text: str) -> int:
    return int(text) if text.isdecimal() and len(text) < 9 else 1
