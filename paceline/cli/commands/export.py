"""``paceline export``: writes a job for SLURM or Kubernetes, in which torchrun or Ray starts the workers.

The output never contains the key that encrypts connections. It only says how to create the key, or names the Kubernetes
Secret that holds it.
"""

from __future__ import annotations

import itertools
import json
import os
import re
import shlex
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Any

from paceline.cli.parsing.options import (
    BOOLEAN_OPTIONS,
    Flags,
    RunOptions,
    env_var_name,
    int_option,
    option_to_flag,
    resolve_options,
)
from paceline.cli.parsing.script import resolve_new_run
from paceline.config import DEPRECATED_OPTION, Job
from paceline.core.process.entrypoint import MODULE_FLAG, Script
from paceline.core.process.script_source import find_script_file
from paceline.errors import UsageError
from paceline.network.job_key import KEY_BYTES, KEY_ENV_VAR, KEY_FILE_ENV_VAR
from paceline.starters.percent_encoded import encode_shell_safe_command
from paceline.starters.torchrun.progress_file import DONE, PROGRESS_FILE_ENV_VAR, SAVED

K8S_JOB_KINDS = ("trainjob", "rayjob")
_K8S_TORCHRUN_PORT = 29500  # torchrun's port in Kubernetes
_SLURM_PORTS = range(20000, 30000)  # jobs may share a node, so each job's ID selects a torchrun port in this range
_GRACE_S = 120  # a SLURM job saves a checkpoint this many seconds before its time limit
_MAX_NAME_LENGTH = 40  # limit on the length of a job's name; Kubernetes operators for Ray and torchrun accept 47
# The first version of Ray that supports access tokens; Ray 2.61 requires them by default.
_MIN_RAY_TOKEN_VERSION = (2, 52)
_KEY_FILE = "job.key"  # name of the encryption key's file, and of its entry in the Kubernetes Secret
_LAUNCHER_OPTIONS = ("workers", "engine", "ray_address")  # options that torchrun or Ray sets in the exported job
_RAY_ONLY_OPTIONS = ("max_workers", "gpus")  # options that only a RayJob uses: torchrun ignores them
_RUNS = "/runs"  # path at which a TrainJob's pods mount the volume that holds the run directories
# Wrapper that runs torchrun in a pod. It exits if the first pod, which hosts the rendezvous, has been replaced.
_POD_WRAPPER_COMMAND = ("python3", "-m", "paceline.starters.torchrun.pod")
_DDP_SCRIPT_RUNNER = "paceline.cli.torchrun_rank"  # the module that runs a script that is written for torchrun
_GPU_RESOURCE_NAME = "nvidia.com/gpu"
_CONTROL_CHARS = re.compile(r"[\x7f-\x9f\u2028-\u202e\u2066-\u2069\ufeff]")


