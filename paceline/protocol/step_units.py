"""The units in which a run counts its progress. They are equal only with ``--pace sync`` and fixed workers."""

from typing import NewType

RunSteps = NewType("RunSteps", int)  # the unit of ``--steps``: one optimizer step for each of the initial workers
Pushes = NewType("Pushes", int)  # updates of the shared weights; with asynchronous workers, one for each gradient
Periods = NewType("Periods", int)  # how often each worker has sent the result of its local steps
SchedulePosition = NewType("SchedulePosition", int)  # the run's batches, in the unit of ``len(loader)``
