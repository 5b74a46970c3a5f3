"""Hosts on one machine: network namespaces, each with an interface on a bridge. Needs root and ``ip``, for slow ones
``tc``, for firewalls ``nft``."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

# Writes every frame that passes an interface into a file, and says so once it listens.
CAPTURE = """
import socket, sys
wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.ntohs(3))
wire.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2**24)
wire.bind((sys.argv[1], 0))
print("listens", flush=True)
with open(sys.argv[2], "wb", buffering=0) as file:
    while True:
        file.write(wire.recv(1 << 17))
"""

_FIREWALL = """
add table inet firewall
flush table inet firewall
table inet firewall {{
    chain input {{
        type filter hook input priority 0; policy drop;
        iif lo accept
        ct state established,related accept
        tcp dport {{ {ports} }} accept
    }}
}}
"""
_NAT = """
table ip nat {{
    chain postrouting {{
        type nat hook postrouting priority 100;
        oifname "{interface}" masquerade
    }}
    chain prerouting {{
        type nat hook prerouting priority -100;
        {forwards}
    }}
}}
"""
_SSH_PORT = 22
# Eight connections share the bytes; the receiver ends when it has them all.
_FLOOD_RECEIVER = """
import socket, threading
server = socket.create_server(("", 0))
print(server.getsockname()[1], flush=True)
def drain(sock):
    while sock.recv(1 << 16):
        pass
for _ in range(8):
    threading.Thread(target=drain, args=(server.accept()[0],)).start()
