"""Finds the keys that two owners have in common, without revealing their other keys (private set intersection).

The library openmined-psi compares keys only after both owners have encrypted them. This protects against a curious
owner who follows the protocol. It does not stop an owner from looking up guessed keys.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from paceline.errors import ConfigError, HostError
from paceline.extensions.columns import party_messages
from paceline.extensions.columns.key_join import Keys
from paceline.extensions.columns.key_matching import folded, number, time_text, times
from paceline.extensions.columns.tables.dictionary_encoding import Distinct, format_number, number_off, numbering


class Asker:
    """The asking side of a private set intersection. Learns which of its own keys the other owner has, and how many
    keys the other owner has. Send ``request`` to the other owner, and pass the reply to ``common``."""

    def __init__(self, keys: Sequence[str]) -> None:
        self._psi = _library()
        self._count = len(keys)
        self._client = self._psi.client.CreateWithNewKey(True)
        self.request: bytes = self._client.CreateRequest(list(keys)).SerializeToString()

    def common(self, reply: bytes) -> list[int]:
        """Returns the positions of the keys that both owners have. Raises ConfigError if the reply is damaged."""
        try:
            setup, response = msgspec.msgpack.decode(reply, type=tuple[bytes, bytes])
            theirs, mine = _parsed(self._psi.ServerSetup, setup), _parsed(self._psi.Response, response)
            if len(mine.encrypted_elements) != self._count:
                raise ValueError(f"it answers {len(mine.encrypted_elements):,} keys of {self._count:,}")
            return sorted(self._client.GetIntersection(theirs, mine)) if self._count else []
        except (msgspec.MsgspecError, ValueError, RuntimeError) as error:
            raise _damaged("reply", error) from error


class PrivateKeys:
    """The answering side of a private set intersection. Sees how many keys are looked up, but neither the keys nor
    which of them match."""

    def __init__(self, keys: Keys) -> None:
        texts, places = key_texts(keys)
        self._rows = {texts[place]: row for row, place in enumerate(places.tolist()) if place >= 0}
        if (count := int((places >= 0).sum())) > len(self._rows):
            raise ConfigError(
                f"{count - len(self._rows):,} keys are there twice, such as 7 and 007 for a private match"
            )
        self._psi = _library()
        self._server = self._psi.server.CreateWithNewKey(True)
        raw = self._psi.DataStructure.RAW  # exact; a Bloom filter would also report keys that the table does not have
        self._setup = self._server.CreateSetupMessage(0.5, 1, texts, raw).SerializeToString()

    def reply(self, request: bytes) -> bytes:
        """Returns the reply to the other data owner's encrypted keys. Raises ConfigError if ``request`` is damaged."""
        try:
            response = self._server.ProcessRequest(_parsed(self._psi.Request, request)).SerializeToString()
        except (ValueError, RuntimeError) as error:
            raise _damaged("request", error) from error
        return msgspec.msgpack.encode((self._setup, response))

    def rows(self, keys: Keys) -> Tensor:
        """Returns the row number of each key. Raises ConfigError if the table does not have a key."""
        (column,) = keys.columns
        rows = [self._rows.get(column.values[place]) for place in column.places.tolist()]
        if None in rows:
            raise ConfigError("the request has a key that the table does not have")
        return torch.tensor(rows, dtype=torch.int64)


def find_rows(keys: Keys, ask: Callable[..., tuple[bytes, list[Tensor]]]) -> Tensor:
    """Looks up keys in another data owner's table by private set intersection. Returns the row number of each key, -1
    if the table does not have the key.

    ``ask`` sends a message to the table's process and returns the answer. That process learns which of its rows
    matched; training would reveal these rows anyway.
    """
    texts, places = key_texts(keys)
    asker = Asker(texts)
    _, (reply,) = ask(party_messages.MATCH, None, [as_tensor(asker.request)])
    # Row number of each distinct key; the extra last item is for keys with a missing value.
    found = torch.full((len(texts) + 1,), -1)
    if common := asker.common(reply.numpy().tobytes()):
        _, (rows,) = ask(party_messages.SPELLED, None, Keys.of([[texts[place] for place in common]]).tensors())
        found[common] = rows
    return found[torch.from_numpy(np.where(places < 0, len(texts), places))]


def as_tensor(data: bytes) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def key_texts(keys: Keys) -> tuple[list[str], NDArray[np.int64]]:
    """Returns the distinct keys as text, and for each row the index of its key, or -1 if a value is missing.

    Private matching compares only encrypted texts, so spellings are normalized: "007" and 7.0 both become "7".
    """
    spelled = [_alike(column) for column in keys.columns]
    rows, places = number_off(zip(*(column.places.tolist() for column in keys.columns), strict=True))
    seen = numbering()
    moved = [
        -1 if -1 in row else seen["\x1f".join(texts[at] for texts, at in zip(spelled, row, strict=True))]
        for row in rows
    ]
    return list(seen), np.array(moved, np.int64)[places]


def _alike(column: Distinct) -> list[str]:
    if column.kind == "times":
        return [time_text(value) for value in column.values]
    if column.kind != "text":
        return [format_number(value) for value in column.values]
    moments = times([value.strip() for value in column.values])
    return [_text(value, moment) for value, moment in zip(column.values, moments, strict=True)]


def _text(value: str, moment: int | None) -> str:
    if moment is not None:
        return time_text(moment)
    read = number(value)
    return folded(value) if read is None else format_number(read)


def _parsed(message: Any, data: bytes) -> Any:
    from google.protobuf.message import DecodeError

    try:
        return message.FromString(data)
    except DecodeError as error:
        raise ValueError(str(error)) from error


def _library() -> Any:
    try:
        from private_set_intersection import python
    except ImportError as error:
        raise HostError(
            "private matching of keys needs openmined-psi, which is not installed",
            why="openmined-psi is built for CPython 3.11 to 3.13 on x86-64 Linux with glibc 2.35 or newer",
            fix="pip install 'paceline[psi]'",
        ) from error
    return python


def _damaged(what: str, error: Exception) -> ConfigError:
    return ConfigError(f"the {what} for private matching of keys is damaged", why=str(error))
