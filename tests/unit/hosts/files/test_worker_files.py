"""Claims about which version of a file a worker gets. The machines are directories, connected over loopback."""

import os
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from paceline.config import Job
from paceline.core.process.entrypoint import Script
from paceline.core.process.file_snapshot import take_file_snapshot
from paceline.hosts.files.file_planner import plan_files
from paceline.hosts.files.file_requests import FileSourceDescription, GetFilePlan
from paceline.hosts.files.path_resolver import Access
from paceline.hosts.files.script_file_client import ScriptFileClient
from paceline.hosts.files.script_file_server import ScriptFileServer
from paceline.hosts.files.worker_files import WorkerFiles
from paceline.hosts.links.proxy_endpoints import ProxyEndpoints
from paceline.starters.coordinator_address import reserve_file_port
from paceline.system.map_via_proc import host_id


class TwoMachines:
    def __init__(self, directory, monkeypatch):
        self.first, self.second, self._directory = directory / "a/work", directory / "b/work", directory
        self._monkeypatch, self.opened = monkeypatch, ExitStack()
        for path in (self.first, self.second, directory / "logs"):
            path.mkdir(parents=True)

    def start_run(self, source="", *, is_after_failover=False, **options):
        self.opened.close()
        self._enter(self.second if is_after_failover else self.first)
        Path("train.py").write_text(source)
        job = Job("train", engine="ssh", hosts="localhost,node7", workers=2, **options)
        plan = plan_files(job, take_file_snapshot(Script(Path("train.py"))))
        description = FileSourceDescription(plan, host_id(), "me@first", is_after_failover)
        address = "127.0.0.1", reserve_file_port("127.0.0.1", job, self.opened)
        endpoints = ProxyEndpoints(address[0], (), "job", 0, file_port=address[1])
        self._notices = []
        server = ScriptFileServer(description, time.time_ns(), endpoints, None, self._notices.append)
        self.opened.callback(server.close)
        server.open_run_directory(self._directory)
        self.main = WorkerFiles(ScriptFileClient(address, "job", None), "first", lambda: True)
        self._enter(self.second)
        self.client = ScriptFileClient(address, "job", None)
        self.other = WorkerFiles(self.client, "node7", lambda: False)
        self.other.resolver.prefetch()

    def _enter(self, work):
        self._monkeypatch.chdir(work)
        self._monkeypatch.setenv("XDG_CACHE_HOME", str(work.parent / "cache"))

    def save(self, name, text):
        write(self.first / name, text)
        self.main.record_save(self.first / name)

    def barrier(self):
        with self.main.around_collective(), self.other.around_collective():
            pass

    def read(self, name, access=Access.READ):
        path = Path(self.other.resolve(str(self.second / name), access).location)
        return path.read_text() if path.exists() else None

    @property
    def warnings(self):
        self.client.call(GetFilePlan(), object)  # answered after the notices before it
        return [text.partition("\n")[0] for text in self._notices if text.startswith("warning")]


def write(path, text):
    """The file's time is later than the call, although the clock of files advances in ticks."""
    path.parent.mkdir(exist_ok=True)
    now_ns = time.time_ns()
    while not path.exists() or path.stat().st_mtime_ns <= now_ns:
        path.write_text(text)


@pytest.fixture
def machines(tmp_path, monkeypatch):
    both = TwoMachines(tmp_path, monkeypatch)
    with both.opened:
        yield both


def test_next_run_updates_and_deletes_copies_before_script_starts(machines):
    names = ["same", "changed", "deleted", os.fsdecode(b"ma\xdfe\n")]
    for name in names:
        write(machines.first / "data" / name, "old")
    machines.start_run("read('data')")
    inode = (machines.second / "data/same").stat().st_ino
    write(machines.first / "data/changed", "new")
    (machines.first / "data/deleted").unlink()
    machines.start_run("read('data')")
    texts = {path.name: path.read_text() for path in machines.second.glob("data/*")}
    assert texts == {"same": "old", "changed": "new", names[3]: "old"}
    assert (machines.second / "data/same").stat().st_ino == inode


