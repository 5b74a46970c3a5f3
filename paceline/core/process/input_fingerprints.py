"""Names and hashes files, variables and packages in a way that does not depend on the machine. Imports no torch."""

from __future__ import annotations

import hmac
import os
import re
import stat
import sys
import threading
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from paceline.core.process.machine_directories import cache_home, find_roots, hugging_face_home
from paceline.protocol.drives import without_drive
from paceline.system.file_clock import change_time_ns
from paceline.system.file_io import open_file, read_at
from paceline.system.paths import abspath, getcwd, join_path, realpath, relpath, with_slashes
from paceline.system.process_stats import TimeBudget

CHECK_THREAD_NAME = "paceline-inputs"
MAX_FULLY_HASHED_BYTES = 16 << 20
_NUM_SAMPLED_BLOCKS = 64
_BLOCK_BYTES = 16 << 10
_SYSTEM_DIRECTORIES = "/dev /proc /run /sys /etc /lib /lib64 /usr/lib /usr/lib64 /usr/share /var/run /var/cache"
_PYTHON_DIRECTORIES = ("lib", "share", "ssl", "Lib", "Library", "DLLs")
# Code, logs, hidden directories and the files of tools. Modules are the job of ``file_snapshot.py``.
_IGNORED_NAME_PATTERN = re.compile(
    r"\.(py[ci]?|so[.\d]*|log|out|lock|pid)$|(^|/)\.(?!\./|env[^/]*$)|(-packages|\.(egg|dist)-info)/|torchinductor"
)
_MACHINE_VARIABLE_PATTERN = re.compile(
    r"HOME|USER(NAME)?|LOGNAME|HOST(NAME)?|(OLD)?PWD|PATH|SHELL|SHLVL|_|(COLOR)?TERM|NO_COLOR|COLUMNS|LINES|DISPLAY"
    r"|LANG(UAGE)?|TZ|TE?MP(DIR)?|SCRATCH|VIRTUAL_ENV|TMUX|JOB_COMPLETION_INDEX|(HF|TORCH|CUDA)_HOME|(?i:\w+_proxy)"
    r"|((LOCAL|GLOBAL|GROUP|ROLE|NODE|MACHINE|WORKER)_)?(RANK|WORLD_SIZE)|(NODE|POD|ROLE)_(NAME|IP|ID)|PYTHON\w*"
    r"|\w+_(VISIBLE_DEVICES|NUM_THREADS|CACHE_DIR|OFFLINE)|(HF|HUGGINGFACE|TRANSFORMERS)\w*_CACHE"
    r"|APPDATA|LOCALAPPDATA|USERPROFILE|HOME(DRIVE|PATH)|COMPUTERNAME|COMSPEC|PATHEXT|SYSTEM(ROOT|DRIVE)|WINDIR|OS"
    r"|(_?PACELINE|MASTER|TORCHELASTIC|PET|SLURMD?|OMPI|PMIX?|RAY|KUBERNETES|NCCL|GLOO|SSH|XDG|LC|LD|CONDA)_\w+"
)
# Credentials, places, amounts of hardware, logging, and the settings of libraries and experiment trackers.
_LOCAL_VARIABLE_PATTERN = re.compile(
    r"(\w+_)?(TOKEN|KEY|SECRET|PASS(WORD|WD)?|CREDENTIALS|AUTH|USER(NAME)?|EMAIL|UR[LI]|ENDPOINT|HOST(NAME)?|PORT|ADDR"
    r"|DIR(ECTORY)?|FOLDER|PATH|ROOT|HOME|CACHE|DEVICES?|GPUS?|CPUS?|CORES|THREADS|WORKERS|N?PROCS?|JOBS|MACHINE|NODE"
    r"|RANK|LOG(GING|LEVEL)?|VERBOS(E|ITY)|QUIET|PROGRESS|PROFILE)(_(ID|NAME|LEVEL|COUNT|FILE|BAR))?"
    r"|(WANDB|MLFLOW|COMET|NEPTUNE|CLEARML|AWS|AZURE|GOOGLE|HF|TRANSFORMERS|TOKENIZERS|ACCELERATE|(PY)?TORCH\w*|TF"
    r"|CUDA|CUDNN|CUBLAS|NVIDIA|ROCM|HIP|MKL|OMP|KMP|TQDM|PBS|LSB|SGE|WSL)_\w+|MPLBACKEND",
    re.IGNORECASE,
)
_DISTRIBUTION_PATTERN = re.compile(r"([^-]+)-([^-+]+).*\.(?:dist|egg)-info")  # without a build's name, such as +cpu


