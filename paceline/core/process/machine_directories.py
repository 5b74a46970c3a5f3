"""Finds the directories that are elsewhere on each machine: the working directory, the home and the caches.

Hosts without paceline run this file, so it needs only the standard library of Python 3.7.
"""

from __future__ import annotations

import getpass
import os
import re
import socket
from contextlib import suppress


def find_roots() -> dict[str, str]:
    """Returns the ``roots`` of a ``FilePlan``. The caches are where huggingface_hub 2.9, datasets 5.2 and torch 2.13
    look for them. "copy" stands for the first machine's "/", if this process runs in a copy of its files."""
    caches = "|".join(map(re.escape, list_cache_directories()))
    copy = re.match(rf"(?:{caches})/[^/]+/files(?=/|$)", os.getcwd())
    legacy_hub = _read_path_variable("HUGGINGFACE_HUB_CACHE", f"{hugging_face_home()}/hub")
    return {
        "work": os.getcwd(),
        "hub": _read_path_variable("HF_HUB_CACHE", legacy_hub),
        "datasets": _read_path_variable("HF_DATASETS_CACHE", f"{hugging_face_home()}/datasets"),
        "torch": _read_path_variable("TORCH_HOME", f"{cache_home()}/torch") + "/hub",
        "home": os.path.abspath(os.path.expanduser("~")),
        "temporary": _read_path_variable("TMPDIR", "/tmp"),  # ``gettempdir`` would fix its answer for the script
        "copy": copy[0] if copy else "/",
    }


def find_token_files() -> tuple[str, str]:
    """Returns the files in which Hugging Face keeps the user's tokens."""
    token = _read_path_variable("HF_TOKEN_PATH", f"{hugging_face_home()}/token")
    return token, os.path.join(os.path.dirname(token), "stored_tokens")


def copy_name() -> str:
    """Returns the name of the cache directory in which other machines keep this user's files from this machine."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError):  # a user without a name, as in many containers
        user = str(os.getuid())
    return re.sub(r"[^\w.@-]", "_", f"{user}@{socket.gethostname()}")


def list_cache_directories() -> tuple[str, str]:
    """Returns paceline's cache in the home, and the temporary directory that replaces it if the home is read-only."""
    cache = os.environ.get("XDG_CACHE_HOME", "")  # the XDG Base Directory Specification ignores a relative path
    cache = os.path.realpath(cache if os.path.isabs(cache) else os.path.expanduser("~/.cache"))
    temporary = os.path.realpath(_read_path_variable("TMPDIR", "/tmp"))
    return os.path.join(cache, "paceline"), os.path.join(temporary, f".paceline-{os.getuid()}")


def find_writable_cache() -> str:
    """Returns paceline's cache; or a private temporary directory, if the home is read-only."""
    cache, fallback = list_cache_directories()
    existing = cache
    while not os.path.exists(existing) and existing != "/":
        existing = os.path.dirname(existing)
    if not os.access(f"{existing}/", os.W_OK):
        with suppress(OSError):
            os.makedirs(fallback, 0o700, exist_ok=True)
            status = os.lstat(fallback)
            if status.st_uid == os.getuid() and not status.st_mode & 0o077:  # another user may have made it
                return fallback
    return cache


def hugging_face_home() -> str:
    return _read_path_variable("HF_HOME", f"{cache_home()}/huggingface")


def cache_home() -> str:
    return _read_path_variable("XDG_CACHE_HOME", "~/.cache")


def _read_path_variable(name: str, default: str) -> str:
    return os.path.abspath(os.path.expandvars(os.path.expanduser(os.environ.get(name) or default)))