def test_copy_that_user_has_edited_stays(machines):
    write(machines.first / "a.csv", "first")
    machines.start_run("read('a.csv')")
    write(machines.second / "a.csv", "edited")
    machines.start_run("read('a.csv')")
    assert machines.read("a.csv") == "edited"


def test_own_directory_gets_only_files_that_script_opens(machines):
    write(machines.first / "shards/0", "zero")
    write(machines.second / "shards/1", "one")
    machines.start_run("read('shards')")
    assert machines.other.list_remote_entries(str(machines.second / "shards")) == {}
    assert machines.read("shards/0", Access.STAT) is None
    assert machines.read("shards/0") == "zero"


def test_earlier_output_travels_only_when_read(machines):
    write(machines.first / "last.pt", "weights")
    machines.start_run("torch.save(model, 'last.pt')")
    assert machines.other.resolve(str(machines.second / "last.pt"), Access.STAT).remote.size_bytes == 7
    assert not (machines.second / "last.pt").exists()
    assert machines.read("last.pt") == "weights"


def test_file_being_written_is_invisible_until_barrier(machines):
    machines.start_run()
    machines.save("cache/rows.npy", "half")
    assert (machines.read("cache", Access.STAT), machines.read("cache/rows.npy")) == (None, None)
    machines.save("cache/rows.npy", "whole")
    machines.barrier()
    assert machines.read("cache/rows.npy") == "whole"


def test_named_file_that_native_code_rewrites_is_copied_again(machines):
    write(machines.first / "labels.db", "old")
    machines.start_run("read('labels.db')")
    write(machines.first / "labels.db", "new")
    machines.barrier()
    assert machines.read("labels.db") == "new"


def test_file_saved_before_resume_wins_over_own_file(machines):
    write(machines.second / "best.pt", "last week's")
    machines.start_run()
    machines.save("best.pt", "new")
    machines.barrier()
    machines.start_run()
    machines.barrier()
    assert (machines.read("best.pt"), (machines.second / "best.pt").read_text()) == ("new", "last week's")


def test_older_copy_after_failover_gives_warning(machines):
    machines.start_run()
    machines.save("best.pt", "epoch 1")
    machines.barrier()
    machines.read("best.pt")
    machines.save("best.pt", "epoch 2")
    machines.barrier()
    machines.start_run(is_after_failover=True)
    machines.barrier()
    assert machines.read("best.pt") == "epoch 1"
    assert machines.warnings == ["warning: node7 reads an older best.pt, not the one that worker 0 has saved"]


@pytest.mark.parametrize(("saved", "num_warnings"), [("own", 0), ("new", 1)])
def test_file_written_on_both_machines_stays(machines, saved, num_warnings):
    machines.start_run()
    write(machines.second / "best.pt", "own")
    machines.save("best.pt", saved)
    machines.barrier()
    assert (machines.read("best.pt"), len(machines.warnings)) == ("own", num_warnings)


def test_own_data_and_saved_files_travel_only_if_included(machines):
    write(machines.first / "patients.csv", "private")
    machines.start_run("read('patients.csv')", data="own", include_files=("best.pt",))
    machines.save("features.pt", "private")
    machines.save("best.pt", "weights")
    machines.barrier()
    assert (machines.read("patients.csv"), machines.read("best.pt")) == (None, "weights")
    assert machines.client.offer_paths("saved", [str(machines.first / "features.pt")]) == [None]
    with pytest.raises(FileNotFoundError, match=r"--data own.*--include-files features\.pt"):
        machines.read("features.pt")


@pytest.mark.parametrize("source", ["inputs", "saved"])
def test_server_refuses_paths_outside_plan(machines, source):
    for name in ("../secret", ".secret"):
        write(machines.first / name, "secret")
    machines.start_run()
    paths = [f"{machines.first}/../secret", f"{machines.first.parent}/secret", f"{machines.first}/.secret", ".secret"]
    assert machines.client.offer_paths(source, paths) == [None] * 4
    assert [machines.client.list_paths(source, path, 1) for path in paths] == [[]] * 4
