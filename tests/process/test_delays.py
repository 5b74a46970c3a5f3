"""examples/delays.py learns from made flights, with the weather and the airport in processes of their own."""

import pytest

from tests.support.paths import ROOT
from tests.support.processes.flights import make_flights
from tests.support.processes.runner import Runner


@pytest.mark.long
def test_three_parties_learn_that_wind_delays_flights(runner: Runner) -> None:
    (runner.cwd / "examples").symlink_to(ROOT / "examples")
    options = ["--workers", "1", "--local-parties", "weather,airport"]
    path = make_flights(runner)
    ended = runner.start_run("examples/delays.py", *options, args=["--epochs", "30"], PYTHONPATH=path).end()
    assert ended.code == 0, ended.err
    assert ended.json_output["values"]["test_auc"] > 0.8  # 0.5 without the weather
