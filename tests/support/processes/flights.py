"""Made flights, in place of the package nycflights13. Those on windy hours are late."""

import random
import zipfile
from datetime import datetime, timedelta

from tests.support.paths import ROOT
from tests.support.processes.runner import Runner

DAYS, FLIGHTS = 10, 4  # flights of each hour and airport


def make_flights(runner: Runner) -> str:
    """Writes a package with what the examples read of nycflights13. Returns the PYTHONPATH that finds it."""
    rng = random.Random(1)
    weather, flights = [], []
    for hour in range(24 * DAYS):
        time = datetime(2013, 1, 1, 5) + timedelta(hours=hour)
        for origin in ("EWR", "JFK", "LGA"):
            wind = rng.randrange(40)
            row = [origin, f"{time:%Y-%m-%dT%H:00:00Z}", 40, 30, 60, wind, "NA" if wind < 9 else 2 * wind, 0, 1012, 10]
            weather.append(row)
            for _ in range(FLIGHTS):
                delay = wind + rng.randrange(-15, 15)
                late = "NA" if delay == 9 else delay
                carrier, dest = rng.choice(["UA", "AA"]), rng.choice(["IAH", "ORD"])
                flights.append([carrier, origin, dest, row[1], hour % 24, rng.randrange(60), late, late])
    directory = runner.cwd / "nycflights13" / "data"
    directory.mkdir(parents=True)
    names = "origin,time_hour,temp,dewp,humid,wind_speed,wind_gust,precip,pressure,visib"
    (directory / "weather.csv").write_text(_csv_text(names, weather))
    with zipfile.ZipFile(directory / "flights.csv.zip", "w") as packed:
        names = "carrier,origin,dest,time_hour,hour,minute,dep_delay,arr_delay"
        packed.writestr("flights.csv", _csv_text(names, flights))
    about = runner.cwd / "nycflights13-0.0.3.dist-info"
    about.mkdir()
    (about / "METADATA").write_text("Metadata-Version: 2.1\nName: nycflights13\nVersion: 0.0.3\n")
    return f"{runner.cwd}:{ROOT}"


def _csv_text(names: str, rows: list[list[object]]) -> str:
    return "".join(f"{line}\n" for line in [names, *(",".join(map(str, row)) for row in rows)])
