"""The launcher's side of embedding servers: keeps them alive, notices a lost host, and moves rows between the servers
and checkpoints. Needs no torch.

A checkpoint has a file ``rows-T-S.safetensors`` for table T of server S, with the tensors "head" and "records" of a
snapshot, and ``rows.json`` with the tables' names. Any number of servers can continue from it.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import cached_property
from itertools import chain
from pathlib import Path
from queue import SimpleQueue

import msgspec
import numpy as np

from paceline.core.checkpoint.checkpoints import EMBEDDING_FILE_PREFIX, CheckpointStore, LoadedCheckpoint
from paceline.core.checkpoint.embedding_manifest import EmbeddingManifest, EmbeddingServerHandle
from paceline.core.checkpoint.safetensors import RawTensor, StreamedFileContent, encode_header
from paceline.errors import ConfigError, HostError, PacelineError, ServerLost
from paceline.extensions.embeddings.servers import embedding_messages, server_sockets
from paceline.extensions.embeddings.servers.embedding_client import MAX_CHUNK_BYTES, EmbeddingClient
from paceline.extensions.embeddings.servers.embedding_messages import EmbeddingClusterInfo, HostServerAddresses
from paceline.network.shared_port import firewall_advice
from paceline.protocol import messages

_SERVER_START_TIMEOUT_S = 180.0  # time limit for embedding servers to start; a slow host needs a minute to import torch
_SHUTDOWN_TIMEOUT_S = 10.0  # time limit for a host to stop its embedding servers and delete their files


class EmbeddingHostMonitor(EmbeddingServerHandle):
    """The launcher's connections to the hosts of embedding servers. ``resume``: the checkpoint that the run continues
    from. ``report`` is called from any thread, with messages for the user and with failures that end the run.
    """

    def __init__(
        self, resume: Path | None, report: Callable[[messages.UserNotice | messages.ProcessFailed], None]
    ) -> None:
        self._resume_checkpoint_path, self._report_to_launcher = resume, report
        self._cluster_info: EmbeddingClusterInfo | None = None
        # Queue of tables to restore: (table number, name, optimizer index). None stops the thread.
        self._tables_to_restore = SimpleQueue[tuple[int, str, int] | None]()
        self._supervisor_sockets = dict[threading.Thread, socket.socket]()
        self._is_closed, self._servers_lost_event = False, threading.Event()

    def register_tables(self, payload: bytes) -> None:
        try:
            cluster_info = msgspec.msgpack.decode(payload, type=EmbeddingClusterInfo)
        except msgspec.DecodeError as error:
            self._report_to_launcher(
                messages.ProcessFailed.from_error(
                    ConfigError(f"received invalid addresses of embedding servers: {error}")
                )
            )
            return
        previous = self._cluster_info
        if previous is None or len(cluster_info.tables) > len(previous.tables):
            self._cluster_info = cluster_info
        if previous is None:
            for host in cluster_info.host_addresses:
                threading.Thread(target=self._watch_supervisor, args=(host, cluster_info.auth_key), daemon=True).start()
            threading.Thread(target=self._run_restore_loop, daemon=True).start()
        for table in range(0 if previous is None else len(previous.tables), len(cluster_info.tables)):
            self._tables_to_restore.put((table, *cluster_info.tables[table]))

    @contextmanager
    def stream_checkpoint_files(
        self, checkpoint_id: int, manifest: EmbeddingManifest
    ) -> Iterator[dict[str, StreamedFileContent]]:
        client, files = self._create_client(), {}
        try:
            for table in range(len(manifest.tables)):
                for server in range(len(client)):
                    info, records = client.read_snapshot(server, table, checkpoint_id)
                    shapes = {"head": (len(info.encoded_metadata),), "records": (info.num_rows, info.record_bytes)}
                    prefix = (
                        encode_header({name: ("uint8", shape) for name, shape in shapes.items()})
                        + info.encoded_metadata
                    )
                    chunks = chain([memoryview(prefix)], (chunk.data.cast("B") for chunk in records))
                    size_bytes = len(prefix) + info.num_rows * info.record_bytes
                    files[f"{EMBEDDING_FILE_PREFIX}-{table}-{server}.safetensors"] = StreamedFileContent(
                        size_bytes, chunks
                    )
            yield files
        finally:
            client.close()

    def close(self) -> None:
        self._is_closed = True
        self._tables_to_restore.put(None)
        supervisor_sockets = dict(self._supervisor_sockets)
        for sock in supervisor_sockets.values():
            # Bypasses SSLSocket.shutdown, since another thread still reads from the TLS connection.
            with suppress(OSError):
                socket.socket.shutdown(sock, socket.SHUT_WR)
        for thread in supervisor_sockets:
            thread.join(_SHUTDOWN_TIMEOUT_S)

    def _create_client(self) -> EmbeddingClient:
        assert self._cluster_info is not None
        return EmbeddingClient(
            embedding_messages.server_addresses(self._cluster_info.host_addresses),
            self._cluster_info.auth_key,
            self._servers_lost_event,
        )

    def _watch_supervisor(self, host: HostServerAddresses, key: bytes) -> None:
        """Holds a connection to the supervisor of a host's embedding servers. They stop when this connection closes."""
        try:
            with server_sockets.connect(host.supervisor, key, _SERVER_START_TIMEOUT_S) as sock:
                self._supervisor_sockets[threading.current_thread()] = sock
                if self._is_closed:
                    return
                while True:
                    self._report_to_launcher(
                        messages.UserNotice(server_sockets.receive_message(sock).decode(errors="replace"), "died")
                    )
        except OSError as error:
            if not self._is_closed:
                was_connected = threading.current_thread() in self._supervisor_sockets
                self._report_to_launcher(
                    messages.ProcessFailed.from_error(_servers_lost_error(host, error, was_connected=was_connected))
                )
            self._servers_lost_event.set()

    # --- a resumed run ---

    def _run_restore_loop(self) -> None:
        client = self._create_client()
        try:
            while (queued_table := self._tables_to_restore.get()) is not None:
                state = (
                    embedding_messages.TABLE_FILLED
                    if self._restore_table(client, *queued_table)
                    else embedding_messages.TABLE_EMPTY
                )
                client.broadcast_request(
                    embedding_messages.TableStatus(queued_table[0], state), embedding_messages.TableStatus
                )
        except PacelineError as error:
            self._report_to_launcher(messages.ProcessFailed.from_error(error))
        finally:
            client.close()

    @cached_property
    def _loaded_resume_checkpoint(self) -> LoadedCheckpoint | None:
        """The checkpoint with the rows that are not restored yet. A mapped file would keep its disk space."""
        if self._resume_checkpoint_path is None:
            return None
        loaded = CheckpointStore(self._resume_checkpoint_path.parent.parent).load(self._resume_checkpoint_path)
        return replace(
            loaded,
            tensors={
                stem: tensors for stem, tensors in loaded.tensors.items() if stem.startswith(EMBEDDING_FILE_PREFIX)
            },
        )

    def _restore_table(self, client: EmbeddingClient, table: int, name: str, optimizer: int) -> bool:
        """Sends a table's rows from the checkpoint to the servers. Returns False if there is no checkpoint, or if it
        was saved before the table's optimizer was wrapped.
        """
        loaded = self._loaded_resume_checkpoint
        if loaded is None or optimizer >= len(loaded.json_documents["state"]["exchanges"]):
            return False
        saved = EmbeddingManifest.from_documents(loaded.json_documents)
        if saved.tables[table : table + 1] != [name]:
            raise ConfigError(
                f"the checkpoint does not fit the model: it has no rows of {name}",
                fix="resume with the unchanged script and model, or start a new run: paceline run",
            )
        for server in range(saved.servers):
            encoded_metadata, records = _parse_snapshot_file(
                loaded.tensors.pop(f"{EMBEDDING_FILE_PREFIX}-{table}-{server}", {}), name
            )
            chunk_rows = max(MAX_CHUNK_BYTES // records.shape[1], 1)
            client.restore_snapshot(
                table,
                encoded_metadata,
                (records[start : start + chunk_rows] for start in range(0, len(records), chunk_rows)),
            )
        return True


def _parse_snapshot_file(file: Mapping[str, RawTensor], name: str) -> tuple[bytes, np.ndarray]:
    encoded_metadata, records = file.get("head"), file.get("records")
    if (
        encoded_metadata is None
        or records is None
        or records.dtype != "uint8"
        or len(records.shape) != 2
        or records.shape[1] < 8
    ):
        raise ConfigError(f"the checkpoint lacks a part of the rows of {name}")
    return bytes(encoded_metadata.data), np.frombuffer(memoryview(records.data), np.uint8).reshape(records.shape)


def _servers_lost_error(host: HostServerAddresses, error: OSError, *, was_connected: bool) -> PacelineError:
    host_name = "this machine" if host.supervisor.tcp_address is None else host.supervisor.tcp_address[0]
    if not was_connected:
        return HostError(
            f"cannot connect to the embedding servers on {host_name}: {error.strerror or error}",
            fix=firewall_advice(),
        )
    return ServerLost(
        f"the embedding servers on {host_name} are lost, with their rows since the last checkpoint",
        why=f"their machine does not answer, or their parent process was killed: {error.strerror or error}",
    )
