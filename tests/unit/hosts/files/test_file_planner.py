"""Claims about which files travel before the script starts, which when it reads them, and which never."""

import json
import os
import time
from datetime import datetime
from pathlib import Path

import pytest

from paceline.cli.commands.dry_run_files import format_copies, list_copies
from paceline.config import Job
from paceline.core.process.entrypoint import Script
from paceline.core.process.file_snapshot import take_file_snapshot
from paceline.hosts.files.file_planner import plan_files

FILES = ("data/a.csv", "data/.secret", "ckpt/1.pt", "best.pt", "scores.json", ".env", "key.json", "../up.csv")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("KEY_FILE", "key.json")
    for name in FILES:
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text("1")


def make_job(**options):
    return Job("train", engine="ssh", hosts="localhost,node7", workers=2, **options)


def copied_first(source, *args, **options):
    Path("train.py").write_text(source)
    paths = list_copies(make_job(**options), Script(Path("train.py"), args))["before_start"]
    return sorted({os.path.relpath(path) for path in paths} - {"train.py"})


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("read('data')", ["data/a.csv"]),
        ("glob('data/*.csv')", ["data/a.csv"]),
        ("read('../up.csv'); torch.load('best.pt')", ["../up.csv", "best.pt"]),
        ("def read(data): ckpt: int = 1", []),
        ("config['data']; {'ckpt': 1}; config.get('data')", []),
        ("load_dotenv('.env'); os.environ['KEY_FILE']; read('.', '..', '/', '')", []),
        ("PATH = 'best.pt'; torch.save(model, PATH); torch.load(PATH)", []),
        ("json.dump(scores, open('scores.json', 'w'))", []),
        ("torch.save(model, f'ckpt/{epoch}.pt')", []),
        ("top = Path('ckpt'); path = top / name; torch.save(model, path)", []),
        ("numpy.save(os.path.join('data', 'vocabulary'), words)", ["data/a.csv"]),
        ("TrainingArguments('ckpt'); Settings(output_dir='data')", []),
        ("parser.add_argument('--out-dir', default='data')", []),
    ],
)
def test_only_named_inputs_travel_before_start(source, expected):
    assert copied_first(source) == expected


def test_arguments_name_inputs_and_outputs():
    assert copied_first("", "--output=ckpt", "data", "--save", "best.pt") == ["data/a.csv"]


def test_files_written_during_earlier_run_are_outputs():
    info = {"run": "", "status": "done", "argv": [], "seed": 0, "pace": "sync", "workers": 1, "servers": 0}
    started = datetime.fromtimestamp(time.time() - 100).astimezone().isoformat()
    Path("runs/1").mkdir(parents=True)
    Path("runs/1/run.json").write_text(json.dumps(info | {"started": started, "fingerprint": {"train.py": ""}}))
    os.utime("data/a.csv", (1, 1))
    assert copied_first("work('data', 'ckpt', 'scores.json')") == ["data/a.csv"]


def test_options_add_and_exclude_at_any_size():
    os.truncate("data/a.csv", 200_000_000)
    assert copied_first("read('data')") == []
    options = {"include_files": ("data", ".e*"), "exclude_files": ("*.secret", "scores.json")}
    assert copied_first("read('scores.json')", **options) == [".env", "data/a.csv"]


def test_dry_run_marks_hidden_and_outside_files():
    Path("train.py").write_text("read('.env', '../up.csv')")
    job = make_job(include_files=("typo",))
    text = "\n".join(format_copies(list_copies(job, Script(Path("train.py"))), job))
    first, _, later = text.partition("only if the script reads")
    assert "names typo, which this machine does not have" in first
    assert "up.csv (1 B, outside the project)" in first
    assert ".env (1 B, hidden)" in later


def test_token_and_unnamed_hidden_files_are_never_served(monkeypatch):
    for name in ("HF_HUB_CACHE", "HF_TOKEN_PATH"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HF_HOME", "hf")
    plan = plan_files(make_job(include_files=("hf",)), take_file_snapshot(Script(Path("none.py"))))
    names = ("hf/token", "hf/stored_tokens", ".ssh/id", "../up.csv", "hf/hub/models--a--b/.no_exist/c", "key.json")
    assert [name for name in names if plan.serves_input(os.path.abspath(name))] == [*names[-2:]]
