"""Decides in which steps a remote worker gets the averaged gradient (``allreduce/relayed_average.py``)."""

from __future__ import annotations

from contextlib import suppress

from paceline.core.memory.run_state import AWAITS_SERVED_WORKER
from paceline.core.process.process_context import ProcessContext
from paceline.hosts.allreduce import compressed_updates
from paceline.hosts.allreduce.relayed_average import send_average, should_relay_averages
from paceline.hosts.links.worker_link_proxy import WorkerConnection
from paceline.hosts.proxy.gradient_route_proxy import GradientRoute
from paceline.network.link import LinkEndedError
from paceline.protocol.hosts import mirror_messages, regrouping_rules


class AverageRelay:
    """Sends each step's average to a host that has the optimizer's state, if the host cannot compute it."""

    def __init__(self, route: GradientRoute, context: ProcessContext, channel: WorkerConnection) -> None:
        self._route = route
        self._run_state = context.run_state
        self._channel = channel
        self._is_enabled = should_relay_averages(context.job, route.dist_optimizer.spec)
        self._pusher = route.pusher  # its ``relayed_steps`` follow the last step that the worker has applied
        self._pending_request: mirror_messages.ApplyAverage | None = None

    def on_mirror_current(self, step: int) -> None:
        if self._is_enabled and self._route.is_local_root:
            self._pusher.relayed_steps = range(step + 1, step + 1 + regrouping_rules.MAX_RELAYED_STEPS)
        self.on_parameters_current(step)

    def on_parameters_current(self, step: int) -> None:
        if self._route.update_codec is not None and self._route.param_placement != mirror_messages.COORDINATOR_MEMORY:
            self._pusher.relayed_steps = range(step + 1, step + 1 + compressed_updates.MAX_PERIODS)

    def on_exact_parameters_sent(self, step: int) -> None:
        """Plain averages have no state, so they can also be relayed to a worker that has not repeated ``step``."""
        if self._route.update_codec is not None:
            self._pusher.relayed_steps = range(step + 1, self._pusher.relayed_steps.stop)

    def on_state_lost(self) -> None:
        self._pusher.relayed_steps = range(0)
        self._pending_request = None

    def can_relay(self, step: int) -> bool:
        return step in self._pusher.relayed_steps[:1]

    def is_mirror_shared(self, contributors: tuple[int, ...]) -> bool:
        """True if several workers go on sharing the mirror. Whichever of their proxies comes first refreshes it."""
        route = self._route
        return route.param_placement == mirror_messages.HOST_MIRROR and not route.will_group_end(contributors)

    def forward_step(self, step: int, contributors: tuple[int, ...]) -> None:
        """Called once the contributors of a step are known, while their gradients cannot change."""
        route = self._route
        self._pending_request = None
        if route.mirror_forwarder is not None:
            route.mirror_forwarder.forward_step(step, contributors)
            if route.mirror_forwarder.get_step_command(step) is not None:
                return
        if self.is_mirror_shared(contributors) or not self.can_relay(step):
            return
        memory = route.dist_optimizer.memory
        # If the link has ended, sending the next answer raises the same error.
        with suppress(LinkEndedError), self._run_state.report_waiting(AWAITS_SERVED_WORKER):
            self._pending_request = send_average(
                self._channel.link, route.index, memory, step, contributors, route.update_codec, route.add_sent_bytes
            )

    def apply_on_worker(self) -> bool:
        """Makes the worker apply the average that it was sent. Returns False if there is none."""
        request, self._pending_request = self._pending_request, None
        if request is not None:
            self._channel.call_worker(request)
            self._pusher.relayed_steps = self._pusher.relayed_steps[1:]
        return request is not None