def _export_slurm_or_k8s_job(target: str, arguments: Sequence[str], flags: Flags) -> int:
    """Writes a job for ``target``, which is SLURM or Kubernetes, and returns the exit code. Raises UsageError."""
    image = flags.get("image")
    kind = flags.get("kind", K8S_JOB_KINDS[0])
    output = flags.get("output")
    nodes = int_option(flags, "nodes", 1)
    if kind not in K8S_JOB_KINDS:
        raise UsageError(
            f"--kind is {kind!r}; it must be one of: {', '.join(K8S_JOB_KINDS)}", options={"kind": K8S_JOB_KINDS[0]}
        )
    program = Script(Path(arguments[0]), tuple(arguments[1:]))
    if target == "slurm" or find_script_file(program):
        settings, _ = resolve_new_run(arguments, flags, accepts_auto=True)
    else:  # the script exists only in the container image
        settings = resolve_options(flags, os.environ, accepts_auto=True)
    engine = "ray" if (target, kind) == ("k8s", "rayjob") else "torchrun"
    job = Job(name=program.name, **{**settings.values, "engine": engine})
    if nodes < 1 or job.processes % nodes:
        divisible_workers = next(
            count for count in itertools.count(job.workers) if count * job.stages % max(nodes, 1) == 0
        )
        what = f"{job.workers} workers" + f" of {job.stages} processes" * (job.stages > 1)
        options = {"workers": divisible_workers, "nodes": max(nodes, 1)}
        raise UsageError(f"{what} cannot be divided equally among {nodes} nodes", options=options)
    if engine == "ray" and job.stages > 1:
        why = "worker 0 must run beside the coordinator, and the head node of a RayJob has no workers"
        raise UsageError(f"a RayJob does not work with layout {job.layout}", why=why, options={"kind": "trainjob"})
    _reject_ignored_flags(settings, engine)
    if engine == "torchrun" and job.port:
        _check_torchrun_port_collision(
            job, _SLURM_PORTS if target == "slurm" else range(_K8S_TORCHRUN_PORT, _K8S_TORCHRUN_PORT + 1)
        )
    given = [option for option, source in settings.sources.items() if source != "default"]
    if job.script_kind == "plain" and not settings.is_set_by_user("script_kind"):
        given.remove("script_kind")  # lets the job correct the kind if the script calls ``paceline.init``
    given = ["server_hosts" if option == DEPRECATED_OPTION else option for option in given]
    user_options = {name: "auto" if name in settings.auto else _format_option_value(job, name) for name in given}
    if target == "slurm":
        text = render_slurm_script(job, arguments, user_options, nodes)
    elif image is None:
        why = "the cluster needs an image with paceline, the script and its data"
        raise UsageError("no image is given", why=why, options={"image": "registry/train:1"})
    elif engine == "ray":
        text = render_kuberay_job_yaml(job, arguments, user_options, nodes, image)
    else:
        text = render_kubeflow_trainjob_yaml(job, arguments, user_options, nodes, image)
        if job.script_kind is None and not find_script_file(program):
            sys.stderr.write(
                f"note: {program.name} is not on this machine, so it is taken to call run.wrap. "
                "For a script that is written for torchrun, add --script-kind ddp\n"
            )
    if output is None:
        sys.stdout.write(text)
    else:
        try:
            Path(output).write_text(text)
        except OSError as error:
            raise UsageError(f"{output} cannot be written: {error.strerror}", options={"output": None}) from None
    return 0


export_slurm = partial(_export_slurm_or_k8s_job, "slurm")
export_k8s = partial(_export_slurm_or_k8s_job, "k8s")


def _reject_ignored_flags(settings: RunOptions, engine: str) -> None:
    """Raises UsageError for flags that the exported job would ignore."""
    ignored = ["ray_address"] if settings.values.get("engine") == engine else ["engine", "ray_address"]
    for option in ["hosts", *ignored] if engine == "ray" else ["hosts", *ignored, "max_workers"]:
        if settings.sources[option] == option_to_flag(option):
            launcher = "Ray in the cluster of the job" if engine == "ray" else "torchrun"
            raise UsageError(
                f"{option_to_flag(option)} is given, and {launcher} starts the workers", options={option: None}
            )


def _check_torchrun_port_collision(job: Job, torchrun_ports: range) -> None:
    """Raises UsageError if the workers' ports may collide with torchrun's own."""
    if job.port < torchrun_ports.stop and torchrun_ports.start < job.port + job.worker_limit:
        ports_text = (
            f"is {torchrun_ports.start}"
            if len(torchrun_ports) == 1
            else f"is between {torchrun_ports.start} and {torchrun_ports.stop - 1}"
        )
        raise UsageError(f"port is {job.port}, and torchrun's own {ports_text}", options={"port": torchrun_ports.stop})


