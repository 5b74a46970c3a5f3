"""Fuzz targets for the file service: valid messages to mutate, and the decoders that read them."""

import io

from paceline.network.files import file_protocol
from paceline.network.files.file_server import FileServer
from paceline.network.files.pipe_channel import PipeChannel

REFUSES = (file_protocol.FileTransferError,)
SERVER = FileServer()
_ENTRIES = [SERVER.offer_bytes(name, name.encode() * 100)._replace(mtime_ns=1) for name in ("a/b.py", "c")]
_RANGES = [file_protocol.ContentRange(entry.sha256, 10, 50) for entry in _ENTRIES]
LISTINGS = [file_protocol.encode_listing(_ENTRIES)]
REQUESTS = [file_protocol.encode_request(_RANGES, may_compress=choice) for choice in (False, True)]
ANSWERS = [SERVER.answer(request) for request in (*REQUESTS, b"")]
STREAMS = [b"Welcome\npaceline: answer\n" + b"".join(len(request).to_bytes(4) + request for request in REQUESTS)]


def feed_answer(data: bytes) -> None:
    assert len(file_protocol.decode_answer(data, 100)) == 100


def feed_listing(data: bytes) -> None:
    for entry in file_protocol.decode_listing(data):
        assert {"", ".."}.isdisjoint(entry.name.split("/"))


def feed_stream(data: bytes) -> None:
    channel = PipeChannel(io.BytesIO(data), io.BytesIO())
    channel.wait_for_greeting()
    channel.serve(SERVER.answer)
