"""Decides on which nodes of a Ray cluster workers and parameter servers run, with Ray's placement groups.

Workers are packed onto few nodes. Servers are spread over as many nodes as ``--server-hosts`` says; the first is the
coordinator's. Workers may run on the same nodes, and servers reserve no CPUs. With ``--server-hosts own``, servers have
nodes without workers, and reserve CPUs. If a node is lost, Ray moves the workers' resources to another node.

With ``--layout`` the stages of a worker are spread too, since its model may be too large for one node. Worker 0 is on
the coordinator's node, because checkpoints go through memory that it shares with the coordinator.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator, Mapping
from typing import Any

from paceline.config import Job
from paceline.errors import ConfigError

_NODE = "ray.io/node-id"  # Ray labels every node with its id
_ANSWERS_S = 1.0


class RayNodes:
    """The nodes and resources of one run. ``self.job`` is the configuration, with no more server hosts than the cluster
    has. The methods raise Ray's exceptions."""

    def __init__(self, ray: Any, job: Job) -> None:
        self._ray, self.job = ray, job
        # The ID of the driver's node; "" if the driver is outside the cluster.
        self._coordinator = "" if ray.util.client.ray.is_connected() else ray.get_runtime_context().get_node_id()
        living = self._alive()
        self._found = [node for node in living if not self._coordinator or _answers(node)] or living
        self._groups: dict[int, tuple[Any, int]] = {}  # rank -> (placement group, index of the worker's first bundle)
        self._of_servers: dict[str, tuple[Any, int]] = {}  # node -> (placement group, index of the servers' bundle)
        self._servers: list[str] = []  # IDs of the nodes with servers, except the coordinator's
        # Ray 2.47 and 2.48 accept label selectors but ignore them. Ray 2.49 obeys them, and its nodes are the first
        # with the label _NODE.
        knows_labels = all(_NODE in node.get("Labels", {}) for node in living)
        if (job.servers_apart or job.stages > 1) and not knows_labels:
            which = f"--server-hosts {job.server_hosts_text}" if job.servers_apart else "--layout"
            what = f"{which} needs Ray 2.49 or later; this is {ray.__version__}"
            raise ConfigError(what, fix="on every node: pip install -U ray")
        if job.stages > 1:
            self._check_coordinator()
        if job.servers_apart:
            self._choose_own_nodes()
        elif job.server_hosts != 1:
            found = self._found_for_servers() if knows_labels else []
            self._servers = found[: (job.server_hosts or job.servers) - 1]
        self.job = job.spread(1 + len(self._servers))

    def has(self, kind: str) -> float:
        """Returns how many CPUs or GPUs (``kind``) all nodes for workers have together."""
        return float(sum(one.get(kind, 0.0) for one in self._for_workers))

    @property
    def workers(self) -> int:
        """How many workers the cluster has room for, if no other job uses the cluster."""
        needed = for_worker(self.job).items()
        processes = sum(int(min(one.get(kind, 0.0) // count for kind, count in needed)) for one in self._for_workers)
        return processes // self.job.stages

    @property
    def _for_workers(self) -> list[dict[str, float]]:
        return [node["Resources"] for node in self._found if node["NodeID"] not in self._apart]

    @property
    def nodes(self) -> set[str]:
        """The IDs of the running nodes on which workers may run."""
        return {node["NodeID"] for node in self._alive()} - set(self._apart)

    @property
    def lost_servers(self) -> list[int]:
        alive = {node["NodeID"] for node in self._alive()}
        return [server for server in self.job.servers_elsewhere if self._node_of(server) not in alive]

    @property
    def _apart(self) -> list[str]:
        return [node for node in (self._coordinator, *self._servers) if node] if self.job.servers_apart else []

    def _node_of(self, server: int) -> str:
        return self._servers[server % self.job.server_hosts - 1]

    def reserve(self, ranks: range) -> None:
        """Reserves resources for these workers. The first call also reserves those of the servers."""
        servers = [] if self._groups else [*self._for_servers()]
        stages, first = self.job.stages, len(servers)
        bundles = [bundle for _, bundle in servers] + [for_worker(self.job)] * len(ranks) * stages
        anywhere = {_NODE: f"!in({','.join(self._apart)})"} if self._apart else {}
        where = [{_NODE: node} for node, _ in servers] + [anywhere] * len(ranks) * stages
        if stages > 1:
            where[first] = {_NODE: self._coordinator}
            bundles[first] = bundles[first] | {"memory": 1.0}  # makes Ray place worker 0 before others fill the node
        options = {"bundle_label_selector": where} if any(where) else {}
        group = self._ray.util.placement_group(bundles, strategy="PACK" if stages == 1 else "SPREAD", **options)
        self._groups |= {rank: (group, first + place * stages) for place, rank in enumerate(ranks)}
        self._of_servers |= {node: (group, place) for place, (node, _) in enumerate(servers)}

    def actor_options(self, role: str, number: int, stage: int) -> dict[str, Any]:
        options: dict[str, Any]
        if role == "server":
            group, bundle = self._of_servers[self._node_of(number)]
            options = {"num_cpus": cpus(self.job)} if self.job.servers_apart else {"num_cpus": 0, "memory": 1}
        else:
            if number not in self._groups:
                self.reserve(range(number, number + 1))
            group, bundle = self._groups[number]
            options = {"num_cpus": cpus(self.job), "num_gpus": self.job.gpus}
        strategy = self._ray.util.scheduling_strategies.PlacementGroupSchedulingStrategy(
            placement_group=group, placement_group_bundle_index=bundle + stage
        )
        return options | {"scheduling_strategy": strategy}

    def fits(self, rank: int) -> bool:
        if rank not in self._groups:
            needed, free = for_worker(self.job), self._free()
            return any(
                all(there.get(kind, 0.0) >= count for kind, count in needed.items())
                for node, there in free.items()
                if node not in self._apart
            )
        group, bundle = self._groups[rank]
        placed = self._ray.util.placement_group_table(group)["bundles_to_node_id"]
        return placed.get(bundle) in self.nodes

    def release(self) -> None:
        for group in {id(group): group for group, _ in self._groups.values()}.values():
            self._ray.util.remove_placement_group(group)

    def _check_coordinator(self) -> None:
        """Raises ConfigError if worker 0 cannot run on the coordinator's node."""
        what = f"--layout {self.job.layout} needs this command to run on a node of the Ray cluster"
        why = "worker 0 runs on the node of this command, where checkpoints are written"
        if not self._coordinator:
            command = "ray job submit --working-dir . -- paceline run ..."
            raise ConfigError(f"{what}; it runs outside", why=why, fix=command)
        has = next(node["Resources"].get("CPU", 0.0) for node in self._alive() if node["NodeID"] == self._coordinator)
        if has < cpus(self.job):
            there = f"{what} with {cpus(self.job)} or more CPUs; this one has {has:g}"
            raise ConfigError(
                there, why=why, fix=f"run it on another node; or: ray start --num-cpus {cpus(self.job)}, here"
            )

    def _choose_own_nodes(self) -> None:
        if self._coordinator and not self.has("CPU"):
            raise ConfigError(
                f"--server-hosts {self.job.server_hosts_text} needs another node for the workers, and the Ray cluster "
                "has only this one",
                why="parameter servers run on the node of this command, and no worker may be there",
                fix="add a node: ray start --address ADDRESS, on another machine",
            )
        hosts, found = self.job.server_hosts, self._found_for_servers()
        others = [node for node in self._found if node["NodeID"] != self._coordinator and _cpus_of(node)]
        if hosts > 1 and (len(found) < hosts - 1 or len(others) < hosts):
            there = f"{len(others)} node{'s' * (len(others) != 1)}{' beside this one' if self._coordinator else ''}"
            which = "one" if hosts == 2 else f"{hosts - 1}"
            raise ConfigError(
                f"--server-hosts {self.job.server_hosts_text} needs more nodes: the Ray cluster has {there}",
                why=f"servers need {which} for themselves, with {self._cpus_on(1):g} CPUs, and workers at least one",
                fix="add nodes: ray start --address ADDRESS, on other machines; or --server-hosts own",
            )
        self._servers = found[: hosts - 1]

    def _found_for_servers(self) -> list[str]:
        """Returns the nodes for remote servers. Nodes that are least useful for workers come first: without GPUs, with
        few CPUs."""
        needed = self._cpus_on(1) if self.job.servers_apart else 1.0
        free = self._free()

        def missed(node: dict[str, Any]) -> tuple[bool, float, float, str]:
            name = node["NodeID"]
            return free.get(name, {}).get("CPU", 0.0) < needed, node["Resources"].get("GPU", 0.0), _cpus_of(node), name

        found = [node for node in self._found if node["NodeID"] != self._coordinator and _cpus_of(node) >= needed]
        return [node["NodeID"] for node in sorted(found, key=missed)]

    def _for_servers(self) -> Iterator[tuple[str, dict[str, float]]]:
        """Yields each node with servers, and the resources to reserve there.

        Servers that share a node with workers reserve no CPUs, since they compute while workers wait. Ray refuses empty
        bundles, so each server reserves one byte of memory. On a coordinator's node without CPUs, Ray places nothing.
        """
        if not self.job.servers_apart:
            for host, node in enumerate(self._servers, 1):
                yield node, {"memory": float(len(self.job.servers_on(host)))}
            return
        has = sum(_cpus_of(node) for node in self._alive() if node["NodeID"] == self._coordinator)
        if has:
            yield self._coordinator, {"CPU": min(self._cpus_on(0), has)}
        for host, node in enumerate(self._servers, 1):
            yield node, {"CPU": self._cpus_on(host)}

    def _cpus_on(self, host: int) -> float:
        return float(len(self.job.servers_on(host)) * cpus(self.job))

    def _free(self) -> Mapping[str, Mapping[str, float]]:
        """Returns each node's free resources; only their sum, as node "", if the driver is outside the cluster."""
        if not self._coordinator:
            return {"": self._ray.available_resources()}
        found: Mapping[str, Mapping[str, float]] = self._ray._private.state.available_resources_per_node()
        return found

    def _alive(self) -> list[dict[str, Any]]:
        return [node for node in self._ray.nodes() if node["Alive"]]


def _answers(node: dict[str, Any]) -> bool:
    """True if this node accepts a connection. Ray notices the loss of a node only after a while."""
    try:
        socket.create_connection((node["NodeManagerAddress"], node["NodeManagerPort"]), _ANSWERS_S).close()
    except OSError:
        return False
    return True


def _cpus_of(node: dict[str, Any]) -> float:
    return float(node["Resources"].get("CPU", 0.0))


def for_worker(job: Job) -> dict[str, float]:
    return {"CPU": float(cpus(job))} | ({"GPU": float(job.gpus)} if job.gpus else {})


def cpus(job: Job) -> int:
    return job.threads or 1
