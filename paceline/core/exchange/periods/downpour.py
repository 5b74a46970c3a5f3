"""The period of ``--pace async:H``: Downpour SGD (Dean et al. 2012)."""

from __future__ import annotations

from paceline.core.exchange.periods.period import Period
from paceline.core.exchange.synchronizer import PushMetadata


class DownpourPeriod(Period):
    """Its update is the sum of the gradients, so the script's own changes of parameters are lost."""

    takes_local_steps = True
    _num_edit_checks_left = 100  # only the first steps look for such changes
    _parameter_norms: list[float] | None = None  # after the last step or pull

    def step(self, push: PushMetadata) -> bool:
        replica = self._owner.replica
        if self._num_edit_checks_left:
            self._num_edit_checks_left -= 1
            self.has_lost_param_edits = self._parameter_norms not in (None, replica.parameter_norms())
        if push.weight >= 0:
            replica.accumulate_gradients(is_first=self._totals.weight < 0)
        must_end = super().step(push)
        self.after_pull()
        return must_end

    def after_pull(self) -> None:
        self._parameter_norms = self._owner.replica.parameter_norms() if self._num_edit_checks_left else None
