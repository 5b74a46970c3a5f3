"""The barrier of torch's process groups gives up on a missing rank, but not while this rank's GPU waits for it."""

import pytest
from torch.distributed import HashStore

from paceline.extensions.ddp.torch_groups.store_barrier import StoreBarrier


@pytest.mark.parametrize("num_busy_waits", [0, 3])
def test_barrier_outlasts_timeouts_while_device_is_busy(num_busy_waits):
    store = HashStore()
    answers = [False] + [True] * num_busy_waits

    def is_device_busy():
        if len(answers) == 1 and num_busy_waits:  # the slow rank has joined the collective, and arrives
            assert StoreBarrier(store, 1, 2, 0.01).wait()
        return answers.pop()

    assert StoreBarrier(store, 0, 2, 0.01, is_device_busy).wait() is bool(num_busy_waits)
