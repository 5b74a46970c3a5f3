"""Writes boxes, arrows and text as an SVG picture in the manual's style."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from html import escape
from pathlib import Path

WIDTH, LINE = 440, 20  # pixels: the picture, the height of a line
DIRECTORY = Path(__file__).parents[2] / "docs" / "images"
STYLE = """
svg { --back: #f6f8fa; --text: #1f2328; --dim: #59636e; --line: #818b98; --box: #ffffff; --inner: #ddf4ff }
svg { --w0: #0969da; --w1: #bf8700; --w2: #8250df; --new: #1a7f37; --dead: #cf222e }
@media (prefers-color-scheme: dark) {
  svg { --back: #151b23; --text: #f0f6fc; --dim: #9198a1; --line: #656c76; --box: #0d1117; --inner: #12325c }
  svg { --w0: #4493f8; --w1: #d29922; --w2: #ab7df8; --new: #3fb950; --dead: #f85149 }
}
text { font: 14px system-ui, -apple-system, "Segoe UI", "Noto Sans", Helvetica, Arial, sans-serif; fill: var(--text) }
.code { font-family: ui-monospace, SFMono-Regular, Menlo, Consolas, monospace; font-size: 13px }
.bold { font-weight: 600 } .dim { fill: var(--dim) } .dead { fill: var(--dead) } .new { fill: var(--new) }
.middle { text-anchor: middle } .end { text-anchor: end }
rect { stroke-width: 1.5 }
.box { fill: var(--box); stroke: var(--line) } .inner { fill: var(--inner); stroke: var(--w0) }
path { fill: none; stroke: var(--line); stroke-width: 1.5 }
"""


class Diagram:
    """Collects the elements of a picture. Positions are in pixels from the upper left corner."""

    def __init__(self, title: str, height: int) -> None:
        self.title, self.height = title, height
        self._elements = list[str]()

    def text(self, x: float, y: float, text: str, kind: str = "") -> None:
        self._elements.append(f'<text x="{x:g}" y="{y:g}" class="{kind}">{escape(text)}</text>')

    def rectangle(self, x: float, y: float, width: float, height: float, kind: str = "", fill: str = "") -> None:
        painted = f' fill="var(--{fill})"' if fill else ""
        size = f'x="{x:g}" y="{y:g}" width="{width:g}" height="{height:g}"'
        self._elements.append(f'<rect {size} rx="4" class="{kind}"{painted}/>')

    def box(self, x: float, y: float, width: float, lines: Sequence[str], kind: str = "box") -> None:
        """Draws a box with its lines in the middle. The first line is its name; lines in backticks are code."""
        self.rectangle(x, y, width, LINE * len(lines) + 12, kind)
        for number, line in enumerate(lines):
            style = "code" if line.startswith("`") else "dim" if number else "bold"
            self.text(x + width / 2, y + LINE * (number + 1), line.strip("`"), f"{style} middle")

    def arrow(self, *points: tuple[float, float], both: bool = False) -> None:
        """Draws a line through the points, with a head at its end, or at both ends."""
        line = "M" + " L".join(f"{x:g} {y:g}" for x, y in points)
        start = ' marker-start="url(#head)"' if both else ""
        self._elements.append(f'<path d="{line}" marker-end="url(#head)"{start}/>')

    def line(self, *points: tuple[float, float]) -> None:
        self._elements.append(f'<path d="M{" L".join(f"{x:g} {y:g}" for x, y in points)}"/>')

    def svg(self) -> Iterable[str]:
        size = f'viewBox="0 0 {WIDTH} {self.height}" width="{WIDTH}" height="{self.height}"'
        yield f'<svg xmlns="http://www.w3.org/2000/svg" {size}>'
        yield f"<title>{escape(self.title)}</title>"
        yield f"<style>{STYLE}</style>"
        yield '<marker id="head" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="8" markerHeight="8"'
        yield ' orient="auto-start-reverse"><path d="M0 0L8 4L0 8z" style="fill:var(--line);stroke:none"/></marker>'
        yield f'<rect width="{WIDTH}" height="{self.height}" rx="8" fill="var(--back)"/>'
        yield from self._elements
        yield "</svg>"
