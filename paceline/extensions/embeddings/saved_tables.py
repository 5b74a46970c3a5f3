"""Reads the tables in a run's checkpoint, for ``paceline embeddings``.

Table number T of server S is the file ``rows-T-S.safetensors``, with the tensors "head" and ``records``. The document
``rows`` has the names of the tables' parameters and the number of servers.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from paceline.core.checkpoint.checkpoints import LoadedCheckpoint
from paceline.core.checkpoint.embedding_manifest import EmbeddingManifest
from paceline.core.checkpoint.safetensors import RawTensor
from paceline.extensions.embeddings.export_file import LookupOptions, write_export
from paceline.extensions.embeddings.mapped_rows import as_numpy_view
from paceline.extensions.embeddings.row_files import rows_per_chunk
from paceline.extensions.embeddings.row_records import (
    COUNT_FIELD,
    LAST_STEP_FIELD,
    damaged_rows_error,
    decode_metadata,
    last_use_times,
    unexpired_records,
    view_records_as_int64,
)
from paceline.extensions.embeddings.table_spec import Array

# Name prefix of parameters of the second and later optimizers.
_OPTIMIZER_PREFIX_PATTERN = re.compile(r"^optimizer[1-9][0-9]*\.")


@dataclass(frozen=True)
class TableStats:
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


class CheckpointEmbeddingTables:
    """The embedding tables in a checkpoint. ``names``: their module names. Raises ConfigError if it is damaged."""

    def __init__(self, checkpoint: LoadedCheckpoint) -> None:
        document = EmbeddingManifest.from_documents(checkpoint.json_documents)
        self._tensors_by_file, self._num_servers = checkpoint.tensors, document.servers
        self._weight_names = document.tables
        self.names = [f".{name}".removesuffix(".weight")[1:] for name in self._weight_names]

    def compute_stats(self, name: str) -> TableStats:
        """Returns the table's statistics, for which it reads all rows."""
        num_rows = size_bytes = occurrences = 0
        steps: list[int] = []
        seconds: list[float] = []
        for encoded_metadata, chunks in self._iter_partitions(name):
            metadata = decode_metadata(encoded_metadata)
            for records in filter(len, (unexpired_records(metadata, chunk) for chunk in chunks)):
                num_rows, size_bytes = num_rows + len(records), size_bytes + records.nbytes
                occurrences += int(view_records_as_int64(records)[:, COUNT_FIELD].sum())
                ages = metadata.num_steps - view_records_as_int64(records)[:, LAST_STEP_FIELD]
                steps += [int(ages.min()), int(ages.max())]
                seconds.append(metadata.last_step_time_s - float(last_use_times(records).min()))
        last_use = max(steps, default=None), min(steps, default=None), max(seconds, default=None)
        return TableStats(
            name, num_rows, metadata.spec.embedding_dim, metadata.spec.dtype, size_bytes, occurrences, *last_use
        )

    def export(self, path: Path, name: str | None) -> dict[str, int]:
        """Exports one table, or for None the whole model. Returns each table's number of rows. Raises HostError."""
        dense = self._dense_tensors()
        for table_name in self.names if name is None else [name]:
            rare = f"{table_name}.rare".removeprefix(".")
            if (
                decode_metadata(next(self._iter_partitions(table_name))[0]).spec.admission_threshold > 1
                and rare not in dense
            ):
                raise damaged_rows_error(f"model.safetensors has no tensor {rare!r}")
        if name is None:
            return write_export(
                path,
                {table_name: (self._iter_partitions(table_name), LookupOptions()) for table_name in self.names},
                dense,
            )
        rare_tensors = {"rare": dense[rare]} if rare in dense else {}
        return {name: write_export(path, {"": (self._iter_partitions(name), LookupOptions())}, rare_tensors)[""]}

    def _dense_tensors(self) -> dict[str, RawTensor]:
        """Returns the other parameters and the buffers. A name keeps its optimizer's prefix only if another tensor has
        the plain name, or if the name of its table has the prefix."""
        saved, dense = self._tensors_by_file.get("model", {}), dict[str, RawTensor]()
        for key, tensor in saved.items():
            unprefixed = _OPTIMIZER_PREFIX_PATTERN.sub("", key)
            dense[
                key
                if unprefixed in saved or unprefixed in dense or key.rpartition(".")[0] in self.names
                else unprefixed
            ] = tensor
        return {key: tensor for key, tensor in dense.items() if key not in self._weight_names}

    def _iter_partitions(self, name: str) -> Iterator[tuple[bytes, Iterator[Array]]]:
        for server in range(self._num_servers):
            stem = f"rows-{self.names.index(name)}-{server}"
            encoded_metadata, records = (self._tensors_by_file.get(stem, {}).get(key) for key in ("head", "records"))
            if encoded_metadata is None or records is None or records.dtype != "uint8" or len(records.shape) != 2:
                raise damaged_rows_error(f"{stem}.safetensors is missing, or has no head and records")
            yield bytes(encoded_metadata.data), _iter_record_chunks(records)


def _iter_record_chunks(records: RawTensor) -> Iterator[Array]:
    array = as_numpy_view(records)
    for start in range(0, len(array), chunk_rows := rows_per_chunk(max(array.shape[1], 1))):
        yield array[start : start + chunk_rows]
