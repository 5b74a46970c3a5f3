"""``python -m tests.simulation.mutants [--only TEXT] [--seeds N]``: can the simulation fail?

Each mutant is one of the protocol's modules with one thing wrong: a comparison flipped or its bound moved, a guard or
an effect dropped, ``and`` for ``or``, a ``not`` left out, a constant one too large. It is put in place in memory, in a
process of its own, and schedules are run until one fails. One that survives them is tried on the module's unit tests,
which is counted apart. A mutant that survives is explained in README.md, or a gap.
"""

from __future__ import annotations

import argparse
import ast
import contextlib
import copy
import multiprocessing
import os
import resource
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any

import pytest

from paceline.core.data import lease_table
from paceline.core.memory import participants
from paceline.protocol import (
    allreduce_commit,
    audit,
    batch_claims,
    exclusion,
    overlap_rules,
    sharding,
    step_completion,
    sync_steps,
    update_log,
)
from paceline.protocol.hosts import host_aggregation_rules
from tests.simulation.__main__ import schedule
from tests.simulation.batches import BATCHES
from tests.simulation.plans import GROUPS, WORLDS

MODULES = (
    sync_steps,
    exclusion,
    participants,
    step_completion,
    sharding,
    update_log,
    lease_table,
    allreduce_commit,
    overlap_rules,
    batch_claims,
    audit,
)
NOT_SIMULATED = (host_aggregation_rules,)  # no schedule has remote workers: by unit tests alone
SEEDS = 1000
_TESTS = Path(__file__).parents[1] / "unit"
UNIT_TESTS = {
    audit: _TESTS / "protocol" / "test_batch_claims.py",
    batch_claims: _TESTS / "protocol" / "test_batch_claims.py",
    allreduce_commit: _TESTS / "protocol" / "test_allreduce_commit.py",
    overlap_rules: _TESTS / "protocol" / "test_overlap_rules.py",
    sync_steps: _TESTS / "protocol" / "test_sync_steps.py",
    exclusion: _TESTS / "protocol" / "test_sync_steps.py",
    participants: _TESTS / "core/memory" / "test_participants.py",
    step_completion: _TESTS / "protocol" / "test_sync_steps.py",
    sharding: _TESTS / "protocol" / "test_sharding.py",
    host_aggregation_rules: _TESTS / "protocol" / "hosts/test_host_aggregation_rules.py",
    update_log: _TESTS / "protocol" / "test_update_log.py",
    lease_table: _TESTS / "core/data" / "test_lease_table.py",
}
_LIMIT_S = 120.0
_MEMORY_HEADROOM_BYTES = 3 << 30  # a loop that never ends may fill memory

_FLIPPED: dict[type[ast.cmpop], type[ast.cmpop]] = {
    ast.Lt: ast.GtE,
    ast.LtE: ast.Gt,
    ast.Gt: ast.LtE,
    ast.GtE: ast.Lt,
    ast.Eq: ast.NotEq,
    ast.NotEq: ast.Eq,
    ast.In: ast.NotIn,
    ast.NotIn: ast.In,
    ast.Is: ast.IsNot,
    ast.IsNot: ast.Is,
}
_MOVED: dict[type[ast.cmpop], type[ast.cmpop]] = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt}


@dataclass(frozen=True)
class Mutant:
    module: ModuleType
    function: str  # dotted, within the module
    line: int
    description: str
    make: Callable[[], ast.Module]

    @property
    def name(self) -> str:
        return f"{self.module.__name__.rpartition('.')[2]}.{self.function}: {self.description}"

    @property
    def worlds(self) -> tuple[str, ...]:
        """Where it matters most."""
        if self.module in (allreduce_commit, overlap_rules):
            return (GROUPS,)
        if self.module in (batch_claims, audit):
            return (BATCHES,)
        in_rounds = self.module in (sync_steps, step_completion) and self.function not in (
            "check_quorum",
            "check_staleness",
        )
        return (
            WORLDS
            if self.module in (exclusion, participants, sharding, lease_table)
            else ("rounds",)
            if in_rounds
            else ("log",)
        )

    @property
    def location(self) -> str:
        return f"{Path(self.module.__file__ or '').name}:{self.line}"

    def install(self) -> None:
        """The functions keep their identity, so that whoever has imported them calls the mutant."""
        code = compile(self.make(), self.module.__file__ or "", "exec")
        _function(self.module, self.function).__code__ = _code(code, self.function)


