"""A forked copy of the worker reports why it has no result."""

import math

import pytest

from paceline.core.process.run_in_fork import exit_fork_with_reason, forked_script_copy


@pytest.mark.parametrize("has_isolation_failed", [False, True])
def test_fork_reports_reason_and_failed_isolation_separately(has_isolation_failed: bool) -> None:
    with forked_script_copy() as copy:
        if not copy.pid:
            exit_fork_with_reason("any wording", has_isolation_failed=has_isolation_failed)
        assert copy.wait_for_result(deadline_s=math.inf) == b""
        assert copy.read_failure_reason() == "any wording"
        assert copy.has_isolation_failed() == has_isolation_failed
