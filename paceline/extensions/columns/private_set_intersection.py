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
from paceline.extensions.columns.key_matching import (
    fold_case_and_spaces,
    format_timestamp,
    parse_number,
    parse_timestamps,
)
from paceline.extensions.columns.tables.dictionary_encoding import (
    Distinct,
    auto_increment_dict,
    factorize,
    format_without_point_zero,
)


class PsiClient:
    """The asking side of a private set intersection. Learns which of its own keys the other owner has, and how many
    keys the other owner has. Send ``encrypted_request`` to the other owner, and pass the reply to
    ``intersection_indices``."""

    def __init__(self, keys: Sequence[str]) -> None:
        self._psi_library = _import_psi_library()
        self._num_keys = len(keys)
        self._client = self._psi_library.client.CreateWithNewKey(True)
        self.encrypted_request: bytes = self._client.CreateRequest(list(keys)).SerializeToString()

    def intersection_indices(self, reply: bytes) -> list[int]:
        """Returns the positions of the keys that both owners have. Raises ConfigError if the reply is damaged."""
        try:
            setup, response = msgspec.msgpack.decode(reply, type=tuple[bytes, bytes])
            server_setup = _parse_protobuf(self._psi_library.ServerSetup, setup)
            server_response = _parse_protobuf(self._psi_library.Response, response)
            if len(server_response.encrypted_elements) != self._num_keys:
                raise ValueError(f"it answers {len(server_response.encrypted_elements):,} keys of {self._num_keys:,}")
            return sorted(self._client.GetIntersection(server_setup, server_response)) if self._num_keys else []
        except (msgspec.MsgspecError, ValueError, RuntimeError) as error:
            raise _damaged_message_error("reply", error) from error


class PsiServer:
    """The answering side of a private set intersection. Sees how many keys are looked up, but neither the keys nor
    which of them match."""

    def __init__(self, keys: Keys) -> None:
        texts, codes = canonical_key_texts(keys)
        self._row_by_key = {texts[index]: row for row, index in enumerate(codes.tolist()) if index >= 0}
        if (num_keys := int((codes >= 0).sum())) > len(self._row_by_key):
            raise ConfigError(
                f"{num_keys - len(self._row_by_key):,} keys are there twice, such as 7 and 007 for a private match"
            )
        self._psi_library = _import_psi_library()
        self._server = self._psi_library.server.CreateWithNewKey(True)
        # RAW gives exact results; a Bloom filter would also report keys that are not in the table.
        raw = self._psi_library.DataStructure.RAW
        self._setup_message = self._server.CreateSetupMessage(0.5, 1, texts, raw).SerializeToString()

    def process_request(self, request: bytes) -> bytes:
        """Returns the reply to the other data owner's encrypted keys. Raises ConfigError if ``request`` is damaged."""
        try:
            response = self._server.ProcessRequest(
                _parse_protobuf(self._psi_library.Request, request)
            ).SerializeToString()
        except (ValueError, RuntimeError) as error:
            raise _damaged_message_error("request", error) from error
        return msgspec.msgpack.encode((self._setup_message, response))

    def find_rows(self, keys: Keys) -> Tensor:
        """Returns the row number of each key. Raises ConfigError if one of the keys is not in the table."""
        (column,) = keys.columns
        rows = [self._row_by_key.get(column.values[index]) for index in column.places.tolist()]
        if None in rows:
            raise ConfigError("the request has a key that the table does not have")
        return torch.tensor(rows, dtype=torch.int64)


def find_rows_privately(keys: Keys, send_request: Callable[..., tuple[bytes, list[Tensor]]]) -> Tensor:
    """Looks up keys in another data owner's table by private set intersection. Returns the row number of each key, -1
    if the table does not have the key.

    ``send_request`` sends a message to the party and returns the answer. The party learns which of its rows matched;
    training would reveal these rows anyway.
    """
    texts, codes = canonical_key_texts(keys)
    client = PsiClient(texts)
    _, (reply,) = send_request(party_messages.PSI_MATCH, None, [bytes_as_tensor(client.encrypted_request)])
    # Row number of each distinct key; the extra last item is for keys with a missing value.
    row_indices = torch.full((len(texts) + 1,), -1)
    if common := client.intersection_indices(reply.numpy().tobytes()):
        _, (rows,) = send_request(
            party_messages.LOOKUP_MATCHED_KEYS,
            None,
            Keys.from_columns([[texts[index] for index in common]]).to_tensors(),
        )
        row_indices[common] = rows
    return row_indices[torch.from_numpy(np.where(codes < 0, len(texts), codes))]


def bytes_as_tensor(data: bytes) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def canonical_key_texts(keys: Keys) -> tuple[list[str], NDArray[np.int64]]:
    """Returns the distinct keys as text, and for each row the index of its key, or -1 if a value is missing.

    Encrypted keys match only if their texts are identical, so spellings are normalized: "007" and 7.0 both become "7".
    """
    column_texts = [_canonical_column_texts(column) for column in keys.columns]
    rows, codes = factorize(zip(*(column.places.tolist() for column in keys.columns), strict=True))
    code_by_text = auto_increment_dict()
    new_codes = [
        -1
        if -1 in row
        else code_by_text["\x1f".join(texts[code] for texts, code in zip(column_texts, row, strict=True))]
        for row in rows
    ]
    return list(code_by_text), np.array(new_codes, np.int64)[codes]


def _canonical_column_texts(column: Distinct) -> list[str]:
    if column.kind == "times":
        return [format_timestamp(value) for value in column.values]
    if column.kind != "text":
        return [format_without_point_zero(value) for value in column.values]
    timestamps = parse_timestamps([value.strip() for value in column.values])
    return [_canonical_key_text(value, timestamp) for value, timestamp in zip(column.values, timestamps, strict=True)]


def _canonical_key_text(value: str, timestamp: int | None) -> str:
    if timestamp is not None:
        return format_timestamp(timestamp)
    parsed = parse_number(value)
    return fold_case_and_spaces(value) if parsed is None else format_without_point_zero(parsed)


def _parse_protobuf(message: Any, data: bytes) -> Any:
    from google.protobuf.message import DecodeError

    try:
        return message.FromString(data)
    except DecodeError as error:
        raise ValueError(str(error)) from error


def _import_psi_library() -> Any:
    try:
        from private_set_intersection import python
    except ImportError as error:
        raise HostError(
            "private matching of keys needs openmined-psi, which is not installed",
            why="openmined-psi is built only up to Python 3.13, on x86-64 Linux with glibc 2.35 or newer",
            fix="pip install 'paceline[psi]'",
        ) from error
    return python


def _damaged_message_error(what: str, error: Exception) -> ConfigError:
    return ConfigError(f"the {what} for private matching of keys is damaged", why=str(error))
