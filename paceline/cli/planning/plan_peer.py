"""``paceline plan --peer``: measures the network to a second machine, and predicts the speedup from adding it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from paceline.cli.commands.doctor import parse_peer_address
from paceline.cli.commands.doctor_checks import NetworkProbe, NetworkSpeeds
from paceline.cli.planning.plan_candidates import CandidateConfig
from paceline.cli.planning.throughput_model import predict_speedup_range
from paceline.cli.terminal.formatting import count_with_plural_noun

# Gradient compression -> compressed size as a fraction of the full size.
_SIZE_RATIO_BY_CODEC = {"none": 1.0, "int4": 1 / 7}
_SLOW_NETWORK_ADVICE = (  # docs/performance.md, "Slow networks"
    "  on this network, this machine alone may reach a loss sooner than both; compare the loss after the same time",
    "      equally fast machines: --pace local:64 --codec int4",
    "      unequal machines: --pace async --codec int4, started on the faster one",
)


@dataclass(frozen=True)
class PeerHost:
    """A second machine that could join the training, and the measured speed of the network to it."""

    host: str
    network_speeds: NetworkSpeeds

    @classmethod
    def from_measurement(cls, peer: str, environment: Mapping[str, str], *, insecure: bool) -> PeerHost:
        """Measures the network to a machine that runs `paceline doctor --listen`. Raises HostError, UsageError."""
        host, port = parse_peer_address(peer)
        return cls(host, NetworkProbe(environment, insecure=insecure).measure_speeds(host, port))

    def predict_speedups(self, candidates: Sequence[CandidateConfig]) -> dict[str, tuple[float, float]]:
        """Predicts the speedup from adding a second machine. Returns codec name -> (lowest, highest) speedup.

        The baseline is the fastest ``sync`` configuration that was measured on this machine alone."""
        if (candidate := fastest_sync_candidate(candidates)) is None or candidate.step_timing is None:
            return {}
        bytes_per_s = 1e6 * self.network_speeds.both_mb_s
        round_trip_s = self.network_speeds.round_trip_s
        return {
            codec: predict_speedup_range(candidate.step_timing, 2, bytes_per_s / size_ratio, round_trip_s)
            for codec, size_ratio in _SIZE_RATIO_BY_CODEC.items()
        }

    def speedup_prediction_lines(self, candidates: Sequence[CandidateConfig]) -> list[str]:
        round_trip_ms = 1e3 * self.network_speeds.round_trip_s
        lines = [
            f"link  {self.host}: {self.network_speeds.both_mb_s:,.0f} MB/s each way at once, {round_trip_ms:.2f} ms"
        ]
        for codec, (lowest, highest) in self.predict_speedups(candidates).items():
            label = "two machines, sync" + f", --codec {codec}" * (codec != "none")
            lines.append(f"  {label:34}{lowest:.1f} to {highest:.1f} times as fast as this one at sync, predicted")
        if len(lines) > 1 and (fastest_local := fastest_sync_candidate(candidates)) is not None:
            count = fastest_local.job.workers
            lines.append(
                f"      if the other machine is as fast as this one, with {count_with_plural_noun(count, 'worker')} on "
                f"each:"
            )
            lines.append(f"      --hosts localhost:{count},{self.host}:{count}")
            if self.predict_speedups(candidates)["none"][0] < 1:
                lines += _SLOW_NETWORK_ADVICE
        return lines


def fastest_sync_candidate(candidates: Sequence[CandidateConfig]) -> CandidateConfig | None:
    """Returns the fastest ``sync`` configuration without pipeline stages and parameter servers. The prediction for two
    machines is valid only for such configurations."""
    eligible = [
        candidate
        for candidate in candidates
        if candidate.job.pace.averages_gradients and candidate.job.stages == 1 and not candidate.job.servers
    ]
    return max(
        (candidate for candidate in eligible if candidate.speed), key=lambda candidate: candidate.speed, default=None
    )
