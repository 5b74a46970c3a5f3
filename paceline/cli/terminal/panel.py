"""Keeps some lines on a terminal below its cursor, and redraws them in place.

The cursor stays where the next output goes. So the panel can be erased without counting its rows. That count would be
wrong once the terminal has rewrapped the rows for a narrower window, or has echoed a key press.
"""

from __future__ import annotations

from collections.abc import Sequence

from rich.console import Console as Screen
from rich.text import Text

_NEXT_ROW = "\x1bD"  # moves down a row and scrolls at the bottom, like a newline, but keeps the column
_SAVE_CURSOR = "\x1b7"  # also saves the current colours
_RESTORE_CURSOR = "\x1b8"
_WRAP_OFF = "\x1b[?7l"
_WRAP_ON = "\x1b[?7h"
_RESET_COLOURS = "\x1b[0m"
_ERASE_RIGHT = "\x1b[K"
_ERASE_ROW = "\x1b[2K"
_ERASE_BELOW = "\x1b[J"


class Panel:
    def __init__(self, screen: Screen) -> None:
        self._screen = screen
        self.is_drawn = False

    def draw(self, lines: Sequence[Text], *, keeps_cursor_row: bool) -> None:
        """Replaces the panel's lines, which must be fewer than the terminal's rows. ``keeps_cursor_row``: True if the
        cursor's row contains output of the script."""
        if not keeps_cursor_row:
            self._write(_ERASE_RIGHT)  # pressing Enter may have moved the cursor onto the panel's first line
        rows = "".join(f"{_NEXT_ROW}\r{_ERASE_ROW}{self._render(line)}" for line in lines)
        # Scroll first: a saved cursor position does not move with the text.
        make_room = f"{_NEXT_ROW * len(lines)}\x1b[{len(lines)}A"
        self._write(
            f"{make_room}{_SAVE_CURSOR}{_RESET_COLOURS}{_WRAP_OFF}{rows}{_ERASE_BELOW}{_WRAP_ON}{_RESTORE_CURSOR}"
        )
        self.is_drawn = True

    def erase(self, *, keeps_cursor_row: bool) -> None:
        """Erases the panel. Unless ``keeps_cursor_row``, also erases echoed input in the cursor's row, such as ^C."""
        if self.is_drawn:
            erase = f"\r{_ERASE_BELOW}"
            self._write(f"{_SAVE_CURSOR}{_NEXT_ROW}{erase}{_RESTORE_CURSOR}" if keeps_cursor_row else erase)
            self.is_drawn = False

    def _render(self, line: Text) -> str:
        with self._screen.capture() as capture:
            self._screen.print(line, end="", soft_wrap=True)
        return capture.get()

    def _write(self, text: str) -> None:
        self._screen.file.write(text)
        self._screen.file.flush()
