"""Converts a checkpoint's step counts when a run is resumed with another synchronization mode (``--pace``)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from paceline.paces import Pace, parse_pace


def convert_step_counts(pace: Pace, state: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the checkpoint's ``state`` with its step counts converted to the synchronization mode ``pace``. At
    ``local:H``, an optimizer's counter counts parameter averagings; in all other modes it counts steps. The gain of
    ``--scale-lr`` is measured anew, since gradients and changes of weights differ in size.
    """
    step = state["step"]
    was_local = parse_pace(state["pace"]).averages_parameters
    if was_local == pace.averages_parameters:
        return dict(state)
    if pace.averages_parameters:
        return {**state, "exchanges": [counters | {"steps": step, "gain": []} for counters in state["exchanges"]]}
    primary = {"leading": (state["leading"][0], step, step)} if "leading" in state else {}
    return {
        **state,
        "exchanges": [counters | {"number": step, "gain": []} for counters in state["exchanges"]],
        **primary,
    }
