"""Which address is advertised: what was asked for, or the one that others most likely reach, and why in words."""

from __future__ import annotations

import errno
import socket
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import psutil
import pytest

from paceline.errors import HostError
from paceline.network.advertised_address import (
    NetworkInterface,
    choose_address,
    list_local_interfaces,
)
from paceline.system.default_route import parse_default_interface

LO = NetworkInterface("lo", ("127.0.0.1", "::1"))
ETH = NetworkInterface("eth0", ("fe80::1", "2001:db8::5", "10.0.0.5"), speed_mbit=1000)
IB = NetworkInterface("ib0", ("192.168.7.5",), speed_mbit=100_000)
DOCKER = NetworkInterface("docker0", ("172.17.0.1",), speed_mbit=10_000)
VPN = NetworkInterface("tun0", ("10.8.0.2",), speed_mbit=10_000)
DOWN = NetworkInterface("eth9", ("10.9.0.1",), is_up=False, speed_mbit=400_000)


@pytest.mark.parametrize(
    ("interfaces", "wanted", "route", "address", "reason"),
    [
        ([LO], None, None, "127.0.0.1", "no other interface is up, so only this machine can connect"),
        ([LO, DOCKER, DOWN], None, None, "127.0.0.1", "only this machine"),
        ([LO, DOCKER, ETH], None, None, "10.0.0.5", "eth0 is the only interface that other machines may reach"),
        ([LO, ETH, IB], None, None, "192.168.7.5", "ib0 is the fastest (100000 Mbit/s) of 2"),
        ([LO, ETH, IB], None, "eth0", "10.0.0.5", "eth0 has the default route"),
        ([LO, ETH, IB], None, "docker0", "192.168.7.5", "fastest"),
        ([LO, ETH, VPN], None, "tun0", "10.0.0.5", "eth0"),
        ([LO, VPN], None, "tun0", "10.8.0.2", "tun0 has the default route"),
        ([LO, ETH, IB], "ib0", "eth0", "192.168.7.5", "chosen by --interface ib0"),
        ([LO, ETH, IB], "10.0.0.0/8", None, "10.0.0.5", "chosen by --interface 10.0.0.0/8"),
        ([LO, ETH, IB], "2001:db8::5", None, "2001:db8::5", "chosen by"),
        ([LO, ETH], "127.0.0.1", None, "127.0.0.1", "chosen by"),
        ([LO, DOCKER], "docker0", None, "172.17.0.1", "chosen by"),
        (
            [LO, NetworkInterface("a", ("10.1.1.1",)), NetworkInterface("b", ("10.1.1.2",))],
            None,
            None,
            "10.1.1.1",
            "the first of 2",
        ),
        ([LO, NetworkInterface("a", ("fe80::7",))], None, None, "127.0.0.1", "only this machine"),
    ],
)
def test_address_is_chosen_with_reason(
    interfaces: list[NetworkInterface], wanted: str | None, route: str | None, address: str, reason: str
) -> None:
    found = choose_address(interfaces, wanted, route)
    assert found.address == address
    assert reason in found.reason


@pytest.mark.parametrize(
    ("wanted", "says"),
    [
        ("eth7", "fits --interface eth7\nwhy:   it has lo (127.0.0.1, ::1), eth0 (fe80::1, "),
        ("10.1.0.0/16", "fits --interface 10.1.0.0/16"),
        ("eth9", "network interface eth9 is down"),
    ],
)
def test_missing_interface_error_lists_available(wanted: str, says: str) -> None:
    with pytest.raises(HostError) as caught:
        choose_address([LO, ETH, DOWN], wanted)
    assert says in str(caught.value)


@pytest.mark.parametrize("name", ["utun4", "NordLynx", "OpenVPN TAP-Windows6", "ZeroTier One [8056c2e21c]", "tap0"])
@pytest.mark.parametrize("switch", ["vEthernet (WSL)", "VMware Network Adapter VMnet8", "bridge100"])
def test_local_network_is_preferred_to_vpn_and_virtual_switch(name: str, switch: str) -> None:
    interfaces = [replace(DOCKER, name=switch), replace(VPN, name=name), replace(ETH, name="Wi-Fi")]
    assert choose_address(interfaces, None, name).interface == "Wi-Fi"
    assert choose_address(interfaces[:2], None, name).interface == name
    assert choose_address(interfaces, None, switch).interface == switch


def test_interface_without_hardware_address_counts_as_vpn(monkeypatch) -> None:
    entries = {
        "office": [(socket.AF_INET, "10.8.0.2")],
        "Ethernet": [(psutil.AF_LINK, "02-00-00-00-00-01"), (socket.AF_INET, "10.0.0.5")],
    }
    addresses = {name: [SimpleNamespace(family=f, address=a) for f, a in pairs] for name, pairs in entries.items()}
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: addresses)
    monkeypatch.setattr(psutil, "net_if_stats", lambda: dict.fromkeys(entries, SimpleNamespace(isup=True, speed=0)))
    assert choose_address(list_local_interfaces(), None, "office").interface == "Ethernet"


def test_default_route_has_lowest_metric() -> None:
    routes = (
        "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT\n"
        "wlan0\t00000000\t0100A8C0\t0003\t0\t0\t600\t00000000\t0\t0\t0\n"
        "eth0\t00000000\t0100000A\t0003\t0\t0\t100\t00000000\t0\t0\t0\n"
        "ib0\t0000A8C0\t00000000\t0001\t0\t0\t50\t00FFFFFF\t0\t0\t0\n"
    )
    assert parse_default_interface(routes) == "eth0"
    assert parse_default_interface(routes.splitlines()[0]) is None


def test_local_host_has_address() -> None:
    assert choose_address(list_local_interfaces()).address


def test_interfaces_count_as_up_if_system_cannot_report_their_speed(monkeypatch) -> None:
    expected = [replace(interface, is_up=True, speed_mbit=0) for interface in list_local_interfaces()]
    monkeypatch.setattr(psutil, "net_if_stats", Mock(side_effect=OSError(errno.ENOSYS, "ioctl(SIOCETHTOOL)")))
    assert list_local_interfaces() == expected