def render_slurm_script(job: Job, command: Sequence[str], user_options: Mapping[str, str], nodes: int) -> str:
    """Returns a batch script that runs torchrun on every node. ``user_options``: the options that the user has set,
    with their values.

    With ``--server-hosts own``, the job has additional nodes for parameter servers, before the workers' nodes.
    """
    ranks_per_node = job.processes // nodes
    num_server_nodes = _num_server_only_nodes(job)
    processes = (
        f"$((SLURM_NODEID < {num_server_nodes} ? {_processes_per_server_node(job)} : {ranks_per_node}))"
        if num_server_nodes
        else str(ranks_per_node)
    )
    options = "".join(
        f"export {name}={quote_for_bash(value)}\n" for name, value in _options_to_env(user_options).items()
    )
    words = " ".join(map(quote_for_bash, _torchrun_script_args(job, command)))
    gpus = f"\n#SBATCH --gpus-per-node={job.gpus_of(ranks_per_node)}" if job.gpus else ""
    return f"""#!/bin/bash
#SBATCH --job-name={safe_job_name(job.name)}
#SBATCH --nodes={nodes + num_server_nodes}
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task={_cpus_per_node(job, nodes)}{gpus}
#SBATCH --output=%x-%j.log
#SBATCH --open-mode=append
#SBATCH --requeue
#SBATCH --signal=B:USR1@{_GRACE_S}
# Add what your cluster needs: --time, --partition, --account, --mem.
#
# Submit it in a directory that has the script on every node: a shared one, or the same path on each node's own disk.
# If it is not shared, the second node gets copies of the checkpoints, and the next job needs one of the two nodes.
# {_GRACE_S} s before its time limit, the job saves a checkpoint and requeues itself, until the run is done.
# It also saves one when it is cancelled. To continue from there, submit it with PACELINE_RESUME=last. SLURM kills a job
# 30 s after it was cancelled (KillWait), which is too short for a large model.

set -euo pipefail
cd "${{SLURM_SUBMIT_DIR:-.}}"
export SLURM_EXPORT_ENV=ALL # srun passes on this script's variables, even after sbatch --export=NONE
{"" if job.insecure else _KEY_SNIPPET}{options}
# A job that is requeued, also after a node failure or preemption, continues the newest run of the same job.
# Jobs that differ only in their data, or in variables that the script reads, need a PACELINE_RUN_DIR each.
if ((${{SLURM_RESTART_COUNT:-0}})); then export PACELINE_RESUME="${{PACELINE_RESUME:-last}}"; fi

first=$(scontrol show hostnames "$SLURM_JOB_NODELIST")
export MASTER_ADDR=${{first%%$'\\n'*}} MASTER_PORT=$(({_SLURM_PORTS.start} + SLURM_JOB_ID % {len(_SLURM_PORTS)}))
# Time that torchrun gives its workers to save a checkpoint. Before torch 2.13 it is always 30 s.
export TORCH_ELASTIC_SHUTDOWN_TIMEOUT={_GRACE_S - 10}

{_TIME_LIMIT_SNIPPET}
# SLURM 22.05 to 23.02 give srun only one core of a node without --cpus-per-task.
srun --kill-on-bad-exit=1 --cpus-per-task="$SLURM_CPUS_PER_TASK" bash -c 'exec torchrun \\
  --nnodes "$SLURM_NNODES" --node-rank "$SLURM_NODEID" --master-addr "$MASTER_ADDR" --master-port "$MASTER_PORT" \\
  --nproc-per-node {processes} --max-restarts {job.restarts} "$@"' torchrun {words} &
{_REQUEUE_SNIPPET}"""


# The batch script and the coordinator both run on the job's first node. Relies on sbatch's --signal, scancel and
# scontrol as SLURM 22.05's manual pages describe them.
_TIME_LIMIT_SNIPPET = f"""# Before the time limit, SLURM sends USR1 to this shell. TERM makes the run save and stop.
job=${{SLURM_ARRAY_JOB_ID:+${{SLURM_ARRAY_JOB_ID}}_$SLURM_ARRAY_TASK_ID}}
job=${{job:-$SLURM_JOB_ID}} is_time_up=0
trap 'is_time_up=1; scancel --signal=TERM "$job" || true' USR1
{PROGRESS_FILE_ENV_VAR}=$(mktemp)
export {PROGRESS_FILE_ENV_VAR}
trap 'rm -f "${PROGRESS_FILE_ENV_VAR}"' EXIT
"""
_REQUEUE_SNIPPET = f"""srun_pid=$! code=0
wait $srun_pid || code=$?
# In a partition with a GraceTime, preemption signals only the tasks. SLURM before 24.05 does not requeue a job that
# exits within that time.
is_preempted=0 reason="the time limit is near"
if [[ $(SLURM_TIME_FORMAT=standard scontrol show job "$job") == *PreemptTime=[0-9]* ]]; then
  is_preempted=1 reason="another job needs the nodes"
fi
((is_time_up || is_preempted)) || exit $code
trap '' USR1
wait $srun_pid || true # the signal has ended the first wait

case $(<"${PROGRESS_FILE_ENV_VAR}"):$is_preempted in
{DONE}:*) ;;
{SAVED}:* | *:1)
  echo "paceline: $reason, so job $job goes back in the queue"
  # Incomplete: not if the job has been cancelled meanwhile.
  scontrol requeue Incomplete "$job" || {{
    echo "error: job $job was not requeued" >&2
    echo "fix:   submit it again with PACELINE_RESUME=last" >&2
    exit 1
  }}
  ;;
*)
  echo "error: job $job is not requeued: it has saved no new step before its time limit" >&2
  echo "fix:   submit it with a longer --time, and PACELINE_RESUME=last" >&2
  exit 1
  ;;
esac
"""


