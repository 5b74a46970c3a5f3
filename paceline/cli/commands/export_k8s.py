"""Renders the manifests of ``paceline export k8s``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import metadata
from typing import Any

from paceline.cli.commands.export_values import (
    LAUNCHER_OPTIONS,
    cpus_per_node,
    escape_dollars,
    format_flag,
    num_server_only_nodes,
    options_to_env,
    processes_per_server_node,
    safe_job_name,
    to_json,
    torchrun_script_args,
)
from paceline.cli.parsing.options import (
    env_var_name,
)
from paceline.config import Job
from paceline.errors import UsageError
from paceline.network.job_key import KEY_ENV_VAR
from paceline.starters.percent_encoded import encode_shell_safe_command

K8S_TORCHRUN_PORT = 29500  # torchrun's port in Kubernetes
# The first version of Ray that supports access tokens; Ray 2.61 requires them by default.
_MIN_RAY_TOKEN_VERSION = (2, 52)
_KEY_FILE = "job.key"  # name of the encryption key's file, and of its entry in the Kubernetes Secret
_RUNS = "/runs"  # path at which a TrainJob's pods mount the volume that holds the run directories
# Wrapper that runs torchrun in a pod. It exits if the first pod, which hosts the rendezvous, has been replaced.
_POD_WRAPPER_COMMAND = ("python3", "-m", "paceline.starters.torchrun.pod")
_GPU_RESOURCE_NAME = "nvidia.com/gpu"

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
    if job.server_hosts > 1 and ranks_per_node < processes_per_server_node(job):
        processes_text = "1 process" if ranks_per_node == 1 else f"{ranks_per_node} processes"
        what = f"each node has {processes_text}, but one needs {processes_per_server_node(job)} for its servers"
        raise UsageError(what, options={"kind": "rayjob"})
    resume_env = {
        "PACELINE_RESUME": "last",
        env_var_name("run_dir"): f"{_RUNS}/{safe_job_name(job.name)}",
    }
    values = resume_env | options_to_env(user_options)
    variables = [{"name": name, "value": escape_dollars(value)} for name, value in values.items()]
    words = [
        *_POD_WRAPPER_COMMAND,
        "torchrun",
        "--max-restarts",
        str(job.restarts),
        *torchrun_script_args(job, command),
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
    command: {to_json([*map(escape_dollars, words)])}
    numNodes: {nodes + num_server_only_nodes(job)}
    numProcPerNode: {ranks_per_node}
    env: {to_json([*variables, *_job_key_env_from_k8s_secret(job)])}
    resourcesPerNode: {to_json(_resources(cpus_per_node(job, nodes), job.gpus_of(ranks_per_node)))}{_VOLUMES_YAML}"""


def render_kuberay_job_yaml(
    job: Job, command: Sequence[str], user_options: Mapping[str, str], nodes: int, image: str
) -> str:
    """Returns the manifest of a RayJob for KubeRay. The coordinator runs on Ray's head node, the workers in other pods.

    Parameter servers run on the head node, or also in the workers' pods if ``job.server_hosts`` is above 1.
    """
    pods = nodes + max(num_server_only_nodes(job) - 1, 0)
    cpus = job.workers // nodes * (job.threads or 1) if pods == nodes else cpus_per_node(job, nodes)
    num_head_servers = len(job.spread(min(job.server_hosts or job.servers, 1 + pods)).servers_on(0))
    options = [format_flag(option, value) for option, value in user_options.items() if option not in LAUNCHER_OPTIONS]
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


def _resources(cpus: int, gpus: int) -> dict[str, Any]:
    """Returns the ``resources`` of a Kubernetes container. GPUs appear only under ``limits``, which Kubernetes also
    uses as the request."""
    return {"requests": {"cpu": str(cpus)}} | ({"limits": {_GPU_RESOURCE_NAME: str(gpus)}} if gpus else {})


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
