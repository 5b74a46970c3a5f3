"""Draws docs/killed.svg, an animation for the README: ``python -m benchmarks.killed``.

Trains with ``paceline run --workers 3``, and kills worker 1 with SIGKILL when a third of its batches are done. Draws
what the run has printed, and how far each worker was at each moment.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import textwrap
import time
from collections.abc import Iterator, Sequence
from html import escape
from pathlib import Path

WORKERS, BATCHES, BATCH_SIZE = 3, 600, 32
PLAYED_S, HELD_S = 9.0, 5.0  # how long the animation plays, and shows its last picture
POINTS = 40  # most points in time at which a bar's length is given
LEFT, BAR, LINE, WIDTH = 104, 316, 24, 440  # pixels: where bars begin, their length, height of a line, the picture
ROW = 45  # letters in a row: few, so that the picture can be read on a phone

SCRIPT = f"""
import time
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
import paceline

x = torch.randn({BATCHES * BATCH_SIZE}, 20)
y = x[:, :5].argmax(1)
model = nn.Sequential(nn.Linear(20, 1024), nn.ReLU(), nn.Linear(1024, 1024), nn.ReLU(), nn.Linear(1024, 5))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.001)
loader = DataLoader(TensorDataset(x, y), batch_size={BATCH_SIZE}, shuffle=True)
run = paceline.init()
model, optimizer, loader = run.wrap(model, optimizer, loader)
times = open(run.directory / f"times-{{run.rank}}", "a", buffering=1)
for inputs, targets in loader:
    loss = F.cross_entropy(model(inputs), targets)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    run.log(loss=loss)
    print(time.monotonic(), file=times)
