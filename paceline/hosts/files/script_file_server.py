"""Serves the script's files to all workers, from the coordinator's process.

worker --"inputs"--> this machine's disk
       --"saved"---> this machine's disk <-- result_collector.py <-- the worker that has saved the file
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from paceline.core.process.machine_directories import find_writable_cache
from paceline.hosts.files import file_requests as requests
from paceline.hosts.files.disk_source import DiskSource
from paceline.hosts.files.file_listing import decide_copy_time, is_withheld
from paceline.hosts.files.file_requests import FileConnection, FileFrame, FileSourceDescription, decode_json
from paceline.hosts.files.local_copies import LocalCopies
from paceline.hosts.files.result_collector import ResultCollector
from paceline.hosts.files.saved_file_log import SAVED_FILES_LOG, decode_log_line
from paceline.hosts.links.proxy_endpoints import ProxyEndpoints
from paceline.network.job_key import JobKey
from paceline.network.link import Link, LinkClosed, LinkEndedError, LinkEvent, PeerConnected
from paceline.network.listener import Listener
from paceline.protocol.hosts.file_plan import CopyTime, is_within
from paceline.protocol.hosts.link_session import InvalidMessageError
from paceline.protocol.hosts.saved_files import SavedFileList
from paceline.system.file_clock import read_file_clock_ns
from paceline.system.paths import abspath, relpath

_CLOSE_TIMEOUT_S = 0.1
_RUN_START_TIMEOUT_S = 60.0


class ScriptFileServer:
    """Listens at the file port of ``endpoints`` until ``close``. ``start_ns``: when the run began, from
    ``read_file_clock_ns``; later files are no inputs. ``notify_user`` is called in other threads. Raises HostError."""

    def __init__(
        self,
        description: FileSourceDescription,
        start_ns: int,
        endpoints: ProxyEndpoints,
        key: JobKey | None,
        notify_user: Callable[[str], None],
    ) -> None:
        plan = description.plan
        self._description = description
        self._start_ns = start_ns
        self._settled_ns = 0
        self._notify_user = notify_user
        self._notified_subjects = set[str]()
        self._saved_files = SavedFileList()
        self._log_path: Path | None = None
        self._has_run_started = threading.Event()
        self._lock = threading.RLock()
        copies = LocalCopies(f"{find_writable_cache()}/{description.copy_name}", start_ns, "collected")
        self.results = ResultCollector(plan, copies, self._show_notice, is_insecure=key is None)
        self._disk_by_source = {
            "inputs": DiskSource(lambda path: decide_copy_time(plan, path) is not CopyTime.NEVER, start_ns=start_ns),
            "saved": DiskSource(self._serves_saved_file, self.results.locate),
        }
        self._connections = dict[Link, FileConnection]()
        settings = requests.make_file_link_settings(
            endpoints.job_name, requests.derive_file_secret(key), self._on_event
        )
        self._listener = Listener(settings, endpoints.host, endpoints.file_port, reuse_port=True)

    def open_run_directory(self, directory: Path) -> None:
        """Continues the list of saved files, if the run was resumed or taken over."""
        self._log_path = directory / SAVED_FILES_LOG
        self.results.run_directory = directory
        with self._lock, suppress(OSError), self._log_path.open("rb") as log:
            for line in log:
                with suppress(InvalidMessageError):  # a line that a kill has cut off
                    self._add_publication(_rename_paths(decode_log_line(line), abspath), is_from_log=True)
                    self._description = replace(self._description, is_resumed=True)
        self._has_run_started.set()

    def close(self) -> None:
        self._listener.close_with_all_links(_CLOSE_TIMEOUT_S)

    def _on_event(self, event: LinkEvent) -> None:
        if isinstance(event, PeerConnected):
            self._connections[event.link] = FileConnection()
            self._connections[event.link].link = event.link
            arguments = (self._connections[event.link],)
            threading.Thread(target=self._serve, args=arguments, name="paceline-files", daemon=True).start()
        elif event.link in self._connections:
            self._connections[event.link].on_event(event)
        if isinstance(event, LinkClosed):
            self._connections.pop(event.link, None)
            self._listener.forget(event.link)

    def _serve(self, connection: FileConnection) -> None:
        self._has_run_started.wait(_RUN_START_TIMEOUT_S)
        try:
            while True:
                frame = connection.receive()
                request = None if frame.is_content else decode_json(frame.data, requests.FileRequest)
                if isinstance(request, requests.ListPaths) and frame.source == "saved":
                    files = *self._disk_by_source["saved"].list_paths(request), *self.results.list_remote_files(request)
                    connection.send(FileFrame(requests.encode_json([*{file.path: file for file in files}.values()])))
                elif isinstance(request, requests.ListPaths | requests.OfferPaths | None):
                    if isinstance(request, requests.OfferPaths) and frame.source == "saved":
                        self.results.fetch(request.paths)
                    connection.send(self._disk_by_source[frame.source].answer(frame))
                elif isinstance(request, requests.CopyNotice):
                    self._show_notice(request.text, *request.subjects)
                elif isinstance(request, requests.ServeSavedFiles):
                    self.results.add_connection(request.writer, connection)
                    return
                else:
                    connection.send(FileFrame(requests.encode_json(self._answer(request))))
        except (LinkEndedError, InvalidMessageError) as error:
            connection.link.abort(str(error))

    def _may_travel(self, path: str) -> bool:
        plan = self._description.plan
        return plan.serves_saved_file(path) and not is_withheld(plan, path)

    def _serves_saved_file(self, path: str) -> bool:
        plan = self._description.plan
        if not (path in self._saved_files and self._may_travel(path)):
            return False
        return self.results.has_result(path) or decide_copy_time(plan, path) is not CopyTime.NEVER

    def _show_notice(self, text: str, *subjects: str) -> None:
        with self._lock:
            if not subjects or not self._notified_subjects.issuperset(subjects):
                self._notified_subjects.update(subjects)
                self._notify_user(text)

    def _answer(
        self,
        request: requests.GetFilePlan
        | requests.GetSavedFiles
        | requests.PublishSavedFiles
        | requests.CollectSavedFiles,
    ) -> object:
        if isinstance(request, requests.CollectSavedFiles):
            publications = self.results.collect(request.writer)
            for publication in publications:
                self._add_publication(publication)
            return {file.location: file.is_collected for each in publications for file in each.files.values()}
        with self._lock:
            if isinstance(request, requests.GetFilePlan):
                return replace(self._description, run_age_ns=read_file_clock_ns() - self._start_ns)
            if isinstance(request, requests.GetSavedFiles):
                changes = self._saved_files.find_changes(request.num_known)
                return self._saved_files.num_publications, changes, self._settled_ns
            if request.has_changed_inputs:
                self._settled_ns = read_file_clock_ns()
            self._add_publication(request)
        for link in list(self._connections):
            with suppress(LinkEndedError, TimeoutError):
                link.send(requests.SavedFilesChanged(), timeout_s=0)
        return None

    def _add_publication(self, publication: requests.PublishSavedFiles, *, is_from_log: bool = False) -> None:
        work = self._description.plan.roots["work"]
        with self._lock:
            has_changed = self.results.add(publication, is_from_log=is_from_log)
            self._saved_files.add({path: self.results.find_current_mtime_ns(path) for path in publication.files})
            if has_changed and self._log_path and not is_from_log:
                files = {
                    path: replace(file, may_travel=self._may_travel(path)) for path, file in publication.files.items()
                }
                line = _rename_paths(
                    replace(publication, files=files),
                    lambda path: relpath(path, work) if is_within(path, work) else path,
                )
                with suppress(OSError), self._log_path.open("ab") as log:
                    log.write(requests.encode_json(line) + b"\n")


def _rename_paths(publication: requests.PublishSavedFiles, rename: Callable[[str], str]) -> requests.PublishSavedFiles:
    files = {rename(path): file for path, file in publication.files.items()}
    return replace(publication, files=files, removed=[*map(rename, publication.removed)])
