"""Copies a run's files from one directory to another, without a network."""

from paceline.network.files.file_server import FileServer
from paceline.starters.copies.model_chunks import StoredModel
from paceline.starters.copies.replica_writer import ReplicaWriter
from tests.support.file_channels import DirectChannel


def update_copy(selection, directory, *, edit=lambda listing: listing, max_answers=None):
    """Returns the bytes that have travelled. ``edit`` may change the listing."""
    directory.mkdir(exist_ok=True)
    server = FileServer()
    channel = DirectChannel(server.answer, max_answers)
    with selection:
        ReplicaWriter(directory, directory / "incoming").update(channel, edit(selection.offer(server)), StoredModel())
    return channel.received_bytes
