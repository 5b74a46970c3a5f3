"""Names from other machines are refused where they would mean something else."""

import pytest

from paceline.network.files.file_protocol import FileEntry, FileTransferError, check_entries
from paceline.system import paths

ESCAPING_NAMES = [r"..\x", r"a\..\..\x", "C:x", "C:/x", "a.txt:stream", ".. /x", "a./b", "NUL", "data/com1.txt", "a?"]


@pytest.mark.parametrize("name", ESCAPING_NAMES)
def test_windows_refuses_separators_drives_streams_and_devices(name: str) -> None:
    assert not paths.is_valid_on_windows(name)


@pytest.mark.parametrize("name", ["a b/c.d", ".hidden/console.txt", "com10", "数据/é", "@C/Users"])
def test_windows_accepts_ordinary_names(name: str) -> None:
    assert paths.is_valid_on_windows(name)


@pytest.mark.parametrize("names", [("a.txt", "A.txt"), ("Data/x", "data/y"), ("data", "Data/x"), ("\xe9", "e\u0301")])
def test_names_that_differ_only_in_case_are_refused_where_case_is_ignored(
    names: tuple[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    entries = [FileEntry(name, 0, 0, 0o600, "0" * 64) for name in names]
    check_entries(entries)
    monkeypatch.setattr(paths, "HAS_CASE_SENSITIVE_NAMES", False)
    with pytest.raises(FileTransferError, match="differ only in case"):
        check_entries(entries)
