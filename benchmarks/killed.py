"""Draws docs/killed.svg, an animation for the README: ``python -m benchmarks.killed``.

Trains with ``paceline run --workers 3`` in a pseudo-terminal, and kills worker 1 with SIGKILL in the second epoch. The
animation plays the terminal's screen from the first step on. Draw it on an idle machine: it shows the run's speed.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from html import escape
from itertools import groupby
from pathlib import Path

import pyte

from benchmarks.harness.pseudo_terminal import PseudoTerminal

COMMAND = "paceline run --workers 3 train.py"
EPOCHS = 3
COLUMNS, ROWS = 80, 24
FRAME_S, HELD_S = 0.3, 4.0  # time between two frames, and for how long the last one stays
MAX_PLAYED_S = 12.0  # a longer run is played faster
CELL_WIDTH, CELL_HEIGHT, MARGIN = 9, 21, 18  # pixels
TITLE = "Three workers train. One is killed, a new process takes its place and catches up, and the others train on."

SCRIPT = f"""
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
import paceline

x = torch.randn({{samples}}, 20)
y = x[:, :5].argmax(1)
model = nn.Sequential(nn.Linear(20, 768), nn.ReLU(), nn.Linear(768, 768), nn.ReLU(), nn.Linear(768, 5))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.0001)
loader = DataLoader(TensorDataset(x, y), batch_size=32, shuffle=True)
run = paceline.init()
model, optimizer, loader = run.wrap(model, optimizer, loader)
for epoch in range({EPOCHS}):
    for inputs, targets in loader:
        loss = F.cross_entropy(model(inputs), targets)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        run.log(loss=loss)
