"""Streams tables and dense weights to one safetensors file, since tables may be larger than memory.

    users.ids        int64 [n]     in no order
    users.weight     [n, width]
    users.count      int64 [n]     how often the id has occurred in training
    users.last_step  int64 [n]     the table's last step that has used the row
    users.last_time  float64 [n]   the time of that step, in seconds since 1970
    users.index      [2n + 1]      see export_index.py
    users.rare       [width]       with ``admit``: the embedding that all ids without a row share
    top.0.weight                   the model's other parameters and buffers

A table that is exported alone has no prefix. The metadata ``paceline`` is an ``ExportContents`` in JSON.
"""

from __future__ import annotations

import errno
import mmap
import os
import secrets
import shlex
import shutil
import tempfile
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Annotated, Any, Literal

import msgspec
import numpy as np
import torch

from paceline.core.checkpoint.safetensors import DTYPES, Tensor
from paceline.errors import ConfigError, HostError
from paceline.extensions.embeddings.export_index import add_to_index, index_layout
from paceline.extensions.embeddings.row_records import TableHead, damaged, decode_records, describe_head
from paceline.extensions.embeddings.table_spec import Array, TableSpec
from paceline.system.system_calls import allocate

FORMAT = 1
METADATA_KEY = "paceline"
SMALL_COLUMNS = {"ids": "int64", "count": "int64", "last_step": "int64", "last_time": "float64"}
# For each partition of a table: its encoded metadata, and its rows in chunks.
Parts = Iterable[tuple[bytes, Iterable[Array]]]

_PIECE_IDS = 1 << 17
_ENTRY_BYTES = 200  # maximum size of a tensor's header entry, not counting its name; for up to two dimensions
_TABLE_BYTES = 1000  # maximum size of a table's metadata, not counting its name
_Int64 = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
_Natural = Annotated[int, msgspec.Meta(ge=0, le=2**62)]


class LookupOptions(msgspec.Struct, frozen=True):
    """The options of an embedding module that affect only lookups. ``mode`` is None if it is not known."""

    padding_idx: _Int64 | None = None
    mode: Literal["mean", "sum", "max"] | None = None
    include_last_offset: bool = False


class ExportedTable(msgspec.Struct, frozen=True):
    """The metadata of one exported table. ``steps``, ``time_s``: the number and the Unix time of its last step."""

    spec: TableSpec
    options: LookupOptions
    steps: _Natural
    time_s: float


class ExportContents(msgspec.Struct, frozen=True):
    """The metadata of an export file. ``tables`` is keyed by module name ("" for a table exported alone). ``salt`` is
    added to ids before they are hashed for the index.
    """

    format: int
    salt: _Natural
    tables: dict[str, ExportedTable]


def tensor_name(table: str, name: str) -> str:
    return f"{table}.{name}" if table else name


def bytes_of(tensor: torch.Tensor) -> memoryview:
    """Returns the values in C order, also of dtypes that numpy lacks."""
    if not tensor.numel():
        return memoryview(b"")
    return tensor.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().data


def write_export(
    path: Path, tables: Mapping[str, tuple[Parts, LookupOptions]], dense: Mapping[str, Tensor]
) -> dict[str, int]:
    """Writes an export file, creating its folder, and returns each table's number of rows.

    An old file is replaced atomically, so a process that has mapped it can keep reading it. Raises ConfigError or
    HostError; no partial file is left.
    """
    if path.suffix.lower() in (".csv", ".parquet") or path.is_dir():
        other = path / "rows.safetensors" if path.is_dir() else path.with_suffix(".safetensors")
        raise ConfigError(f"cannot export to {path}: an export is one safetensors file", fix=f"write to {other}")
    temporary = path.with_name(f".{secrets.token_hex(8)}.part")  # several workers may export to the same path
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with temporary.open("xb+") as file:
            writer = _ExportWriter(file, path.parent, list(tables), dense)
            rows = {name: writer.add_table(name, *table) for name, table in tables.items()}
            writer.finish()
        temporary.replace(path)
    except OSError as error:
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
        directory = shlex.quote(str(path.parent))
        raise HostError(
            f"cannot export to {path}: {error.strerror or error}",
            fix=f"free some space (df -h {directory}), or choose another path" if is_full else "choose another path",
        ) from None
    finally:
        with suppress(OSError):
            temporary.unlink()
    return rows


