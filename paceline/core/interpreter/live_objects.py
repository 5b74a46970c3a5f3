"""Lists the live instances of a class, through the garbage collector."""

from __future__ import annotations

import gc


def list_instances[T](base: type[T]) -> list[T]:
    """``base`` must be defined in Python. Uses each object's real type, since a proxy's ``__class__`` may run code.

    Avoids ``gc.get_objects``: a thread that is building a tuple raises SystemError if that list has the tuple."""
    return [each for each in gc.get_referrers(*_with_subclasses(base)) if issubclass(type(each), base)]


def _with_subclasses(base: type) -> list[type]:
    subclasses: list[type] = base.__subclasses__()
    return [base, *(each for subclass in subclasses for each in _with_subclasses(subclass))]
