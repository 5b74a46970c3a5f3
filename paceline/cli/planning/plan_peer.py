"""``paceline plan --peer``: measures the network to a second machine, and predicts the speedup from adding it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from paceline.cli.commands.doctor import address
from paceline.cli.commands.doctor_checks import Speeds, Station
from paceline.cli.planning.plan_candidates import CandidateConfig
from paceline.cli.planning.throughput_model import speedup
from paceline.cli.terminal.formatting import plural

_CODECS = {"none": 1.0, "int4": 1 / 7}  # gradient compression -> compressed size as a fraction of the full size


@dataclass(frozen=True)
class PeerMachine:
    """A second machine that could join the training, and the measured speed of the network to it."""

    host: str
    speeds: Speeds

    @classmethod
    def measured(cls, peer: str, environment: Mapping[str, str], *, insecure: bool) -> PeerMachine:
        """Measures the network to a machine that runs `paceline doctor --listen`. Raises HostError, UsageError."""
        host, port = address(peer)
        return cls(host, Station(environment, insecure=insecure).speeds(host, port))

    def speedups(self, found: Sequence[CandidateConfig]) -> dict[str, tuple[float, float]]:
        """Predicts the speedup from adding a second machine. Returns codec name -> (lowest, highest) speedup.

        The baseline is the fastest ``sync`` configuration that was measured on this machine alone."""
        if (way := fastest(found)) is None or way.step is None:
            return {}
        bytes_per_s, trip_s = 1e6 * self.speeds.both_mb_s, self.speeds.round_trip_s
        return {codec: speedup(way.step, 2, bytes_per_s / share, trip_s) for codec, share in _CODECS.items()}

    def lines(self, found: Sequence[CandidateConfig]) -> list[str]:
        trip_ms = 1e3 * self.speeds.round_trip_s
        lines = [f"link  {self.host}: {self.speeds.both_mb_s:,.0f} MB/s each way at once, {trip_ms:.2f} ms"]
        for codec, (lowest, highest) in self.speedups(found).items():
            way = "two machines, sync" + f", --codec {codec}" * (codec != "none")
            lines.append(f"  {way:34}{lowest:.1f} to {highest:.1f} times as fast as this one at sync, predicted")
        if len(lines) > 1 and (way_here := fastest(found)) is not None:
            count = way_here.job.workers
            lines.append(f"      if the other machine is as fast as this one, with {plural(count, 'worker')} on each:")
            lines.append(f"      --hosts localhost:{count},{self.host}:{count}")
        return lines


def fastest(found: Sequence[CandidateConfig]) -> CandidateConfig | None:
    """Returns the fastest ``sync`` configuration without pipeline stages and parameter servers. The prediction for two
    machines is valid only for such configurations."""
    fitting = [way for way in found if way.job.pace.averages_gradients and way.job.stages == 1 and not way.job.servers]
    return max((way for way in fitting if way.speed), key=lambda way: way.speed, default=None)
