"""Claims about the inputs that are found in a script's source."""

from __future__ import annotations

import pytest

from paceline.core.process.source_inputs import SourceInputs


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("pq.read_table('a.x')", "a.x"),
        ("ROOT = Path(__file__).resolve().parent\n(ROOT / 'a.x').read_text()", "/p/a.x"),
        ("h5py.File(os.path.join(os.path.dirname(__file__), 'a.x'), 'r')", "/p/a.x"),
        ("def rows(name): return pl.scan_csv(f'd/{name}.x')\nrows('a')", "d/a.x"),
        ("class Rows:\n def __init__(self, file): sqlite3.connect(file)\nRows('a.x')", "a.x"),
        ("p.add_argument('--train-file', default='b.x')\nload_dataset(data_files={'t': args.train_file})", "given.x"),
        ("p.add_argument('--other', default='a.x')\nnp.load(args.other)", "a.x"),
        ("p.add_argument('settings')\np.parse_json_file(args.settings)", "first.x"),
        ("load_file(os.environ.get('UNSET_NAME', 'a.x'))", "a.x"),
        ("rows = np.load('a.x')\ntorch.save(rows, 'b.x')", "a.x"),
        ("torch.save(model, 'a.x')\ntorch.load('a.x')", ""),
        ("torch.save(model, f'm{epoch}.x')\ntorch.load('m9.x')", ""),
        ("model.save_pretrained('out')\nload_file('out/a.x')", ""),
        ("open('a.x', mode='a')\nprint('b.x')", ""),
        ("if dist.get_rank() == 0: torch.load('a.x')", ""),
    ],
)
def test_files_count_if_read_and_never_written(source: str, expected: str) -> None:
    inputs = SourceInputs({"/p/train.py": source.encode()}, ["first.x", "--train-file=given.x"])
    assert [path for path in inputs.find_files() if path.endswith(".x")] == expected.split()


def test_variables_count_if_all_ranks_read_them() -> None:
    source = b"""
os.getenv("A"), os.environ["B"], environ.get("C", "DEFAULT"), "D" in os.environ, options.get("OPTION")
def setting(name): return os.getenv("MY_" + name)
setting("E")
os.environ["OWN"] = os.environ["OWN"] + str(rank)
if run.is_main: login(os.environ["TOKEN"])
"""
    assert SourceInputs({"train.py": source}, []).find_variables() == {"A", "B", "C", "D", "MY_E"}
