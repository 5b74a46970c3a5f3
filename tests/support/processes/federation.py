"""Flower federations: one in this process with real strategies and clients, and a Grid without sockets; and one of
Flower's own servers on 127.0.0.1."""

from __future__ import annotations

import contextlib
import importlib.util
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

os.environ["FLWR_TELEMETRY_ENABLED"] = "0"  # Flower reads both when it is imported
os.environ["FLWR_DISABLE_UPDATE_CHECK"] = "1"

from flwr.app import Context, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid
from flwr.supercore.task_identity import TaskIdentity


class InProcessGrid(Grid):  # type: ignore[misc]  # mypy reads no types of Flower (pyproject.toml)
    """Calls the client app of each node in turn."""

    def __init__(self, app: ClientApp, nodes: int, settings: dict[str, Any]) -> None:
        TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1  # messages cannot be made without
        self._app = app
        self._replies: dict[str, Message] = {}
        self._contexts = {
            node + 1: Context(1, node + 1, {"partition-id": node, "num-partitions": nodes}, RecordDict(), settings)
            for node in range(nodes)
        }

    def set_run(self, run: Any) -> None:
        raise NotImplementedError

    @property
    def run(self) -> Any:
        raise NotImplementedError

    def create_message(self, *args: Any, **options: Any) -> Message:
        raise NotImplementedError

    def get_node_ids(self) -> Iterable[int]:
        return list(self._contexts)

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        for message in messages:
            message_id = message.metadata.__dict__["_message_id"] = f"to-{message.metadata.dst_node_id}"
            self._replies[message_id] = self._app(message, self._contexts[message.metadata.dst_node_id])
        return list(self._replies)

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        return [self._replies.pop(message_id) for message_id in message_ids]

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        return self.pull_messages(self.push_messages(messages))


def load(path: Path) -> ModuleType:
    """Imports a file of an app, as Flower does."""
    spec = importlib.util.spec_from_file_location(f"{path.parent.name}_{path.stem}".replace("-", "_"), path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@contextlib.contextmanager
def federation(directory: Path, clients: int, variables: dict[str, str]) -> Iterator[Callable[[Path, str], str]]:
    """Starts a SuperLink and SuperNodes that talk over TLS. Yields a function that runs an app with settings, and
    returns what it prints. The scripts find the process id of their SuperNode in ``NODE``."""
    programs = Path(sys.executable).parent
    flower_variables = {
        "FLWR_HOME": str(directory),
        "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",
        "PYTHONWARNINGS": "ignore",
    }
    environment = {**os.environ, **flower_variables, **variables, "PATH": f"{programs}:{os.environ['PATH']}"}
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(clients + 1)]
        port, *ports = (listening.getsockname()[1] for listening in sockets)
    certificate, key = directory / "server.crt", directory / "server.key"
    files = ["-keyout", str(key), "-out", str(certificate)]
    names = ["-subj", "/CN=localhost", "-addext", "subjectAltName=DNS:localhost,IP:127.0.0.1"]
    make = ["openssl", "req", "-x509", "-newkey", "rsa:3072", "-nodes", *files, *names]
    subprocess.run(make, check=True, capture_output=True)
    (directory / "config.toml").write_text(
        f'[superlink.here]\naddress = "localhost:{port}"\nroot-certificates = "{certificate}"\n'
    )
    tls = [f"--ssl-ca-certfile={certificate}", f"--ssl-certfile={certificate}", f"--ssl-keyfile={key}"]
    lines = [["flower-superlink", "--host=127.0.0.1", f"--port={port}", *tls]]
    for client, node_port in enumerate(ports):
        data = f"--node-config=partition-id={client} num-partitions={clients}"
        node = ["flower-supernode", f"--superlink=localhost:{port}", f"--root-certificates={certificate}"]
        lines.append(["sh", "-c", 'NODE=$$ exec "$@"', "sh", *node, f"--port={node_port}", data])

    def run(app: Path, settings: str) -> str:
        line = ["flwr", "run", str(app), "here", "--stream", "--run-config", settings]
        done = subprocess.run(line, env=environment, stdout=subprocess.PIPE, text=True, check=True)
        return done.stdout

    with contextlib.ExitStack() as stack:
        for line in lines:
            process = subprocess.Popen(
                line,
                env=environment,
                cwd=directory,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                start_new_session=True,
            )
            stack.enter_context(process)
            stack.callback(process.wait)  # only then do the helpers of a SuperLink end, which have its output, too
            stack.callback(os.killpg, process.pid, signal.SIGKILL)
            assert process.stdout is not None
            next(text for text in process.stdout if "startup complete" in text)
            threading.Thread(target=process.stdout.read, daemon=True).start()
        yield run
