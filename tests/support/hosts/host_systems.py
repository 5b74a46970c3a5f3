"""Makes a host of ``namespaces.py`` differ from the others as a real machine does: by its name, home, temporary
directory, caches, variables, and the order in which it lists a folder."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
import uuid
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.support.paths import ROOT

TEMPORARY_DIRECTORY = "/run/tmp"  # short, since the path of a socket in it may have only 107 bytes
# Hiding these leaves a host with only the system's python3.
PYTHON_DIRECTORIES = tuple(Path(path) for path in (sys.prefix, sys.base_prefix, ROOT) if str(path) != "/usr")
_CACHE_VARIABLES = ("HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE", "TORCH_HOME")  # if unset, below XDG_CACHE_HOME
_MAX_KEPT_BYTES = 1 << 20
# ext4 lists a folder by a hash of the names, with a seed for each file system. Without loop devices, tmpfs lists by
# age. The shell also unmounts if the test is killed.
_MOUNT = """
{ [ "$2" = 0 ] && truncate -s 64G "$0.img" &&
  mkfs.ext4 -q -O ^has_journal,^resize_inode,sparse_super2 -E "hash_seed=$1,lazy_itable_init=1" "$0.img" &&
  mount -o loop,nobarrier,noinit_itable "$0.img" "$0"; } >&2 || mount -t tmpfs -o "size=$2m" none "$0" || exit
rm -f "$0.img"; echo mounted; read _; umount -l "$0"
"""


@dataclass(frozen=True)
class HostSystem:
    """What the processes of one host see, whether SSH or a test starts them."""

    name: str
    directory: Path  # for the host's temporary files and its /etc/hosts
    home: Path
    project_path: Path  # where the host has ``disk``
    disk: Path | None = None  # None: the project's folder is empty
    passwd: Path | None = None
    hidden: Sequence[Path] = ()  # directories that are empty on this host

    @property
    def cache(self) -> Path:
        """Holds the caches ``huggingface``, ``torch`` and ``paceline``."""
        return self.home / "cache"

    def create_files(self) -> None:
        for path in (self.home, self.directory / "tmp"):
            path.mkdir(exist_ok=True)
        (self.directory / "tmp").chmod(0o1777)
        (self.directory / "hosts").write_text(f"{Path('/etc/hosts').read_text()}\n127.0.1.1 {self.name}\n")

    def variables(self, inherited: Collection[str] = ()) -> dict[str, str]:
        """Returns the host's own variables, except those that it is to inherit."""
        own = {"HOME": self.home, "XDG_CACHE_HOME": self.cache, "TMPDIR": TEMPORARY_DIRECTORY, "HOSTNAME": self.name}
        if self.passwd is None:  # else matplotlib lists all fonts again in each test
            own["MPLCONFIGDIR"] = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "matplotlib")
        return {name: str(value) for name, value in own.items() if name not in inherited}

    def command_prefix(self, inherited: Collection[str] = ()) -> tuple[str, ...]:
        """Goes between ``Host.exec_prefix``, which gives a command mounts of its own, and the command."""
        empty = ("mount", "-t", "tmpfs", "-o", "mode=755", "none")
        steps = [
            ("hostname", self.name),
            (*empty, "/run"),
            ("mkdir", "-p", "/run/sshd", TEMPORARY_DIRECTORY, self.project_path),
            ("mount", "--bind", self.directory / "tmp", TEMPORARY_DIRECTORY),
            ("mount", "--bind", self.directory / "hosts", "/etc/hosts"),
            (*(("mount", "--bind", self.disk) if self.disk else empty), self.project_path),
            *([("mount", "--bind", self.passwd, "/etc/passwd")] if self.passwd else []),
            *((*empty, path) for path in sorted(set(self.hidden), reverse=True)),  # inner ones first
            ("cd", self.project_path),
            ("unset", *(name for name in _CACHE_VARIABLES if name not in inherited)),
            *(("export", f"{name}={value}") for name, value in self.variables(inherited).items()),
        ]
        script = " && ".join(shlex.join(map(str, step)) for step in steps)
        return ("unshare", "--uts", "sh", "-c", f'{script} && exec "$@"', "sh")


@contextmanager
def own_file_system(directory: Path, seed: int, size_mb: int = 0) -> Iterator[None]:
    """Mounts an empty file system, whose order of listing a folder depends on ``seed``. Afterwards ``directory`` has
    only the small files of its run directories, for the checks at a test's end. ``size_mb``: 0 for no limit."""
    command = ["sh", "-c", _MOUNT, str(directory), str(uuid.UUID(int=seed)), str(size_mb)]
    kept = directory.with_suffix(".kept")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as shell:
        assert shell.stdout is not None
        assert shell.stdout.readline(), f"{directory} cannot be mounted"
        try:
            yield
        finally:
            kept.mkdir()
            for runs in directory.glob("**/runs"):
                with suppress(OSError):
                    shutil.copytree(runs, kept / runs.relative_to(directory), copy_function=_copy_if_small)
            shell.communicate(b"\n")
            kept.replace(directory)


def _copy_if_small(source: str, target: str) -> None:
    if os.path.isfile(source) and os.path.getsize(source) <= _MAX_KEPT_BYTES:
        shutil.copy(source, target)