"""

# The classes are pyte's names of colours.
STYLE = """
svg { --back: #f6f8fa; --text: #1f2328; --dim: #59636e }
svg { --cyan: #0969da; --green: #1a7f37; --red: #cf222e; --yellow: #9a6700 }
@media (prefers-color-scheme: dark) {
  svg { --back: #151b23; --text: #f0f6fc; --dim: #9198a1 }
  svg { --cyan: #4493f8; --green: #3fb950; --red: #f85149; --yellow: #d29922 }
}
svg { font: 15px ui-monospace, SFMono-Regular, Menlo, Consolas, monospace; fill: var(--text) }
text { white-space: pre } .bold { font-weight: bold } .brightblack { fill: var(--dim) }
.cyan { fill: var(--cyan) } .green { fill: var(--green) } .red { fill: var(--red) } .brown { fill: var(--yellow) }
@media (prefers-reduced-motion: reduce) { * { animation: none !important } }
"""
# Bars are drawn as rectangles, since fonts leave gaps between their characters: (part of a cell, height in pixels).
BAR_SHAPES = {"━": (1.0, 5), "╸": (0.5, 5), "─": (1.0, 1)}


@dataclass(frozen=True)
class Frame:
    """The screen at one moment: as text, and as the SVG elements of each row."""

    time_s: float
    text: str
    rows: tuple[str, ...]


def record(folder: Path, samples: int) -> list[Frame]:
    """Runs the training, and returns its screens from the first table of workers on."""
    (folder / "train.py").write_text(SCRIPT.format(samples=samples))
    shell = ["sh", "-c", f'echo "$ {COMMAND}"; exec "$0" -m {COMMAND}', sys.executable]
    frames, is_killed, is_running = list[Frame](), False, True
    with closing(PseudoTerminal(shell, folder, columns=COLUMNS, rows=ROWS)) as terminal:
        while is_running:
            is_running, text, now_s = terminal.read(), terminal.text, time.monotonic()
            is_due = now_s >= frames[-1].time_s + FRAME_S if frames else "samples/s  waiting" in text
            if is_due or not is_running or ("catches up" in text and "catches up" not in frames[-1].text):
                frames.append(Frame(now_s, text, tuple(_draw_row(terminal.screen, row) for row in range(ROWS))))
            if not is_killed and f"epoch 2/{EPOCHS} ━" in text:
                processes = json.loads(next(folder.glob("runs/*/run.json")).read_text())["processes"]
                pid = next(each["pid"] for each in processes if (each["role"], each["rank"]) == ("worker", 1))
                os.kill(pid, signal.SIGKILL)
                is_killed = True
        if terminal.process.returncode or not is_killed:
            sys.exit(f"the run failed, or ended before the kill:\n{terminal.text}")
    counted = json.loads(next(folder.glob("runs/*/summary.json")).read_text())["samples"]
    if counted != EPOCHS * samples:
        sys.exit(f"the run counted {counted:,} samples instead of {EPOCHS * samples:,}")
    return frames


def _draw_row(screen: pyte.Screen, row: int) -> str:
    cells = [screen.buffer[row][column] for column in range(COLUMNS)]
    elements, column, y = [], 0, MARGIN + CELL_HEIGHT * row + 15
    for (colour, is_bold, bar), group in groupby(cells, lambda cell: (cell.fg, cell.bold, BAR_SHAPES.get(cell.data))):
        text = "".join(cell.data for cell in group)
        x, words = MARGIN + CELL_WIDTH * (column + len(text) - len(text.lstrip())), text.strip()
        classes = " ".join([colour] * (colour != "default") + ["bold"] * is_bold)
        start = f'x="{x}"' + f' class="{classes}"' * bool(classes)
        if bar is not None:
            width, height = CELL_WIDTH * len(text) * bar[0], bar[1]
            elements.append(f'<rect {start} y="{y - 5 - height // 2}" width="{width:g}" height="{height}"/>')
        elif words:
            elements.append(f'<text {start} y="{y}" textLength="{CELL_WIDTH * len(words)}">{escape(words)}</text>')
        column += len(text)
    return "".join(elements)


def draw(frames: Sequence[Frame]) -> Iterator[str]:
    """Yields the lines of the SVG. A viewer that plays no animations shows the moment when a worker catches up."""
    still = next((frame for frame in reversed(frames) if "catches up" in frame.text), frames[len(frames) // 2])
    run_s = frames[-1].time_s - frames[0].time_s
    speed = max(run_s / MAX_PLAYED_S, 1.0)
    total_s = run_s / speed + HELD_S
    rows_by_frames = defaultdict[tuple[bool, ...], list[str]](list)  # rows that appear together share an animation
    for row in filter(None, dict.fromkeys(row for frame in frames for row in frame.rows)):
        rows_by_frames[tuple(row in frame.rows for frame in frames)].append(row)
    styles, groups = [STYLE], []
    for index, (is_shown, rows) in enumerate(rows_by_frames.items()):
        keys = "".join(
            f"{100 * (frame.time_s - frames[0].time_s) / speed / total_s:.2f}%{{opacity:{is_shown[number]:d}}}"
            for number, frame in enumerate(frames)
            if not number or is_shown[number] != is_shown[number - 1]
        )
        styles.append(f"@keyframes k{index}{{{keys}100%{{opacity:{is_shown[-1]:d}}}}}\n")
        animation = f"animation:k{index} {total_s:.1f}s step-end infinite"
        groups.append(f'<g opacity="{rows[0] in still.rows:d}" style="{animation}">{"".join(rows)}</g>')
    width = 2 * MARGIN + CELL_WIDTH * COLUMNS
    height = 2 * MARGIN + CELL_HEIGHT * max(len(frame.text.splitlines()) for frame in frames)
    size = f'viewBox="0 0 {width} {height}" width="{width}" height="{height}"'
    yield f'<svg xmlns="http://www.w3.org/2000/svg" xml:space="preserve" {size}>'
    yield f"<title>{escape(TITLE)}</title>"
    yield f"<style>{''.join(styles)}</style>"
    yield f'<rect width="{width}" height="{height}" rx="8" fill="var(--back)"/>'
    yield from groups
    if speed > 1:
        position = f'x="{width - MARGIN}" y="{MARGIN + 15}" text-anchor="end"'
        yield f'<text {position} class="brightblack">playback {speed:.1f}\N{MULTIPLICATION SIGN}</text>'
    yield "</svg>"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Draws docs/killed.svg.")
    parser.add_argument("--samples", type=int, default=19_200, help="in an epoch; fewer for a slow machine")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        recorded = record(Path(directory), options.samples)
    path = Path(__file__).parents[1] / "docs" / "killed.svg"
    path.write_text("\n".join(draw(recorded)) + "\n")
    print(recorded[-1].text, f"{path}: {path.stat().st_size / 1000:.0f} kB", sep="\n")
