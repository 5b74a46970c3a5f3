"""Claims about lines on a terminal: where they break, and what control characters do."""

import io
import shlex

import pytest
from rich.text import Text

from paceline.cli.terminal.output import Screen, print_table, report
from paceline.cli.terminal.terminal_text import folded, visible
from paceline.errors import ConfigError, ScriptError

WHY = "why:   a learning-rate scheduler was created before run.wrap, and the script steps it after every batch"
FIX = "fix:   paceline run --workers 4 'my first script.py' --learning-rate 0.1 --batch-size 64 --data /data/digits"


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def rows(text: str, width: int) -> list[str]:
    """What a terminal of this width shows."""
    return [line[at : at + width] for line in text.split("\n") for at in range(0, max(len(line), 1), width)]


@pytest.mark.parametrize("width", [30, 50, 79, 80, 100, 200])
@pytest.mark.parametrize("line", [WHY, FIX, "a plain line of words that has no label at all, and is a little longer"])
def test_rows_end_where_words_end(line: str, width: int) -> None:
    shown = rows(folded(Text(line), width).plain, width)
    assert [word for row in shown for word in row.split()] == line.split()
    assert all(len(row) <= width for row in shown)


def test_further_rows_are_indented_as_the_text_of_the_first() -> None:
    first, *others = folded(Text(WHY), 60).plain.split("\n")
    assert first.startswith("why:   a")
    assert others
    assert all(row.startswith("       ") and row[7] != " " for row in others)


@pytest.mark.parametrize("width", [30, 50, 80])
def test_a_command_stays_one_line_that_a_shell_reads_as_before(width: int) -> None:
    shown = folded(Text(FIX), width).plain
    assert "\n" not in shown
    assert shlex.split(shown) == shlex.split(FIX)


@pytest.mark.parametrize("width", [30, 50, 80])
def test_a_command_at_the_end_of_a_sentence_stays_one_line(width: int) -> None:
    command = "paceline resume 20260131-0900-train-sync"
    shown = folded(Text(f"20260131-0900-train-sync was interrupted. Continue it: {command}"), width).plain
    assert shown.split("\n")[-1].split()[-3:] == command.split()


def test_a_word_longer_than_a_row_is_kept_whole() -> None:
    path = "/data/" + "a" * 90
    assert path in folded(Text(f"plot    {path} and more"), 40).plain


def test_wide_characters_take_two_cells() -> None:
    shown = folded(Text("训练 " * 10), 20).plain.split("\n")
    assert shown[0] == "训练 训练 训练 训练"


def test_styles_stay_at_their_words() -> None:
    text = Text(WHY)
    text.stylize("bold", len(WHY) - 5)
    found = folded(text, 40)
    assert [found.plain[span.start : span.end] for span in found.spans] == ["batch"]


def test_control_characters_are_shown() -> None:
    assert visible("a\x1b[2Jb\x07\x7f\x9b\u202e\n\tc") == "a␛[2Jb␇␡\ufffd\ufffd\n\tc"


def test_a_file_gets_whole_lines_and_a_terminal_broken_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "60")
    error = ConfigError("the weights do not fit", why=WHY[7:])
    file, terminal = io.StringIO(), Terminal()
    for stream in (file, terminal):
        report(error, stream)
    assert file.getvalue() == f"error: the weights do not fit\n{WHY}\n"
    assert file.getvalue().split() == terminal.getvalue().split()
    assert all(len(row) <= 60 for row in terminal.getvalue().split("\n"))


def test_an_exception_cannot_clear_the_screen() -> None:
    stream = io.StringIO()
    report(ScriptError("raised ValueError: \x1b[2J", traceback="ValueError: \x1b[2J"), stream)
    assert stream.getvalue() == "ValueError: ␛[2J\n\nerror: raised ValueError: ␛[2J\n"


@pytest.mark.parametrize(("width", "lines"), [(80, 2), (30, 4)])
def test_a_table_keeps_names_whole_and_moves_them_above_the_figures_where_rows_are_short(
    monkeypatch: pytest.MonkeyPatch, width: int, lines: int
) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    terminal = Terminal()
    print_table(Screen(terminal), ("run", "steps", "loss"), [("20260131-0900-finetune", "1,000", "0.123")], numbers=2)
    shown = terminal.getvalue().splitlines()
    assert len(shown) == lines
    assert all(len(line) <= width for line in shown)
    assert "20260131-0900-finetune" in terminal.getvalue()


def test_a_line_of_items_is_wrapped_between_them() -> None:
    line = "done in 7.1 s · loss 0.126 · val_acc 0.994 · 3,830 samples/s · waited 3 % of the time"
    assert folded(Text(line), 80).plain == line.replace(" · waited", "\n  waited")
