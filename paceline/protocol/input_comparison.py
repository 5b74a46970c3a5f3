"""Compares what each worker has read with what the run started with, and words one warning for all differences.

The reference for a file, package or variable is the coordinator's machine. For samples, and for whatever that machine
lacks, it is the first worker that reports them. A worker leaves out whatever may differ.
"""

from __future__ import annotations

import math
import posixpath
import re
import shlex
from collections.abc import Iterator
from typing import Literal, NamedTuple

from paceline.errors import WARNING_PREFIX, format_names, format_warning
from paceline.protocol.messages import DatasetSamples, InputFingerprints, InputsRead

MAX_DELAY_S = 20.0  # how long a warning waits for the other workers' reports
_MAX_NAMES = 6  # of one kind, in a warning
_MIN_DIFFERENT_SAMPLES = 3  # fewer may be random augmentations that came out the same at both readings
_SAMPLE_TOLERANCE = 1e-5  # CPUs round differently

_Kind = Literal["file", "variable", "package", "data set"]


class _Difference(NamedTuple):
    kind: _Kind
    name: str
    detail: str = ""
    argument: str = ""  # for the command that fixes it
    peer: str = ""  # the machine that it was compared with, unless that is the coordinator's
    is_harmless: bool = False  # another patch version of a package


class _Report(NamedTuple):
    rank: int
    machine: str
    inputs: InputsRead
    expected: InputFingerprints


class InputComparison:
    """Reports each difference of a machine once. ``can_forward``: True if ``--env`` and ``--include-files`` work."""

    def __init__(self, first_machine: str, num_workers: int, *, can_forward: bool) -> None:
        self._first_machine = first_machine
        self._can_forward = can_forward
        self._awaited_ranks = set(range(num_workers))
        self._pending_reports = dict[int, _Report]()
        self._deferred_warnings = list[str]()
        self._deadline_s = math.inf
        self._machine_by_host_id = dict[str, str]()
        self._first_reports = dict[tuple[_Kind, object], _Report]()  # (kind, name) -> the first report that has it
        self._warned = set[tuple[str, _Kind, str]]()  # (machine, kind, name)
        self._details = list[str]()

    def add_report(
        self, rank: int, machine: str, inputs: InputsRead, expected: InputFingerprints, now_s: float
    ) -> None:
        """``expected``: the same inputs on the coordinator's machine. "" is a file that has changed during the run."""
        machine = self._machine_by_host_id.setdefault(inputs.host_id, machine)
        self._pending_reports[rank] = _Report(rank, machine, inputs, expected)
        (self._awaited_ranks.discard if inputs.is_complete else self._awaited_ranks.add)(rank)
        self._deadline_s = min(self._deadline_s, now_s + MAX_DELAY_S)

    def defer_data_warning(self, text: str) -> None:
        """Takes another check's warning that the workers' data differs. It is dropped if this check names the cause."""
        self._deferred_warnings.append(text)

    def pop_warnings(self, now_s: float) -> list[str]:
        """Returns the warnings that are due. Call it with ``math.inf`` when the run ends."""
        if self._pending_reports and self._awaited_ranks and now_s < self._deadline_s:
            return []
        reports = [self._pending_reports.pop(rank) for rank in sorted(self._pending_reports)]
        self._deadline_s = math.inf
        differences_by_machine = dict[str, list[_Difference]]()
        for report in reports:
            self._awaited_ranks.clear()
            for difference in (*self._compare_fingerprints(report), *self._compare_datasets(report, reports)):
                if (key := (report.machine, difference.kind, difference.name)) not in self._warned:
                    self._warned.add(key)
                    if difference.is_harmless:
                        self._details.append(f"{report.machine} has {_describe_differences([difference])}")
                    else:
                        differences_by_machine.setdefault(report.machine, []).append(difference)
        deferred, self._deferred_warnings = self._deferred_warnings, []
        if deferred and any(kind in ("file", "data set") for _, kind, _ in self._warned):
            deferred.clear()
        return (
            [self._format_warning(differences_by_machine, reports), *deferred] if differences_by_machine else deferred
        )

    def pop_details(self) -> list[str]:
        """Returns the differences that ``pop_warnings`` has found and left out, for the run's log."""
        details, self._details = self._details, []
        return details

    def _compare_fingerprints(self, report: _Report) -> Iterator[_Difference]:
        found = report.inputs.fingerprints
        yield from (_Difference("file", name) for name in report.inputs.edited_files)
        for name, checksum in found.files.items():
            first = self._first_reports.get(("file", name), report)
            if name not in report.inputs.recent_files:
                self._first_reports["file", name] = first
            elif first.machine == report.machine or name not in report.expected.files:
                continue  # an earlier process of this run may have written it
            if report.expected.files.get(name, first.inputs.fingerprints.files[name]) not in ("", checksum):
                yield _Difference("file", name, peer=first.machine * (name not in report.expected.files))
        for name, hashes in found.variables.items():
            expected = report.expected.variables.get(name, hashes)
            if (hashes or expected) and set(hashes).isdisjoint(expected):
                detail = "another value" if hashes and expected else "set only there" if hashes else "not set there"
                yield _Difference("variable", name, detail, name if expected else f"{name}=VALUE")
        for name, version in found.packages.items():
            first = self._first_reports.setdefault(("package", name), report)
            if (wanted := report.expected.packages.get(name, first.inputs.fingerprints.packages[name])) != version:
                peer = first.machine * (name not in report.expected.packages)
                is_harmless = _major_and_minor(version) == _major_and_minor(wanted)
                yield _Difference("package", name, f"{version}, not {wanted}", f"{name}=={wanted}", peer, is_harmless)

    def _compare_datasets(self, report: _Report, reports: list[_Report]) -> Iterator[_Difference]:
        for index, dataset in report.inputs.datasets.items():
            first = self._first_reports.setdefault(("data set", index), report)
            detail = _describe_dataset_difference(dataset, first.inputs.datasets[index])
            if detail and first.machine != report.machine and not _differs_by_rank(index, reports):
                yield _Difference("data set", f"of loader {index}", detail, peer=first.machine)

    def _format_warning(self, differences_by_machine: dict[str, list[_Difference]], reports: list[_Report]) -> str:
        machines_by_text = dict[str, list[str]]()
        for machine, differences in differences_by_machine.items():
            machines_by_text.setdefault(_describe_differences(differences), []).append(machine)
        lines = [
            f"on {format_names(machines)}, the inputs are not those that {self._first_machine} started with: {text}"
            for text, machines in machines_by_text.items()
        ]
        read_files = {name for report in reports for name in report.inputs.fingerprints.files}
        fixes = [
            *self._suggest_fixes([each for found in differences_by_machine.values() for each in found], read_files)
        ]
        python_by_machine = {report.machine: report.inputs.python for report in reports}
        machines_by_command = dict[str, list[str]]()
        for machine, differences in differences_by_machine.items():
            if packages := [each.argument for each in differences if each.kind == "package"]:
                command = shlex.join([python_by_machine[machine], "-m", "pip", "install", *packages])
                machines_by_command.setdefault(command, []).append(machine)
        fixes += [f"on {format_names(machines)}: {command}" for command, machines in machines_by_command.items()]
        line_break = "\n" + " " * len(WARNING_PREFIX)
        why = "the machines train one model, so it learns from a mix of their inputs"
        return format_warning(line_break.join(lines), why=why, fix=line_break.join(fixes))

    def _suggest_fixes(self, differences: list[_Difference], read_files: set[str]) -> Iterator[str]:
        files = [each for each in differences if each.kind == "file"]
        variables = [each for each in differences if each.kind == "variable"]
        # A name that begins with "$" is in a cache of models.
        included = [each.name for each in files if self._can_forward and not (each.peer or each.name.startswith("$"))]
        flags = [f"--include-files {_quote_path(path)}" for path in _widen_to_folders(included, read_files)]
        flags += [f"--env {shlex.quote(each.argument)}" for each in variables if self._can_forward]
        if flags:
            yield f"start again with {' '.join(dict.fromkeys(flags))}"
        if copied := [_cached_model_or_file(each.name) for each in files if each.name not in included]:
            yield f"put the same {format_names(_widen_to_folders(copied, read_files))} on all machines, and start again"
        if variables and not self._can_forward:
            yield f"give {format_names(each.name for each in variables)} the same value on all machines"
        if not files and any(each.kind == "data set" for each in differences):
            yield (
                "build the data set from the same files, listed with sorted(...), and with one seed for all workers; "
                "or, if each machine has data of its own, run with --data own"
            )


