"""Claims about the table of workers, from the screen of a terminal emulator."""

import io
import itertools
import re

import pyte
import pytest
from rich.console import Console as Screen

from paceline.cli.terminal.console import MAX_STATUS_AGE_S, Console
from paceline.cli.terminal.worker_table import format_worker_table
from paceline.config import Job
from paceline.events import Epoch, LongWait, MachineStatus, Notice, Output, Record, WorkerStatus, WorkerStatuses
from tests.support.fake_engine import metric

WORKERS = WorkerStatuses(
    (
        WorkerStatus(0, "laptop", "waits", 160.0, 10.0, 0.6),
        WorkerStatus(1, "desktop", "computes", 160.0, 10.0, 0.0),
        WorkerStatus(2, "desktop", "lost"),
    )
)
LAPTOP = {"waiting": 0.1, "network": 0.4, "send_bytes_per_s": 1.2e6, "receive_bytes_per_s": 12e6}
MACHINES = WorkerStatuses(
    WORKERS.workers,
    (
        MachineStatus(name="laptop", ranks=(0,), state="waits", share=0.25, samples_per_s=160, **LAPTOP),
        MachineStatus(name="desktop", ranks=(1, 2), state="computes", share=0.75, samples_per_s=480),
    ),
    "the link of laptop holds the run back",
)
PANEL = [
    "",
    "epoch 1/2 ━━──────────────────   10 %  loss 2.00  320 samples/s  ETA 0:19",
    "  worker  machine  state       samples/s  waiting",
    "       0  laptop   waits             160     60 %  ━━━━━━────",
    "       1  desktop  computes          160      0 %  ──────────",
    "       2  desktop  lost                -        -",
]
STEPS: list[Record] = [Epoch(0.0, 1, 100, last_epoch=2), *map(metric, range(1, 11))]


class Terminal(io.StringIO):
    """A terminal on which a run has taken ten steps. Its clock advances by 0.2 s at every look."""

    def __init__(self, columns: int = 80, rows: int = 24) -> None:
        super().__init__()
        self.emulator = pyte.HistoryScreen(columns, rows)
        self._stream = pyte.Stream(self.emulator)
        self.screen = Screen(file=self, width=columns, height=rows, force_terminal=True, highlight=False, markup=False)
        self.console = Console(Job("train"), self.screen, self, live=True, now=itertools.count(1, 0.2).__next__)
        self.show(*STEPS, WORKERS)

    def isatty(self) -> bool:
        return True

    def write(self, text: str) -> int:
        self._stream.feed(text.replace("\n", "\r\n"))
        return len(text)

    def show(self, *records: Record) -> None:
        for record in records:
            self.console(record)

    def lines(self) -> list[str]:
        """Returns the scrollback and the screen, without times of day."""
        columns = range(self.emulator.columns)
        scrollback = ["".join(row[column].data for column in columns) for row in self.emulator.history.top]
        text = "\n".join(line.rstrip() for line in (*scrollback, *self.emulator.display))
        return re.sub(r"\d\d:\d\d:\d\d ", "", text).rstrip().splitlines()


def test_terminal_shows_line_for_each_worker_and_run_eta() -> None:
    assert Terminal().lines() == PANEL


@pytest.mark.slow
def test_output_and_notices_scroll_above_panel_and_leave_no_trace_of_it() -> None:
    terminal, expected = Terminal(rows=12), []
    for number in range(20):
        terminal.show(Output(f"line {number}\n"), WORKERS, Notice(0.0, "machine", f"notice {number}"))
        expected += [f"line {number}", f"notice {number}"]
    assert terminal.lines() == [*expected, *PANEL]
    terminal.console.clear_progress_line()
    terminal.show(WORKERS)
    assert terminal.lines() == expected


def test_panel_stays_below_script_progress_bar() -> None:
    terminal = Terminal(rows=12)
    terminal.show(Output("\n" * 20), Output("\r 10%|#   |"), WORKERS, Output("\r 50%|##"), WORKERS, Output("  |"))
    assert terminal.lines()[20:] == [" 50%|##  |", *PANEL[1:]]


def test_panel_is_hidden_while_script_draws_on_several_rows() -> None:
    terminal = Terminal()
    terminal.show(Output("\router\n\rinner\x1b[A"), WORKERS)
    assert terminal.lines() == ["outer", "inner"]
    terminal.show(Output("\n\rinner\x1b[A\n\r     \x1b[A\router"), WORKERS)  # the inner bar ends
    assert terminal.lines() == ["outer", *PANEL[1:]]
    terminal.show(Output("\n\rsave\x1b[A"), Output("\rsaved\n\router"), WORKERS)  # an inner bar that stays
    assert terminal.lines() == ["saved", "outer", *PANEL[1:]]


