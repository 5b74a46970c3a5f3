"""Reserves the ports at which workers listen for connections from the processes that hold data tables."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from contextlib import ExitStack

import msgspec

from paceline.config import Job
from paceline.core.process.process_config import Role
from paceline.network.advertised_address import own_address
from paceline.network.job_key import read_job_key
from paceline.network.listener import hold

_HERE = "127.0.0.1"
PORT = 29800  # the first port at which workers listen for other data owners, if the user names none


class PartyEndpoint(msgspec.Struct, frozen=True):
    """How the process that holds one data table connects to the workers: their addresses, and the credentials."""

    name: str
    host: str
    ports: list[int]
    launch: str  # random token, new at each start of the run; a table's process on this host authenticates with it
    key: str = ""  # the path of the key file, if the table belongs to another owner


def with_parties(job: Job, opened: ExitStack) -> dict[str, Role]:
    """Reserves the ports at which workers listen for the processes that hold tables. Returns the description (``Role``)
    from which the launcher starts these processes. Closing ``opened`` frees the ports. Raises ConfigError if a key file
    is unusable, HostError if a port cannot be reserved."""
    if not job.parties:
        return {}
    launch = secrets.token_hex(32)

    def port(host: str, wanted: int = 0) -> int:
        number: int = opened.enter_context(hold(host, wanted)).getsockname()[1]
        return number

    endpoints, first = [], job.port or PORT
    for name, key in job.parties.items():
        if key:
            read_job_key(key)
            host = own_address(job.interface).address
            ports = [port(host, first + worker) for worker in range(job.workers)]
            first += job.workers
        else:
            host, ports = _HERE, [port(_HERE) for _ in range(job.workers)]
        endpoints.append(PartyEndpoint(name, host, ports, launch, key))
    return {"party": Role("paceline.extensions.columns.run_columns:take_part", msgspec.msgpack.encode(endpoints))}


def endpoints_in(roles: Mapping[str, Role]) -> list[PartyEndpoint]:
    role = roles.get("party")
    return [] if role is None else msgspec.msgpack.decode(role.told, type=list[PartyEndpoint])
