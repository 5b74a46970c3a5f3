"""A real Kubernetes control plane on the loopback device of a network namespace, and pods as local processes.

``Cluster`` stands in for the scheduler, the kubelets, and DNS. It sends no heartbeats, and marks a lost node itself.
"""

from __future__ import annotations

import base64
import http.client
import json
import secrets
import ssl
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from paceline.system.system_calls import libc
from tests.support.hosts.slurm import SlurmNodes
from tests.support.paths import ROOT

PROGRAMS = ROOT / ".cache/kubernetes/bin"
CORE = "/api/v1/namespaces/default"
JOBS = "/apis/batch/v1/namespaces/default/jobs"
_ENDPOINT_SLICES = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"
_INDEX = "batch.kubernetes.io/job-completion-index"
_PORT = 6443
_CLONE_NEWNET = 0x40000000


class ControlPlane:
    """Starts etcd, the API server and the controllers on the last node. They end with ``nodes``."""

    def __init__(self, nodes: SlurmNodes) -> None:
        node = len(nodes.hosts) - 1
        state = nodes.disks[node]
        self._namespace = Path("/run/netns", nodes.hosts[node].namespace)
        self._certificate = state / "apiserver.crt"
        self._token = secrets.token_hex(16)
        server, etcd = f"https://127.0.0.1:{_PORT}", "http://127.0.0.1:2379"
        (state / "tokens").write_text(f"{self._token},admin,1,system:masters\n")
        config = {
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "clusters": [{"name": "test", "cluster": {"server": server, "certificate-authority": "apiserver.crt"}}],
            "users": [{"name": "test", "user": {"token": self._token}}],
        }
        (state / "config").write_text(json.dumps(config))

        def start(program: str, flags: str) -> None:
            nodes.start(node, str(PROGRAMS / program), *flags.split())

        start("etcd", f"--listen-client-urls={etcd} --advertise-client-urls={etcd} --unsafe-no-fsync")
        start(
            "kube-apiserver",
            f"--etcd-servers={etcd} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={_PORT} "
            "--endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/24 --cert-dir=. "
            f"--token-auth-file=tokens --anonymous-auth=false --service-account-issuer={server} "
            "--service-account-key-file=apiserver.key --service-account-signing-key-file=apiserver.key",
        )
        nodes.wait(lambda: self._is_available("/readyz"), "the API server")
        start(
            "kube-controller-manager",
            "--kubeconfig=config --secure-port=0 --leader-elect=false --flex-volume-plugin-dir=flex "
            "--node-monitor-grace-period=1h --node-monitor-period=1s "
            "--controllers=job,serviceaccount,endpointslice,nodelifecycle,taint-eviction-controller",
        )
        nodes.wait(lambda: self._is_available(f"{CORE}/serviceaccounts/default"), "the controllers")

    def request(self, method: str, path: str, body: object = None) -> Any:
        """Returns the API server's answer. The server rejects unknown fields, as it does for ``kubectl apply``."""
        status, answer = self._send(method, f"{path}?fieldValidation=Strict", body)
        assert status < 300, answer
        return json.loads(answer)

    def _is_available(self, path: str) -> bool:
        try:
            return self._send("GET", path, None)[0] == 200
        except OSError:
            return False

    def _send(self, method: str, path: str, body: object) -> tuple[int, bytes]:
        kind = "merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": f"application/{kind}"}
        context = ssl.create_default_context(cafile=self._certificate)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the default from Python 3.13 on

        def send_in_namespace() -> tuple[int, bytes]:
            with self._namespace.open() as namespace:
                assert libc().setns(namespace.fileno(), _CLONE_NEWNET) == 0  # moves only this thread
            with closing(http.client.HTTPSConnection("127.0.0.1", _PORT, timeout=90, context=context)) as connection:
                connection.request(method, path, None if body is None else json.dumps(body), headers)
                response = connection.getresponse()
                return response.status, response.read()

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(send_in_namespace).result()


@dataclass
class Container:
    pod: Any
    process: subprocess.Popen[bytes]
    num_restarts: int = 0
    has_ended: bool = False


