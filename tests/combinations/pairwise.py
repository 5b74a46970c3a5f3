"""Chooses few rows, with one value of each dimension, in which every allowed pair of values occurs."""

import random
from collections.abc import Collection, Iterable
from itertools import permutations, product

Row = frozenset[str]
_NUM_CANDIDATES = 30  # for each row


def cover_pairs(dimensions: Collection[Collection[str]], excluded: Iterable[tuple[str, str]], seed: int) -> list[Row]:
    """Adds the candidate with the most missing pairs until none is missing. The same arguments give the same rows."""
    rng = random.Random(seed)
    forbidden = {ordered for pair in excluded for ordered in permutations(pair)}
    allowed: dict[str, set[str]] = {value: set() for values in dimensions for value in values}
    for first, second in permutations(dimensions, 2):
        for value, other in set(product(first, second)) - forbidden:
            allowed[value].add(other)
    missing = {value: set(others) for value, others in allowed.items()}

    def complete(row: set[str]) -> Row:
        """Returns no values if a dimension has none that suits those chosen before."""
        for values in sorted(dimensions, key=lambda values: -len(values) * rng.random()):
            if row.isdisjoint(values):
                if not (choices := [value for value in values if row <= allowed[value]]):
                    return Row()
                row.add(max(choices, key=lambda value: len(row & missing[value]) + rng.random()))
        return Row(row)

    rows = []
    while any(missing.values()):
        value = max(missing, key=lambda value: len(missing[value]))
        candidates = [complete({value, other}) for other in rng.choices(sorted(missing[value]), k=_NUM_CANDIDATES)]
        row = max(candidates, key=lambda row: sum(len(row & missing[value]) for value in row))
        assert row, f"no row has {value} with one of {missing[value]}: exclude these pairs too"
        rows.append(row)
        for value in row:
            missing[value] -= row
    return rows
