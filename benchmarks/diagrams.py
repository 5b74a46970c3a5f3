"""Draws the manual's diagrams, docs/images/*.svg: ``python -m benchmarks.diagrams``.

They are as wide as a phone's screen, and have their own colours for a dark one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from benchmarks.harness.svg_diagram import DIRECTORY, LINE, Diagram
from paceline.core.data.sample_assignment import batch_bounds, owner_ranks


def processes() -> Diagram:
    """What `paceline run` starts, and what happens in each step."""
    picture = Diagram(
        "A launcher starts two workers. Each runs the script; optimizer.step() averages their gradients", 340
    )
    picture.box(20, 14, 400, ["launcher", "starts the workers, watches them, replaces a lost one"])
    for x, batches, name in ((20, "batches 0, 2, 4, ...", "worker 0"), (230, "batches 1, 3, 5, ...", "worker 1")):
        picture.arrow((x + 95, 66), (x + 95, 92))
        lines = [name, "`train.py`", batches, "`loss.backward()`", "`optimizer.step()`"]
        picture.box(x, 94, 190, lines)
        picture.arrow((x + 95, 206), (x + 95, 244), both=True)
    picture.text(220, 230, "gradients, then parameters", "dim middle")
    lines = ["memory that both share", "the mean of their gradients, one step,", "the same new parameters for both"]
    picture.box(20, 246, 400, lines, "inner")
    return picture


def assignment() -> Diagram:
    """Which of three workers trains on which sample, computed by the code that decides it."""
    samples, size, workers = 24, 2, 3
    bounds = batch_bounds(samples, size, workers)
    of_batch = np.repeat(owner_ranks("round_robin", np.arange(len(bounds) - 1), None, workers, 0, 0), np.diff(bounds))
    numbers = np.arange(samples)
    rows: dict[str, tuple[Sequence[int], str]] = {
        "round_robin": (of_batch.tolist(), "batches in turn (default)"),
        "lease": (_leased(samples // size, size), "the next batch when free; worker 2 is slow"),
        "block": (owner_ranks("block", numbers, samples, workers, 0, 0).tolist(), "a range each"),
        "hash": (owner_ranks("hash", numbers, samples, workers, 0, 0).tolist(), "the same samples in every epoch"),
        "random": (owner_ranks("random", numbers, samples, workers, 0, 1).tolist(), "others in every epoch"),
    }
    picture = Diagram(
        "24 samples in batches of 2, and the worker that trains on each, for five values of --assign", 324
    )
    for worker in range(workers):
        picture.rectangle(20 + 110 * worker, 14, 14, 14, fill=f"w{worker}")
        picture.text(40 + 110 * worker, 26, f"worker {worker}")
    each = 400 / samples
    for row, (name, (chosen, what)) in enumerate(rows.items()):
        y = 58 + 54 * row
        picture.text(20, y, name, "code bold")
        picture.text(420, y, what, "dim end")
        for place, worker in enumerate(chosen):
            picture.rectangle(20 + each * place + 1, y + 8, each - 2, 16, fill=f"w{worker}")
    return picture


def _leased(batches: int, size: int) -> list[int]:
    """Returns the worker of each sample if workers take batches when they are free. Worker 2 takes 3 times as long."""
    free_at, chosen = [0.0, 0.1, 0.2], list[int]()
    for _ in range(batches):
        worker = free_at.index(min(free_at))
        free_at[worker] += 3 if worker == 2 else 1
        chosen += [worker] * size
    return chosen


def two_owners() -> Diagram:
    """What crosses between the owners of two tables (`run.columns`)."""
    picture = Diagram("Row indices and gradients go to the other owner, activations come back. The tables stay", 194)
    picture.box(14, 16, 132, ["you", "labels", "your table", "your part", "of the model"])
    picture.box(294, 16, 132, ["another owner", "", "their table", "their part", "of the model"])
    for y, text, points in (
        (36, "row indices", ((150, 42), (290, 42))),
        (72, "activations", ((290, 78), (150, 78))),
        (108, "gradients", ((150, 114), (290, 114))),
    ):
        picture.text(220, y, text, "middle")
        picture.arrow(*points)
    picture.text(220, 156, "Tables, labels and weights never cross.", "middle")
    picture.text(220, 176, "What crosses can tell something about them.", "dim middle")
    return picture


def replacement() -> Diagram:
    """A step, a death and a restart, on the time lines of two workers."""
    picture = Diagram("Two workers step together. Worker 1 is killed; a new process catches up and joins", 290)
    picture.text(14, 58, "worker 0")
    picture.text(14, 112, "worker 1")
    for x, title, kind in ((117, "steps", ""), (181, "death", "dead"), (261, "restart", ""), (387, "steps", "")):
        picture.text(x, 28, title, f"bold middle {kind}")
    for step in range(10):
        x = 86 + 34 * step
        picture.rectangle(x, 44, 28, 18, fill="w0")
        if step < 2 or step > 7:
            picture.rectangle(x, 98, 28, 18, fill="w0" if step < 2 else "new")
            picture.arrow((x + 14, 64), (x + 14, 96), both=True)
    picture.rectangle(154, 98, 16, 18, fill="w0")
    picture.text(181, 112, "✕", "dead bold middle")
    picture.text(255, 84, "worker 0 trains on", "dim middle")
    for x, width, number in ((196, 58, "1"), (258, 52, "2"), (314, 38, "3")):
        picture.rectangle(x, 98, width, 18, "box")
        picture.text(x + width / 2, 112, number, "middle")
    picture.arrow((24, 136), (24, 164), both=True)
    picture.text(38, 155, "optimizer.step() averages the gradients")
    for place, (line, kind) in enumerate(
        (
            ("1  a new process runs the script from its first line", ""),
            ("2  the script repeats finished epochs, one batch each", ""),
            ("3  the script gets its variables back", ""),
            ("Then the new worker trains on the batches that were left.", "new"),
            ("With an unchanged script, worker 0 waits instead.", "dim"),
        )
    ):
        picture.text(20, 188 + LINE * place, line, kind)
    return picture


def machines() -> Diagram:
    """The processes of three machines at `sync`, and what they send each other."""
    picture = Diagram("Three machines all-reduce gradients. The first coordinates, and the second is its standby", 444)
    for y, height, title in ((12, 196, "machine 1"), (248, 92, "machine 2: standby"), (360, 72, "machine 3")):
        picture.rectangle(12, y, 372, height, "box")
        picture.text(24, y + 20, title, "bold")
    picture.box(24, 44, 348, ["coordinator", "shared memory, the run's directory"], "inner")
    picture.box(24, 280, 158, ["checkpoint's copy", "for a failover"])
    picture.arrow((40, 96), (40, 246))
    picture.text(48, 233, "checkpoints", "dim")
    picture.box(104, 124, 140, ["proxies", "one per worker"], "inner")
    picture.arrow((174, 98), (174, 122), both=True)
    picture.arrow((282, 150), (246, 150))
    picture.arrow((282, 296), (228, 296), (228, 178))
    picture.arrow((282, 396), (204, 396), (204, 178))
    picture.text(236, 233, "calls", "dim")
    for rank, y in enumerate((124, 270, 370)):
        picture.box(282, y, 90, [f"worker {rank}", "`train.py`"], "inner")
        picture.arrow((420, y + 26), (374, y + 26))
    picture.line((420, 150), (420, 396))
    picture.text(412, 224, "all-reduce", "bold end")
    picture.text(412, 241, "of gradients", "dim end")
    return picture


def networks() -> Diagram:
    """Between which machines gradients travel."""
    picture = Diagram("Gradients go from each machine to each, to the coordinator, or to servers", 190)
    for x, title, centre in ((73, "sync, local, overlap", ""), (220, "other modes", "C"), (367, "with servers", "S")):
        corners = [(x, 34.0), (x - 44, 110.0), (x + 44, 110.0)]
        middle = (x, 78.0)
        pairs = [(corners[i], corners[(i + 1) % 3]) for i in range(3)] if not centre else [(c, middle) for c in corners]
        for start, end in pairs:
            picture.line(start, end)
        for cx, cy in corners:
            picture.rectangle(cx - 12, cy - 12, 24, 24, "box")
        if centre:
            picture.rectangle(x - 14, 64, 28, 28, "inner")
            picture.text(x, 83, centre, "bold middle")
        picture.text(x, 146, title, "bold middle")
    picture.text(220, 172, "C: coordinator's machine, S: machines with servers", "dim middle")
    return picture


def worker_states() -> Diagram:
    """For whom a step, and the end of an epoch, wait: docs/design/sync-steps-and-log.md."""
    picture = Diagram("States of a worker: trains, end of shard, at barrier, restarting, exited", 300)
    picture.box(8, 14, 198, ["end of shard", "no batch left, but others", "may still give some back"])
    picture.box(234, 14, 198, ["at barrier", "waits until all others have", "finished the epoch"])
    picture.box(120, 124, 200, ["trains", "each step waits for it"], "inner")
    picture.box(8, 214, 198, ["restarting", "killed. Steps do not wait,", "the end of an epoch does"])
    picture.box(234, 214, 198, ["exited", "its script has ended, or", "nobody replaces it"])
    picture.arrow((170, 122), (140, 88), both=True)
    picture.arrow((270, 122), (300, 88), both=True)
    picture.arrow((170, 178), (140, 212), both=True)
    picture.arrow((270, 178), (300, 212))
    picture.arrow((208, 250), (232, 250))
    picture.arrow((208, 50), (232, 50))
    return picture


DIAGRAMS: dict[str, Callable[[], Diagram]] = {
    "processes": processes,
    "assignment": assignment,
    "two-owners": two_owners,
    "replacement": replacement,
    "machines": machines,
    "networks": networks,
    "worker-states": worker_states,
}


def main() -> None:
    for name, draw in DIAGRAMS.items():
        path = DIRECTORY / f"{name}.svg"
        path.write_text("\n".join(draw().svg()) + "\n", encoding="utf-8")
        print(path.relative_to(DIRECTORY.parents[2]))


if __name__ == "__main__":
    main()
