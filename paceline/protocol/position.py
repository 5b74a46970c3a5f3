"""Says where a worker's script is. A saved or copied state names its position, and is right only there: between two
epochs, a script steps schedulers, sets learning rates and counts epochs, which must happen neither twice nor never.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

POSITION_KEY = "position"  # in the document of a worker's state
# Values of ``TrainingPosition.loop`` that are no evaluation's loader.
TRAINING_LOOP = -1
NO_LOOP = -2


class TrainingPosition(NamedTuple):
    num_epochs: int = 0  # training loops that the script has left
    loop: int = NO_LOOP

    @property
    def is_training(self) -> bool:
        return self.loop == TRAINING_LOOP

    @property
    def num_begun_epochs(self) -> int:
        return self.num_epochs + self.is_training


NO_POSITION = TrainingPosition(-1)  # of a state that is right nowhere


def read_position(document: Mapping[str, Any]) -> TrainingPosition | None:
    """Returns the position of a worker's state; None for a checkpoint of version 0.5.0 or earlier."""
    return TrainingPosition(*document[POSITION_KEY]) if document.get(POSITION_KEY) else None


def infer_position(loader_states: Sequence[Mapping[str, Any]]) -> TrainingPosition:
    """Returns the position of a checkpoint whose states name none, from the loaders in its state.json."""
    num_epochs = sum(state["passes"] for state in loader_states if state["trained"])
    return TrainingPosition(num_epochs, TRAINING_LOOP if loader_states else NO_LOOP)