_KEY_SNIPPET = f"""# Creates a job key, which srun hands to all nodes. SLURM does not encrypt its own connections.
# If others can read the network, set {KEY_FILE_ENV_VAR} to a file of `paceline key` that every node has.
if [[ -z ${{{KEY_FILE_ENV_VAR}:-}}${{{KEY_ENV_VAR}:-}} ]]; then
  {KEY_ENV_VAR}=$(od -An -v -N{KEY_BYTES} -tx1 /dev/urandom | tr -d ' \\n')
  export {KEY_ENV_VAR}
fi
"""


# Text that explains restarts in the exported manifest. A Kubeflow TrainJob cannot set its restart policy, so the
# defaults apply: OnFailure (from JobSet) and a backoffLimit of 6 (from Job).
_RESTART_TEXT = f"""Kubernetes replaces a lost pod and restarts containers that fail. The run continues from the newest
# checkpoint in {_RUNS}, of which the first two pods have a copy each. The job fails at the 6th restart, counted over
# all containers. For more restarts, set backoffLimit in the runtime torch-distributed.
# A pod that is terminated saves a checkpoint. It is killed after 30 s, which is too short for a large model.
# For more time, set terminationGracePeriodSeconds beside volumes (Trainer 2.3), and TORCH_ELASTIC_SHUTDOWN_TIMEOUT."""

# The part of a TrainJob manifest that mounts volumes. It uses the fields of Kubeflow Trainer 2.2 and 2.3; earlier
# versions have ``podTemplateOverrides`` instead.
_VOLUMES_YAML = f"""
  runtimePatches: # needs Kubeflow Trainer 2.2 or later
    - manager: paceline
      trainingRuntimeSpec:
        template:
          spec:
            replicatedJobs:
              - name: node
                template:
                  spec:
                    template:
                      spec:
                        volumes:
                          # An emptyDir is deleted with its pod. To keep the run when the job ends or all pods are lost,
                          # use a ReadWriteMany volume: {{name: runs, persistentVolumeClaim: {{claimName: NAME}}}}
                          - {{name: runs, emptyDir: {{}}}}
                          # The default of 64 MB is too small for a DataLoader with num_workers.
                          - {{name: shm, emptyDir: {{medium: Memory}}}}
                        containers:
                          - name: node
                            volumeMounts: [{{name: runs, mountPath: {_RUNS}}}, {{name: shm, mountPath: /dev/shm}}]
"""


