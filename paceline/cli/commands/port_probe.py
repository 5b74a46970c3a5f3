"""Listens at a port, and tries to connect to the same port of other machines, for ``port_check.py``.

The text of this file is sent to Python on each host, which may lack paceline. So it needs only the standard library of
Python 3.7.
"""

from __future__ import annotations

import errno
import json
import os
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor

ANSWER_PREFIX = "paceline-probe "  # marks the probe's answers, since login scripts may print other lines
_CONNECT_TIMEOUT_S = 4.0  # long enough for TCP to make three connection attempts
_IN_USE_TIMEOUT_S = 5.0  # how long to wait for a busy port, which the agent of a just finished run may still hold


def main(launcher_address: str, port: int) -> None:
    """Listens at ``port`` and prints the address. Then reads addresses from one line of stdin, connects to each, and
    prints the errors. Keeps listening until stdin ends. An empty ``launcher_address`` means the source of the SSH
    connection."""
    launcher_address = launcher_address or os.environ.get("SSH_CONNECTION", "127.0.0.1").split()[0].partition("%")[0]
    try:
        # The machine's agent will listen at the same address.
        with socket.socket(_address_family(launcher_address), socket.SOCK_DGRAM) as route:
            route.connect((launcher_address, 1))
            sock = listen(route.getsockname()[0], port)
    except OSError as error:
        _answer({"launcher_address": launcher_address, "error": error.strerror or str(error)})
        return
    with sock:
        _answer({"launcher_address": launcher_address, "address": sock.getsockname()[:2]})
        _answer(try_addresses(json.loads(sys.stdin.buffer.readline() or "[]")))
        sys.stdin.buffer.read()


def listen(address: str, port: int) -> socket.socket:
    """Returns a listening socket; the kernel completes connections to it without ``accept``. Raises OSError."""
    deadline_s = time.monotonic() + _IN_USE_TIMEOUT_S
    while True:
        sock = socket.socket(_address_family(address))
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)  # two host names may refer to the same machine
            sock.bind((address, port))
            sock.listen(socket.SOMAXCONN)
            return sock
        except OSError as error:
            sock.close()
            if error.errno != errno.EADDRINUSE or time.monotonic() > deadline_s:
                raise
        time.sleep(0.1)


def try_addresses(addresses: list[tuple[str, int]]) -> list[str]:
    """Returns for each address why this machine cannot connect to it; "" if it can."""
    with ThreadPoolExecutor(max(len(addresses), 1)) as threads:
        return list(threads.map(_try_address, addresses))


def _try_address(address: tuple[str, int]) -> str:
    try:
        socket.create_connection((address[0], address[1]), _CONNECT_TIMEOUT_S).close()
    except OSError as error:
        return error.strerror.lower() if error.strerror else f"no answer within {_CONNECT_TIMEOUT_S:g} s"
    return ""


def _address_family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def _answer(value: object) -> None:
    sys.stdout.write(f"\n{ANSWER_PREFIX}{json.dumps(value)}\n")
    sys.stdout.flush()
