"""Reads the file that export_file.py writes, through a read-only mapping that all processes share.

Opening checks the header, and reads no row. A lookup checks each entry of the index that it uses. Damaged values or ids
are not noticed, since that would mean reading the whole file.
"""

from __future__ import annotations

import mmap
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NoReturn

import msgspec
import numpy as np
import torch
from torch import Tensor

from paceline.core.checkpoint import safetensors
from paceline.core.checkpoint.safetensors import InvalidFileError
from paceline.errors import ConfigError, HostError
from paceline.extensions.embeddings import lookup_kernels
from paceline.extensions.embeddings.export_file import FORMAT, METADATA_KEY, SMALL_COLUMNS, ExportContents, tensor_name
from paceline.extensions.embeddings.export_index import index_layout, search_index
from paceline.extensions.embeddings.row_files import piece_rows
from paceline.extensions.embeddings.row_records import HEADER_BYTES, RecordLayout, TableHead, encode_head
from paceline.extensions.embeddings.table_spec import ITEM_BYTES, Array

_MAX_WIDTH = 1 << 24  # limit on a row's width; the file's size does not bound it if the table is empty


class MappedExport:
    """A memory-mapped export file. ``tables``: each embedding's rows, by module name. ``dense``: the other tensors.
    Raises ConfigError, HostError.
    """

    def __init__(self, path: Path) -> None:
        try:
            memory = _mapped(path)
            data = memoryview(memory)
            self.dense = safetensors.parse(path.name, data)
            contents = _contents(path, data)
            self.tables = {name: MappedRows(path, name, contents, self.dense) for name in contents.tables}
        except InvalidFileError as reason:
            raise _unusable(path, str(reason)) from None
        # Turns off the kernel's read-ahead for the tables, whose rows are read at random. The dense tensors at the
        # start of the file keep it.
        dense_bytes = sum(memoryview(tensor.data).nbytes for tensor in self.dense.values())
        if hasattr(mmap, "MADV_RANDOM"):  # not available on Windows
            memory.madvise(mmap.MADV_RANDOM, dense_bytes // mmap.PAGESIZE * mmap.PAGESIZE)


class MappedRows:
    """Reads one table's rows from a memory-mapped export; thread-safe. The constructor removes the table's tensors from
    ``tensors``, and raises Unusable if they do not match the table's metadata.
    """

    is_read_only = True

    def __init__(self, path: Path, name: str, contents: ExportContents, tensors: dict[str, safetensors.Tensor]) -> None:
        self.path, self._salt, self._table = path, contents.salt, contents.tables[name]
        self.spec, self.options = self._table.spec, self._table.options
        try:
            self.spec.check()
        except ConfigError as error:
            raise InvalidFileError(error.what) from None
        if self.spec.width > _MAX_WIDTH:
            raise InvalidFileError(f"a row has {self.spec.width} values")

        def take(key: str, dtype: str, *shape: int) -> safetensors.Tensor:
            found = tensors.pop(tensor_name(name, key), None)
            if found is None or (found.dtype, found.shape) != (dtype, shape):
                has = "missing" if found is None else f"{found.dtype} {list(found.shape)}"
                raise InvalidFileError(
                    f"its tensor {tensor_name(name, key)!r} is {has}; it must be {dtype} {list(shape)}"
                )
            return found

        ids = tensors.get(tensor_name(name, "ids"))
        rows, width, dtype = ids.shape[0] if ids and ids.shape else 0, self.spec.width, self.spec.dtype
        self._columns = {key: array_of(take(key, kind, rows)) for key, kind in SMALL_COLUMNS.items()}
        values = np.frombuffer(memoryview(take("weight", dtype, rows, width).data), np.uint8)
        self._values = values.reshape(rows, width * ITEM_BYTES[dtype])
        self._index = array_of(take("index", *index_layout(rows)))
        self.rare = copy_of(take("rare", dtype, width)) if self.spec.admit > 1 else None

    def __len__(self) -> int:
        return len(self._values)

    def __reduce_ex__(self, protocol: Any) -> NoReturn:
        raise ConfigError(
            f"an Embedding cannot be copied or pickled: its rows are in {self.path}",
            fix="open the file again; all who open it share its memory",
        )

    def read(self, ids: Tensor) -> tuple[Tensor, Tensor | None]:
        """Raises ConfigError if the index is damaged."""
        wanted = ids.contiguous().numpy()
        try:
            places = search_index(self._index, self._salt, self._columns["ids"], wanted)
        except InvalidFileError as reason:
            raise _unusable(self.path, str(reason)) from None
        is_missing = places < 0
        values = torch.empty(len(wanted), self.spec.width, dtype=getattr(torch, self.spec.dtype))
        values.view(torch.uint8).numpy()[~is_missing] = self._values[places[~is_missing]]
        if len(missing := np.flatnonzero(is_missing)):
            values.index_copy_(0, torch.from_numpy(missing), lookup_kernels.initial_values(self.spec, wanted[missing]))
        return values, torch.from_numpy(is_missing) if self.spec.admit > 1 else None

    def parts(self) -> Iterator[tuple[bytes, Iterator[Array]]]:
        layout = RecordLayout(self.spec.width, self.spec.dtype)
        head = TableHead(self.spec, layout, len(self), self._table.steps, self._table.time_s)
        yield encode_head(head), self._records(layout.size_bytes)

    def _records(self, size_bytes: int) -> Iterator[Array]:
        for start in range(0, len(self), count := piece_rows(size_bytes)):
            values = self._values[start : start + count]
            records = np.zeros((len(values), size_bytes), np.uint8)
            # Fills each record's 8-byte header fields: id, count, last step, last time.
            for word, column in enumerate(self._columns.values()):
                records.view(column.dtype)[:, word] = column[start : start + count]
            records[:, HEADER_BYTES : HEADER_BYTES + values.shape[1]] = values
            yield records


def array_of(tensor: safetensors.Tensor) -> Array:
    """Returns a read-only view of a tensor whose dtype numpy has."""
    return np.frombuffer(memoryview(tensor.data), tensor.dtype).reshape(tensor.shape)


def copy_of(tensor: safetensors.Tensor) -> Tensor:
    dtype, data = getattr(torch, tensor.dtype), bytearray(tensor.data)
    return (torch.frombuffer(data, dtype=dtype) if data else torch.empty(0, dtype=dtype)).view(tensor.shape)


def _mapped(path: Path) -> mmap.mmap:
    try:
        descriptor = os.open(path, os.O_RDONLY | getattr(os, "O_NONBLOCK", 0))  # else a named pipe would block
    except OSError as error:
        raise ConfigError(f"cannot open {path}: {error.strerror}") from None
    try:
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode) or not status.st_size:
            raise InvalidFileError("it is empty, or not a file")
        return mmap.mmap(descriptor, 0, access=mmap.ACCESS_READ)
    except OSError as error:
        raise HostError(f"cannot map {path} into memory: {error.strerror}") from None
    finally:
        os.close(descriptor)


def _contents(path: Path, data: memoryview) -> ExportContents:
    """Decodes the metadata of a file that ``safetensors.parse`` has accepted."""

    def decoded(kind: Any, text: Any) -> Any:
        return safetensors.decode(path.name, msgspec.json.Decoder(kind), text)

    header = decoded(dict[str, msgspec.Raw], data[8 : 8 + int.from_bytes(data[:8], "little")])
    text = decoded(dict[str, str], header.get("__metadata__", b"{}")).get(METADATA_KEY)
    if text is None:
        raise InvalidFileError("it has no description of tables, so paceline has not exported it")
    if (version := decoded(dict[str, Any], text).get("format")) != FORMAT:
        raise InvalidFileError(f"it has format {version}; this version of paceline reads format {FORMAT}")
    contents: ExportContents = decoded(ExportContents, text)
    return contents


def _unusable(path: Path, why: str) -> ConfigError:
    return ConfigError(f"the export {path} cannot be used", why=why, fix="copy the file again, or export it again")
