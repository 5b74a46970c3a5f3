"""A remote rank's ``RankCalls`` reach the ``LockstepRuntime`` in its proxy."""

from typing import Any

import pytest

from tests.support.jobs.driver import local_runtime, run_job


@pytest.mark.slow
def test_rank_calls_through_proxy_match_local_calls() -> None:
    def call_all(run: Any) -> tuple[Any, ...]:
        calls = run.worker.runtime.lockstep_calls
        secret = calls.share_secrets(0, b"of rank %d" % run.rank)
        calls.replace_history(b"first")
        calls.append_history(b"second")
        calls.report_batches(8, 3)
        calls.request_snapshots(5)
        calls.answer_snapshot_request(5)
        calls.wait_for_snapshot(1 - run.rank, 5)
        calls.join_after_replay(False)
        calls.save_checkpoint_if_due()
        return (
            secret,
            run.worker.runtime.variable_calls.load_variables(run.rank),
            local_runtime(run).components.progress.samples_without_loader,
            calls.requested_snapshot_step,
            calls.count_checkpoint_steps(),
        )

    expected = [(b"of rank 0", b"firstsecond", 8, 5, None)] * 2
    assert run_job(call_all, elsewhere=True) == run_job(call_all, elsewhere=False) == expected
