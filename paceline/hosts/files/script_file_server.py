"""Serves the script's files to all workers, from the coordinator's process.

worker --"inputs"--> this machine's disk
       --"saved"---> this machine's disk; or worker 0, over its own connection, if it runs on another machine
"""

from __future__ import annotations

import json
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from paceline.hosts.files import file_requests as requests
from paceline.hosts.files.disk_source import DiskSource
from paceline.hosts.files.file_requests import FileConnection, FileFrame, FileSourceDescription, decode_json
from paceline.hosts.links.proxy_endpoints import ProxyEndpoints
from paceline.network.job_key import JobKey
from paceline.network.link import Link, LinkClosed, LinkEndedError, LinkEvent, PeerConnected
from paceline.network.listener import Listener
from paceline.protocol.hosts.file_plan import is_within
from paceline.protocol.hosts.link_session import InvalidMessageError
from paceline.protocol.hosts.saved_files import SavedFileList
from paceline.system.file_clock import read_file_clock_ns

SAVED_FILES_LOG = "logs/saved-files.log"  # among the logs, so that the standby has it too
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
        self._description = replace(description, has_one_worker_host=len({*endpoints.worker_host_names}) == 1)
        self._start_ns = start_ns
        self._settled_ns = 0
        self._notify_user = notify_user
        self._notified_subjects = set[str]()
        self._saved_files = SavedFileList()
        self._log_path: Path | None = None
        self._has_run_started = threading.Event()
        self._lock = threading.Lock()
        self._disk_by_source = {
            "inputs": DiskSource(plan.serves_input, start_ns=start_ns),
            "saved": DiskSource(lambda path: path in self._saved_files and plan.serves_saved_file(path)),
        }
        self._main_worker: FileConnection | None = None  # set if worker 0 runs on another machine
        self._relay_lock = threading.Lock()
        self._connections = dict[Link, FileConnection]()
        settings = requests.file_link_settings(endpoints.job_name, key, self._on_event)
        self._listener = Listener(settings, endpoints.host, endpoints.file_port, reuse_port=True)

    def open_run_directory(self, directory: Path) -> None:
        """Continues the list of saved files, if the run was resumed or taken over."""
        self._log_path = directory / SAVED_FILES_LOG
        with self._lock, suppress(OSError), self._log_path.open("rb") as log:
            for line in log:
                with suppress(InvalidMessageError):  # a line that a kill has cut off
                    saved = decode_json(line, dict[str, int])
                    self._saved_files.add({os.path.abspath(path): mtime_ns for path, mtime_ns in saved.items()})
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
            while connection is not self._main_worker:
                frame = connection.receive()
                request = None if frame.is_content else decode_json(frame.data, requests.FileRequest)
                if isinstance(request, requests.ListPaths | requests.OfferPaths | None):
                    connection.send(self._answer_from_disk(frame))
                elif isinstance(request, requests.CopyNotice):
                    self._show_notice(request)
                elif isinstance(request, requests.ServeSavedFiles):
                    with self._relay_lock:
                        self._main_worker = connection
                        connection.send(FileFrame(b""))
                else:
                    connection.send(FileFrame(requests.encode_json(self._answer(request))))
        except (LinkEndedError, InvalidMessageError) as error:
            connection.link.abort(str(error))

    def _answer_from_disk(self, frame: FileFrame) -> FileFrame:
        """Uses this machine's disk if worker 0 is gone. Workers notice if that has an older file."""
        if frame.source == "saved" and self._main_worker is not None:
            with self._relay_lock, suppress(LinkEndedError):
                self._main_worker.send(frame)
                return self._main_worker.receive()
        return self._disk_by_source[frame.source].answer(frame)

    def _show_notice(self, notice: requests.CopyNotice) -> None:
        with self._lock:
            if not notice.subjects or not self._notified_subjects.issuperset(notice.subjects):
                self._notified_subjects.update(notice.subjects)
                self._notify_user(notice.text)

    def _answer(self, request: requests.GetFilePlan | requests.GetSavedFiles | requests.PublishSavedFiles) -> object:
        with self._lock:
            if isinstance(request, requests.GetFilePlan):
                return replace(self._description, run_age_ns=read_file_clock_ns() - self._start_ns)
            if isinstance(request, requests.GetSavedFiles):
                changes = self._saved_files.find_changes(request.num_known)
                return self._saved_files.num_publications, changes, self._settled_ns
            if request.has_changed_inputs:
                self._settled_ns = read_file_clock_ns()
            self._saved_files.add(request.mtime_ns_by_path)
            self._append_to_log(request.mtime_ns_by_path)
        for link in list(self._connections):
            with suppress(LinkEndedError, TimeoutError):
                link.send(requests.SavedFilesChanged(), timeout_s=0)
        return None

    def _append_to_log(self, mtime_ns_by_path: dict[str, int]) -> None:
        work = self._description.plan.roots["work"]
        portable = {
            os.path.relpath(path, work) if is_within(path, work) else path: mtime_ns
            for path, mtime_ns in mtime_ns_by_path.items()
        }
        if portable and self._log_path is not None:
            with suppress(OSError), self._log_path.open("a") as log:
                log.write(json.dumps(portable) + "\n")