class Cluster:
    """Runs the pod of index N on node N, and each replacement on the next unused node."""

    def __init__(self, nodes: SlurmNodes) -> None:
        self.api = ControlPlane(nodes)
        self.containers: dict[int, Container] = {}  # by node
        self._nodes = nodes
        self._published_names = set[str]()
        self._next_sync_s = 0.0
        for node in range(len(nodes.hosts)):
            self.api.request("POST", "/api/v1/nodes", {"metadata": {"name": f"node{node}"}})
            self._set_node_readiness(node, "True")

    def wait(self, condition: Callable[[], bool], what: str) -> None:
        """Runs the pods until the condition holds."""

        def sync_and_check() -> bool:
            if time.monotonic() < self._next_sync_s:
                return False
            self._start_new_pods()
            self._handle_exits()
            self._publish_names()
            self._next_sync_s = time.monotonic() + 1
            return condition()

        self._nodes.wait(sync_and_check, what)

    def lose(self, node: int) -> None:
        """Cuts a node's power. As behind a router, packets to it vanish without an error."""
        self.containers[node].has_ended = True
        lost = self._nodes.hosts[node]
        for host in set(self._nodes.hosts) - {lost}:
            entry = (lost.address, "lladdr", "02:00:00:00:00:01", "dev", host.interface, "nud", "permanent")
            subprocess.run(["ip", "-n", host.namespace, "neighbour", "replace", *entry], check=True)
        self._nodes.lose(node)
        self._set_node_readiness(node, "Unknown")

    def _set_node_readiness(self, node: int, readiness: str) -> None:
        status = {"conditions": [{"type": "Ready", "status": readiness}]}
        self.api.request("PATCH", f"/api/v1/nodes/node{node}/status", {"status": status})

    def _start_new_pods(self) -> None:
        for pod in self.api.request("GET", f"{CORE}/pods")["items"]:
            if "nodeName" not in pod["spec"]:
                name, index = pod["metadata"]["name"], int(pod["metadata"]["annotations"][_INDEX])
                node = len(self.containers) if index in self.containers else index
                binding = {"metadata": {"name": name}, "target": {"name": f"node{node}"}}
                self.api.request("POST", f"{CORE}/pods/{name}/binding", binding)
                self.containers[node] = Container(pod, self._start_container(pod, node))
                self._report_status(node, "Running")

    def _start_container(self, pod: Any, node: int) -> subprocess.Popen[bytes]:
        (container,) = pod["spec"]["containers"]
        variables = {entry["name"]: self._variable_value(pod, entry) for entry in container["env"]}
        # The node's disk stands for the pod's emptyDir. With RESOLV_MULTI, glibc returns all addresses of a name.
        variables |= {"PACELINE_RUN_DIR": "runs", "RESOLV_MULTI": "on"}
        as_pid_1 = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")
        return self._nodes.start(node, *as_pid_1, *container["command"], **variables)

    def _variable_value(self, pod: Any, entry: Any) -> str:
        match entry.get("valueFrom"):
            case {"secretKeyRef": {"name": name, "key": key}}:
                return base64.b64decode(self.api.request("GET", f"{CORE}/secrets/{name}")["data"][key]).decode()
            case {"fieldRef": {"fieldPath": path}}:
                field, key = path.removeprefix("metadata.").removesuffix("']").split("['")
                return str(pod["metadata"][field][key])
        return str(entry["value"])

    def _handle_exits(self) -> None:
        for node, container in self.containers.items():
            if container.has_ended or (code := container.process.poll()) is None:
                continue
            container.has_ended = code == 0
            if code:
                container.num_restarts += 1
                container.process = self._start_container(container.pod, node)
            self._report_status(node, "Running" if code else "Succeeded")

    def _report_status(self, node: int, phase: str) -> None:
        container = self.containers[node]
        status = {
            "phase": phase,
            "podIP": self._nodes.hosts[node].address,
            "containerStatuses": [{"name": "node", "restartCount": container.num_restarts}],
        }
        self.api.request("PATCH", f"{CORE}/pods/{container.pod['metadata']['name']}/status", {"status": status})

    def _publish_names(self) -> None:
        """Appends new endpoints to /etc/hosts. So the address of a lost pod comes before that of its replacement."""
        lines = {
            f"{endpoint['addresses'][0]} {endpoint['hostname']}.{item['metadata']['ownerReferences'][0]['name']}\n"
            for item in self.api.request("GET", _ENDPOINT_SLICES)["items"]
            for endpoint in item["endpoints"] or ()
            if endpoint["conditions"]["ready"]
        }
        with self._nodes.names.open("a") as names:
            names.writelines(lines - self._published_names)
        self._published_names |= lines
