"""Looks up the tables of transitions of loaders and of restarts.

A table has a row for each event, which maps every state that allows the event to the next state. A record may have
several state machines, each an enum; a row concerns only those of which it lists a state.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import Any

from paceline.errors import raise_in_tests


def next_state[StateT: Enum](state: StateT, event: object, row: Mapping[Enum, Any]) -> StateT:
    """An event that ``row`` does not allow keeps the state, since a user's script may do what no test does."""
    if state not in row and type(state) in map(type, row):
        raise_in_tests(f"unlisted transition: {event} in {state}")
    return row.get(state, state)  # type: ignore[no-any-return]


def unchanged(*states: Enum) -> dict[Enum, Any]:
    """Returns the part of a row that allows an event in ``states``, where it changes nothing."""
    return {state: state for state in states}