"""

STYLE = """
svg { --back: #f6f8fa; --text: #1f2328; --dim: #59636e; --rest: #d1d9e0 }
svg { --old: #0969da; --new: #1a7f37; --dead: #cf222e }
@media (prefers-color-scheme: dark) {
  svg { --back: #151b23; --text: #f0f6fc; --dim: #9198a1; --rest: #3d444d }
  svg { --old: #4493f8; --new: #3fb950; --dead: #f85149 }
}
text { font: 15px ui-monospace, SFMono-Regular, Menlo, Consolas, monospace; fill: var(--text); white-space: pre }
.dim { fill: var(--dim) } .dead { fill: var(--dead) } .new { fill: var(--new) } .old { fill: var(--old) }
@media (prefers-reduced-motion: reduce) { * { animation: none !important } }
"""


class Recorded:
    """A finished run: its printed lines, and the times (``time.monotonic``) at which each worker finished a batch."""

    def __init__(self, folder: Path) -> None:
        (folder / "train.py").write_text(SCRIPT)
        command = [sys.executable, "-m", "paceline", "run", "--workers", str(WORKERS), "train.py"]
        self.pid, self.killed_s = 0, 0.0
        with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True) as run:
            while run.poll() is None and not self.pid:
                time.sleep(0.01)
                for times in folder.glob("runs/*/times-1"):
                    if len(times.read_text().splitlines()) >= BATCHES // WORKERS // 3:
                        self._kill(times.parent)
            assert run.stdout is not None
            self.lines = run.stdout.read().splitlines()
        if run.returncode or not self.pid:
            sys.exit("\n".join(["the run failed", *self.lines]))
        (directory,) = folder.glob("runs/*")
        self.samples: int = json.loads((directory / "summary.json").read_text())["samples"]
        self.times = [
            [float(line) for line in (directory / f"times-{rank}").read_text().split()] for rank in range(WORKERS)
        ]

    def _kill(self, directory: Path) -> None:
        processes = json.loads((directory / "run.json").read_text())["processes"]
        self.pid = next(each["pid"] for each in processes if (each["role"], each["rank"]) == ("worker", 1))
        os.kill(self.pid, signal.SIGKILL)
        self.killed_s = time.monotonic()

    def line(self, word: str) -> str:
        """Returns the printed line with this word, without the time at which it was printed."""
        return re.sub(r"^[\d:]{8} ", "", next(line for line in self.lines if word in line))


class Film:
    """Collects the elements of an animation. Times are those of the run, from ``begin_s`` to ``end_s``."""

    def __init__(self, begin_s: float, end_s: float) -> None:
        self._begin_s, self._end_s = begin_s, end_s
        self._styles, self._elements = [STYLE], list[str]()
        self.height = 10  # of all lines so far

    def line(self, text: str, kind: str = "", *, from_s: float = 0.0) -> None:
        """Shows a line below the others, in several rows if it is long."""
        for row in textwrap.wrap(text, ROW):
            self.height += LINE
            self.text(20, self.height, row, kind, from_s=from_s)

    def text(self, x: int, y: int, text: str, kind: str = "", *, from_s: float = 0.0, until_s: float = 0.0) -> None:
        """Shows a text from one moment to another; without ``until_s``, to the end."""
        frames = [(self._begin_s, f"opacity:{int(not from_s)}")] if from_s or until_s else []
        if from_s:
            frames.append((from_s, "opacity:1"))
        if until_s:
            frames.append((until_s, "opacity:0"))
        moves = self._animated(frames, last="opacity:0" if until_s else "opacity:1", pace="step-end") if frames else ""
        hidden = ' opacity="0"' if until_s else ""
        self._elements.append(f'<text x="{x}" y="{y}" class="{kind}"{hidden}{moves}>{escape(text)}</text>')

    def bar(self, y: int, kind: str, first: int, times: Sequence[float]) -> None:
        """Draws a bar that begins behind ``first`` batches, and grows by one batch at each of the ``times``."""
        each = BAR * WORKERS / BATCHES
        x, width = LEFT + first * each, len(times) * each
        steps = range(0, len(times), max(len(times) // POINTS, 1))
        frames = [(self._begin_s, "transform:scaleX(0)")]
        frames += [(times[step], f"transform:scaleX({step / len(times):.3f})") for step in steps]
        frames.append((times[-1], "transform:scaleX(1)"))
        moves = self._animated(frames, last="transform:scaleX(1)", more=f";transform-origin:{x:.1f}px 0")
        self._elements.append(f'<rect x="{x:.1f}" y="{y}" width="{width:.1f}" height="10" class="{kind}"{moves}/>')

    def rest(self, y: int) -> None:
        self._elements.append(f'<rect x="{LEFT}" y="{y}" width="{BAR}" height="10" fill="var(--rest)"/>')

    def svg(self, title: str) -> Iterator[str]:
        height = self.height + 20
        size = f'viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}"'
        yield f'<svg xmlns="http://www.w3.org/2000/svg" {size}>'
        yield f"<title>{escape(title)}</title>"
        yield f"<style>{''.join(self._styles)}</style>"
        yield f'<rect width="{WIDTH}" height="{height}" rx="8" fill="var(--back)"/>'
        yield from self._elements
        yield "</svg>"

    def _animated(self, frames: Sequence[tuple[float, str]], *, last: str, pace: str = "linear", more: str = "") -> str:
        """Returns the attribute that animates an element. ``frames``: times, and the style at each."""
        name, whole_s = f"m{len(self._styles)}", PLAYED_S + HELD_S
        share = 100 * PLAYED_S / whole_s / (self._end_s - self._begin_s)
        keys = "".join(f"{max(at_s - self._begin_s, 0) * share:.2f}%{{{style}}}" for at_s, style in frames)
        self._styles.append(f"@keyframes {name}{{{keys}100%{{{last}}}}}\n")
        return f' style="animation:{name} {whole_s:g}s {pace} infinite{more}"'


def draw(run: Recorded) -> str:
    begin_s, end_s = min(times[0] for times in run.times) - 0.2, max(times[-1] for times in run.times)
    film = Film(begin_s, end_s)
    film.line("$ paceline run --workers 3 train.py")
    film.line(run.line("paceline "), "dim")
    film.height += 8
    before = [at_s for at_s in run.times[1] if at_s <= run.killed_s]
    after = run.times[1][len(before) :]
    for rank, times in enumerate(run.times):
        film.height += LINE
        y = film.height - 10
        film.rest(y)
        film.bar(y, "old", 0, before if rank == 1 else times)
        film.text(20, film.height, f"worker {rank}", until_s=run.killed_s if rank == 1 else 0.0)
        if rank == 1:
            film.bar(y, "new", len(before), after)
            film.text(20, film.height, "killed", "dead", from_s=run.killed_s, until_s=after[0])
            film.text(20, film.height, "worker 1", "new", from_s=after[0])
    film.height += 8
    film.line(f"$ kill -9 {run.pid}", from_s=run.killed_s)
    film.line(run.line("another takes its place"), "dead", from_s=run.killed_s)
    film.line(f"{BATCHES * BATCH_SIZE:,} samples in the data, {run.samples:,} counted", from_s=end_s)
    film.line(f"shown {(end_s - begin_s) / PLAYED_S:.1f} times as fast", "dim")
    return "\n".join(film.svg("Three workers train. One is killed, another process takes its place, the others go on."))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        recorded = Recorded(Path(directory))
    path = Path(__file__).parents[1] / "docs" / "killed.svg"
    path.write_text(draw(recorded) + "\n")
    print(*recorded.lines, f"{path}: {path.stat().st_size / 1000:.0f} kB", sep="\n")
