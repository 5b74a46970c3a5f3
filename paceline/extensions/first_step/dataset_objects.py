"""Walks the objects that a data set refers to: to find the folders of its samples, and to undo what reading changes."""

from __future__ import annotations

import os
import posixpath
import random
from argparse import Namespace
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from types import FunctionType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch.utils.data import Dataset

from paceline.core.process.user_traceback import is_user_file
from paceline.protocol.hosts.file_plan import is_within
from paceline.system.paths import abspath, getcwd

_MAX_OBJECTS = 20_000
_MAX_ITEMS = 500  # of one container, evenly spread
_MAX_FOLDERS = 16
_MAX_PATH_LENGTH = 500


def find_file_folders(dataset: Any) -> list[tuple[str, str]]:
    """Finds the file paths that a data set stores. Returns their absolute folders, each with a file extension."""
    work = getcwd()
    directories_by_kind = defaultdict[tuple[str, ...], list[str]](list)
    for path in _iter_paths(dataset):
        directory, name = posixpath.split(path)
        if (suffix := posixpath.splitext(name)[1])[1:].isalnum() and directory != work:
            is_inside = is_within(directory, work)
            top = directory.removeprefix(work).split("/")[:2] if is_inside else directory.split("/")[:3]
            directories_by_kind[suffix, *top].append(directory)
    kinds = sorted(directories_by_kind, key=lambda kind: -len(directories_by_kind[kind]))[:_MAX_FOLDERS]
    return [(posixpath.commonpath(directories_by_kind[kind]), kind[0]) for kind in kinds]


def find_named_folders(dataset: Any) -> list[tuple[str, str]]:
    """Like ``find_file_folders``, for a data set that joins a folder with names. The suffix "" stands for any."""
    work = getcwd()
    home = abspath(os.path.expanduser("~"))
    paths = [path for path in _iter_paths(dataset) if not (is_within(work, path) or is_within(home, path))]
    folders = [(path, "") for path in dict.fromkeys(paths) if not posixpath.splitext(path)[1]]
    suffixes = [posixpath.splitext(path)[1] for path in paths if posixpath.dirname(path) == work]
    many = [(work, suffix) for suffix in dict.fromkeys(suffixes) if suffix and suffixes.count(suffix) > _MAX_FOLDERS]
    return [*folders[: 2 * _MAX_FOLDERS], *many[:2]]


@contextmanager
def preserve_state(dataset: Any) -> Iterator[None]:
    """Restores the data set's attributes, containers and random generators after the block. So a file that it has
    opened meanwhile does not keep a DataLoader from pickling it."""
    with ExitStack() as restorers:
        for value in _iter_objects(dataset):
            if restore := _save_state(value):
                restorers.callback(restore)
        yield


def _save_state(value: Any) -> Callable[[], object] | None:
    match value:
        case random.Random() if not isinstance(value, random.SystemRandom):
            return partial(value.setstate, value.getstate())
        case np.random.RandomState():
            return partial(value.set_state, value.get_state())
        case torch.Generator():
            return partial(value.set_state, value.get_state())
        case np.random.Generator():
            return partial(setattr, value.bit_generator, "state", value.bit_generator.state)
        case list():
            return partial(value.__setitem__, slice(None), [*value])
        case dict() | set() if type(value) in (dict, set):
            return partial(_refill, value, value.copy())
    return None


def _refill(container: Any, saved: Any) -> None:
    container.clear()
    container.update(saved)


def _iter_paths(dataset: Any) -> Iterator[str]:
    """Yields each string that could be a path, as an absolute one."""
    for value in _iter_objects(dataset):
        text = os.fsdecode(value) if isinstance(value, str | os.PathLike) else ""
        if 0 < len(text) < _MAX_PATH_LENGTH and text.isprintable():
            yield abspath(os.path.expanduser(text))


def _iter_objects(root: Any) -> Iterator[Any]:
    """Yields the nearest objects first."""
    found = {id(root): root}
    pending = deque([root])
    while pending:
        yield (value := pending.popleft())
        with suppress(Exception):  # the script's objects may raise anything
            for child in _list_children(value) if len(found) < _MAX_OBJECTS else ():
                if id(child) not in found:
                    found[id(child)] = child
                    pending.append(child)


def _list_children(value: Any) -> list[Any]:
    if isinstance(value, FunctionType):
        if not is_user_file(value.__code__.co_filename):
            return []
        used_globals = map(value.__globals__.get, value.__code__.co_names)
        return [*value.__code__.co_consts, *used_globals, *(cell.cell_contents for cell in value.__closure__ or ())]
    if type(value).__module__.startswith("pandas"):
        return [value.iloc[:: len(value) // _MAX_ITEMS + 1].to_numpy().tolist()]
    if isinstance(value, np.ndarray):
        return [*value[:: len(value) // _MAX_ITEMS + 1].tolist()] if value.dtype.kind in "OU" else []
    if isinstance(value, dict | list | tuple):
        items = [*value.values()] if isinstance(value, dict) else value
        return [*items[:: len(items) // _MAX_ITEMS + 1]]
    if isinstance(value, type | torch.Tensor) or not hasattr(value, "__dict__"):
        return []
    classes = [each for each in type(value).__mro__ if _is_user_class(each)]
    is_transform = callable(value)
    if classes or is_transform or isinstance(value, Dataset | Namespace | SimpleNamespace):
        members = (member for each in classes for name, member in vars(each).items() if _is_used_by_samples(name))
        return [vars(value), *members]
    return []


def _is_user_class(kind: type) -> bool:
    functions = (member for member in vars(kind).values() if isinstance(member, FunctionType))
    return any(is_user_file(function.__code__.co_filename) for function in functions)


def _is_used_by_samples(name: str) -> bool:
    return name in ("__getitem__", "__call__") or not name.startswith("__")
