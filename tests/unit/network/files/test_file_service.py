"""The file service copies exactly what was offered, sends little, and trusts neither end."""

import os
import random
import tracemalloc
import zlib
from concurrent.futures import ThreadPoolExecutor

import pytest

from paceline.network.files import file_protocol
from paceline.network.files.file_fetching import fetch_bytes, fetch_files
from paceline.network.files.file_protocol import CHUNK_BYTES, MAX_PENDING_REQUESTS, FileTransferError
from paceline.network.files.file_server import FileServer
from paceline.network.files.range_reader import CompressionChoice
from tests.support.file_channels import DirectChannel

NOISE = random.Random(0).randbytes(3 * CHUNK_BYTES + 5)


def offer(tmp_path, contents):
    server = FileServer()
    for name, data in contents.items():
        (tmp_path / "here" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "here" / name).write_bytes(data)
    return server, [server.offer(name, tmp_path / "here" / name) for name in contents]


def describe(directory):
    return {
        path.relative_to(directory): path.is_file() and (path.read_bytes(), path.stat().st_mtime_ns)
        for path in directory.rglob("*")
    }


@pytest.mark.slow
def test_copy_equals_original_and_each_content_travels_once(tmp_path):
    small = {f"small/{index}": b"%d" % (index % 1100) for index in range(1200)}
    contents = {"a/b/c": NOISE, "twin": NOISE, "empty": b"", os.fsdecode(b"\xff"): b"text " * 400_000, **small}
    server, entries = offer(tmp_path, contents)
    entries = file_protocol.decode_listing(file_protocol.encode_listing(entries))
    channel, progress = DirectChannel(server.answer), []
    assert fetch_files(channel, entries, tmp_path / "there", on_progress=lambda *args: progress.append(args)) == entries
    assert describe(tmp_path / "there") == describe(tmp_path / "here")
    assert progress[-1] == (sum(map(len, set(contents.values()))),) * 2
    assert channel.received_bytes < 1.02 * len(NOISE)
    assert channel.num_answers < 16
    assert channel.max_pending == MAX_PENDING_REQUESTS
    touched = [entry._replace(mtime_ns=5, mode=0o755) for entry in entries]
    assert fetch_files(DirectChannel(None), touched, tmp_path / "there") == []
    assert os.access(tmp_path / "there/empty", os.X_OK)


def test_cut_transfer_continues_within_file(tmp_path):
    server, entries = offer(tmp_path, {"large": NOISE})
    with pytest.raises(ConnectionResetError):
        fetch_files(DirectChannel(server.answer, max_answers=2), entries, tmp_path / "there")
    assert not (tmp_path / "there/large").exists()
    fetch_files(DirectChannel(server.answer, max_answers=2), entries, tmp_path / "there")
    assert describe(tmp_path / "there") == describe(tmp_path / "here")


def test_concurrent_fetches_into_one_directory_fetch_once(tmp_path):
    server, entries = offer(tmp_path, {"large": NOISE})
    with ThreadPoolExecutor(6) as threads:
        written = threads.map(lambda _: fetch_files(DirectChannel(server.answer), entries, tmp_path / "to"), range(30))
    assert sum(map(len, written)) == 1
    assert describe(tmp_path / "to") == describe(tmp_path / "here")


@pytest.mark.parametrize("content", [b"new", b"n"])
def test_changed_file_is_refused_and_grown_file_arrives_on_same_channel(tmp_path, content):
    server, entries = offer(tmp_path, {"edited": b"old", "log": NOISE})
    (tmp_path / "here/edited").write_bytes(content)
    (tmp_path / "here/log").write_bytes(NOISE + b"more")
    channel = DirectChannel(server.answer)
    with pytest.raises(FileTransferError, match=r"edited.* was changed"):
        fetch_files(channel, entries, tmp_path / "there")
    assert not (tmp_path / "there/edited").exists()
    assert fetch_bytes(channel, entries[1], len(NOISE)) == NOISE
    for entry in (entries[1]._replace(size_bytes=len(NOISE) + 1), entries[1]._replace(sha256="0" * 64)):
        with pytest.raises(FileTransferError, match="was offered"):
            fetch_files(channel, [entry], tmp_path / "there")


@pytest.mark.parametrize(
    "change",
    [{"name": name} for name in ("../x", "a//x", "", "a\0", "\ud800", "a", "a/x", ".paceline-partial/x")]
    + [{"size_bytes": -1}, {"size_bytes": 2**60}, {"mode": 0o4755}, {"sha256": "../x"}, {"mtime_ns": "1"}],
    ids=ascii,
)
def test_invalid_entry_is_refused_before_any_request(tmp_path, change):
    _, (first, second) = offer(tmp_path, {"a": b"1", "b": b"2"})
    with pytest.raises(FileTransferError):
        fetch_files(DirectChannel(None), [first, second._replace(**change)], tmp_path / "there")
    assert describe(tmp_path / "there") == {}


def test_links_in_directory_are_replaced_and_not_followed(tmp_path):
    server, entries = offer(tmp_path, {"folder/a": b"new", "a": b"new"})
    for name in ("own", "there"):
        (tmp_path / name).mkdir()
    (tmp_path / "own/a").write_text("own")
    (tmp_path / "there/folder").symlink_to(tmp_path / "own")
    (tmp_path / "there/a").symlink_to(tmp_path / "own/a")
    fetch_files(DirectChannel(server.answer), entries, tmp_path / "there")
    assert (tmp_path / "own/a").read_text() == "own"
    assert describe(tmp_path / "there") == describe(tmp_path / "here")


def test_answer_is_not_decompressed_beyond_requested_size():
    answer = b"\1" + zlib.compress(bytes(20_000_000), 1)
    tracemalloc.start()
    try:
        with pytest.raises(FileTransferError):
            file_protocol.decode_answer(answer, 10)
        assert tracemalloc.get_traced_memory()[1] < 2_000_000
    finally:
        tracemalloc.stop()


def test_yielding_fetch_has_one_request_pending(tmp_path):
    server, entries = offer(tmp_path, {"large": NOISE})
    channel = DirectChannel(server.answer)
    fetch_files(channel, entries, tmp_path / "there", should_yield=lambda: True)
    assert channel.max_pending == 1
    assert describe(tmp_path / "there") == describe(tmp_path / "here")


@pytest.mark.parametrize("odd_duration_s", [0.0, 0.5], ids=["burst", "pause"])
@pytest.mark.parametrize(("bytes_per_s", "expected_share"), [(12.5e6, 1), (125e6, 0)])
def test_compression_follows_link_speed_despite_one_odd_chunk(bytes_per_s, expected_share, odd_duration_s):
    for odd_index in range(100):
        choice, num_compressed = CompressionChoice(), 0
        for index in range(1000):
            if choice.should_compress_next():
                num_compressed += 1
            else:
                duration_s = odd_duration_s if index == odd_index else CHUNK_BYTES / bytes_per_s
                choice.record_plain_answer(CHUNK_BYTES, duration_s)
        assert num_compressed / 1000 == pytest.approx(expected_share, abs=0.11)
