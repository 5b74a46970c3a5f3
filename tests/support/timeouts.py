"""How long tests wait for something before they call it a hang."""

import os


def scaled_timeout(seconds: float) -> float:
    """``seconds`` on a quiet machine, and longer if several programs share each core."""
    return seconds * max(1.0, os.getloadavg()[0] / len(os.sched_getaffinity(0)))