def render_kubeflow_trainjob_yaml(
    job: Job, command: Sequence[str], user_options: Mapping[str, str], nodes: int, image: str
) -> str:
    """Returns the manifest of a TrainJob for Kubeflow's Trainer, which runs torchrun on every node. Raises UsageError.

    With ``--server-hosts own:N``, N additional nodes run parameter servers. Kubeflow starts the same number of
    processes on every node, so the surplus processes on these nodes stay idle.
    """
    ranks_per_node = job.processes // nodes
    if job.server_hosts > 1 and ranks_per_node < _processes_per_server_node(job):
        processes_text = "1 process" if ranks_per_node == 1 else f"{ranks_per_node} processes"
        what = f"each node has {processes_text}, but one needs {_processes_per_server_node(job)} for its servers"
        raise UsageError(what, options={"kind": "rayjob"})
    resume_env = {
        "PACELINE_RESUME": "last",
        env_var_name("run_dir"): f"{_RUNS}/{safe_job_name(job.name)}",
    }
    values = resume_env | _options_to_env(user_options)
    variables = [{"name": name, "value": _escape_dollars(value)} for name, value in values.items()]
    words = [
        *_POD_WRAPPER_COMMAND,
        "torchrun",
        "--max-restarts",
        str(job.restarts),
        *_torchrun_script_args(job, command),
    ]
    comment = _RESTART_TEXT
    if "run_dir" in user_options and not job.run_dir.is_relative_to(_RUNS):
        comment += f"\n# PACELINE_RUN_DIR is outside of {_RUNS}: mount a volume there, or a restart loses the run."
    return f"""{_header_comment(job, comment)}
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: {to_json(safe_job_name(job.name))}
spec:
  runtimeRef:
    name: torch-distributed
  trainer:
    image: {to_json(image)}
    command: {to_json([*map(_escape_dollars, words)])}
    numNodes: {nodes + _num_server_only_nodes(job)}
    numProcPerNode: {ranks_per_node}
    env: {to_json([*variables, *_job_key_env_from_k8s_secret(job)])}
    resourcesPerNode: {to_json(_resources(_cpus_per_node(job, nodes), job.gpus_of(ranks_per_node)))}{_VOLUMES_YAML}"""


