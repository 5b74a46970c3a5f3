"""One example of each message between the processes of a machine."""

from __future__ import annotations

from typing import Any

from paceline.protocol import messages

# The numbers are the protocol: a message that is renumbered or whose fields move breaks older peers unseen.
WIRE: list[tuple[Any, list[Any]]] = [
    (messages.Wrap(1, "copy", b"s", 7, "w"), [1, 1, "copy", b"s", 7, "w", [], ""]),
    (messages.Memory(1, 7, "copy", b"s"), [2, 1, 7, "copy", b"s", []]),
    (messages.Steps(b"r"), [3, b"r"]),
    (messages.Logged(4, {"a": 0.5}), [4, 4, {"a": 0.5}]),
    (messages.LoggedBehind(4, None, 3, {"a": 0.5}), [17, 4, None, 3, {"a": 0.5}]),
    (messages.Pass(0, 1, None), [5, 0, 1, None]),
    (messages.Ended("r"), [6, "r"]),
    (messages.Failed("K", "w", "y", "f", "t"), [7, "K", "w", "y", "f", "t", 0]),
    (messages.Finished(), [8]),
    (messages.Stop("r"), [9, "r"]),
    (messages.Fork("worker", 1, b"s"), [10, "worker", 1, b"s"]),
    (messages.Forked("worker", 1, 99), [11, "worker", 1, 99]),
    (messages.Exited("worker", 1, 99, -9), [12, "worker", 1, 99, -9]),
    (messages.ForkserverReady({"torch": "2"}), [13, {"torch": "2"}]),
    (messages.Interrupt(2), [33, 2]),
    (messages.LongMessage(70_000), [36, 70_000]),
    (messages.Joined(2), [40, 2]),
    (messages.RowServers(b"x"), [61, b"x"]),
    (messages.Scale(4, 2), [41, 4, 2]),
    (messages.Scaled(("t",), "K", "w", "y", "f"), [42, ["t"], "K", "w", "y", "f"]),
    (messages.AdoptWorker(b"s"), [44, b"s"]),
]
EXAMPLES = [message for message, _ in WIRE]
