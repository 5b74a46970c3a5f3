"""The period of ``--pace local:H``: local SGD (Stich 2019); with an outer momentum, DiLoCo (Douillard et al. 2023)."""

from __future__ import annotations

from typing import Any

import torch

from paceline.core.exchange.periods.period import Period
from paceline.core.memory.spill_files import read_only_copies


class LocalSGDPeriod(Period):
    """Its update is the outer gradient: the shared parameters minus the worker's own."""

    takes_local_steps = True

    def _write_update(self) -> None:
        self._owner.replica.write_outer_gradient()

    @property
    def _parameters_by_name(self) -> dict[str, torch.Tensor]:
        return dict(zip(self._owner.replica.parameter_names, self._owner.replica.parameters, strict=True))

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"weights": read_only_copies(self._parameters_by_name)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        with torch.no_grad():
            for name, parameter in self._parameters_by_name.items():
                parameter.copy_(state.get("weights", {}).get(name, parameter))
