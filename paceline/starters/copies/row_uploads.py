"""Lets the embedding servers of other machines upload their rows of a checkpoint to the object store, all at once.

A server's rows are one range of a checkpoint's file. It uploads the blocks that lie within that range, with the bytes
and the names that the coordinator would give them. The coordinator then sends only the blocks that the store lacks. So
the copy is whole whatever a server does or fails to do.
"""

from __future__ import annotations

import hashlib
import re
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

import msgspec

from paceline.core.process.entrypoint import EMBEDDINGS_DIRECTORY
from paceline.errors import PacelineError
from paceline.extensions.embeddings.servers.embedding_client import EmbeddingClient
from paceline.extensions.embeddings.servers.embedding_messages import UploadedBlock, UploadRows, server_addresses
from paceline.extensions.embeddings.servers.server_startup import read_published_servers
from paceline.starters.copies.object_store import StoreDirectory
from paceline.starters.copies.run_replication import FRAGMENT_BYTES, ReplicatedFileChunk
from paceline.starters.copies.store_commits import BLOCK_BYTES, BLOCK_NAME_PATTERN, StoredBlock
from paceline.system.map_via_proc import host_id


def request_uploads(
    run_directory: Path,
    file_names: Collection[str],
    target: StoreDirectory,
    upload_marker: Callable[[], StoredBlock],
    warn: Callable[[int, str], None],
) -> Iterator[StoredBlock]:
    """Yields the blocks of these files of rows that servers say they have uploaded; none if the servers have ended.

    ``upload_marker``: uploads any block of the next commit, by which a server tells that it reaches the same store.
    ``warn``: gets a server and why it cannot upload, once.
    """
    if (published := read_published_servers(run_directory / EMBEDDINGS_DIRECTORY)) is None:
        return
    addresses, no_retries = server_addresses(published[1]), threading.Event()
    if not (servers := [server for server, address in enumerate(addresses) if address.host_id != host_id()]):
        return
    no_retries.set()
    marker = upload_marker()
    command = UploadRows([*file_names], target.address, marker.name, marker.size_bytes)
    with closing(EmbeddingClient(addresses, published[0], no_retries)) as client, suppress(PacelineError):
        while servers:
            responses = client.send_request_per_server(dict.fromkeys(servers, command), UploadedBlock)
            servers = [server for server in servers if re.match(BLOCK_NAME_PATTERN, responses[server].name)]
            yield from (StoredBlock(responses[server].name, responses[server].size_bytes) for server in servers)
            for server, response in responses.items():
                if response.failure:
                    warn(server, response.failure)


def upload_file_range(
    command: UploadRows, file_name: str, offset: int, chunks: Iterable[memoryview]
) -> Iterator[UploadedBlock]:
    """Runs in a server. ``chunks``: the file's bytes from ``offset`` on. Raises HostError, ConfigError."""
    target = StoreDirectory(command.address)
    for number, (start, data) in enumerate(_iter_whole_blocks(offset, chunks)):
        if not number:
            target.read_block(StoredBlock(command.marker_name, command.marker_bytes))
        fragments = (data[at : at + FRAGMENT_BYTES] for at in range(0, BLOCK_BYTES, FRAGMENT_BYTES))
        messages = [
            ReplicatedFileChunk(file_name, at, fragment, is_checkpoint_file=True)
            for at, fragment in zip(count(start, FRAGMENT_BYTES), fragments)
        ]
        encoded = msgspec.msgpack.encode(messages)
        name = f"{command.marker_name.rpartition('-')[0]}-{hashlib.sha256(encoded).hexdigest()}"
        target.write_block(StoredBlock(name, len(encoded)), encoded)
        yield UploadedBlock(name, len(encoded))


def _iter_whole_blocks(offset: int, chunks: Iterable[memoryview]) -> Iterator[tuple[int, bytes]]:
    """Yields the offset and the bytes of each whole block within the chunks."""
    pending, start = bytearray(), offset + -offset % BLOCK_BYTES
    for chunk in chunks:
        pending += chunk[max(start - offset, 0) :]
        offset += len(chunk)
        while len(pending) >= BLOCK_BYTES:
            yield start, bytes(pending[:BLOCK_BYTES])
            del pending[:BLOCK_BYTES]
            start += BLOCK_BYTES
