"""Serves a checkpoint's parts on standard input and output, for ``part_fetching.py``.

Hosts without paceline run this file, so it needs only the standard library of Python 3.7.
"""

import json
import sys
from pathlib import Path

from paceline.network.files.file_protocol import encode_listing
from paceline.network.files.file_server import FileServer
from paceline.network.files.pipe_channel import PipeChannel


def main() -> None:
    channel = PipeChannel(sys.stdin.buffer, sys.stdout.buffer)
    channel.send_greeting()
    directory, names = json.loads(channel.receive())
    server = FileServer(on_hashing=channel.send_heartbeat)
    channel.send(encode_listing(server.offer(name, _find_part(Path(directory), name)) for name in names))
    channel.serve(server.answer)


def _find_part(directory: Path, name: str) -> str:
    """Looks in the runs beside ``directory`` too, as ``part_files.adopt_part`` does. Prefers the longest file."""
    paths = [path for path in (directory / name, *directory.parent.parent.glob("*/*/" + name)) if path.is_file()]
    return str(max(paths, key=lambda path: path.stat().st_size, default=directory / name))