class _ExportWriter:
    """Appends tensors to a file, and writes the header last: a table's number of rows is known only at its end."""

    def __init__(self, file: IO[bytes], directory: Path, tables: list[str], dense: Mapping[str, Tensor]) -> None:
        self._file, self._directory = file, directory
        self._contents = ExportContents(FORMAT, secrets.randbits(62), {})
        self._header: dict[str, Any] = {}
        names = [*dense, *tables * 8]  # a table has six tensors, and at most two for padding
        max_bytes = len(msgspec.json.encode([names, [one.shape for one in dense.values()]]))
        max_bytes += _ENTRY_BYTES * (len(names) + 1) + _TABLE_BYTES * len(tables)
        self._start = -(-max_bytes // 64) * 64  # file offset of the first tensor
        self._size_bytes = 0  # total size of the tensors written so far
        file.seek(self._start)
        for name, tensor in sorted(dense.items(), key=lambda item: -DTYPES[item[1].dtype][1]):
            file.write(tensor.data)
            self._enter(name, tensor.dtype, tensor.shape)

    def add_table(self, name: str, parts: Parts, options: LookupOptions) -> int:
        """Appends a table's unexpired rows, and returns their number. Ids, counts and times of last use are buffered in
        temporary files until the weights are written.
        """
        heads: list[TableHead] = []
        with ExitStack() as stack:
            columns = {key: stack.enter_context(tempfile.TemporaryFile(dir=self._directory)) for key in SMALL_COLUMNS}
            self._align()
            for head, pieces in parts:
                heads.append(describe_head(head))
                if heads[-1].spec != heads[0].spec:
                    raise damaged("the servers' parts belong to different tables")
                for records in pieces:
                    found = decode_records(head, records)
                    for key, file in {"weight": self._file, **columns}.items():
                        file.write(bytes_of(found[key]))
            spec, rows = heads[0].spec, columns["ids"].tell() // 8
            self._enter(tensor_name(name, "weight"), spec.dtype, (rows, spec.width))
            self._align()
            ids_start = self._file.tell()
            for key, file in columns.items():
                file.seek(0)
                shutil.copyfileobj(file, self._file, 1 << 20)
                file.close()
                self._enter(tensor_name(name, key), SMALL_COLUMNS[key], (rows,))
        steps, time_s = max(head.steps for head in heads), max(head.time_s for head in heads)
        self._contents.tables[name] = ExportedTable(spec, options, steps, time_s)
        self._add_index(tensor_name(name, "index"), ids_start, rows)
        return rows

    def finish(self) -> None:
        """Writes the header, and returns when the file is on disk."""
        metadata = {"format": "pt", METADATA_KEY: msgspec.json.encode(self._contents).decode()}
        header = msgspec.json.encode({"__metadata__": metadata, **self._header}).ljust(self._start - 8)
        assert len(header) == self._start - 8
        self._file.seek(0)
        self._file.write(len(header).to_bytes(8, "little") + header)
        self._file.flush()
        os.fsync(self._file.fileno())

    def _add_index(self, name: str, ids_start: int, rows: int) -> None:
        (dtype, entries), start = index_layout(rows), self._file.tell()
        size_bytes = entries * DTYPES[dtype][1]
        self._file.flush()
        allocate(self._file.fileno(), start, size_bytes)  # else a full disk kills the process by SIGBUS
        memory = mmap.mmap(self._file.fileno(), start + size_bytes)
        ids, index = np.frombuffer(memory, np.int64, rows, ids_start), np.frombuffer(memory, dtype, entries, start)
        for first in range(0, rows, _PIECE_IDS):
            add_to_index(index, self._contents.salt, ids[first : first + _PIECE_IDS], first)
        self._file.seek(start + size_bytes)
        self._enter(name, dtype, (entries,))

    def _align(self) -> None:
        """Pads the file to a multiple of 8 bytes. The padding is a dummy tensor, because safetensors allows no gaps."""
        if gap_bytes := -self._size_bytes % 8:
            self._file.write(bytes(gap_bytes))
            self._enter(f".padding{len(self._header)}", "uint8", (gap_bytes,))

    def _enter(self, name: str, dtype: str, shape: tuple[int, ...]) -> None:
        """Adds a header entry for the tensor whose bytes were just written."""
        if name in self._header:
            raise ConfigError(f"cannot export two tensors named {name!r}", fix="rename the parameter or buffer")
        start, self._size_bytes = self._size_bytes, self._file.tell() - self._start
        self._header[name] = {"dtype": DTYPES[dtype][0], "shape": shape, "data_offsets": (start, self._size_bytes)}
