"""Reports to the launcher which weights this worker's script loads into the model.

The launcher compares the reports, since all workers train the same model.
"""

from __future__ import annotations

import zlib
from collections import Counter

from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.params.flat_layout import checksum
from paceline.core.process.context import Context
from paceline.core.steps.call_site import script_place
from paceline.protocol import messages


class Loading:
    """Reports loaded weights, but only with ``--pace sync`` on one host, where all workers have equal weights."""

    def __init__(self, context: Context) -> None:
        self._channel, self._counts = context.channel, Counter[int]()
        # A replacement process has missed what the scripts loaded before, so it reports nothing.
        self._tells = context.job.workers > 1 and not context.run_state.deaths[context.rank]

    def loaded(self, dist_optimizer: DistOptimizer) -> None:
        """Reports a hash of the model's weights after the script has loaded weights."""
        if not (self._tells and dist_optimizer.loads.with_step):
            return
        place, line = script_place()
        self._counts[place] += 1
        mark = 0
        for parameter in dist_optimizer.parameters:
            mark = zlib.crc32(checksum(parameter).to_bytes(4), mark)
        self._channel.send(messages.WeightsLoaded(place, self._counts[place], mark, line))
