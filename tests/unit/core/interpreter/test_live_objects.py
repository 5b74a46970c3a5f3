"""``list_instances`` ignores a faked ``__class__``, and raises no error in other threads."""

from concurrent.futures import ThreadPoolExecutor
from threading import Event

from paceline.core.interpreter.live_objects import list_instances


class Base: ...


class Derived(Base): ...


class Proxy:
    __class__ = Base


def test_instances_of_subclasses_are_found_but_no_proxies():
    objects = [Base(), Derived(), Proxy()]
    assert set(list_instances(Base)) == set(objects[:2])


def test_thread_that_builds_tuples_is_not_disturbed():
    is_done = Event()

    def build_tuples():
        while not is_done.is_set():
            tuple(str(number) for number in range(50))

    with ThreadPoolExecutor(1) as pool:
        building = pool.submit(build_tuples)
        try:
            for _ in range(5):
                list_instances(Base)
        finally:
            is_done.set()
        assert building.exception() is None
