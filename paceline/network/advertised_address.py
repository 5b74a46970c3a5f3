"""Chooses the IP address at which other hosts can reach this machine, and gives the reason for the choice."""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from paceline.errors import HostError

# Name prefixes of the network interfaces of containers and virtual machines, which other hosts cannot reach.
_INNER = ("docker", "br-", "veth", "virbr", "cni", "flannel", "cali", "podman", "lxc", "vnet", "kube", "cilium")


@dataclass(frozen=True)
class Interface:
    """A network interface. ``addresses``: IPv4 and IPv6. ``speed_mbit``: 0 if it is unknown."""

    name: str
    addresses: Sequence[str]
    is_up: bool = True
    speed_mbit: int = 0


@dataclass(frozen=True)
class Advertised:
    """The IP address at which other hosts should connect to this machine. ``reason``: why this address was chosen."""

    address: str
    interface: str
    reason: str


def advertised(
    interfaces: Sequence[Interface], wanted: str | None = None, default_route: str | None = None
) -> Advertised:
    """Chooses the IP address at which other hosts reach this machine. Raises HostError if none matches ``wanted``.

    ``wanted`` is an interface's name, an address, or a network such as ``10.0.0.0/8``. Without it, the interface of the
    default route is chosen, or else the fastest one that is up. IPv4 addresses are preferred.
    """
    found = [(one, address) for one in interfaces for address in sorted(one.addresses, key=_usefulness)]
    if wanted is not None:
        return _wanted(wanted, found, interfaces)
    outer = [
        (one, address)
        for one, address in found
        if one.is_up and not one.name.startswith(_INNER)
        if _usefulness(address) < _LINK_LOCAL and not ipaddress.ip_address(address).is_loopback
    ]
    for one, address in outer:
        if one.name == default_route:
            return Advertised(address, one.name, f"{one.name} has the default route")
    if outer:
        one, address = max(outer, key=lambda pair: pair[0].speed_mbit)
        others = len({other.name for other, _ in outer}) - 1
        if not others:
            return Advertised(address, one.name, f"{one.name} is the only interface that other machines may reach")
        speed = f"the fastest ({one.speed_mbit} Mbit/s)" if one.speed_mbit else "the first"
        return Advertised(address, one.name, f"{one.name} is {speed} of {others + 1} that other machines may reach")
    return Advertised("127.0.0.1", "lo", "no other interface is up, so only this machine can connect")


def _wanted(wanted: str, found: list[tuple[Interface, str]], interfaces: Sequence[Interface]) -> Advertised:
    try:
        network = ipaddress.ip_network(wanted, strict=False)
    except ValueError:
        network = None
    for one, address in found:
        if one.name == wanted or (network is not None and ipaddress.ip_address(address) in network):
            if not one.is_up:
                raise HostError(f"network interface {one.name} is down", fix=f"ip link set {one.name} up")
            return Advertised(address, one.name, f"chosen by --interface {wanted}")
    there = ", ".join(f"{one.name} ({', '.join(one.addresses) or 'no address'})" for one in interfaces) or "none"
    raise HostError(
        f"this machine has no network interface or address that fits --interface {wanted}",
        why=f"it has {there}",
        fix="choose one of these, or leave --interface out",
    )


_LINK_LOCAL = 2


def _usefulness(address: str) -> int:
    parsed = ipaddress.ip_address(address)
    return _LINK_LOCAL if parsed.is_link_local else (0 if parsed.version == 4 else 1)


def of_this_machine() -> list[Interface]:
    import socket

    import psutil

    stats: Mapping[str, psutil._common.snicstats] = psutil.net_if_stats()
    return [
        Interface(
            name,
            tuple(
                entry.address.partition("%")[0]
                for entry in entries
                if entry.family in (socket.AF_INET, socket.AF_INET6)
            ),
            name in stats and bool(stats[name].isup),
            int(stats[name].speed) if name in stats else 0,
        )
        for name, entries in psutil.net_if_addrs().items()
    ]


def default_route(routes: str) -> str | None:
    """Returns the interface of the default route. ``routes`` is the text of /proc/net/route."""
    fields = [line.split() for line in routes.splitlines()[1:]]
    found = [(int(one[6]), one[0]) for one in fields if len(one) >= 8 and one[1] == one[7] == "00000000"]
    return min(found)[1] if found else None


def own_address(wanted: str | None) -> Advertised:
    """Returns the address at which other hosts reach this machine. ``wanted``: an interface's name, an address or a
    network; None chooses automatically. Raises HostError."""
    try:
        route = default_route(Path("/proc/net/route").read_text())
    except OSError:
        route = None
    return advertised(of_this_machine(), wanted, route)
