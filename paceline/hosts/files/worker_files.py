"""Connects a worker's script to the files of the other machines.

the script opens a file --> file_hooks.py --> path_resolver.py --> file_copier.py --> script_file_server.py
worker 0 writes a file  --> file_hooks.py --> save_publisher.py ----------------------^
"""

from __future__ import annotations

import atexit
import os
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypeVar

from paceline.core.process import file_sharing, run_in_fork
from paceline.core.process.machine_directories import find_writable_cache
from paceline.core.process.user_traceback import is_user_file
from paceline.errors import HostError
from paceline.hosts.files.local_copies import LocalCopies
from paceline.hosts.files.path_resolver import Access, PathResolver, ResolvedPath
from paceline.hosts.files.save_publisher import SavePublisher
from paceline.hosts.files.script_file_client import ScriptFileClient
from paceline.system.file_clock import read_file_clock_ns

T = TypeVar("T")


class WorkerFiles(file_sharing.FileSharing):
    """Any thread may call the methods, also in a forked process. Paths are absolute. ``is_main()``: True while this
    process is worker 0. Methods raise HostError."""

    def __init__(self, client: ScriptFileClient, host_name: str, is_main: Callable[[], bool]) -> None:
        run_start_ns = read_file_clock_ns() - client.source.run_age_ns
        self._client = client
        self._is_main = is_main
        self._has_stepped = False
        self._pid = os.getpid()
        self._thread_state = threading.local()
        self._copies = LocalCopies(f"{find_writable_cache()}/{client.source.copy_name}", run_start_ns)
        self.host_name = host_name or socket.gethostname()
        self.resolver = PathResolver(client, self._copies, self.host_name)
        self._publisher = SavePublisher(client, self._copies, run_start_ns)
        atexit.register(self._publisher.wait_until_served)

    @property
    def is_busy(self) -> bool:
        """True while this thread handles a file, so that its own accesses pass the hooks."""
        return bool(getattr(self._thread_state, "is_busy", False))

    def is_shared_path(self, path: str) -> bool:
        return is_user_file(f"{path}/") and not path.startswith(("/proc/", "/sys/", self._copies.fetched_directory))

    def call_locked(self, function: Callable[[], T], default: T) -> T:
        """Returns ``default`` after the run's end, and in a copy of the worker, which must not use the network."""
        if run_in_fork.is_script_copy() or self.is_busy:
            return default
        self._thread_state.is_busy = True
        try:
            with self._client.lock:
                return function()
        except HostError:
            if self._client.has_run_ended:
                return default
            raise
        finally:
            self._thread_state.is_busy = False

    def resolve(self, path: str, access: Access) -> ResolvedPath:
        return self.call_locked(lambda: self.resolver.resolve(path, access), ResolvedPath(path))

    def list_remote_entries(self, path: str) -> dict[str, bool]:
        return self.call_locked(lambda: self.resolver.list_remote_entries(path), {})

    def fetch(self, path: Path) -> Path:
        absolute = os.path.abspath(path)
        location = self.resolve(absolute, Access.READ).location
        for entry in self.list_remote_entries(absolute) if os.path.isdir(location) else ():
            self.fetch(path / entry)
        return path if location == absolute else Path(location)

    def record_write(self, path: str, *, is_append: bool = False) -> None:
        self._provide_parent(path)
        if self._is_main():
            self._publisher.record_write(path, is_append=is_append)

    def record_save(self, path: Path) -> None:
        self._provide_parent(os.path.abspath(path))
        if self._is_main():
            self._publisher.record_save(os.path.abspath(path))

    def record_new_directory(self, path: str) -> None:
        self._provide_parent(path)
        self.call_locked(lambda: self.resolver.record_new_directory(path), None)
        if self._is_main():
            self._publisher.record_directory(path)

    def record_removal(self, path: str) -> None:
        """Call this before the script deletes or renames ``path``."""
        self.resolver.record_removal(path)
        if self._is_main():
            self._publisher.record_removal(path)

    def record_subprocess(self) -> None:
        if self._is_main():
            self._publisher.record_subprocess()

    def before_step(self) -> None:
        self._has_stepped = True
        self.resolver.has_synchronized = True
        self.publish()

    @contextmanager
    def around_collective(self) -> Iterator[None]:
        if self._is_main():
            with suppress(HostError):
                self.call_locked(self._publisher.publish_unseen_changes, None)
        self.publish()
        yield
        self._client.invalidate()
        self.resolver.record_collective()
        # During training, a round trip after each collective call would be too slow.
        if self._client.has_news or not self._has_stepped:
            self._client.has_news = False
            self.call_locked(self.resolver.update_native_copies, None)

    def publish(self) -> None:
        if self._is_main() and os.getpid() == self._pid:
            with suppress(HostError):  # the worker's next call reports a lost coordinator
                self.call_locked(self._publisher.publish, None)

    def _provide_parent(self, path: str) -> None:
        if not os.path.isdir(directory := os.path.dirname(path)):
            self.resolve(directory, Access.READ)
