"""The arguments of a torchrun that restarts its workers."""

from __future__ import annotations

from tests.support.hosts.namespaces import Host

PORT = "29519"


def torchrun(rendezvous: str, node: int, hosts: tuple[Host, Host]) -> list[str]:
    """Its arguments on one of the hosts."""
    first = hosts[0].address
    common = ["-m", "torch.distributed.run", "--nnodes", "2", "--nproc-per-node", "1", "--max-restarts", "2"]
    if rendezvous == "static":
        return [*common, "--node-rank", str(node), "--master-addr", first, "--master-port", PORT]
    where = ["--rdzv-backend", "c10d", "--rdzv-endpoint", f"{first}:{PORT}", "--rdzv-id", "a"]
    return [*common, *where, "--rdzv-conf", f"is_host={1 - node}", "--local-addr", hosts[node].address]
