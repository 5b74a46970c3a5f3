"""Describes an optimizer, and computes the offsets of the areas in its shared memory (``optimizer_memory.py``)."""

from __future__ import annotations

import msgspec

from paceline.core.params import gradient_writer
from paceline.core.params.flat_layout import FlatLayout, lay_out
from paceline.core.params.optimizers import StateItem
from paceline.core.params.state import StatePlan
from paceline.core.params.undo import BLOCK_VALUES, CHUNK_BYTES, HEADER_WORDS, area_bytes
from paceline.protocol import batch_claims, update_log
from paceline.protocol.partition import ALIGN, Piece, deal, grid
from paceline.system.segment import page_up

_WORD = 8
SLOT_WORDS = 32  # words at the start of a slot; ``worker_slot.py`` assigns them


class OptimizerSpec(msgspec.Struct, frozen=True):
    """Describes an optimizer and its shared memory. Equal in all workers and servers."""

    table: FlatLayout
    optimizer: str
    whole: bool  # True if no parameter may be divided among processes
    settings: bytes  # the optimizer's encoded hyper-parameters
    settings_bytes: int  # bytes reserved for the encoded hyper-parameters, which may grow
    state: tuple[StateItem, ...]
    workers: int  # the most workers that the run may ever have
    servers: int  # the most parameter servers that the run may ever have
    parts: int = 0  # number of fixed shards of the parameters in asynchronous training; 0: each step divides them anew
    damping: bool = False  # True: divide the learning rate by a gradient's staleness
    compensate: float = 0.0  # the factor of delay compensation for stale gradients; 0: off
    shares: int = 0  # the most workers or servers among which the update of the parameters can be divided
    hosts: int = 1  # number of hosts with parameter servers
    stamps: bool = False  # True: record which step last changed each row of an embedding table
    together: bool = False  # True if a single process must update all parameters in one call
    attributes: bytes = b""  # encoded attributes of the user's optimizer, for parameter servers
    groups: str = ""  # backend of the process groups that average gradients; "": shared memory averages them
    batches: int = 0  # ``--batches-per-step``; 0 without it

    @property
    def runtimes(self) -> int:
        return self.parts or self.servers or self.workers

    @property
    def blocks(self) -> tuple[Piece, ...]:
        entries, shares = self.table.entries, self.parts or self.shares or self.runtimes
        sizes, grains = [entry.size for entry in entries], [entry.grain for entry in entries]
        tables = {param for param, entry in enumerate(entries) if entry.row}
        return grid(sizes, shares, most=BLOCK_VALUES, whole=self.whole, grains=grains, tables=tables)

    def cut(self, parts: int) -> tuple[tuple[Piece, ...], ...]:
        """Divides the parameters into ``parts`` shards. If one process must update them all, the first shard has
        all."""
        return (self.blocks, *[()] * (parts - 1)) if self.together else deal(self.blocks, parts)


class Layout:
    """The offset of each area in the shared memory of one optimizer, in bytes."""

    def __init__(self, spec: OptimizerSpec) -> None:
        count = len(spec.table.entries)
        vectors = spec.table.offsets_bytes()
        self.plan = StatePlan(spec.table, spec.state, spec.blocks)
        self.headers = (12 * spec.workers + 2 * spec.servers + 6 + 7) // 8 * 8
        self.claims = self.headers + spec.runtimes * HEADER_WORDS
        claims = batch_claims.words_needed(spec.workers, spec.batches) if spec.batches else 0
        self.log = page_up((self.claims + claims) * _WORD)
        self.log_words = update_log.words_needed(spec.workers) if spec.parts else 0
        self.state = page_up(self.log + (self.log_words + spec.parts + spec.workers) * _WORD)
        self.undo = page_up(self.state + self.plan.size_bytes)
        most = sum(map(self.plan.block_bytes, self.plan.blocks)) if spec.together else 0
        self.undo_bytes = page_up(area_bytes(spec.table, self.plan, max(CHUNK_BYTES, most)))
        self.params = self.undo + spec.runtimes * self.undo_bytes
        self.stamps: dict[int, int] = {}
        place = self.params + vectors[""]
        for param, entry in enumerate(spec.table.entries):
            if entry.row and spec.stamps:
                self.stamps[param] = page_up(place)
                place = self.stamps[param] + entry.rows * _WORD
        self.slots = page_up(place)
        self.mask = SLOT_WORDS * _WORD
        self.chosen = self.mask + -(-count // 64) * 64
        self.settings = self.chosen + -(-count // 64) * 64
        place = self.settings + -(-spec.settings_bytes // _WORD) * _WORD
        self.rows: dict[int, int] = {}  # parameter -> offset of its sparse gradient's row indices
        for param, entry in enumerate(spec.table.entries):
            if entry.row:
                self.rows[param] = place
                place += (entry.rows + 1) * _WORD
        self.is_zero, self.zero_flags = place, spec.table.sizes.get(gradient_writer.VECTOR, 0) // ALIGN
        self.gradient = page_up(place + self.zero_flags)
        self.copy = page_up(self.gradient + vectors[""])
        copied = lay_out(spec.table.dense_sizes)[""]
        self.slot_bytes = page_up(self.copy + copied) if spec.parts else self.copy
        self.edits = self.slots + (spec.workers + spec.batches) * self.slot_bytes
        self.edited = -(-count // 64) * 64  # offset of ``Edits.values``, which follow ``Edits.mask``
        self.edits_bytes = page_up(self.edited + copied)
        self.end = self.edits + 2 * spec.workers * self.edits_bytes
