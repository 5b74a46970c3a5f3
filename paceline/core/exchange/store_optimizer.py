"""Shares the tensors of a ``run.store``, which the script reads and updates when it wants."""

from __future__ import annotations

from paceline.core.exchange.dist_optimizer import DistOptimizer


class StoreOptimizer(DistOptimizer):
    """The tensors of a ``run.store``, kept in the run's shared memory. Implements the protocol ``SharedTensors``."""

    def push(self) -> None:
        self.await_applied()
        self.replica.write_gradients()
        self.replica.write_settings(self.stepped_by)
        self._arrivals.push()

    def pull(self, place: int) -> None:
        self.refresh()  # copies all tensors of the store, not only the requested one

    def await_applied(self) -> None:
        self._arrivals.await_applied()
