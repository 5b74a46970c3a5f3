"""``paceline doctor``: prints whether this machine can train, or how fast the network to another machine is."""

from __future__ import annotations

import os
import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from ipaddress import ip_address

from rich.console import Console as Screen
from rich.text import Text

from paceline.cli.commands.doctor_checks import CheckResult, Station, examine
from paceline.cli.parsing.options import Flags, run_directory, whole_number
from paceline.cli.terminal.output import print_json, screen
from paceline.errors import HostError, UsageError
from paceline.network.advertised_address import own_address
from paceline.network.listener import Listener

PORT = 29777  # default port of `paceline doctor --listen`
_STYLES = {"ok": "green", "advice": "yellow", "trouble": "red"}


def run_doctor(arguments: Sequence[str], flags: Flags) -> int:
    is_listening, peer, insecure, is_json = "listen" in flags, flags.get("peer"), "insecure" in flags, "json" in flags
    port = whole_number(flags, "port")
    if port is not None and not 0 <= port < 2**16:
        raise UsageError(f"--port is {port}; it must be 0 to 65535", options={"port": PORT})
    if is_listening and peer is not None:
        why = "one machine listens, the other one measures"
        raise UsageError("--listen and --peer are given together", why=why, options={"listen": None})
    ours = screen()
    if is_listening:
        return listen(os.environ, PORT if port is None else port, insecure, ours)
    if peer is not None:
        return show_peer(os.environ, peer, insecure, is_json, ours)
    return _show(examine(os.environ, run_directory(flags), port or 0, flags.get("interface")), is_json, ours)


def show_peer(environment: Mapping[str, str], peer: str, insecure: bool, json: bool, screen: Screen) -> int:
    """Prints the speed of the network to ``peer`` (HOST:PORT). Raises HostError, ConfigError, UsageError."""
    host, port = address(peer)
    return _show(Station(environment, insecure=insecure).measure(host, port), json, screen)


def listen(environment: Mapping[str, str], port: int, insecure: bool, screen: Screen, links: int | None = None) -> int:
    """Answers `paceline doctor --peer` from other machines until Ctrl-C, or until ``links`` connections have ended."""

    def tell(line: str) -> None:
        screen.print(line, soft_wrap=True)

    station = Station(environment, insecure=insecure)
    listener = Listener(station.end, port=port, on_refused=tell)
    try:
        try:
            address = own_address(environment.get("PACELINE_INTERFACE")).address
        except HostError:
            address = "HOST"
        address = f"[{address}]" if _is_ipv6(address) else address
        tell(
            f"listening at port {listener.port}; on the other machine: paceline doctor --peer {address}:{listener.port}"
        )
        if insecure:
            tell("warning: no encryption, no authentication: any program that reaches this port can connect")
        station.answer(lambda: tell("another machine measures the network"), links)
    finally:
        listener.close()
    return 0


def address(text: str) -> tuple[str, int]:
    """Parses ``host``, ``host:port``, ``::1`` or ``[::1]:port``. Raises UsageError."""
    host, colon, port = text.rpartition(":")
    if not colon or text.endswith("]") or _is_ipv6(text):
        host, port = text, str(PORT)
    if not host or not port.isascii() or not port.isdigit() or not 0 < int(port) < 2**16:
        what = f"--peer {text!r} is no address; it must be HOST or HOST:PORT"
        raise UsageError(what, fix=f"paceline doctor --peer node7:{PORT}")
    return host.removeprefix("[").removesuffix("]"), int(port)


def _is_ipv6(text: str) -> bool:
    try:
        return ip_address(text).version == 6
    except ValueError:
        return False


# Former names of checks, which `--json` still prints so that programs that parse it keep working
_IN_JSON = {"optimizers": "steps", "address": "interface"}


def _show(findings: Sequence[CheckResult], json: bool, screen: Screen) -> int:
    if json:
        print_json([asdict(finding) | {"what": _IN_JSON.get(finding.what, finding.what)} for finding in findings])
    else:
        for finding in findings:
            begins, style = f"{finding.state:8} {finding.what:14} ", _STYLES[finding.state]
            indent = " " * len(begins)
            lines = textwrap.wrap(finding.told, max(screen.width, 40), initial_indent=begins, subsequent_indent=indent)
            text = Text("\n".join(lines))
            text.stylize(style, 0, len(finding.state))
            if finding.fix:  # keep the fix on one line, so that users can copy it
                text.append(f"\n{indent}fix: {finding.fix}", style)
            screen.print(text, soft_wrap=True)
    return HostError.exit_code if any(finding.state == "trouble" for finding in findings) else 0
