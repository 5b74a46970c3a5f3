"""A ``RowStore`` with a folder loses no step and applies none twice if its process is killed or its disk is full."""

import itertools
import os
import resource
import shutil
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from msgspec.structs import replace

from paceline.errors import ConfigError, HostError
from paceline.extensions.embeddings import record_log, row_table
from paceline.extensions.embeddings.row_files import RowDirectory
from paceline.extensions.embeddings.row_records import decode_metadata, extract_admission_counters
from paceline.extensions.embeddings.row_store import RowStore
from paceline.extensions.embeddings.table_spec import TableSpec
from tests.support.embeddings.stores import (
    ADAGRAD,
    ID_POOL,
    SPARSE_ADAM,
    SPEC,
    OneTable,
    live_row_bytes,
    random_gradient,
    random_ids,
    snapshot_records,
)

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
Work = Callable[[OneTable], None]


@pytest.fixture(autouse=True)
def _one_thread() -> Iterator[None]:  # OpenMP's threads do not survive a fork
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def files(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.name != "sketch"}


@contextmanager
def at_each_line(call: Callable[[], None]) -> Iterator[None]:
    """Calls ``call`` before each line of row_table.py and record_log.py, which make all writes whose order matters."""

    def trace(frame: Any, event: str, argument: Any) -> Any:
        if frame.f_code.co_filename not in (row_table.__file__, record_log.__file__):
            return None
        call()
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(before)


def outcome(store: OneTable) -> Any:
    head = store.snapshot().encoded_metadata
    state = (
        store.steps,
        decode_metadata(head).optimizer_scalars,
        bytes(extract_admission_counters(head)),
    )
    return store.read(ID_POOL[:3000])[0].numpy().tobytes(), state, live_row_bytes(store)


def survives_kills(
    directory: Path, spec: TableSpec, prepare: Work, work: Work, memory_bytes: int = 2**40
) -> list[bool]:
    """Kills ``work`` after each line that changes a file, and repeats it in a new store. Returns for each kill whether
    the result is that of no kill."""
    start, copy = directory / "start", directory / "copy"
    open_store = partial(OneTable, spec, memory_bytes=memory_bytes)
    prepare(open_store(start))
    store, lines = open_store(shutil.copytree(start, copy)), itertools.count()
    last, moments = [files(copy)], []

    def note() -> None:
        line = next(lines)
        if (now := files(copy)) != last[0]:
            last[0] = now
            moments.append(line)

    with at_each_line(note):
        work(store)
    expected, results = outcome(store), []
    for moment in moments:
        shutil.rmtree(copy)
        shutil.copytree(start, copy)
        if not (child := os.fork()):
            try:
                store, left = open_store(copy), itertools.count(moment, -1)
                with at_each_line(lambda left=left: None if next(left) else os.kill(os.getpid(), signal.SIGKILL)):
                    work(store)
            finally:
                os._exit(1)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL
        work(store := open_store(copy))
        results.append(outcome(store) == expected)
        assert len([*copy.glob("records.*")]) == 1
    return results


def steps(numbers: list[int], optimizer: Any = SPARSE_ADAM, size: int = 700) -> Work:
    def work(store: OneTable) -> None:
        for number in numbers:
            store.apply_step(number, random_gradient(random_ids(number, size, 3000), seed=number), optimizer)

    return work


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("spec", "prepare", "work"),
    [
        pytest.param(SPEC, steps([]), steps([1]), id="first step"),
        pytest.param(SPEC, steps([1, 2, 3]), steps([4]), id="larger index"),
        pytest.param(SPEC, steps([1], ADAGRAD), steps([2]), id="other columns"),
        pytest.param(replace(SPEC, admission_threshold=2), steps([1, 2]), steps([3]), id="admission"),
        pytest.param(replace(SPEC, expire_steps=1), steps([1, 2]), steps([3]), id="expiry"),
    ],
)
def test_killed_step_is_applied_exactly_once(tmp_path: Path, spec: TableSpec, prepare: Work, work: Work) -> None:
    results = survives_kills(tmp_path, spec, prepare, work)
    assert len(results) >= 7
    assert all(results)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("memory_bytes", [1, 2**40], ids=["spilled", "after a snapshot"])
def test_killed_step_that_moves_and_compacts_records_is_applied_once(tmp_path: Path, memory_bytes: int) -> None:
    def prepare(store: OneTable) -> None:
        steps([1], size=5000)(store)
        store.snapshot()

    results = survives_kills(tmp_path, SPEC, prepare, steps([2], size=5000), memory_bytes)
    assert len(results) >= 20
    assert all(results)
    assert OneTable(SPEC, tmp_path / "copy").store.files.state.log_end > len(random_ids(1, 5000, 3000).unique()) * 2


@pytest.mark.slow
def test_killed_restore_can_be_repeated(tmp_path: Path) -> None:
    steps([1, 2, 3, 4])(old := OneTable(SPEC))
    head, records = snapshot_records(old.snapshot())
    results = survives_kills(tmp_path, SPEC, steps([]), lambda store: store.restore(head, records))
    assert len(results) >= 7
    assert all(results)


@pytest.mark.slow
def test_kills_detect_rows_written_before_commit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    commit = row_table.RowTableFiles.commit

    def mutant(table: Any, tables: Any, addresses: Any, /, *args: Any, **changes: Any) -> None:
        table.log.write(addresses[addresses >= 0], table.staging_buffer(len(addresses))[addresses >= 0])
        commit(table, tables, addresses, *args, **changes)

    monkeypatch.setattr(row_table.RowTableFiles, "commit", mutant)
    assert not all(survives_kills(tmp_path, SPEC, steps([1]), steps([2])))


@contextmanager
def limit_file_size(size_bytes: int) -> Iterator[None]:
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size_bytes, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


@pytest.mark.slow
@pytest.mark.parametrize("reopens", [False, True])
def test_step_on_full_disk_changes_nothing_and_works_later(tmp_path: Path, reopens: bool) -> None:
    spec = replace(SPEC, admission_threshold=2)
    store, expected, failures = OneTable(spec, tmp_path, 1), OneTable(spec), 0
    for number in range(1, 5):
        work, before = steps([number], size=5000), outcome(store)
        snapshot, step_boundary = store.snapshot(), snapshot_records(store.snapshot())[1]
        for size_bytes in (10_000, 50_000, 120_000):
            try:
                with limit_file_size(size_bytes):
                    work(store)
                break
            except HostError:
                failures += 1
            assert outcome(store)[:2] == before[:2]  # the records may have got the optimizer's columns
        assert (snapshot.read_next_records(10**6) == step_boundary).all()
        work(store := OneTable(spec, tmp_path, 1) if reopens else store)
        work(expected)
    assert failures > 5
    assert outcome(store) == outcome(expected)


def test_directory_with_mismatched_rows_is_rejected(tmp_path: Path) -> None:
    steps([1])(OneTable(SPEC, tmp_path))
    with pytest.raises(ConfigError, match="5 values of float32"):
        OneTable(replace(SPEC, embedding_dim=4), tmp_path)
    with pytest.raises(HostError, match="cannot be opened"):
        RowStore([SPEC], RowDirectory(tmp_path / "commit" / "rows"))
