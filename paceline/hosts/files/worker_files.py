"""Connects a worker's script to the files of the other machines.

the script opens a file  --> file_hooks.py --> path_resolver.py --> file_copier.py --> script_file_server.py
the script writes a file --> file_hooks.py --> save_publisher.py ----------------------^
"""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from paceline.core.process import file_sharing, run_in_fork
from paceline.core.process.machine_directories import find_writable_cache
from paceline.core.process.user_traceback import is_user_file
from paceline.errors import HostError
from paceline.hosts.files.background_fetcher import BackgroundFetcher
from paceline.hosts.files.local_copies import LocalCopies
from paceline.hosts.files.path_resolver import Access, PathResolver, ResolvedPath
from paceline.hosts.files.save_publisher import SavePublisher
from paceline.hosts.files.script_file_client import ScriptFileClient
from paceline.protocol.hosts.file_plan import translate_path
from paceline.protocol.hosts.saved_files import Writer
from paceline.system.file_clock import read_file_clock_ns
from paceline.system.paths import abspath, is_kernel_path


class WorkerFiles(file_sharing.FileSharing):
    """Any thread may call the methods, also in a forked process. Paths are absolute. ``get_rank()``: 0 while this
    process is the main worker; None if it is no worker, and so publishes no files. Methods raise HostError."""

    def __init__(self, client: ScriptFileClient, host_name: str, get_rank: Callable[[], int | None]) -> None:
        run_start_ns = read_file_clock_ns() - client.source.run_age_ns
        self.client = client
        self.has_remote_inputs = client.source.plan.has_shared_data and not client.is_on_source
        self._get_rank = get_rank
        self._pid = os.getpid()
        self._thread_state = threading.local()
        self._copies = LocalCopies(f"{find_writable_cache()}/{client.source.copy_name}", run_start_ns)
        self.host_name = host_name or socket.gethostname()
        self._background = BackgroundFetcher(self.call_locked)
        self.resolver = PathResolver(client, self._copies, self.host_name, self._background)
        host = "" if client.is_on_source else self.host_name
        self.publisher = SavePublisher(client, self._copies, run_start_ns, lambda: Writer(get_rank() or 0, host))
        self._exit_stack = ExitStack()
        self._resolved_for_forks = dict[str, ResolvedPath]()
        self._unresolved_paths = list[str]()  # in an isolated fork

    def start(self) -> None:
        """Copies the files that must be here before the script starts."""
        if not self.client.is_on_source:
            self._exit_stack.enter_context(self._copies.in_use())
        self.call_locked(self.resolver.prefetch, None)

    def finish(self) -> None:
        """Gives the coordinator the files that the script has written. Call it when the script has ended."""
        if os.getpid() != self._pid:
            return
        self._background.stop()
        with suppress(HostError):
            self.call_locked(self.publisher.finish if self._is_worker else lambda: None, None)
        self.call_locked(self._exit_stack.close, None)

    @property
    def _is_worker(self) -> bool:
        return self._get_rank() is not None

    @property
    def is_busy(self) -> bool:
        """True while this thread handles a file, so that its own accesses pass the hooks."""
        return bool(getattr(self._thread_state, "is_busy", False))

    def is_shared_path(self, path: str) -> bool:
        return is_user_file(f"{path}/") and not (
            is_kernel_path(path) or path.startswith(self._copies.fetched_directory)
        )

    def call_locked[T](self, function: Callable[[], T], default: T) -> T:
        """Returns ``default`` after the run's end, and in a copy of the worker, which must not use the network."""
        if run_in_fork.is_script_copy() or self.is_busy:
            return default
        self._thread_state.is_busy = True
        try:
            with self.client.lock:
                return function()
        except HostError:
            if self.client.has_run_ended:
                return default
            raise
        finally:
            self._thread_state.is_busy = False

    def resolve(self, path: str, access: Access) -> ResolvedPath:
        if run_in_fork.is_script_copy():
            if path not in self._resolved_for_forks:
                self._unresolved_paths.append(path)
            return self._resolved_for_forks.get(path, ResolvedPath(path))
        return self.call_locked(lambda: self.resolver.resolve(path, access), ResolvedPath(path))

    def take_unresolved_paths(self) -> list[str]:
        paths, self._unresolved_paths = self._unresolved_paths, []
        return [] if self.client.is_on_source and not self.client.source.is_after_failover else paths

    def resolve_for_forks(self, paths: Iterable[str]) -> None:
        for path in paths:
            with suppress(OSError):
                self._resolved_for_forks[path] = self.resolve(path, Access.READ)

    def fetch_native_folder(self, path: str, suffix: str) -> bool:
        return self.call_locked(lambda: self.resolver.fetch_native_folder(path, suffix), False)

    def link(self, path: str) -> str:
        """Makes a fetched file readable at its own path, if it may. Returns where the file is."""
        return self.call_locked(lambda: self._copies.link(path), path)

    def list_remote_entries(self, path: str) -> dict[str, bool]:
        return self.call_locked(lambda: self.resolver.list_remote_entries(path), {})

    def list_entries(self, path: str, list_local: Callable[[], list[str]]) -> dict[str, bool | None]:
        """Returns the entries that the script sees in a directory: entry -> whether it is a directory; None if no other
        machine has it. Calls ``list_local`` once outdated copies are gone."""
        if run_in_fork.is_script_copy():
            self._unresolved_paths.append(path)
        remote = self.list_remote_entries(path)
        local = list_local()
        visible = self.call_locked(lambda: self.resolver.select_visible_entries(path, local, remote), local)
        return {entry: remote.get(entry) for entry in (*remote, *visible)}

    def fetch(self, path: Path) -> Path:
        absolute = abspath(path)
        location = self.resolve(absolute, Access.READ).location
        for entry in self.list_remote_entries(absolute) if os.path.isdir(location) else ():
            self.fetch(path / entry)
        return path if location == absolute else Path(location)

    def locate(self, path: str) -> str:
        return self.resolver.location_by_path.get(path, path)

    def is_excluded(self, path: str) -> bool:
        plan = self.client.source.plan
        return any(map(plan.is_excluded, translate_path(path, self.client.roots, plan.roots)))

    def is_saved(self, path: str) -> bool:
        return self.resolver.find_saved_name(path) is not None

    def record_write(self, path: str, *, is_append: bool = False) -> None:
        self._provide_parent(path)
        if self._is_worker:
            self.publisher.record_write(path, is_append=is_append)

    def record_save(self, path: Path) -> None:
        self._provide_parent(abspath(path))
        if self._is_worker:
            self.publisher.record_save(abspath(path))

    def record_new_directory(self, path: str) -> None:
        self._provide_parent(path)
        self.call_locked(lambda: self.resolver.record_new_directory(path), None)
        if self._is_worker:
            self.publisher.record_directory(path)

    def record_removal(self, path: str) -> None:
        """Call this before the script deletes or renames ``path``."""
        self.resolver.record_removal(path)
        if self._is_worker:
            self.publisher.record_removal(path)

    def record_subprocess(self) -> None:
        if self._get_rank() == 0:
            self.publisher.record_subprocess()

    def before_step(self) -> None:
        self.resolver.has_synchronized = True
        self.publish()
        self.publisher.has_stepped = True

    @contextmanager
    def around_collective(self) -> Iterator[None]:
        if self._get_rank() == 0:
            with suppress(HostError):
                self.call_locked(self.publisher.publish_unseen_changes, None)
        self.publish()
        yield
        self.client.invalidate()
        self.resolver.record_collective()
        # During training, a round trip after each collective call would be too slow.
        if self.client.has_news or not self.publisher.has_stepped:
            self.client.has_news = False
            self.call_locked(self.resolver.update_native_copies, None)

    def publish(self) -> None:
        if self._is_worker and os.getpid() == self._pid:
            with suppress(HostError):  # the worker's next call reports a lost coordinator
                self.call_locked(self.publisher.publish, None)

    def _provide_parent(self, path: str) -> None:
        if not os.path.isdir(directory := os.path.dirname(path)):
            self.resolve(directory, Access.READ)