def _major_and_minor(version: str) -> str:
    """Returns "2.4" for "2.4.6+cpu", and a version of another form as it is."""
    match = re.match(r"\d+\.\d+", version)
    return match[0] if match else version


def _describe_dataset_difference(dataset: DatasetSamples, reference: DatasetSamples) -> str:
    if dataset.length != reference.length:
        return f"{dataset.length:,} samples, not {reference.length:,}"
    pairs = list(zip(dataset.sketches, reference.sketches, strict=False))
    num_different = sum(
        any(not math.isclose(one[key], other[key], rel_tol=_SAMPLE_TOLERANCE) for key in one.keys() & other.keys())
        for one, other in pairs
    )
    return f"other samples at {num_different} of {len(pairs)} indices" * (num_different >= _MIN_DIFFERENT_SAMPLES)


def _differs_by_rank(index: int, reports: list[_Report]) -> bool:
    """True if a data set differs between the workers of one machine, so that no machine is the cause."""
    first_by_machine = dict[str, DatasetSamples]()
    datasets = [(each.machine, each.inputs.datasets[index]) for each in reports if index in each.inputs.datasets]
    return any(_describe_dataset_difference(each, first_by_machine.setdefault(name, each)) for name, each in datasets)


def _describe_differences(differences: list[_Difference]) -> str:
    texts_by_kind = dict[str, list[str]]()
    for each in differences:
        details = "; ".join(filter(None, (each.detail, each.peer and f"compared with {each.peer}")))
        texts_by_kind.setdefault(each.kind, []).append(each.name + f" ({details})" * bool(details))
    return "; ".join(
        f"the {kind}{'s' * (len(texts) > 1)} {format_names(texts, max_names=_MAX_NAMES)}"
        for kind, texts in texts_by_kind.items()
    )


def _widen_to_folders(names: list[str], read_files: set[str]) -> Iterator[str]:
    """Replaces a file by the folder from which the script reads many like it, since only some were compared."""

    def describe_kind(name: str) -> tuple[str, int, str]:
        top_folder = re.match(r"[~./]*[^/]*", name)
        return top_folder[0] if top_folder else "", name.count("/"), posixpath.splitext(name)[1]

    for name in names:
        similar = [each for each in read_files.union(names) if describe_kind(each) == describe_kind(name)]
        yield posixpath.commonpath(similar) if len(similar) > 2 and not name.startswith("$") else name


def _cached_model_or_file(name: str) -> str:
    return "/".join(name.split("/")[:2]) if name.startswith("$HF_HUB_CACHE/") else name


def _quote_path(path: str) -> str:
    return f"~/{shlex.quote(path[2:])}" if path.startswith("~/") else shlex.quote(path)
