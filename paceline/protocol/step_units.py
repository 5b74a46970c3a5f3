"""The units in which a run counts its progress. They are equal only with ``--pace sync`` and fixed workers."""

from typing import NewType

from paceline.paces import Pace

RunSteps = NewType("RunSteps", int)  # the unit of ``--steps``: one optimizer step for each of the initial workers
Pushes = NewType("Pushes", int)  # updates of the shared weights; with asynchronous workers, one for each gradient
SchedulePosition = NewType("SchedulePosition", int)  # the run's batches, in the unit of ``len(loader)``


def counts_periods(pace: Pace) -> bool:
    """True for ``async:H``, where the update log counts periods of up to H steps."""
    return pace.applies_on_arrival and pace.local_steps > 1
