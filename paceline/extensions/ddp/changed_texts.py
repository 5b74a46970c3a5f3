"""Finds the script's strings that differ from those of its first start, such as a directory with a random name."""

from __future__ import annotations

import argparse
import dataclasses
import re
from collections.abc import Mapping
from pathlib import PurePath
from types import SimpleNamespace

import msgspec

from paceline.core.interpreter.stack_frames import user_scopes_on_stack
from paceline.core.variables.text_hashes import hash_text, matches_stored_text
from paceline.extensions.ddp.replay_log import ReplayLog


def texts_with_digits(others: Mapping[str, str] = {}) -> dict[str, str]:
    """Returns the strings and paths that may contain a timestamp or a random name, among the script's variables, its
    config objects, and ``others``."""
    values: dict[str, object] = dict(others)
    for scope in user_scopes_on_stack().values():
        for name, value in scope.read_variables().items():
            is_settings = type(value) in (argparse.Namespace, SimpleNamespace) or dataclasses.is_dataclass(type(value))
            members = getattr(value, "__dict__", {}) if is_settings else {}
            values |= {name: value, **{f"{name}.{key}": members[key] for key in members}}
    texts = {label: str(value) for label, value in values.items() if issubclass(type(value), str | PurePath)}
    return {label: text for label, text in texts.items() if len(text) < 500 and re.search(r"\d{4}", text)}


def find_changed_texts(texts: Mapping[str, str], log: ReplayLog, call_name: str) -> list[str]:
    """Records hashes of ``texts``. In a restarted script, returns the names of those that have changed."""
    data = log.remember(call_name, lambda: msgspec.msgpack.encode({name: hash_text(texts[name]) for name in texts}))
    first = msgspec.msgpack.decode(data, type=dict[str, str])
    changed = [name for name in texts if name in first and not matches_stored_text(texts[name], first[name])]
    return [name for name in changed if not matches_stored_text(ascii(texts[name]), first[name])]  # up to version 0.6
