"""Chooses the IP address at which other hosts can reach this machine, and gives the reason for the choice."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Sequence
from dataclasses import dataclass

from paceline.errors import HostError
from paceline.system.default_route import find_default_interface

# Name prefixes of container and VM network interfaces. Other hosts cannot reach these interfaces.
_VIRTUAL_INTERFACE_PREFIXES = (
    "docker",
    "br-",
    "veth",
    "virbr",
    "cni",
    "flannel",
    "cali",
    "podman",
    "lxc",
    "vnet",
    "kube",
    "cilium",
)
# A VPN often takes the default route, while the user's other machines are on the local network.
# Most VPNs have no hardware address. These names find those that pose as Ethernet.
_VPN_NAME = re.compile(r"u?tun|tap|wg|zt|zerotier|feth|nordlynx|proton|cscotun|gpd|.*vpn", re.IGNORECASE)
# Such a switch for virtual machines leads to the local network only if it has the default route.
_VIRTUAL_SWITCH_NAME = re.compile(r"vEthernet|VMware|VirtualBox|vmnet|vboxnet|bridge1\d\d")


@dataclass(frozen=True)
class NetworkInterface:
    """A network interface. ``addresses``: IPv4 and IPv6. ``speed_mbit``: 0 if it is unknown."""

    name: str
    addresses: Sequence[str]
    is_up: bool = True
    speed_mbit: int = 0
    has_hardware_address: bool = True


@dataclass(frozen=True)
class AdvertisedAddress:
    """The IP address at which other hosts should connect to this machine. ``reason``: why this address was chosen."""

    address: str
    interface: str
    reason: str


def choose_address(
    interfaces: Sequence[NetworkInterface], requested: str | None = None, default_route: str | None = None
) -> AdvertisedAddress:
    """Chooses the IP address at which other hosts reach this machine. Raises HostError if none matches ``requested``.

    ``requested`` is an interface's name, an address, or a network such as ``10.0.0.0/8``. Without it, the interface of
    the default route is chosen, or else the fastest one that is up. IPv4 addresses are preferred. A VPN is chosen only
    if there is no other interface.
    """
    candidates = [
        (interface, address)
        for interface in interfaces
        for address in sorted(interface.addresses, key=_address_sort_key)
    ]
    if requested is not None:
        return _find_requested_address(requested, candidates, interfaces)
    reachable = [
        (interface, address)
        for interface, address in candidates
        if interface.is_up and not interface.name.startswith(_VIRTUAL_INTERFACE_PREFIXES)
        if _address_sort_key(address) < _LINK_LOCAL_RANK and not ipaddress.ip_address(address).is_loopback
    ]
    reachable = [pair for pair in reachable if _is_on_local_network(pair[0], default_route)] or reachable
    for interface, address in reachable:
        if interface.name == default_route:
            return AdvertisedAddress(address, interface.name, f"{interface.name} has the default route")
    if reachable:
        interface, address = max(reachable, key=lambda pair: pair[0].speed_mbit)
        num_others = len({other.name for other, _ in reachable}) - 1
        if not num_others:
            return AdvertisedAddress(
                address, interface.name, f"{interface.name} is the only interface that other machines may reach"
            )
        speed = f"the fastest ({interface.speed_mbit} Mbit/s)" if interface.speed_mbit else "the first"
        return AdvertisedAddress(
            address, interface.name, f"{interface.name} is {speed} of {num_others + 1} that other machines may reach"
        )
    return AdvertisedAddress("127.0.0.1", "lo", "no other interface is up, so only this machine can connect")


def _is_on_local_network(interface: NetworkInterface, default_route: str | None) -> bool:
    if _VIRTUAL_SWITCH_NAME.match(interface.name):
        return interface.name == default_route
    return interface.has_hardware_address and not _VPN_NAME.match(interface.name)


def _find_requested_address(
    requested: str, candidates: list[tuple[NetworkInterface, str]], interfaces: Sequence[NetworkInterface]
) -> AdvertisedAddress:
    try:
        network = ipaddress.ip_network(requested, strict=False)
    except ValueError:
        network = None
    for interface, address in candidates:
        if interface.name == requested or (network is not None and ipaddress.ip_address(address) in network):
            if not interface.is_up:
                raise HostError(f"network interface {interface.name} is down", fix=f"ip link set {interface.name} up")
            return AdvertisedAddress(address, interface.name, f"chosen by --interface {requested}")
    available = (
        ", ".join(f"{interface.name} ({', '.join(interface.addresses) or 'no address'})" for interface in interfaces)
        or "none"
    )
    raise HostError(
        f"this machine has no network interface or address that fits --interface {requested}",
        why=f"it has {available}",
        fix="choose one of these, or leave --interface out",
    )


_LINK_LOCAL_RANK = 2


def _address_sort_key(address: str) -> int:
    parsed = ipaddress.ip_address(address)
    return _LINK_LOCAL_RANK if parsed.is_link_local else (0 if parsed.version == 4 else 1)


def list_local_interfaces() -> list[NetworkInterface]:
    import socket

    import psutil

    addresses = psutil.net_if_addrs()
    try:
        states = {name: (bool(stats.isup), int(stats.speed)) for name, stats in psutil.net_if_stats().items()}
    except OSError:  # QEMU, which runs containers built for another processor, lacks the ioctl for a link's speed
        states = dict.fromkeys(addresses, (True, 0))
    return [
        NetworkInterface(
            name,
            tuple(
                entry.address.partition("%")[0]
                for entry in entries
                if entry.family in (socket.AF_INET, socket.AF_INET6)
            ),
            *states.get(name, (False, 0)),
            has_hardware_address=any(entry.family == psutil.AF_LINK for entry in entries),
        )
        for name, entries in addresses.items()
    ]


def detect_local_address(requested: str | None) -> AdvertisedAddress:
    """Returns the address at which other hosts reach this machine. ``requested``: an interface's name, an address or a
    network; None chooses automatically. Raises HostError."""
    return choose_address(list_local_interfaces(), requested, find_default_interface())