"""
_FLOOD_SENDER = """
import socket, sys, threading
for sock in [socket.create_connection((sys.argv[1], int(sys.argv[2]))) for _ in range(8)]:
    threading.Thread(target=sock.sendall, args=(bytes(int(sys.argv[3]) // 8),)).start()
"""

_PIECE_BYTES = 60_000  # with its headers less than the shaper's burst


@dataclass(frozen=True)
class Host:
    namespace: str
    address: str
    interface: str
    cgroup_prefix: tuple[str, ...] = ()  # before a command, to have it run in this host's cgroup
    hidden_directory: str = ""  # is empty for every command on this host

    @property
    def exec_prefix(self) -> tuple[str, ...]:
        """Before a command, to have it run on this host."""
        hide = ("sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"', self.hidden_directory)
        return (*self._namespace_prefix, *(hide if self.hidden_directory else ()))

    @property
    def _namespace_prefix(self) -> tuple[str, ...]:
        if self.cgroup_prefix:  # ``ip netns exec`` mounts a new /sys, in which a process cannot read its limits
            return (*self.cgroup_prefix, "nsenter", f"--net=/run/netns/{self.namespace}", "unshare", "--mount")
        return ("ip", "netns", "exec", self.namespace)

    @property
    def bridge_interface(self) -> str:
        """The interface's other end, at the bridge."""
        return self.interface + "o"

    def slow(self, rate: str, stretch: float = 1, queue_s: float = 0.1) -> None:
        """From now on so much comes and goes at most, say 1gbit; in ``stretch`` seconds what one second would bring."""
        number = rate.rstrip("kmgbit")
        slower = f"{float(number) / stretch:g}{rate.removeprefix(number)}"
        shape = ("root", "tbf", "rate", slower, "burst", "64kb", "latency", f"{1000 * queue_s * stretch:g}ms")
        for where, interface in ((self.exec_prefix, self.interface), ((), self.bridge_interface)):
            subprocess.run([*where, "tc", "qdisc", "replace", "dev", interface, *shape], check=True)
            # What TCP hands over in one piece a network card cuts into frames. Here the shaper does, on the processor,
            # if it is larger than the burst: that alone kept two cores busy.
            subprocess.run([*where, "ip", "link", "set", interface, "gso_max_size", str(_PIECE_BYTES)], check=True)

    def set_firewall(self, *open_ports: int) -> None:
        """From now on other hosts can connect only to SSH and these TCP ports; other packets are dropped."""
        rules = _FIREWALL.format(ports=", ".join(map(str, (_SSH_PORT, *open_ports))))
        subprocess.run([*self.exec_prefix, "nft", "-f", "-"], input=rules, text=True, check=True)

    def flood(self, other: Host, size_bytes: int) -> None:
        """Sends so many bytes to that host as fast as TCP can, and waits until they have arrived."""
        command = [*other.exec_prefix, sys.executable, "-c", _FLOOD_RECEIVER]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as receiver:
            assert receiver.stdout is not None
            arguments = other.address, receiver.stdout.readline(), str(size_bytes)
            try:
                subprocess.run([*self.exec_prefix, sys.executable, "-c", _FLOOD_SENDER, *arguments], check=True)
                receiver.wait(timeout=300)
            finally:
                receiver.kill()

    def cut_from(self, other: Host) -> None:
        """Nothing goes from here to that one any more; nobody is told."""
        _ip("-n", self.namespace, "route", "add", "blackhole", f"{other.address}/32")

    def reconnect_to(self, other: Host) -> None:
        """Undoes ``cut_from``."""
        _ip("-n", self.namespace, "route", "del", "blackhole", f"{other.address}/32")

    def unplug(self) -> None:
        """Everything that goes to and fro is lost until ``plug``; the interface does not notice."""
        _ip("link", "set", self.bridge_interface, "nomaster")

    def plug(self) -> None:
        _ip("link", "set", self.bridge_interface, "master", _bridge_name(self.namespace.split("-")[1]))

    def change_address(self, address: str) -> None:
        """As when a laptop joins another network: its connections end without a word."""
        _ip("-n", self.namespace, "addr", "flush", "dev", self.interface)
        _ip("-n", self.namespace, "addr", "add", f"{address}/24", "dev", self.interface)

    def count_bytes(self) -> int:
        """How many bytes this host has sent and received."""
        statistics = Path("/sys/class/net", self.bridge_interface, "statistics")
        return sum(int((statistics / name).read_text()) for name in ("rx_bytes", "tx_bytes"))

    def count_received_bytes(self) -> int:
        return int(Path("/sys/class/net", self.bridge_interface, "statistics", "tx_bytes").read_text())

    def count_tcp_timeouts(self) -> int:
        """How often TCP has sent something once more here, as nobody had confirmed it."""
        command = [*self.exec_prefix, "cat", "/proc/self/net/netstat"]
        output = subprocess.run(command, check=True, capture_output=True, text=True).stdout
        names, values = (line.split() for line in output.splitlines()[:2])
        return int(values[names.index("TCPTimeouts")])

    def cut(self) -> None:
        """Nothing comes or goes any more; nobody is told."""
        _ip("-n", self.namespace, "link", "set", self.interface, "down")


def _bridge_name(mark: str) -> str:
    return "pcb" + mark


@contextmanager
def two_hosts() -> Iterator[tuple[Host, Host]]:
    with some_hosts(2) as (first, second):
        yield first, second


@contextmanager
def some_hosts(count: int, cgroup_prefixes: Sequence[tuple[str, ...]] = ()) -> Iterator[tuple[Host, ...]]:
    """So many that reach each other."""
    mark = os.getpid()
    bridge = _bridge_name(str(mark))
    prefixes = enumerate(cgroup_prefixes or [()] * count, 1)
    hosts = tuple(Host(f"paceline-{mark}-{n}", f"10.77.0.{n}", f"pc{mark}n{n}", prefix) for n, prefix in prefixes)
    try:
        _ip(*_bridge(bridge))
        _ip("link", "set", bridge, "up")
        for host in hosts:
            _ip("netns", "add", host.namespace)
            _ip(
                "link",
                "add",
                host.bridge_interface,
                "type",
                "veth",
                "peer",
                "name",
                host.interface,
                "netns",
                host.namespace,
            )
            _ip("link", "set", host.bridge_interface, "master", bridge, "up")
            _ip("-n", host.namespace, "addr", "add", f"{host.address}/24", "dev", host.interface)
            for interface in ("lo", host.interface):
                _ip("-n", host.namespace, "link", "set", interface, "up")
            # As Linux has it, whatever this machine is set to: BBR makes steps a tenth slower.
            network = ("10.77.0.0/24", "dev", host.interface, "src", host.address)
            _ip("-n", host.namespace, "route", "replace", *network, "congctl", "cubic", must=False)
        yield hosts
    finally:
        for host in hosts:
            # A namespace lives on for a moment, and its interfaces with it.
            _ip("link", "del", host.bridge_interface, must=False)
            _ip("netns", "del", host.namespace, must=False)
        _ip("link", "del", bridge, must=False)


@contextmanager
def behind_nat(router: Host, forwarded_ports: Mapping[int, int] = {}) -> Iterator[Host]:
    """Yields a host behind the NAT router ``router``. All such hosts have the same private address.
    ``forwarded_ports``: the host's port for each of the router's."""
    host = Host(f"{router.namespace}-private", "10.78.0.2", "lan")
    try:
        _ip("netns", "add", host.namespace)
        _ip("-n", router.namespace, "link", "add", "lan", "type", "veth", "peer", "lan", "netns", host.namespace)
        for namespace, address in ((router.namespace, "10.78.0.1"), (host.namespace, host.address)):
            _ip("-n", namespace, "addr", "add", f"{address}/24", "dev", "lan")
            for interface in ("lo", "lan"):
                _ip("-n", namespace, "link", "set", interface, "up")
        _ip("-n", host.namespace, "route", "add", "10.77.0.0/24", "via", "10.78.0.1")
        subprocess.run([*router.exec_prefix, "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward"], check=True)
        forward = f'iifname "{router.interface}" tcp dport {{}} dnat to {host.address}:{{}}'
        forwards = "\n".join(forward.format(*ports) for ports in forwarded_ports.items())
        rules = _NAT.format(interface=router.interface, forwards=forwards)
        subprocess.run([*router.exec_prefix, "nft", "-f", "-"], input=rules, text=True, check=True)
        yield host
    finally:
        _ip("netns", "del", host.namespace, must=False)


def unavailable_reason() -> str:
    """Why there can be no namespaces here, or nothing."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    if shutil.which("ip") is None:
        return "the command ip is not installed (iproute2)"
    mark = os.getpid()
    tries = {"a network namespace": ("netns", "add", f"paceline-{mark}"), "a bridge": _bridge(f"pcp{mark}")}
    for what, arguments in tries.items():
        made = subprocess.run(["ip", *arguments], capture_output=True, text=True)
        if made.returncode:
            return f"{what} cannot be made here: {made.stderr.strip()}"
    _ip("netns", "del", f"paceline-{mark}")
    _ip("link", "del", f"pcp{mark}")
    return ""


def firewall_unavailable_reason() -> str:
    """Why hosts can have no firewalls here, or nothing."""
    if why := unavailable_reason():
        return why
    if shutil.which("nft") is None:
        return "the command nft is not installed (nftables)"
    rules = _FIREWALL.format(ports=_SSH_PORT)
    made = subprocess.run(["unshare", "--net", "nft", "-f", "-"], input=rules, capture_output=True, text=True)
    return f"a firewall cannot be made here: {made.stderr.strip()}" if made.returncode else ""


def _bridge(name: str) -> tuple[str, ...]:
    return ("link", "add", name, "type", "bridge")


def _ip(*arguments: str, must: bool = True) -> None:
    subprocess.run(["ip", *arguments], check=must, capture_output=True)