def render_kuberay_job_yaml(
    job: Job, command: Sequence[str], user_options: Mapping[str, str], nodes: int, image: str
) -> str:
    """Returns the manifest of a RayJob for KubeRay. The coordinator runs on Ray's head node, the workers in other pods.

    Parameter servers run on the head node, or also in the workers' pods if ``job.server_hosts`` is above 1.
    """
    pods = nodes + max(_num_server_only_nodes(job) - 1, 0)
    cpus = job.workers // nodes * (job.threads or 1) if pods == nodes else _cpus_per_node(job, nodes)
    num_head_servers = len(job.spread(min(job.server_hosts or job.servers, 1 + pods)).servers_on(0))
    options = [_format_flag(option, value) for option, value in user_options.items() if option not in _LAUNCHER_OPTIONS]
    entry = ["paceline", "run", "--engine=ray", f"--workers={job.workers}", *options, "--", *command]
    if job.copy_to is not None:
        entry = ["env", "PACELINE_RESUME=last", *entry]
    ray_settings = ""
    with suppress(metadata.PackageNotFoundError):
        version = metadata.version("ray")
        ray_settings = f"\n    rayVersion: {to_json(version)}"
        if tuple(map(int, version.split(".")[:2])) >= _MIN_RAY_TOKEN_VERSION:
            ray_settings += "\n    authOptions: {mode: token} # KubeRay creates a token for all pods"

    def template(role: str, cpus: int, gpus: int = 0) -> str:
        return f"""
      template:
        spec:
          containers:
          - name: {role}
            image: {to_json(image)}
            env: {to_json(_job_key_env_from_k8s_secret(job))}
            resources: {to_json(_resources(cpus, gpus))}"""

    head = template("ray-head", 2 + num_head_servers)
    worker = template("ray-worker", cpus, job.gpus_of(job.workers // nodes))
    return f"""{_header_comment(job, "KubeRay kills the pods of a deleted job at once, so they save no checkpoint.")}
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: {to_json(safe_job_name(job.name))}
spec:
  entrypoint: {to_json(encode_shell_safe_command(entry))}
  shutdownAfterJobFinishes: true
  rayClusterSpec:{ray_settings}
    headGroupSpec:
      rayStartParams: {{num-cpus: "0"}} # keeps workers away: the coordinator needs the CPUs{head}
    workerGroupSpecs:
    - groupName: workers
      replicas: {pods}
      minReplicas: {pods}
      maxReplicas: {pods}
      rayStartParams: {{num-cpus: "{cpus}"}}{worker}
"""


def _torchrun_script_args(job: Job, command: Sequence[str]) -> list[str]:
    """Returns the arguments that make torchrun start a script or module with exactly the arguments in ``command``."""
    if job.is_ddp_script:
        command = [MODULE_FLAG, _DDP_SCRIPT_RUNNER, *command]
    words = [*map(_escape_dollars, command)]
    # Without "--", torchrun rejects script flags such as --n or --log as ambiguous abbreviations of its own flags.
    return [MODULE_FLAG, "--", *words[1:]] if words[0] == MODULE_FLAG else ["--", *words]


def _escape_dollars(text: str) -> str:
    """Doubles each ``$``. Kubernetes (core/v1 Container: command, env) replaces ``$(NAME)``, torchrun 2.13 replaces
    ``$local_rank``, and both turn ``$$`` into ``$``."""
    return text.replace("$", "$$")


def quote_for_bash(text: str) -> str:
    """Quotes a word for bash. Escapes control characters, because ``sbatch`` rejects some, such as the carriage return
    of a Windows line ending."""
    if text.isprintable():
        return shlex.quote(text)
    escaped = (char if char.isprintable() and char not in "'\\" else _hex_escape(char) for char in text)
    return f"$'{''.join(escaped)}'"


def _hex_escape(char: str) -> str:
    return "".join(f"\\x{byte:02x}" for byte in os.fsencode(char))


def _resources(cpus: int, gpus: int) -> dict[str, Any]:
    """Returns the ``resources`` of a Kubernetes container. GPUs appear only under ``limits``, which Kubernetes also
    uses as the request."""
    return {"requests": {"cpu": str(cpus)}} | ({"limits": {_GPU_RESOURCE_NAME: str(gpus)}} if gpus else {})


def _cpus_per_node(job: Job, nodes: int) -> int:
    for_workers = job.processes // nodes * (job.threads or 1)
    return max(for_workers, len(job.servers_on(0)) * (job.threads or 1)) if job.servers_apart else for_workers


def _num_server_only_nodes(job: Job) -> int:
    return job.server_hosts if job.servers_apart else 0


def _processes_per_server_node(job: Job) -> int:
    """Returns how many processes torchrun must start on a node that has parameter servers but no workers."""
    return len(job.servers_on(1)) if job.server_hosts > 1 else 1


def _options_to_env(user_options: Mapping[str, str]) -> dict[str, str]:
    excluded = (*_LAUNCHER_OPTIONS, *_RAY_ONLY_OPTIONS)
    return {env_var_name(option): value for option, value in user_options.items() if option not in excluded}


def options_to_flags(job: Job, options: Sequence[str]) -> list[str]:
    return [_format_flag(option, _format_option_value(job, option)) for option in options]


def _format_flag(option: str, value: str) -> str:
    return option_to_flag(option) if option in BOOLEAN_OPTIONS else f"{option_to_flag(option)}={value}"


def _format_option_value(job: Job, option: str) -> str:
    value = job.server_hosts_text if option == "server_hosts" else getattr(job, option)
    return str(int(value)) if option in BOOLEAN_OPTIONS else str(value)


def safe_job_name(text: str) -> str:
    """Returns a name that SLURM and Kubernetes accept: lower-case letters, digits and hyphens, a letter first."""
    name = re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")[:_MAX_NAME_LENGTH].strip("-")
    return name if name[:1].isalpha() else f"job-{name}".strip("-")


def _job_key_env_from_k8s_secret(job: Job) -> list[dict[str, Any]]:
    if job.insecure:
        return []
    return [
        {
            "name": KEY_ENV_VAR,
            "valueFrom": {"secretKeyRef": {"name": f"{safe_job_name(job.name)}-key", "key": _KEY_FILE}},
        }
    ]


def _header_comment(job: Job, checkpoint_note: str) -> str:
    """Returns the first lines of a Kubernetes manifest. ``checkpoint_note``: a sentence on when the job saves a
    checkpoint."""
    secret_note = f"""# Before you apply it the first time, create a Secret with the job key in the same namespace:
#   paceline key {_KEY_FILE} && kubectl create secret generic {safe_job_name(job.name)}-key --from-file={_KEY_FILE}
"""
    return f"{'' if job.insecure else secret_note}# {checkpoint_note}"


def to_json(value: object) -> str:
    """Returns a value as one line of JSON that is also valid YAML and TOML. Escapes the control characters that YAML or
    TOML rejects."""
    return _CONTROL_CHARS.sub(lambda match: f"\\u{ord(match[0]):04x}", json.dumps(value, ensure_ascii=False))
