"""How much sooner do several machines on a slow network reach a loss than the fastest of them alone?

    python -m benchmarks.time_to_loss --models minilm --seeds 1 --picture loss.png
    python -m benchmarks.time_to_loss --models minilm --seeds 1 --rows paceline --paceline auto=1,open=1
    python -m benchmarks.time_to_loss --models transformer,cnn --settings equal
    python -m benchmarks.time_to_loss --models cnn --speeds 3,1,1 --rates 20mbit --modes async --seeds 3

Hosts are network namespaces (root, ``ip``, ``tc``, ``sshd``). Results accumulate in a file, and a run that is in it is
not repeated. ``README.md`` has the method.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Iterator, Sequence
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from benchmarks.harness import fault_costs
from benchmarks.harness.loss_comparison import ROWS, LossComparison, Row, model_all_reduce_bits
from benchmarks.harness.loss_report import draw_losses, format_joins, format_table, group_scores
from benchmarks.harness.option_types import names, positive, rates
from benchmarks.harness.teams import ROOT
from benchmarks.harness.trial_runner import TrialError, missing_requirement, prepare_environment, run_trial
from benchmarks.harness.trials import Cluster, Outcome, ResultFile, Trial


class Setting(NamedTuple):
    speeds: tuple[float, ...]
    batch_ms: float = 100  # long enough for all hosts to share two cores
    num_steps: int = 400
    bits_per_s: float = 0  # if 0, ``all_reduce_batches`` sets it
    all_reduce_batches: float = 2  # with int4
    round_trip_ms: float = 0


SMALL_MODEL_SETTINGS = {
    "equal": Setting((1, 1, 1, 1)),
    "slow": Setting((1, 1, 1, 1), all_reduce_batches=8),
    "latency": Setting((1, 1, 1, 1), round_trip_ms=100),
    "2211": Setting((2, 2, 1, 1), batch_ms=80),
    "311": Setting((3, 1, 1), batch_ms=60),
    "eight": Setting(speeds=(1,) * 8, batch_ms=200, num_steps=800),
}
SETTINGS = SMALL_MODEL_SETTINGS | {
    "100mbit": Setting((1, 1, 1, 1), batch_ms=3000, num_steps=200, bits_per_s=100e6),
    "100mbit-50ms": Setting((1, 1, 1, 1), batch_ms=3000, num_steps=200, bits_per_s=100e6, round_trip_ms=50),
}
PRETRAINED_MODEL_SETTINGS = {"minilm": ["100mbit"], "lora": ["100mbit-50ms"]}
MODELS = (*PRETRAINED_MODEL_SETTINGS, "transformer", "cnn")
MODES = {"sync": "sync", "local": "local:64", "async": "async"}
_MIN_STEPS = 8  # two before each evaluation


def main(argv: Sequence[str] | None = None) -> int:
    options = parse_options(argv)
    results, rows = ResultFile(options.results), select_rows(options)
    fresh_trials = set[Trial]()

    def run(trial: Trial) -> Outcome:
        if trial not in results.outcomes or (options.again and trial.cluster.is_timed and trial not in fresh_trials):
            results.append(outcome := run_trial(trial, options.timeout))
            fresh_trials.add(trial)
            print(f"  {trial}: loss {outcome.loss:.3f}", flush=True)
            if outcome.joins_s:
                print(f"  {format_joins(outcome)}", flush=True)
            if options.verbose and outcome.output:
                print(outcome.output, flush=True)
        return results.outcomes[trial]

    comparisons = list(select_comparisons(options, run))
    exit_code = 0 if options.report else measure(comparisons, rows, results, options)
    if options.faults:
        return exit_code
    tables = group_scores(results.scores.values())
    titles = [comparison.title for comparison in comparisons if comparison.title in tables]
    for title in titles:
        print(f"\n{title}\n\n{format_table(tables[title])}")
    if not titles and (options.report or options.picture):
        raise SystemExit(f"error: {options.results} has no results for these options")
    if options.picture:
        drawn = {row: scores for row, scores in tables[titles[0]].items() if row in map(str, rows)}
        draw_losses(titles[0], drawn, options.picture)
    return exit_code


def parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    add = parser.add_argument
    add("--models", type=names(MODELS), default=list(MODELS), help=f"of {','.join(MODELS)}")
    add("--settings", type=names(SETTINGS), help=f"of {','.join(SETTINGS)} (default: those that suit the model)")
    add("--rows", type=names((*ROWS, "trainer")), help=f"of {','.join(ROWS)}; with --faults: paceline,trainer")
    add("--seeds", type=positive(int), default=3, help="runs of each row (default 3)")
    add("--paceline", type=assignments, default="auto=1", help="its options, such as pace=overlap:4,codec=int4")
    add("--powersgd", type=assignments, default={}, help="such as rank=4")
    add("--diloco", type=assignments, default={}, help="values for period, fragments, delay, alpha, outer_lr, momentum")
    add("--modes", type=names(MODES), default=[], help=f"rows of paceline with int4, of {','.join(MODES)}")
    add("--speeds", type=speeds, nargs="+", help="of each machine, such as 3,1,1; replaces --settings")
    add("--rates", type=rates, default=[None], help="of the links, such as 100mbit,20mbit")
    add("--batch-ms", type=positive(float), help="of the fastest machine")
    add("--steps", type=positive(int), help="of each run on several machines")
    add("--seconds", type=positive(float), help="as many steps as the fastest machine has batches in this time")
    add("--lr", type=positive(float), help="the learning rate of all rows but the machine alone")
    add("--results", type=Path, default=Path(ROOT, ".cache/time_to_loss.jsonl"), help="default %(default)s")
    add("--faults", action="store_true", help="only paceline, with lost machines and a resume; shows what each costs")
    add("--whole", action="store_true", help="time whole runs of the rivals, and of each of paceline's seeds")
    add("--prepare", action="store_true", help="only the runs that are not timed; the machine may be busy")
    add("--again", action="store_true", help="repeat the timed runs")
    add("--report", action="store_true", help="run nothing, and show the stored results")
    add("--picture", type=Path, help="draw the first table's losses against time into this file")
    add("--timeout", type=positive(float), default=3600, help="seconds for one run (default 3600)")
    add("--verbose", action="store_true", help="show paceline's output")
    return parser.parse_args(argv)


def assignments(text: str) -> dict[str, str]:
    return {name.replace("-", "_"): value for name, value in (pair.split("=") for pair in text.split(","))}


def speeds(text: str) -> tuple[float, ...]:
    if "," not in text:
        raise argparse.ArgumentTypeError("give the speeds of at least two machines, such as 1,1")
    return tuple(map(positive(float), text.split(",")))


def select_rows(options: argparse.Namespace) -> list[Row]:
    if options.faults:
        if not set(options.rows or ()) <= set(fault_costs.ROWS):
            raise SystemExit(f"error: --faults has only the rows {','.join(fault_costs.ROWS)}")
        return [Row(kind, options.paceline) for kind in options.rows or fault_costs.ROWS]
    if "trainer" in (options.rows or ()):
        raise SystemExit("error: the row trainer needs --faults")
    kinds = options.rows or (["alone"] if options.modes else list(ROWS))
    if "diloco" in kinds and not options.report and not find_spec("torchft"):
        print("note: the row diloco is left out, since it needs torchft; see benchmarks/README.md", file=sys.stderr)
        kinds.remove("diloco")
    given = {"paceline": options.paceline, "powersgd": options.powersgd, "diloco": options.diloco}
    modes = [Row("paceline", {"pace": MODES[mode], "codec": "int4"}) for mode in options.modes]
    return [Row(kind, given.get(kind, {}), options.whole and kind not in ("alone", "limit")) for kind in kinds] + modes


def select_comparisons(options: argparse.Namespace, run: Callable[[Trial], Outcome]) -> Iterator[LossComparison]:
    for model in options.models:
        setting_names = options.settings or PRETRAINED_MODEL_SETTINGS.get(model, SMALL_MODEL_SETTINGS)
        settings = [*map(Setting, options.speeds)] if options.speeds else [SETTINGS[name] for name in setting_names]
        for setting, rate in product(settings, options.rates):
            batch_s = (options.batch_ms or setting.batch_ms) / 1000
            bits = model_all_reduce_bits(model, "int4", len(setting.speeds))
            bits_per_s = rate or setting.bits_per_s or round(bits / (setting.all_reduce_batches * batch_s))
            cluster = Cluster(setting.speeds, batch_s, bits_per_s, setting.round_trip_ms / 1000)
            num_steps = round(options.seconds / batch_s) if options.seconds else options.steps or setting.num_steps
            num_steps = max(_MIN_STEPS, num_steps)
            title = f"{model} · machines of speeds {', '.join(f'{speed:g}' for speed in setting.speeds)}"
            title += f" · {bits_per_s / 1e6:.3g} Mbit/s · {1000 * batch_s:g} ms a batch · {num_steps} steps"
            title += f" · round trip of {setting.round_trip_ms:g} ms" if setting.round_trip_ms else ""
            yield LossComparison(title, model, cluster, num_steps, run, options.lr)


def measure(
    comparisons: Sequence[LossComparison], rows: Sequence[Row], results: ResultFile, options: argparse.Namespace
) -> int:
    """Returns the exit code. A row that fails does not stop the others."""
    if why := missing_requirement():
        print(f"error: {why}", file=sys.stderr)
        return 2
    prepare_environment()
    exit_code = 0
    for seed, comparison, row in product(range(options.seeds), comparisons, rows):
        print(f"{comparison.title} · seed {seed} · {row}", flush=True)
        try:
            if options.prepare:
                comparison.prepare(row, seed)
            elif options.faults:
                measure_faults(comparison, row, seed, options)
            else:
                results.append(score := comparison.score(row, seed))
                print(f"  {score.speedup:.2f}× faster than one machine", flush=True)
        except (TrialError, ArithmeticError) as error:
            print(f"error: {error}", file=sys.stderr)
            exit_code = 1
    return exit_code


def measure_faults(comparison: LossComparison, row: Row, seed: int, options: argparse.Namespace) -> None:
    if len(comparison.cluster.speeds) < 3 or comparison.num_steps < fault_costs.MIN_STEPS:
        raise TrialError(f"--faults needs three machines or more, and {fault_costs.MIN_STEPS} steps")
    # Evaluate only at the end: after a fault, the workers' step counters may reach an evaluation at different times.
    trial = replace(comparison.paceline_trial(row, seed), num_evaluations=1)
    outcome = fault_costs.run_with_faults(trial, options.timeout)
    print(f"{outcome.output if options.verbose else ''}\n{fault_costs.format_costs(outcome.costs)}\n", flush=True)
    print(f"  loss {outcome.loss:.3f} after {outcome.total_s:.0f} s", flush=True)
    speedup = comparison.seconds_alone(outcome.loss, seed) / outcome.total_s
    print(f"  {speedup:.2f}× faster than one undisturbed machine")


if __name__ == "__main__":
    sys.exit(main())
