"""Decides which version of a file the script gets on this machine, and has it copied.

| This machine has | An input of the first machine | A file that another worker has saved |
|---|---|---|
| nothing, a copy, or a file of an earlier run | is copied | is copied |
| a file of the user's | is read from paceline's cache, if the two differ | is read from paceline's cache |
| a file that the script has written here in this run | is not used | is not used; a warning if the two differ |

With ``--data own``, the user's files and directories are used as they are, unless ``--include-files`` names them.
Saved files count from the worker's first collective call or step on. A copy goes once its source has gone.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from enum import Enum, auto
from typing import NamedTuple

from paceline.core.process.machine_directories import find_token_files
from paceline.errors import format_warning
from paceline.hosts.files.background_fetcher import BackgroundFetcher
from paceline.hosts.files.file_copier import FileCopier
from paceline.hosts.files.file_listing import UNLIMITED_DEPTH, walk_files
from paceline.hosts.files.file_requests import Source
from paceline.hosts.files.local_copies import LocalCopies, Owner
from paceline.hosts.files.own_files import OwnFiles
from paceline.hosts.files.related_files import RelatedFiles
from paceline.hosts.files.remote_listings import RemoteListings
from paceline.hosts.files.script_file_client import ScriptFileClient
from paceline.protocol.drives import with_drive
from paceline.protocol.hosts.file_plan import (
    CACHE_ROOTS,
    NATIVE_SUFFIXES,
    WEIGHT_SUFFIXES,
    FileStatus,
    PathRole,
    is_hidden_below,
    is_within,
    iter_path_and_parents,
    translate_path,
)
from paceline.system.file_clock import has_mtime, stored_time_ns
from paceline.system.file_io import open_file
from paceline.system.paths import realpath, relpath
from paceline.system.shell_words import quote_word

_MAX_LISTED_WEIGHTS_BYTES = 1_000_000  # larger files are rather checkpoints than samples
_MAX_CHECKED_FILES = 32  # a directory from which the script reads more saved files holds samples
_REVISION_DEPTH = 4  # the cache of ``datasets`` has the directories NAME/CONFIG/VERSION/REVISION
_LARGE_INPUT_NOTE = (
    "{path} is large, so it is copied as the script reads it; native readers such as h5py need --include-files {path}"
)


class Access(Enum):
    STAT = auto()
    READ = auto()
    REMOVE = auto()  # of a file that this machine lacks


class ResolvedPath(NamedTuple):
    """``location``: the path to use. ``remote``: the status that the script must see, if the local one differs."""

    location: str
    remote: FileStatus | None = None


class PathResolver:
    """Paths are absolute and this machine's; a *name* is a path on the coordinator's machine. Hold the client's lock.
    Methods raise HostError."""

    def __init__(
        self, client: ScriptFileClient, copies: LocalCopies, host_name: str, background: BackgroundFetcher
    ) -> None:
        self._client = client
        self._plan = client.source.plan
        self._copies = copies
        self._copier = FileCopier(client, copies, host_name, self._place)
        self._background = background
        self._host_name = host_name
        self._roots = client.roots
        # huggingface_hub resolves the links on the way to its cache.
        self._cache_by_real_path = {realpath(self._roots[name]): self._roots[name] for name in CACHE_ROOTS}
        self._is_on_source = client.is_on_source
        self._own_files = OwnFiles(client, copies)
        self._inputs = RemoteListings(client, "inputs")
        self._saved = RemoteListings(client, "saved")
        self._related_files = RelatedFiles(self._plan)
        self._removed_paths = set[str]()
        self._paths_removed_since_collective = set[str]()
        self._num_applied_publications = 0
        self._checked_paths_by_directory = dict[str, set[str]]()
        self.location_by_path = dict[str, str]()  # of the copies that the script reads in place of a file here
        self.has_synchronized = False
        self.is_hub_reachable = False  # True while Hugging Face answers this machine, which then downloads for itself

    def prefetch(self) -> None:
        """Copies the planned files, and deletes outdated copies, which a C library could still open."""
        wanted = dict[str, FileStatus]()
        planned = [(name, path) for name in self._plan.role_by_path for path in self._list_local_paths(name)]
        for name, path in planned:
            owner = self._copies.find_owner(path)
            if (owner is Owner.USER and not self._overrides_own(name)) or not self._find_input_names(path):
                continue
            if owner is Owner.NOBODY and self._plan.find_role(name) is PathRole.LARGE_INPUT:
                text = _LARGE_INPUT_NOTE.format(path=quote_word(relpath(name, self._plan.roots["work"])))
                self._client.notify_user(text, text)
            if not (self._plan.is_prefetched(name) or owner is Owner.PACELINE):
                continue
            status_by_path = self._list_tree_and_discard_outdated(name, path)
            wanted |= {each: status for each, status in status_by_path.items() if self._plan.is_prefetched(status.path)}
        self._copy_inputs(wanted)
        for path, suffix in self._copies.list_native_folders():
            self.fetch_native_folder(path, suffix)

    def fetch_native_folder(self, path: str, suffix: str) -> bool:
        """Copies the files with this suffix below a directory, for a native reader. Later runs update them before their
        script starts. Returns False if the first machine serves no such file."""
        for name in self._find_input_names(path):
            files = {
                each: status
                for each, status in self._list_tree_and_discard_outdated(name, path).items()
                if each.endswith(suffix) and not (status.is_directory or is_hidden_below(each, path))
            }
            if files:
                self._copy_inputs(files)
                self._copies.add_native_folder(path, suffix)
                return True
        return False

    def resolve(self, path: str, access: Access) -> ResolvedPath:
        """Raises FileNotFoundError for a saved file that must not travel."""
        self._refresh_saved_files()
        if (name := self.find_saved_name(path)) and self.has_synchronized:
            return self._resolve_saved(path, name, access)
        resolved = self._resolve_input(path, access)
        if name and access is Access.READ and not os.path.exists(resolved.location):
            return self._resolve_saved(path, name, access)
        if access is Access.STAT and self._depth_in_datasets_cache(path) == _REVISION_DEPTH:
            # ``datasets`` takes the revision whose directory has the newest time.
            return ResolvedPath(resolved.location, self._find_input_status(path))
        return resolved

    def list_remote_entries(self, path: str) -> dict[str, bool]:
        """Returns what other machines add to a directory, in their order: entry -> whether it is a directory."""
        self._refresh_saved_files()
        files = {}
        for name in self._find_input_names(path) if self._may_fill(path) else ():
            files = self._inputs.list_tree(name, path, 1)
            if files:
                files = {each: status for each, status in files.items() if self._is_settled(status)}
                # The script may pass these names to native code, or to processes that it spawns.
                self._copy_inputs(
                    {each: status for each, status in files.items() if self._is_fetched_when_listed(status, name)}
                )
                break
        files = {each: status for each, status in files.items() if each not in self._removed_paths}
        if (saved_name := self.find_saved_name(path)) and self.has_synchronized:
            saved = self._saved.list_tree(saved_name, path, 1)
            saved = {each: status for each, status in saved.items() if each not in self._paths_removed_since_collective}
            files = saved | {each: status for each, status in files.items() if not self.find_saved_name(each)}
        if path in files:
            self._discard_unlisted(path, files)
        return {os.path.basename(each): status.is_directory for each, status in files.items() if each != path}

    def select_visible_entries(self, path: str, entries: list[str], remote: Collection[str]) -> list[str]:
        """Returns a local directory's ``entries``, without the user's files that the first machine lacks there.

        A file stays if ``remote`` has none with its suffix, since the first machine may lack the data altogether.
        """
        is_revisions = self._depth_in_datasets_cache(path) in range(_REVISION_DEPTH - 2, _REVISION_DEPTH)
        names = self._find_input_names(path)
        if not any(self._overrides_own(name) or is_revisions for name in names):
            return entries
        own = [entry for entry in entries if entry not in remote]
        suffixes = {os.path.splitext(entry)[1] for entry in remote}
        candidates = {entry for entry in own if os.path.splitext(entry)[1] in suffixes}
        candidates.update(self._copies.select_marked_written(path, own))
        hidden = {entry for entry in candidates if self._is_own_input(f"{path}/{entry}")}
        if hidden:
            self._report_unused_own_file(path)
        return [entry for entry in entries if entry not in hidden]

    def list_cached_repositories(self) -> list[str]:
        """Returns the directories in the first machine's Hugging Face caches."""
        names = () if self._is_on_source else (self._plan.roots["hub"], self._plan.roots["datasets"])
        return [entry[1:] for name in names for entry in self._inputs.list_tree(name, "", 1) if entry]

    def record_removal(self, path: str) -> None:
        """Keeps an input that the script deletes here from coming back, and a saved file until the next collective
        call."""
        if self.find_saved_name(path):
            self._paths_removed_since_collective.add(path)
        if self._find_input_names(path):
            self._removed_paths.add(path)

    def record_collective(self) -> None:
        self.has_synchronized = True
        self._paths_removed_since_collective.clear()

    def update_native_copies(self) -> None:
        """Replaces the copies that another worker has saved again, if a C library may open them directly."""
        if self._is_on_source:
            return
        self._refresh_saved_files()
        names = self._client.saved_files.find_changes(self._num_applied_publications)
        self._num_applied_publications = self._client.saved_files.num_publications
        wanted = {}
        for name in names:
            if name.endswith(NATIVE_SUFFIXES) or (
                self._plan.is_prefetched(name) and not name.endswith(WEIGHT_SUFFIXES)
            ):
                for path in translate_path(name, self._plan.roots, self._roots):
                    if self._copies.find_owner(path) is Owner.PACELINE and (status := self._saved.find_status(name)):
                        wanted[path] = status
        self._copy_saved_files(wanted)

    def record_new_directory(self, path: str) -> None:
        if not os.path.lexists(path) and self._find_input_names(path):
            with suppress(OSError):
                self._copies.mark_directory(path)

    # --- inputs ---

    def _list_local_paths(self, name: str) -> list[str]:
        """Returns where the script may look for an input here. A path of ``--include-files`` can have two places."""
        roots = self._plan.roots
        paths = translate_path(name, _without_home(roots), _without_home(self._roots))[:1]
        if self._plan.role_by_path[name] is PathRole.INCLUDED and not is_within(name, roots["work"]):
            paths.append(translate_path(name, roots, self._roots)[0 if is_within(name, roots["home"]) else -1])
        return [*dict.fromkeys(paths)]

    def _list_tree_and_discard_outdated(self, name: str, path: str) -> dict[str, FileStatus]:
        status_by_path = self._inputs.list_tree(name, path, UNLIMITED_DEPTH)
        for local in () if self._client.source.is_after_failover else [*walk_files(path, UNLIMITED_DEPTH)]:
            status = status_by_path.get(local.path)
            if not (status and (status.is_directory or status.is_new or self._copier.locate(local.path, status))):
                self._discard_input(local.path)
        return status_by_path

    def _find_input_names(self, path: str) -> list[str]:
        if self._is_on_source or not self._removed_paths.isdisjoint(iter_path_and_parents(path)):
            return []
        for real_path, cache in self._cache_by_real_path.items():
            if is_within(path, real_path):
                path = cache + path.removeprefix(real_path)
                break
        return [name for name in translate_path(path, self._roots, self._plan.roots) if self._wants_input(name)]

    def _find_input_status(self, path: str) -> FileStatus | None:
        return next(filter(None, map(self._inputs.find_status, self._find_input_names(path))), None)

    def _depth_in_datasets_cache(self, path: str) -> int:
        """Returns 0 for a path outside that cache."""
        root = self._roots["datasets"]
        return path.removeprefix(root).count("/") if is_within(path, root) else 0

    def _overrides_own(self, name: str) -> bool:
        """True if an input is used in place of a file of this machine's user. In a library's cache, a path has the same
        content on all machines, except for the files that name a revision."""
        if self._plan.find_role(name) is PathRole.INCLUDED:
            return True
        cache = self._plan.find_cache(name)
        return self._plan.has_shared_data and (not cache or (cache == "hub" and "/refs/" in name))

    def _is_own_input(self, path: str) -> bool:
        """True for a file or directory of the user's that this run has not written, at the path of an input."""
        if not self._find_input_names(path) or self.find_saved_name(path):
            return False
        return self._copies.find_owner(path) is Owner.USER and not self._copies.has_changed_in_run(path)

    def _wants_input(self, name: str) -> bool:
        if not self._plan.serves_input(name):
            return False
        if self._plan.find_role(name) is PathRole.INCLUDED:
            return True
        if cache := self._plan.find_cache(name):
            return cache == "torch" or not self.is_hub_reachable
        return self._plan.has_shared_data or self._roots["copy"] != "/"  # else this machine has the project's data

    def _resolve_input(self, path: str, access: Access) -> ResolvedPath:
        if self._client.source.is_after_failover and (location := self._find_local_input(path)):
            return ResolvedPath(location)
        if not (names := self._find_input_names(path)):
            return ResolvedPath(path)
        known = self._inputs.find_known_status(names[0])
        if known and not known.is_directory and self._copies.find_current_copy(path, known) == path:
            return ResolvedPath(path)  # the usual case for a sample, without the cost of finding its owner
        if path in find_token_files():  # the script may have set HF_TOKEN_PATH after the plan was made
            return ResolvedPath(path)
        owner = self._copies.find_owner(path)
        if owner is Owner.USER:
            return self._resolve_own_file(path, names, access)
        if owner is Owner.THIS_RUN:
            return ResolvedPath(path)
        if owner is Owner.NOBODY and access is Access.STAT and self._is_in_own_directory(path):
            return ResolvedPath(path)
        status = self._find_input_status(path)
        if status is None and access is Access.READ and self.has_synchronized:  # a subprocess may have made it since
            status = next(iter(self._inputs.list_tree(names[0], path, 0).values()), None)
        if status is None or not self._is_available(status, access):
            if not (self._plan.find_cache(names[0]) or (status and self._copier.locate(path, status))):
                self._discard_input(path)
            return ResolvedPath(path)
        return (
            self._provide("inputs", path, status, access) if self._may_use_input(path, status) else ResolvedPath(path)
        )

    def _find_local_input(self, path: str) -> str | None:
        """After a failover, returns this machine's version of an input. A copy precedes the file of the user's."""
        locations = [each for each in (path, self._copies.fetched_path(path)) if os.path.exists(each)]
        if len(locations) > 1 and self._plan.has_shared_data and os.path.isfile(path):
            is_own = self._copies.find_owner(path) is Owner.USER and not self._copies.is_marked_written(path)
            if is_own and not self._plan.find_cache(path):
                self.location_by_path[path] = locations[1]
                return locations[1]
        return next(iter(locations), None)

    def _resolve_own_file(self, path: str, names: list[str], access: Access) -> ResolvedPath:
        if os.path.isdir(path) or not any(map(self._overrides_own, names)):
            return ResolvedPath(path)
        # Spares each sample a round trip if the first machine lacks the whole directory.
        directory = os.path.dirname(path)
        has_directory = not self._find_input_names(directory) or self._find_input_status(directory)
        status = self._find_input_status(path) if has_directory else None
        if status is None and self._copies.is_marked_written(path) and not self.find_saved_name(path):
            self._discard(path)  # an earlier run's output, which the user has deleted on the first machine
            return ResolvedPath(self._copies.fetched_path(path))
        if status is None or status.is_directory or not self._is_available(status, access):
            return ResolvedPath(path)
        if access is Access.STAT and not self._copies.is_in_copy(path):  # no copy could take the file's place
            return ResolvedPath(path, None if os.path.getsize(path) == status.size_bytes else status)
        if self._own_files.equals_input(self._inputs, path, status):
            with suppress(OSError):
                os.unlink(self._copies.fetched_path(path))  # it would precede the file after a failover
            return ResolvedPath(path)
        self._report_unused_own_file(path)
        return self._provide("inputs", path, status, access)

    def _report_unused_own_file(self, path: str) -> None:
        text = f"{self._host_name} reads the first machine's {_format_path(path)}, since its own differs"
        self._client.notify_user(f"{text}; --data own would use its own", f"own files of {self._host_name}")

    def _discard_input(self, path: str) -> None:
        """Keeps what may be this run's version of a saved file."""
        is_saved = self.find_saved_name(path) is not None
        if not (is_saved and (self._client.source.is_resumed or self._copies.has_changed_in_run(path))):
            self._discard(path)

    def _is_available(self, status: FileStatus, access: Access) -> bool:
        is_needed = access is Access.READ and (self.has_synchronized or status.path in self._plan.role_by_path)
        return is_needed or self._is_settled(status)

    def _is_settled(self, status: FileStatus) -> bool:
        """False for a file that a script may be writing right now. Libraries fill their caches atomically."""
        return not status.is_new or bool(self._plan.find_cache(status.path))

    def _is_fetched_when_listed(self, status: FileStatus, directory: str) -> bool:
        is_checkpoint = status.path.endswith(WEIGHT_SUFFIXES) and status.size_bytes > _MAX_LISTED_WEIGHTS_BYTES
        return self._is_named_input(status.path) and not (is_checkpoint or is_hidden_below(status.path, directory))

    def _is_named_input(self, name: str) -> bool:
        return self._plan.find_role(name) in (PathRole.INPUT, PathRole.LARGE_INPUT)

    def _may_use_input(self, path: str, status: FileStatus) -> bool:
        owner = self._copies.find_owner(path)
        if self._plan.find_role(status.path) is PathRole.INCLUDED:
            return owner is not Owner.THIS_RUN
        if owner is Owner.USER:  # in the copy of the project, it is a link that a copy may replace
            return self._overrides_own(status.path) and self._copies.is_in_copy(path)
        if owner is Owner.EARLIER_RUN:  # an unmarked one may be a module, or belong to the copy of a run
            return self._copies.is_marked_written(path) or os.stat(path).st_mtime_ns < stored_time_ns(status.mtime_ns)
        return owner in (Owner.NOBODY, Owner.PACELINE)

    def _may_fill(self, directory: str) -> bool:
        return self._copies.find_owner(directory) is not Owner.USER or any(
            self._plan.find_cache(name) or self._overrides_own(name) for name in self._find_input_names(directory)
        )

    def _is_in_own_directory(self, path: str) -> bool:
        directory = next(filter(os.path.isdir, iter_path_and_parents(path)), "/")
        names = self._find_input_names(directory)
        return bool(names) and names[0] not in self._plan.directories and not self._may_fill(directory)

    def _copy_inputs(self, status_by_path: dict[str, FileStatus]) -> None:
        files = {
            path: status
            for path, status in status_by_path.items()
            if not status.is_directory and self._is_settled(status) and self._may_use_input(path, status)
        }
        self._copier.copy("inputs", files)

    def _discard_unlisted(self, directory: str, files: dict[str, FileStatus]) -> None:
        for local in () if self._client.source.is_after_failover else [*walk_files(directory, 1)]:
            if local.path in files or self._copies.find_owner(local.path) not in (Owner.PACELINE, Owner.EARLIER_RUN):
                continue
            if not self.find_saved_name(local.path):
                self._resolve_input(local.path, Access.STAT)
            elif self.has_synchronized:
                self._discard(local.path, keeps_used_directories=False)

    # --- saved files ---

    def _refresh_saved_files(self) -> None:
        if self._client.refresh_saved_files():
            self._saved = RemoteListings(self._client, "saved")
        if self.has_synchronized and self._inputs.settled_ns != self._client.settled_ns:
            self._inputs = RemoteListings(self._client, "inputs", self._client.settled_ns)

    def find_saved_name(self, path: str) -> str | None:
        saved = self._client.saved_files
        if not (
            saved.mtime_ns_by_path and self._paths_removed_since_collective.isdisjoint(iter_path_and_parents(path))
        ):
            return None
        # Worker 0 may broadcast a path in its own copy of the project, as Lightning does.
        in_copy = with_drive(path.partition(f"/paceline/{self._client.source.copy_name}/files")[2])
        names = (*translate_path(path, self._roots, self._plan.roots), in_copy)
        return next((name for name in names if name in saved), None)

    def _resolve_saved(self, path: str, name: str, access: Access) -> ResolvedPath:
        saved_ns = self._client.saved_files.mtime_ns_by_path[name]
        owner = self._copies.find_owner(path)
        if not saved_ns and owner is Owner.PACELINE and access is Access.STAT:
            self._copy_saved_files(self._related_files.select_in_directory(self._saved, path, name))
        is_own_current = access is Access.STAT or self._is_on_source or not _is_older(path, saved_ns)
        if (not saved_ns and os.path.isdir(path)) or (owner is Owner.THIS_RUN and is_own_current):
            return ResolvedPath(path)
        if not self._plan.serves_saved_file(name):
            if access is Access.READ and owner is not Owner.THIS_RUN:
                self._report_withheld_file(path, saved_ns)
            return ResolvedPath(path)
        has_version = owner is Owner.THIS_RUN or has_mtime(path, saved_ns)
        if access is Access.READ and self._is_sample(path) and has_version:
            return ResolvedPath(path)  # without a round trip
        status = self._saved.find_status(name)
        if owner is Owner.THIS_RUN:
            if status and _is_older(path, status.mtime_ns) and self._copier.differs_from_source("saved", path, status):
                why = "the script has written it on both machines"
                self._warn(path, "its own", why, "save it on one worker only, or put the rank into its name")
            return ResolvedPath(path)
        if status and status.mtime_ns >= saved_ns:
            return self._provide("saved", path, status, access)
        if status is None and not self._client.source.is_after_failover:
            self._discard(path)
        resolved = ResolvedPath(path) if status is None else self._provide("saved", path, status, access)
        if access is Access.READ and _is_older(resolved.location, saved_ns):
            why = "that one was deleted or replaced, or is on a machine that has left the run"
            self._warn(path, "an older", why, "keep such a state in a variable, which checkpoints include")
        return resolved

    def _is_sample(self, path: str) -> bool:
        checked = self._checked_paths_by_directory.setdefault(os.path.dirname(path), set())
        if len(checked) < _MAX_CHECKED_FILES:
            checked.add(path)
        return path not in checked

    def _copy_saved_files(self, status_by_path: dict[str, FileStatus]) -> None:
        files = {
            path: status
            for path, status in status_by_path.items()
            if not status.is_directory and self._copies.find_owner(path) is not Owner.THIS_RUN
        }
        self._copier.copy("saved", files)

    def _report_withheld_file(self, path: str, saved_ns: int) -> None:
        why = "--exclude-files names it"
        fix = "remove it from --exclude-files"
        if not self._plan.has_shared_data:
            why = "with --data own, what a script saves stays on its machine"
            fix = f"--include-files {quote_word(relpath(path))}"
        if not os.path.exists(path):
            text = f"another worker has saved this file, but {self._host_name} does not get it: {why} (fix: {fix})"
            raise FileNotFoundError(errno.ENOENT, text, relpath(path))
        if _is_older(path, saved_ns):
            self._warn(path, "an older", why, fix)

    def _warn(self, path: str, version: str, why: str, fix: str) -> None:
        what = f"{self._host_name} reads {version} {_format_path(path)}, not the one that another worker has saved"
        self._client.notify_user(format_warning(what, why=why, fix=fix), what)

    # --- both ---

    def _discard(self, path: str, *, keeps_used_directories: bool = True) -> None:
        """Removes an outdated copy. Does nothing on the first machine, where the file is an output of the run."""
        if not self._is_on_source:
            self._copies.discard(path, keeps_used_directories=keeps_used_directories)

    def _provide(self, source: Source, path: str, status: FileStatus, access: Access) -> ResolvedPath:
        listings, copy = (
            (self._inputs, self._copy_inputs) if source == "inputs" else (self._saved, self._copy_saved_files)
        )
        if status.is_directory:
            is_found = access is Access.STAT and (source == "saved" or self._is_named_input(status.path))
            is_found |= access is Access.STAT and self._related_files.is_model_snapshot(status.path)
            if is_found or self._related_files.is_hub_repository(status.path):
                copy(self._related_files.select_in_directory(listings, path, status.path))
            return ResolvedPath(self._copies.make_directory(path))
        if access is Access.REMOVE:  # an empty file serves as well
            self._copies.make_directory(os.path.dirname(path))
            os.close(open_file(path, os.O_CREAT | os.O_WRONLY, 0o600))
            return ResolvedPath(path)
        if not self._copier.locate(path, status):
            if access is Access.STAT and path.endswith(WEIGHT_SUFFIXES):
                self._discard(path)
                return ResolvedPath(path, status)
            if source == "saved" or self._may_fill(os.path.dirname(path)):
                copy(self._related_files.select_tables(listings, path, status.path))
                if batches := self._related_files.find_neighbours(listings, path, status.path):
                    self._background.add(self._copy_batches(copy, batches))
        self._copier.copy(source, {path: status})
        location = self._copier.locate(path, status) or path
        if location != path and os.path.exists(path):
            self.location_by_path[path] = location
            if source == "saved":
                text = _describe_kept_file(self._host_name, path)
                self._client.notify_user(text, f"{os.path.dirname(path)} kept")
        return ResolvedPath(location)

    def _copy_batches(
        self, copy: Callable[[dict[str, FileStatus]], None], batches: Iterator[dict[str, FileStatus]]
    ) -> Iterator[bool]:
        for batch in batches:
            removed = self._removed_paths | self._paths_removed_since_collective
            copy({path: status for path, status in batch.items() if removed.isdisjoint(iter_path_and_parents(path))})
            yield True

    def _place(self, path: str, status: FileStatus) -> str:
        """Only the project's visible files leave paceline's directory; others get a link. A hidden file outside the
        project gets none unless a native reader may need it, since this machine's user would log in with ~/.netrc."""
        name = status.path
        is_in_work = is_within(path, self._roots["work"]) and not self._plan.find_cache(name)
        is_in_project = is_in_work or self._copies.is_in_copy(path)
        if not self._plan.is_hidden(name):
            may_stay = is_in_project and not self._is_in_own_data_folder(path, name)
            return self._copies.place(path) if may_stay else self._copies.link(path)
        self._copies.delete_at_end(path)
        needs_link = is_in_project or name.endswith(NATIVE_SUFFIXES) or self._plan.find_role(name) is PathRole.INCLUDED
        return self._copies.link(path) if needs_link else self._copies.fetched_path(path)

    def _is_in_own_data_folder(self, path: str, name: str) -> bool:
        """True for an input below a folder of the user's in the project. A later run with ``--data own`` must not find
        a copy there."""
        work = self._roots["work"]
        if not is_within(path, work) or self.find_saved_name(path) or self._plan.find_role(name) is PathRole.INCLUDED:
            return False
        folder, has_more, _ = path.removeprefix(f"{work}/").partition("/")
        return bool(has_more) and self._copies.find_owner(f"{work}/{folder}") is Owner.USER


def _describe_kept_file(host_name: str, path: str) -> str:
    what = f"{host_name} keeps its own {_format_path(path)}, and the script there reads a new copy"
    why = "native libraries, such as tokenizers and h5py, would still read the old file"
    return (
        what if path.endswith(WEIGHT_SUFFIXES) else format_warning(what, why=why, fix=f"on {host_name}, rename {path}")
    )


def _without_home(roots: dict[str, str]) -> dict[str, str]:
    """Returns the roots for the paths that a script gets as arguments, or names relative to its working directory."""
    return {name: path for name, path in roots.items() if name not in ("home", "temporary")}


def _format_path(path: str) -> str:
    return min(relpath(path), path, key=len)


def _is_older(path: str, time_ns: int) -> bool:
    return os.path.exists(path) and os.stat(path).st_mtime_ns < stored_time_ns(time_ns)
