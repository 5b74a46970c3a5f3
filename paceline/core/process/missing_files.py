"""Finds the file that a script has missed on another machine, and the path that ``--include-files`` should name."""

from __future__ import annotations

import os
import re

from paceline.core.process.file_snapshot import FileSnapshot
from paceline.core.process.referenced_files import SETTINGS_SUFFIXES
from paceline.system.paths import getcwd

UNRELATED_ERROR_SEPARATOR = "During handling of the above exception"
_FILE_PATTERNS = (
    r"name = '(.+?)', errno = 2\b",  # h5py
    r"unable to open file <(.+)> in .*No such file",  # torch.from_file
    r"The provided filename (.+) does not exist",  # torch.jit.load
    r"Repo id must be in the form .*?: '(.+?)'",  # from_pretrained takes a missing directory for a model's name
    r"""^FileNotFoundError: .*? (?:b|PosixPath\()?['"](.+?)['"](?!\w)""",  # Python, pyarrow.csv, datasets
    r"No such file or directory(?: \(os error 2\))?: (.+)",  # safetensors
    r"^FileNotFoundError: (?:Directory |File )?(.+?) (?:not found|does not exist)",  # numpy, datasets, pandas
    r"^FileNotFoundError: (\S+|[^\s:]*/.+)$",  # pyarrow.parquet
)
_COPY_ROOT_PATTERN = re.compile(r"^/.*?/paceline/[^/]+@[^/]+/files(?=/)")  # a host's copy of the first machine's files
_WORD_PATTERN = re.compile(r""""([^"\n]+)"|'([^'\n]+)'|([\w./~-]+)""")


def find_missing_path(traceback: str) -> str:
    """Returns the path in a form that also holds on the first machine, or "". Call it where the script has failed.
    Reads the traceback's text, which also covers the errors of a DataLoader's processes and of pipeline stages."""
    text = traceback.rpartition(UNRELATED_ERROR_SEPARATOR)[2]
    match = next(filter(None, (re.search(pattern, text, re.MULTILINE) for pattern in _FILE_PATTERNS)), None)
    return to_first_machines_path(match[1]) if match else ""


def to_first_machines_path(path: str) -> str:
    """Returns a path of this machine in a form that also holds on the first one."""
    path = path.removeprefix(f"{getcwd()}/").removeprefix(os.getcwd() + os.sep)
    if _COPY_ROOT_PATTERN.match(path):
        return _COPY_ROOT_PATTERN.sub("", path)
    home = os.path.expanduser("~/")
    return f"~/{path.removeprefix(home)}" if path.startswith(home) else path


def choose_included_path(missing_path: str, snapshot: FileSnapshot) -> str:
    """Returns the folder that the script would miss more files of, or else the file; "" if this machine lacks it too.

    That folder is the widest one that an argument, a module or a settings file names, or else the file's own if it has
    others of that suffix. A folder that contains the project or the home is never chosen.
    """
    path = os.path.abspath(os.path.expanduser(missing_path))
    if not (missing_path and os.path.exists(path)):
        return ""
    texts = [text for name, text in snapshot.contents.items() if name.endswith((".py", *SETTINGS_SUFFIXES))]
    words = {"".join(groups) for text in texts for groups in _WORD_PATTERN.findall(text.decode(errors="replace"))}
    words.update(word.rpartition("=")[2] for word in snapshot.args)
    candidates = {os.path.abspath(os.path.expanduser(word)) for word in words if "\0" not in word}
    if os.path.isfile(path) and _has_similar_files(path):
        candidates.add(os.path.dirname(path))
    too_wide = f"{os.getcwd()}/", os.path.expanduser("~/")
    folders = [
        each
        for each in candidates
        if path.startswith(f"{each}/") and not any(other.startswith(f"{each}/") for other in too_wide)
    ]
    return min(folders, default=path).removeprefix(os.getcwd() + os.sep)


def _has_similar_files(path: str) -> bool:
    directory, name = os.path.split(path)
    suffix = os.path.splitext(name)[1]
    if not os.access(directory, os.R_OK) or name.startswith("."):
        return False
    return any(other != name and os.path.splitext(other)[1] == suffix for other in os.listdir(directory))