def mutants() -> Iterator[Mutant]:
    for module in (*MODULES, *NOT_SIMULATED):
        source = Path(module.__file__ or "").read_text()
        tree = ast.parse(source)
        for path, function in _functions(tree):
            for number, node in enumerate(ast.walk(function)):
                for what, change in _changes(node):
                    make = partial(_make, tree, path, number, change)
                    yield Mutant(module, path, getattr(node, "lineno", 0), what, make)


_Change = Callable[[ast.AST, Any], None]  # the function, and the node in it that becomes another


def _make(tree: ast.Module, path: str, number: int, change: _Change) -> ast.Module:
    changed = copy.deepcopy(tree)
    function_copy = dict(_functions(changed))[path]
    change(function_copy, list(ast.walk(function_copy))[number])
    return ast.fix_missing_locations(changed)


def _changes(node: ast.AST) -> Iterator[tuple[str, _Change]]:
    text = ast.unparse(node).partition("\n")[0] if isinstance(node, ast.expr | ast.stmt) else ""
    match node:
        case ast.Compare(ops=[op]):
            yield f"{text} is flipped", lambda _, node_copy: _set_op(node_copy, _FLIPPED[type(op)]())
            if type(op) in _MOVED:
                yield f"{text} has its bound moved", lambda _, node_copy: _set_op(node_copy, _MOVED[type(op)]())
        case ast.BoolOp(op=op):
            other = ast.Or() if isinstance(op, ast.And) else ast.And()
            yield f"{text} has and and or swapped", lambda _, node_copy: setattr(node_copy, "op", other)
        case ast.UnaryOp(op=ast.Not()):
            yield (
                f"{text} loses its not",
                lambda _, node_copy: _replace(node_copy, ast.Call(_name("bool"), [node_copy.operand], [])),
            )
        case ast.If(body=[*_, ast.Return() | ast.Continue()], orelse=[]):
            yield f"{text} is dropped", _drop
        case ast.AugAssign() | ast.Expr(value=ast.Call()):
            yield f"{text} is dropped", _drop
        case ast.Assign(targets=targets) if any(_is_effect(target) for target in targets):
            yield f"{text} is dropped", _drop
        case ast.BinOp(op=ast.Add() | ast.Sub(), right=ast.Constant(value=1)):
            yield f"{text} is one off", lambda _, node_copy: setattr(node_copy, "right", ast.Constant(2))


def _is_effect(target: ast.expr) -> bool:
    targets = target.elts if isinstance(target, ast.Tuple) else [target]
    return all(isinstance(one, ast.Subscript | ast.Attribute) for one in targets)


def _set_op(node_copy: ast.Compare, op: ast.cmpop) -> None:
    node_copy.ops = [op]


def _name(name: str) -> ast.Name:
    return ast.Name(name, ast.Load())


def _replace(node_copy: Any, new: ast.expr) -> None:
    """Make an expression another in place: its parent is not known."""
    node_copy.op, node_copy.operand = ast.UAdd(), new


def _drop(function: ast.AST, node_copy: ast.stmt) -> None:
    for node in ast.walk(function):
        for field in ("body", "orelse"):
            statements = getattr(node, field, None)
            if isinstance(statements, list) and node_copy in statements:
                statements[statements.index(node_copy)] = ast.Pass()


