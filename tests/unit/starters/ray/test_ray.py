"""Claims about what is said before Ray has started anything."""

from __future__ import annotations

import socket
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from paceline.cli.main import answer
from paceline.config import Job
from paceline.errors import ConfigError
from paceline.starters.ray.ray import _connect
from paceline.starters.ray.ray_nodes import RayNodes


def test_without_ray_its_engine_says_what_to_install(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "ray", None)  # as if it were not there
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    assert answer(["run", "--engine", "ray", "train.py"]) == 3
    said = capsys.readouterr()
    assert "2 workers started by Ray, coordinator on this machine" in said.out
    assert "--engine ray needs Ray, which is not installed\nfix:   pip install ray" in said.err
    assert not (tmp_path / "runs").exists()


def cluster(*, cpus: float, port: int = 0, version: str = "2.60.0") -> Any:
    """Ray as seen on a node with this many CPUs, whose manager listens at ``port``; with 0, from outside of the
    cluster."""
    label = "ray.io/node-id" if version > "2.49" else "ray.io/node_id"
    node = {"NodeID": "a", "Alive": True, "Resources": {"CPU": cpus}, "Labels": {label: "a"}}
    node |= {"NodeManagerAddress": "127.0.0.1", "NodeManagerPort": port}
    return SimpleNamespace(
        nodes=lambda: [node],
        util=SimpleNamespace(client=SimpleNamespace(ray=SimpleNamespace(is_connected=lambda: not port))),
        get_runtime_context=lambda: SimpleNamespace(get_node_id=lambda: "a"),
        __version__=version,
    )


@pytest.mark.parametrize(
    ("which", "options"),
    [("--server-hosts own", {"servers": 1, "servers_apart": True}), ("--layout", {"layout": "pipeline:2"})],
)
def test_a_ray_that_ignores_labels_is_refused_where_nodes_have_to_be_chosen(
    which: str, options: dict[str, Any]
) -> None:
    """As 2.47 and 2.48, which take selectors of labels all the same."""
    with pytest.raises(ConfigError, match=rf"{which} needs Ray 2\.49 or later; this is 2\.48\.0"):
        RayNodes(cluster(cpus=4, version="2.48.0"), Job("a", engine="ray", **options))


def test_a_layout_needs_room_for_worker_0_beside_the_command() -> None:
    job = Job("a", engine="ray", layout="pipeline:2", threads=2)
    with pytest.raises(ConfigError, match="needs this command to run on a node of the Ray cluster; it runs outside"):
        RayNodes(cluster(cpus=4), job)
    with socket.create_server(("127.0.0.1", 0)) as manager:
        here = cluster(cpus=1, port=manager.getsockname()[1])
        with pytest.raises(ConfigError, match="with 2 or more CPUs; this one has 1"):
            RayNodes(here, job)


def test_a_cluster_whose_head_was_killed_is_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray still finds its address, and would try it for minutes. A cluster of this machine is started instead."""
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    started: list[dict[str, Any]] = []
    with socket.socket() as dead:
        dead.bind(("127.0.0.1", 0))  # nobody listens
        services = SimpleNamespace(canonicalize_bootstrap_address=lambda _: f"127.0.0.1:{dead.getsockname()[1]}")
        ray = SimpleNamespace(_private=SimpleNamespace(services=services), init=lambda **how: started.append(how))
        ray.exceptions = SimpleNamespace(RayError=RuntimeError)
        _connect(ray, Job("a", engine="ray"))
    assert [how["address"] for how in started] == ["local"]
