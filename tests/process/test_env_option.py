"""Claims about ``--env`` on one machine, and in exported jobs."""

import subprocess

import pytest
import yaml

from tests.support.processes.runner import Runner

MODE = "a,b 'c'\n$(d)"
OPTIONS = ("--env", "TOKEN", "--env", f"MODE={MODE}")


def export(runner: Runner, *words: str) -> str:
    runner.write("train.py", "import paceline")
    ended = runner.python("-m", "paceline", "export", *words, *OPTIONS, "train.py", TOKEN="hunter2")
    assert (ended.code, "hunter2" in ended.out) == (0, False), ended.err
    return ended.out


@pytest.mark.slow
def test_env_sets_value_stores_no_credential_and_refuses_missing_variable(runner: Runner) -> None:
    script = f"import os, paceline\npaceline.init()\nassert os.environ['MODE'] == {MODE!r} and os.environ['HF_TOKEN']"
    ended = runner.run(script, *OPTIONS, "--env", "HF_TOKEN=hunter2")
    assert (ended.code, "--env cannot forward TOKEN:" in ended.err) == (2, True), ended.err
    ended = runner.run(script, "--env", f"MODE={MODE}", "--env", "HF_TOKEN=hunter2")
    assert ended.code == 0, ended.err
    assert [path for path in runner.cwd.glob("runs/**/*") if path.is_file() and b"hunter2" in path.read_bytes()] == []


def test_slurm_job_sets_value_and_requires_variable(runner: Runner) -> None:
    command = ["bash", "-c", export(runner, "slurm").partition("first=")[0] + "printenv TOKEN MODE"]
    assert subprocess.check_output(command, env={"TOKEN": "t"}, text=True) == f"t\n{MODE}\n"
    assert "TOKEN: is not set" in subprocess.run(command, env={}, text=True, capture_output=True).stderr


@pytest.mark.parametrize("kind", ["job", "trainjob", "rayjob"])
def test_kubernetes_job_takes_variable_from_secret(runner: Runner, kind: str) -> None:
    text = export(runner, "k8s", "--image", "train:1", "--kind", kind)
    manifests = repr([*yaml.safe_load_all(text)])
    assert "kubectl create secret generic train-env" in text
    assert repr({"name": "TOKEN", "valueFrom": {"secretKeyRef": {"name": "train-env", "key": "TOKEN"}}}) in manifests
    assert kind == "rayjob" or repr({"name": "MODE", "value": MODE.replace("$", "$$")}) in manifests
