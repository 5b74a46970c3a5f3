"""Compares the workers' speeds, and tells the user at the end of a run if a slow worker has held up the others."""

from __future__ import annotations

from collections.abc import Mapping

from paceline.core.steps.metrics import TimeBreakdown

CLEAR = 1.25  # a worker counts as slow if its steps take at least this many times as long as the fastest worker's
WAITED = 0.15  # advice is given only if the other workers spent at least this fraction of their time waiting
FEWEST = 50  # fewest steps needed to judge a worker's speed; with fewer, start-up time would dominate


def advice(workers: Mapping[int, TimeBreakdown], option: str = "--balance") -> str:
    """Returns advice to balance batch sizes if one slow worker has held up the others; otherwise "".

    ``option`` is the name to show for the ``--balance`` option.
    """
    step_s = {worker: spent.busy_s / spent.steps for worker, spent in workers.items() if spent.steps >= FEWEST}
    if len(step_s) < 2:
        return ""
    *others, slowest = sorted(step_s, key=step_s.__getitem__)
    times = step_s[slowest] / max(step_s[others[0]], 1e-9)
    # Count only waiting that the slow worker can have caused: workers also wait while a machine is down.
    slower_s = {one: (step_s[slowest] - step_s[one]) * workers[slowest].steps for one in others}
    waited_s = sum(min(workers[one].waiting_s, slower_s[one]) for one in others)
    waited = waited_s / max(sum(workers[one].waiting_s + workers[one].busy_s for one in others), 1e-9)
    if times < CLEAR or waited < WAITED:
        return ""
    text = f"worker {slowest} was {times:.1f} times slower than worker {others[0]}, and the others waited "
    text += f"{100 * waited:.0f} % of their time: use {option}"
    # Compare the throughput of all n workers at the slowest one's speed with that of n - 1 at the second slowest's.
    if len(step_s) * step_s[others[-1]] < len(others) * step_s[slowest]:
        text += f"; even without worker {slowest} the run would be faster"
    return text
