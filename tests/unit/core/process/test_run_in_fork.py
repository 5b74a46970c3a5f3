"""A forked copy of the worker cannot write to anything that the worker shares, and reports why it has no result."""

import gc
import math
import mmap
import os
import socket
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import torch

from paceline.core.memory.disk_tensors import file_backed_zeros
from paceline.core.process.run_in_fork import call_in_fork, exit_fork_with_reason, forked_script_copy
from paceline.system import segment, unshare_resources
from paceline.system.system_calls import wait_readable


@pytest.mark.parametrize("has_isolation_failed", [False, True])
def test_fork_reports_reason_and_failed_isolation_separately(has_isolation_failed: bool) -> None:
    with forked_script_copy() as copy:
        if not copy.pid:
            exit_fork_with_reason("any wording", has_isolation_failed=has_isolation_failed)
        assert copy.wait_for_result(deadline_s=math.inf) == b""
        assert copy.read_failure_reason() == "any wording"
        assert copy.has_isolation_failed() == has_isolation_failed


def call_in_script_copy(work):
    with forked_script_copy() as copy:
        if not copy.pid:
            try:
                os.write(copy.pipe_fd, work())
            finally:
                os._exit(0)
        return copy.wait_for_result(deadline_s=math.inf)


EVERY_CHECK_FORK = pytest.mark.parametrize("call", [call_in_script_copy, call_in_fork])


@EVERY_CHECK_FORK
def test_fork_reads_shared_memory_and_writes_privately(call) -> None:
    """The segments have one name and no open descriptor, like those of a run."""
    memories = [memoryview(mmap.mmap(-1, 8))]
    for size_bytes in (8, 8, 3 * segment.HUGE_PAGE_BYTES, 3 * segment.HUGE_PAGE_BYTES):
        fd = segment.create("exchange", size_bytes)
        memories.append(segment.attach(fd))
        os.close(fd)
    for number, memory in enumerate(memories):
        memory[-1] = number

    def add_ten() -> bytes:
        for memory in memories:
            memory[-1] += 10
        return bytes(memory[-1] for memory in memories)

    assert call(add_ten) == bytes([10, 11, 12, 13, 14])
    assert [memory[-1] for memory in memories] == [0, 1, 2, 3, 4]


@EVERY_CHECK_FORK
def test_fork_does_not_copy_tensors_in_files_to_memory(call) -> None:
    weights = file_backed_zeros(torch.Size([4 << 20]), torch.uint8)

    def write_and_measure_copies() -> bytes:
        weights[0] = 7
        copies = [path for path in Path("/proc/self/fd").iterdir() if "memfd:copy" in os.path.realpath(path)]
        return bytes([weights[0], any(path.stat().st_size == weights.nbytes for path in copies)])

    assert (call(write_and_measure_copies), weights[0]) == (bytes([7, False]), 0)


@EVERY_CHECK_FORK
def test_fork_has_no_writable_shared_mapping(call) -> None:
    too_large_to_copy = mmap.mmap(-1, unshare_resources._MAX_MAPPED_BYTES + 1)
    too_large_to_copy[0] = 7

    def list_shared_permissions() -> bytes:
        permissions = {line.split()[1] for line in Path("/proc/self/maps").read_bytes().splitlines()}
        return b" ".join(sorted(each for each in permissions if each.endswith(b"s"))) + too_large_to_copy[:1]

    assert call(list_shared_permissions) == b"r--s\x07"


@EVERY_CHECK_FORK
def test_fork_cannot_write_to_inherited_descriptors(call) -> None:
    with ExitStack() as opened:
        near, far = map(opened.enter_context, socket.socketpair())
        reader, writer = os.pipe()
        event = os.eventfd(0)
        memory_fd = segment.create("exchange", 8)
        for fd in (reader, writer, event, memory_fd):
            opened.callback(os.close, fd)

        def write_to_all() -> bytes:
            for fd in (near.fileno(), writer, event, memory_fd):
                with suppress(OSError):
                    os.write(fd, bytes([1] * 8))
            with suppress(OSError):
                mmap.mmap(memory_fd, 8)[0] = 1
            return b"tried"

        assert call(write_to_all) == b"tried"
        assert not wait_readable([far.fileno(), reader, event], 0.0)
        assert os.pread(memory_fd, 8, 0) == bytes(8)


def test_fork_is_isolated_before_finalizers_run() -> None:
    class Garbage:
        def __del__(self) -> None:
            os.write(writer, b"finalized")

    with forked_script_copy() as copy:
        if not copy.pid:
            try:
                reader, writer = os.pipe()
                gc.enable()
                gc.collect(0)
                garbage = Garbage()
                garbage.cycle = garbage
                del garbage
                gc.set_threshold(gc.get_count()[0] + 50)
                unshare_resources.unshare_resources(kept_fds=[copy.pipe_fd, reader])
                gc.collect(0)
                os.write(copy.pipe_fd, b"read: " + os.read(reader, 9))
            finally:
                os._exit(0)
        assert copy.wait_for_result(deadline_s=math.inf) == b"read: "
