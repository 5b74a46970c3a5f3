"""Patches of one function run in the order of the list, whichever is installed first."""

import itertools
import os
import pickle  # noqa: TID251  what multiprocessing does with a script's functions
import sys
from types import ModuleType

import pytest

from paceline.core.patches.patch import Patch, check_required_targets
from paceline.errors import HostError


@pytest.fixture
def library(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    module = ModuleType("library")
    module.calls = lambda: ["original"]
    module.stat = os.stat
    module.Child = type("Child", (type("Base", (), {"size": 1}),), {})
    monkeypatch.setitem(sys.modules, "library", module)
    monkeypatch.setattr(Patch, "all", [])
    monkeypatch.setattr("paceline.core.patches.patch._layers_by_target", {})
    return module


def declare(target: str = "library:calls") -> Patch:
    return Patch(target, when="in a test", why="to be tested")


def prepend(name):
    return lambda original: [name, *original()]


def wrap_as_other_library(library: ModuleType) -> None:
    found = library.calls
    library.calls = lambda: ["other", *found()]


@pytest.mark.parametrize("installed", list(itertools.permutations(range(3))))
def test_later_patch_gets_call_first_in_any_order_of_installing_and_removing(library, installed) -> None:
    for removed in itertools.permutations(range(3)):
        original = library.calls
        patches = [declare() for _ in range(3)]
        for index in installed:
            patches[index].wrap("calls", prepend(index))
        for count, index in enumerate(removed):
            assert library.calls() == [*sorted(removed[count:], reverse=True), "original"]
            patches[index].unwrap("calls")
        assert library.calls is original


def test_wrapper_of_other_library_survives_installing_and_removing(library) -> None:
    inner, outer = declare(), declare()
    outer.wrap("calls", prepend("outer"))
    wrap_as_other_library(library)
    inner.wrap("calls", prepend("inner"))
    assert library.calls() == ["other", "outer", "inner", "original"]
    outer.unwrap("calls")
    assert library.calls() == ["other", "inner", "original"]


def test_installing_again_exchanges_wrapper(library) -> None:
    patch = declare()
    patch.wrap("calls", prepend("first"))
    patch.wrap("calls", prepend("second"))
    assert library.calls() == ["second", "original"]


def test_patch_is_installed_again_after_other_code_has_put_original_back(library) -> None:
    original, patch = library.calls, declare()
    patch.wrap("calls", prepend("first"))
    library.calls = original
    patch.wrap("calls", prepend("second"))
    assert library.calls() == ["second", "original"]


def test_function_of_two_patches_cannot_be_replaced(library) -> None:
    declare()
    with pytest.raises(AssertionError):
        declare().replace("calls", print)


def test_unlisted_target_is_refused(library) -> None:
    with pytest.raises(AssertionError, match="stat is none of"):
        declare().replace("stat", print)


def test_restore_uncovers_inherited_attribute(library) -> None:
    patch = declare("library:Child.size")
    patch.replace("size", 2)
    assert library.Child.size == 2
    patch.restore("size")
    assert "size" not in vars(library.Child)


def test_wrapped_builtin_behaves_like_builtin(library) -> None:
    declare("library:stat").wrap("stat", lambda original, path: original(path))
    holder = type("Holder", (), {"stat": library.stat})()
    assert holder.stat("/") == os.stat("/")
    assert pickle.loads(pickle.dumps(library.stat)) is library.stat  # noqa: S301
    assert library.stat in os.supports_dir_fd


@pytest.mark.parametrize("method", ["replace", "wrap", "wrap_with_imports"])
def test_missing_target_is_skipped_unless_it_is_private(library: ModuleType, method: str) -> None:
    library.__version__ = "3.1+cpu"
    names = {*vars(library)}
    patch = Patch("library:gone", "library:Child._gone", optional=("library:_new",), when="in a test", why="")
    for name in ("gone", "_new"):
        getattr(patch, method)(name, prepend(name))
        patch.unwrap(name)
    assert {*vars(library)} == names
    with pytest.raises(HostError, match=r"does not work with library 3\.1\n.* library\.Child\._gone"):
        getattr(patch, method)("_gone", prepend("_gone"))


def test_check_before_start_needs_private_targets_of_imported_modules(library: ModuleType) -> None:
    check_required_targets([declare("library:gone"), declare("not_imported:_gone")])
    with pytest.raises(HostError, match="_gone"):
        check_required_targets([declare("library:_gone")])
