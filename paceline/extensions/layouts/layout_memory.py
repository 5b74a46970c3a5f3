"""Computes the memory that each process needs if the layers of a model are spread over processes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet

import msgspec
from msgspec.structs import replace


class MemoryEstimate(msgspec.Struct, frozen=True):
    process: str  # "worker", "stage 1", ..., or "shared" for memory that all workers of a host share
    layers: str = ""  # names of the first and the last layer that the process computes
    work: float = 0.0  # the process's share of the model's floating-point operations, 0 to 1
    parameters_bytes: int = 0
    gradients_bytes: int = 0
    optimizer_bytes: int = 0
    activations_bytes: int = 0
    program_bytes: int = 0  # memory of Python, torch and the script's data

    @property
    def total_bytes(self) -> int:
        model = self.parameters_bytes + self.gradients_bytes + self.optimizer_bytes
        return model + self.activations_bytes + self.program_bytes


def total_bytes(needs: Sequence[MemoryEstimate], workers: int) -> int:
    """Returns the bytes that all processes on a host need. Counts each worker's processes separately, and shared memory
    once."""
    return sum(need.total_bytes * (1 if need.process == "shared" else workers) for need in needs)


def on_machines(needs: Sequence[MemoryEstimate], shared: MemoryEstimate, workers: int) -> list[MemoryEstimate]:
    """Returns the memory needs of worker 0 and its pipeline stages if each process is on its own machine. Other workers
    need less.

    Each process then has the optimizer's state for its layers. With several workers, a stage of worker 0 also has all
    workers' gradients and their mean. The worker process itself holds two copies of its parameters, and all workers'
    gradients.
    """
    whole = sum(need.parameters_bytes for need in needs)
    tables = max(shared.parameters_bytes - whole, 0)  # bytes of sparse embedding tables, which only the worker holds
    found = []
    for place, need in enumerate(needs):
        parameters = need.parameters_bytes if place else 2 * need.parameters_bytes + tables
        gradients = need.gradients_bytes * (workers + 1 if workers > 1 or not place else 1)
        state = need.optimizer_bytes + shared.optimizer_bytes * need.parameters_bytes // max(whole, 1)
        found.append(replace(need, parameters_bytes=parameters, gradients_bytes=gradients, optimizer_bytes=state))
    return found


def divide(sizes: Mapping[int, int], used: Sequence[AbstractSet[int]]) -> list[tuple[int, int]]:
    """Returns (bytes of parameters, bytes of gradients) for each process, the worker first.

    ``sizes``: parameter ID -> its bytes. ``used``: for each stage, the IDs of its layers' parameters. The worker has
    all other parameters. If several stages use a parameter, they share its memory, but each stage has its own gradient.
    """
    seen: set[int] = set()
    stages = []
    for numbers in used:
        stages.append((sum(sizes[number] for number in numbers - seen), sum(sizes[number] for number in numbers)))
        seen |= numbers
    rest = sum(size for number, size in sizes.items() if number not in seen)
    return [(rest, rest), *stages]


class Planned(msgspec.Struct, frozen=True):
    """The memory that a script needs, found by running it up to its first backward pass."""

    needs: tuple[MemoryEstimate, ...] = ()
    note: str = ""  # why ``needs`` is empty or incomplete
    traceback: str = ""  # the script's error, if it failed
    exit_code: int = 0  # not 0 if the script failed