def test_prompt_stays_last_line_until_it_is_answered() -> None:
    terminal = Terminal()
    terminal.show(Output("(Pdb) "), *[WORKERS] * 100)
    assert terminal.lines() == ["(Pdb)"]
    terminal.show(Output("c\n"), WORKERS)
    assert terminal.lines() == ["(Pdb) c", *PANEL]


def test_echoed_keys_leave_no_trace() -> None:
    terminal = Terminal()
    terminal.write("\n")
    terminal.show(WORKERS)
    terminal.write("^C")
    terminal.show(Notice(0.0, "interrupt", "stopping"))
    assert terminal.lines() == ["", "stopping", *PANEL]


def test_small_window_shows_progress_line_alone_until_it_grows() -> None:
    terminal = Terminal()
    terminal.screen.size = (80, 8)
    terminal.show(WORKERS, metric(10, samples=0))
    assert terminal.lines() == [PANEL[1]]
    terminal.screen.size = (80, 24)
    terminal.show(WORKERS)
    assert terminal.lines() == PANEL


def test_several_machines_have_a_row_each_and_one_sentence() -> None:
    terminal = Terminal(columns=90)
    terminal.show(MACHINES)
    assert terminal.lines()[2:] == [
        "  machine  workers  state       share  samples/s  Mbit/s up  down  network  waiting",
        "  laptop   0        waits        25 %        160        9.6    96     40 %     10 %",
        "  desktop  1,2      computes     75 %        480          -     -        -        -",
        "  the link of laptop holds the run back",
    ]


def test_silent_machine_has_no_answer() -> None:
    terminal = Terminal()
    terminal.show(LongWait(("desktop",), 4.0, is_for_hosts=True), MACHINES)
    assert ["no answer" in line for line in terminal.lines()[3:5]] == [False, True]
    terminal.show(LongWait((), 0.0, is_for_hosts=True), MACHINES)
    assert "no answer" not in str(terminal.lines())


def test_outdated_statuses_are_not_shown() -> None:
    terminal = Terminal()
    terminal.show(*map(metric, range(11, 12 + round(MAX_STATUS_AGE_S / 0.2))))
    assert len(terminal.lines()) == 1


def test_pipe_gets_same_lines_with_and_without_statuses_and_last_epoch() -> None:
    outputs = []
    for records in ([Epoch(0.0, 1, 100), *STEPS[1:]], [each for step in STEPS for each in (step, WORKERS)]):
        pipe = io.StringIO()
        console = Console(Job("train"), Screen(file=pipe), pipe, live=False, now=itertools.count(1, 4).__next__)
        for record in records:
            console(record)
        outputs.append(pipe.getvalue())
    assert outputs[0] == outputs[1] != ""


@pytest.mark.parametrize("count", [0, 1, 3, 200])
def test_table_never_exceeds_window(count: int) -> None:
    workers = [WorkerStatus(rank, "机器" * 20, "computes", 1e6, 1.0, 1.0) for rank in range(count)]
    for width, height in itertools.product((0, 30, 45, 70, 79, 200), (-1, 0, 2, 4, 11)):
        lines = format_worker_table(workers, width=width, height=height)
        assert len(lines) <= max(height, 0)
        assert all(line.cell_len <= width for line in lines)


def test_shortened_table_keeps_lost_worker_and_straggler() -> None:
    workers = [WorkerStatus(rank, "", "waits", 0.0, 2.0, 0.9) for rank in range(30)]
    workers[17], workers[25] = WorkerStatus(17, "", "computes", 0.0, 2.0, 0.0), WorkerStatus(25, "", "lost")
    assert [line.plain.rstrip() for line in format_worker_table(workers, width=45, height=4)] == [
        "  worker  state         steps/s  waiting",
        "      17  computes            2      0 %",
        "      25  lost                -        -",
        "  and 28 more (waits: 28)",
    ]


def test_table_has_network_column_on_several_machines() -> None:
    workers = [WorkerStatus(0, "a", "waits", 10.0, 1.0, waiting=0.04, network=0.9)]
    header, row = format_worker_table(workers, width=80, height=5)
    assert "network  waiting" in header.plain
    assert "90 %      4 %" in row.plain
