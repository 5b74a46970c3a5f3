"""Claims about where the script begins in a command line, and whose the options behind it are."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.cli.parsing.command_line import misspelt, split
from paceline.core.process.entrypoint import Script


def ordered(tokens: list[str]) -> list[str]:
    ours, script = split(tokens)
    return [*ours, "--", *script] if script else ours


options = st.sampled_from([["--json"], ["--workers", "4"], ["--workers=4"], ["--until-loss", "-1"], ["--bad"]])
arguments = st.text().filter(lambda text: not text.startswith("--"))


@given(before=st.lists(options), script=st.sampled_from(["a.py", "4", "-/x"[1:]]), after=st.lists(arguments))
def test_the_script_is_the_first_that_is_no_option(before: list[list[str]], script: str, after: list[str]) -> None:
    ours = [token for tokens in before for token in tokens]
    assert ordered(["run", *ours, script, *after]) == ["run", *ours, "--", script, *after]


def test_a_border_that_was_typed_stays_and_other_commands_have_none() -> None:
    assert ordered(["run", "--json", "--", "-odd.py"]) == ["run", "--json", "--", "-odd.py"]
    assert ordered(["run", "--help"]) == ["run", "--help"]
    assert ordered(["runs", "show", "a"]) == ["runs", "show", "a"]
    assert ordered(["run", "--staleness-damping", "train.py"]) == ["run", "--staleness-damping", "--", "train.py"]


@pytest.mark.parametrize(
    ("typed", "understood"),
    [
        # What scripts have too is the script's.
        ("a.py --epochs 3 --seed 7 --data x", "-- a.py --epochs 3 --seed 7 --data x"),
        ("a.py --steps 3 --config c.yaml --json --dry-run", "-- a.py --steps 3 --config c.yaml --json --dry-run"),
        ("--seed 3 a.py --seed 2", "--seed 3 -- a.py --seed 2"),
        # What only several processes have is paceline's, wherever it stands.
        ("a.py --workers 4 --pace=async", "--workers 4 --pace=async -- a.py"),
        ("a.py --epochs 3 --workers 4 data", "--workers 4 -- a.py --epochs 3 data"),
        ("a.py --staleness-damping data", "--staleness-damping -- a.py data"),
        ("-m pkg.a --workers 4 --lr 1", "--workers 4 -- -m pkg.a --lr 1"),
        # Unless the script has it.
        ("own.py --workers 4 --pace async", "--pace async -- own.py --workers 4"),
        ("--workers=2 a.py --workers 4 --pace async", "--workers=2 --pace async -- a.py --workers 4"),
        # A -- behind the script ends that.
        ("--seed 3 a.py --workers 4 -- --lr 1 --servers 2", "--seed 3 --workers 4 -- a.py --lr 1 --servers 2"),
        ("-m pkg.a --workers 4 -- --workers 2", "--workers 4 -- -m pkg.a --workers 2"),
        ("a.py -- --workers 4", "-- a.py --workers 4"),
        ("a.py --lr 1 -- --workers 4", "-- a.py --lr 1 -- --workers 4"),
        ("-- a.py --workers 4", "-- a.py --workers 4"),
        ("a.py --workers", "--workers -- a.py"),
    ],
)
def test_options_behind_the_script_are_the_scripts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, typed: str, understood: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("own.py").write_text("parser.add_argument('--workers')")
    assert ordered(["run", *typed.split()]) == ["run", *understood.split()]


@pytest.mark.parametrize(
    ("typed", "understood"),
    [
        ("run -n 4 a.py -n 5", "run --workers 4 -- a.py -n 5"),
        ("run --nproc_per_node=4 a.py", "run --workers=4 -- a.py"),
        ("run --num_processes 4 --module pkg.a", "run --workers 4 -- -m pkg.a"),
        ("run --max-restarts 1 --min_workers 2 a.py --max_x 1", "run --restarts 1 --min-workers 2 -- a.py --max_x 1"),
        ("export slurm --nodes 2 -n 4 -m pkg.a", "export slurm --nodes 2 --workers 4 -- -m pkg.a"),
        ("export slurm a.py --nodes 2 --lr 1", "export slurm --nodes 2 -- a.py --lr 1"),
        ("run --log-dir a b.py", "run --run-dir a -- b.py"),
        ("scale -n 4", "scale --workers 4"),
        ("run -n4 a.py", "run --workers=4 -- a.py"),
        ("demo digits --workers 4", "demo -- digits --workers 4"),
    ],
)
def test_options_may_be_called_as_by_torchrun_and_accelerate(typed: str, understood: str) -> None:
    assert ordered(typed.split()) == understood.split()


@pytest.mark.parametrize(
    ("typed", "found"),
    [
        ("--pce async", ("--pce", "--pace")),
        ("--pacee=async", ("--pacee", "--pace")),
        ("--lr 1 --wokers 4", ("--wokers", "--workers")),
        ("--min_workers 2", ("--min_workers", "--min-workers")),
        # What is short, what is plainly something else, what the script has.
        ("--page 3 --flip --deep --lr 1 --p 2 -pce 3", None),
        ("--num-workers 4 --batch-size 8 --log-dir a --data-dir b --name pce", None),
        ("--epoch 3 pce", None),
        ("--space 3 --worker_s 2", None),
        ("", None),
    ],
)
def test_what_is_misspelt_behind_the_script_is_found(tmp_path: Path, typed: str, found: tuple[str, str] | None) -> None:
    (tmp_path / "a.py").write_text("options = '--space', '--worker-s'")
    assert misspelt(Script(tmp_path / "a.py", tuple(typed.split()))) == found
