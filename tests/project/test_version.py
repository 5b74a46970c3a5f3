"""The package and the changelog name the same version, before and after `make release`."""

from __future__ import annotations

import re

import paceline
from tests import release

HEADING = re.compile(r"^## (\S+) - (\S+)$", re.MULTILINE)


def test_changelog_begins_with_version_of_package() -> None:
    (version, date), *earlier = HEADING.findall(release.CHANGELOG.read_text(encoding="utf-8"))
    assert paceline.__version__ == (f"{version}.dev0" if date == "unreleased" else version)
    assert version not in dict(earlier)


def test_release_dates_changelog_and_removes_dev_suffix() -> None:
    version, date = HEADING.findall(release.date_changelog(release.CHANGELOG.read_text(encoding="utf-8")))[0]
    assert re.fullmatch(r"\d+\.\d+\.\d+ \d{4}-\d\d-\d\d", f"{version} {date}")
    assert f'__version__ = "{version}"' in release.remove_dev_suffix(release.VERSION_FILE.read_text(encoding="utf-8"))