class MachinePaths:
    """Translates between this machine's paths and names that mean the same file on all machines.

    ``first_directory``: the working directory on the machine that has started the run.
    """

    def __init__(self, first_directory: str, run_directory: str) -> None:
        self.directory = getcwd()
        self._home = with_slashes(os.path.expanduser("~"))
        # A host may run in a copy, which has each of the first machine's files at its path below this root.
        suffix = without_drive(first_directory)
        self._copy_root = self.directory.removesuffix(suffix) if suffix and self.directory.endswith(suffix) else ""
        roots = find_roots()
        self._root_by_prefix = {
            "$HF_HUB_CACHE/": roots["hub"],
            "$TORCH_HOME/": os.path.dirname(roots["torch"]),
            "~/": self._home,
            "/": self._copy_root,
            "": self.directory,
        }
        ignored = [*_SYSTEM_DIRECTORIES.split(), cache_home(), hugging_face_home(), roots["datasets"]]
        ignored += [join_path(prefix, name) for prefix in (sys.prefix, sys.base_prefix) for name in _PYTHON_DIRECTORIES]
        ignored.append(abspath(run_directory))
        prefixes = {"": "/", **dict.fromkeys(ignored)} | {root: key for key, root in self._root_by_prefix.items()}
        self._roots = [(f"{root.rstrip('/')}/", prefixes[root]) for root in sorted(prefixes, key=len, reverse=True)]

    def to_portable_name(self, file: str) -> str:
        """Returns the name for a path that the script uses; "" for a file of the machine, or of a tool."""
        path = abspath(file)
        root, prefix = next((pair for pair in self._roots if path.startswith(pair[0])), (path[:3], "/"))  # or a drive
        if prefix is None:
            return ""
        is_relative = prefix in ("/", "~/") and (
            not os.path.isabs(file) or with_slashes(file).startswith(f"{self.directory}/")
        )
        name = relpath(path, self.directory) if is_relative else prefix + path.removeprefix(root)
        return "" if _IGNORED_NAME_PATTERN.search(name) or not name.isprintable() else name

    def find_file(self, name: str) -> str:
        prefix = next(filter(name.startswith, self._root_by_prefix))
        return f"{self._root_by_prefix[prefix]}/{name.removeprefix(prefix)}"

    def hash_variable(self, value: str | None, salt: bytes) -> list[bytes]:
        """Returns a hash for each way to read the paths in a value. Two values agree if they share a hash."""
        if value is None:
            return []
        forms = {value, value.replace(self.directory, "\0."), value.replace(self._home, "\0~")}
        return [hmac.digest(salt, os.fsencode(form), "sha256")[:8] for form in forms]


def is_machine_variable(name: str) -> bool:
    return _MACHINE_VARIABLE_PATTERN.fullmatch(name) is not None


def is_local_variable(name: str, value: str | None) -> bool:
    """True if the variable may rightly differ between machines. If it matters, the files or samples differ too."""
    is_path = value is not None and os.path.isabs(os.path.expanduser(value))
    return is_path or _LOCAL_VARIABLE_PATTERN.fullmatch(name) is not None


def fingerprint_file(path: str) -> tuple[str, int] | None:
    """Returns a regular file's checksum and time of modification in ns. Uses only ``lstat`` on any other path."""
    with suppress(OSError, ValueError):
        path = realpath(path)
        if stat.S_ISREG((status := os.lstat(path)).st_mode):
            return _checksum_file(path, status.st_size, change_time_ns(status)), status.st_mtime_ns
    return None


@lru_cache(4096)
def _checksum_file(path: str, size_bytes: int, ctime_ns: int) -> str:
    count = _NUM_SAMPLED_BLOCKS
    offsets = [(size_bytes - _BLOCK_BYTES) * index // (count - 1) for index in range(count)]
    block_bytes = _BLOCK_BYTES
    if size_bytes <= MAX_FULLY_HASHED_BYTES:
        block_bytes *= count
        offsets = [*range(0, size_bytes, block_bytes)]
    checksum = 0
    descriptor = open_file(path, os.O_RDONLY, wait_for_pipe=False)
    try:
        for offset in offsets:
            checksum = zlib.crc32(read_at(descriptor, block_bytes, offset), checksum)
    finally:
        os.close(descriptor)
    return f"{size_bytes}-{checksum:x}"


def find_package_versions(modules: set[str] | None = None) -> dict[str, str]:
    """Returns the versions of the distributions that provide these top-level modules, or of all. Reads them from
    directory names, since ``importlib.metadata`` takes seconds in a large environment."""
    versions = dict[str, str]()
    for directory in filter(os.path.lexists, sys.path):
        with suppress(OSError):
            entries = set(os.listdir(directory))
            for match in filter(None, map(_DISTRIBUTION_PATTERN.fullmatch, sorted(entries))):
                name = match[1].lower().replace(".", "_")
                if (
                    modules is None
                    or name in modules
                    or (name not in entries and _list_top_level_modules(f"{directory}/{match[0]}") & modules)
                ):
                    versions.setdefault(name, match[2])
    return versions


@lru_cache(4096)
def _list_top_level_modules(metadata: str) -> set[str]:
    file = next(filter(os.path.lexists, (f"{metadata}/top_level.txt", f"{metadata}/RECORD")), os.devnull)
    return set(re.findall(r"\n(\w+)", "\n" + Path(file).read_text(encoding="utf-8", errors="replace")))


def run_with_time_limit(steps: Callable[[], Iterator[None]], timeout_s: float) -> None:
    """Runs a generator until the time is over or it fails. Uses a thread, since a read from a file server may hang."""
    has_ended = threading.Event()

    def run_steps() -> None:
        with suppress(Exception):  # a check must not fail the run
            any(has_ended.is_set() for _ in steps())

    thread = threading.Thread(target=run_steps, name=CHECK_THREAD_NAME, daemon=True)
    with suppress(RuntimeError):  # the process may have no more threads
        thread.start()
        budget = TimeBudget(timeout_s, thread.native_id or 0)
        while thread.is_alive() and (remaining_s := budget.remaining_s):
            thread.join(remaining_s)
    has_ended.set()