def _functions(tree: ast.Module) -> Iterator[tuple[str, ast.AST]]:
    """Those that do something: not those of protocols, nor what only lays out memory."""
    for node in tree.body:
        if isinstance(node, ast.FunctionDef):
            yield node.name, node
        elif isinstance(node, ast.ClassDef) and not any(ast.unparse(base) == "Protocol" for base in node.bases):
            for inner in node.body:
                if isinstance(inner, ast.FunctionDef):
                    yield f"{node.name}.{inner.name}", inner


def _function(module: ModuleType, path: str) -> FunctionType:
    found: Any = module
    for name in path.split("."):
        found = vars(found)[name]
    if isinstance(found, property):
        found = found.fget
    assert isinstance(found, FunctionType)
    return found


def _code(code: CodeType, path: str) -> CodeType:
    for name in path.split("."):
        code = next(const for const in code.co_consts if isinstance(const, CodeType) and const.co_name == name)
    return code


def try_on_schedules(mutant: Mutant, seeds: int = SEEDS) -> str:
    """How it was caught by schedules, or "" if it survives."""
    return _run_in_child(_run_schedules, mutant, seeds)


def try_on_unit_tests(mutant: Mutant) -> str:
    """How it was caught by the unit tests of its module, or "" if it survives."""
    return _run_in_child(_run_unit_tests, mutant)


def _run_in_child(target: Callable[..., None], *args: Any) -> str:
    """What ``target`` has to tell, in a process of its own; None from it says that it is getting on."""
    reader, writer = multiprocessing.Pipe(duplex=False)
    child = multiprocessing.get_context("fork").Process(target=target, args=(*args, writer), daemon=True)
    child.start()
    verdict = None
    while verdict is None:
        verdict = reader.recv() if reader.poll(_LIMIT_S) else "hangs"
    child.kill()
    child.join()
    return str(verdict)


def _run_schedules(mutant: Mutant, seeds: int, pipe: Connection) -> None:
    used = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (used + _MEMORY_HEADROOM_BYTES, used + _MEMORY_HEADROOM_BYTES))
    mutant.install()
    for seed in range(seeds):
        pipe.send(None)
        try:
            worlds = mutant.worlds if seed > 20 or BATCHES in mutant.worlds else WORLDS
            schedule(worlds[seed % len(worlds)], seed).run()
        except BaseException as error:  # noqa: BLE001  whatever goes wrong, somebody would have seen it
            text = str(error).partition("\n")[0][:80]
            pipe.send(f"seed {seed}: {type(error).__name__} {text}")
            return
    pipe.send("")


def _run_unit_tests(mutant: Mutant, pipe: Connection) -> None:
    mutant.install()
    options = ["-q", "-x", "-p", "no:xdist", "-p", "no:cacheprovider", "-o", "addopts=--import-mode=importlib"]
    with Path(os.devnull).open("w") as nowhere, contextlib.redirect_stdout(nowhere):
        failed = pytest.main([*options, "--hypothesis-seed=0", str(UNIT_TESTS[mutant.module])])
    pipe.send("a unit test" if failed else "")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.mutants")
    parser.add_argument("--only", default="", help="those whose name contains this")
    parser.add_argument("--seeds", type=int, default=SEEDS)
    args = parser.parse_args()
    begun = time.monotonic()
    survivors, count, by_units = [], 0, 0
    for mutant in mutants():
        if args.only not in mutant.name:
            continue
        count += 1
        caught = "" if mutant.module in NOT_SIMULATED else try_on_schedules(mutant, args.seeds)
        if not caught:
            caught = try_on_unit_tests(mutant)
            by_units += bool(caught)
        print(f"{'killed  ' if caught else 'SURVIVED'} {mutant.location:14} {mutant.name}  {caught}", flush=True)
        if not caught:
            survivors.append(mutant)
    seconds = time.monotonic() - begun
    killed = count - len(survivors) - by_units
    print(f"{killed} of {count} mutants killed in {seconds:.0f} s, {by_units} more by unit tests; survivors:")
    for mutant in survivors:
        print(f"  {mutant.location:14} {mutant.name}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
