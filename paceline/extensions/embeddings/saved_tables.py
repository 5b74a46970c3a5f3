"""Reads the tables in a run's checkpoint, for ``paceline embeddings``.

Table number T of server S is the file ``rows-T-S.safetensors``, with the tensors ``head`` and ``records``. The document
``rows`` has the names of the tables' parameters and the number of servers.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from paceline.core.checkpoint.checkpoints import LoadedCheckpoint
from paceline.core.checkpoint.embedding_manifest import SavedRows
from paceline.core.checkpoint.safetensors import Tensor
from paceline.extensions.embeddings.export_file import LookupOptions, write_export
from paceline.extensions.embeddings.mapped_rows import array_of
from paceline.extensions.embeddings.row_files import piece_rows
from paceline.extensions.embeddings.row_records import (
    COUNT,
    LAST_STEP,
    damaged,
    describe_head,
    live_records,
    times,
    words,
)
from paceline.extensions.embeddings.table_spec import Array

_OPTIMIZER = re.compile(r"^optimizer[1-9][0-9]*\.")  # name prefix of parameters of the second and later optimizers


@dataclass(frozen=True)
class TableFigures:
    """Statistics of a table's unexpired rows. ``size_bytes`` includes the optimizer's state.

    ``oldest_steps``, ``newest_steps``: the largest and smallest number of steps since a row's last use. ``oldest_s``:
    the largest such age in seconds, at the table's last step. These three are None for an empty table.
    """

    table: str
    rows: int
    width: int
    dtype: str
    size_bytes: int
    occurrences: int
    oldest_steps: int | None
    newest_steps: int | None
    oldest_s: float | None


class SavedTables:
    """The embedding tables in a checkpoint. ``names``: their module names. Raises ConfigError if it is damaged."""

    def __init__(self, loaded: LoadedCheckpoint) -> None:
        document = SavedRows.of(loaded.documents)
        self._tensors, self._servers = loaded.tensors, document.servers
        self._weights = document.tables
        self.names = [f".{name}".removesuffix(".weight")[1:] for name in self._weights]

    def figures(self, name: str) -> TableFigures:
        """Returns the table's statistics, for which it reads all rows."""
        rows = size_bytes = occurrences = 0
        steps: list[int] = []
        seconds: list[float] = []
        for head, pieces in self._parts(name):
            table = describe_head(head)
            for records in filter(len, (live_records(table, piece) for piece in pieces)):
                rows, size_bytes = rows + len(records), size_bytes + records.nbytes
                occurrences += int(words(records)[:, COUNT].sum())
                ages = table.steps - words(records)[:, LAST_STEP]
                steps += [int(ages.min()), int(ages.max())]
                seconds.append(table.time_s - float(times(records).min()))
        last_use = max(steps, default=None), min(steps, default=None), max(seconds, default=None)
        return TableFigures(name, rows, table.spec.width, table.spec.dtype, size_bytes, occurrences, *last_use)

    def export(self, path: Path, name: str | None) -> dict[str, int]:
        """Exports one table, or for None the whole model. Returns each table's number of rows. Raises HostError."""
        dense = self._dense()
        for each in self.names if name is None else [name]:
            rare = f"{each}.rare".removeprefix(".")
            if describe_head(next(self._parts(each))[0]).spec.admit > 1 and rare not in dense:
                raise damaged(f"model.safetensors has no tensor {rare!r}")
        if name is None:
            return write_export(path, {each: (self._parts(each), LookupOptions()) for each in self.names}, dense)
        own = {"rare": dense[rare]} if rare in dense else {}
        return {name: write_export(path, {"": (self._parts(name), LookupOptions())}, own)[""]}

    def _dense(self) -> dict[str, Tensor]:
        """Returns the other parameters and the buffers. A name keeps its optimizer's prefix only if another tensor has
        the plain name, or if the name of its table has the prefix."""
        saved, dense = self._tensors.get("model", {}), dict[str, Tensor]()
        for key, tensor in saved.items():
            plain = _OPTIMIZER.sub("", key)
            dense[key if plain in saved or plain in dense or key.rpartition(".")[0] in self.names else plain] = tensor
        return {key: tensor for key, tensor in dense.items() if key not in self._weights}

    def _parts(self, name: str) -> Iterator[tuple[bytes, Iterator[Array]]]:
        for server in range(self._servers):
            stem = f"rows-{self.names.index(name)}-{server}"
            head, records = (self._tensors.get(stem, {}).get(key) for key in ("head", "records"))
            if head is None or records is None or records.dtype != "uint8" or len(records.shape) != 2:
                raise damaged(f"{stem}.safetensors is missing, or has no head and records")
            yield bytes(head.data), _pieces(records)


def _pieces(records: Tensor) -> Iterator[Array]:
    array = array_of(records)
    for start in range(0, len(array), count := piece_rows(max(array.shape[1], 1))):
        yield array[start : start + count]
