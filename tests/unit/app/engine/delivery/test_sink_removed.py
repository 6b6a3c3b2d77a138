"""A worker stops while a sink is unavailable, and the sink is then removed from the app."""

from __future__ import annotations

import pytest

from harness.sinks.small_apps import copy_into, new_app
from harness.sinks.sqlite_participant import SqliteParticipant, committed_rows, prepared_branches
from onceflow.decisions.commit.offset_metadata_codec import PartitionReleaseState, parse_marker
from onceflow.engine.delivery import prepared_txn_resolution
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ParticipantUnavailable
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver
from onceflow.testing.driver import WorkerFailed

FIRST = Partition("words", 0)


class CannotCommit(SqliteParticipant):
    """Prepares, and is away when the branch is to be committed."""

    def commit(self, branch):
        raise ParticipantUnavailable(f"{self.name} is away")


@pytest.fixture(autouse=True)
def _unfenced(monkeypatch):
    """There is no broker here."""
    monkeypatch.setattr(prepared_txn_resolution, "fence_transactional_id", lambda *_: None)


async def run(tmp_path, log, sinks, word=None, stop_s=600.0):
    """Run a worker of the app with these sinks until it has read all, then stop it in order.

    The stop gives up after ``stop_s``, and then leaves the partitions unreleased.
    """
    app, words = new_app()
    copy_into(app, words, *sinks)
    runtime = get_runtime(app)
    runtime.context.settings = runtime.context.settings.model_copy(
        update={"record_timeout_s": stop_s, "retry_backoff_ms": 10}
    )
    driver = TopologyDriver(app, tmp_path, sinks="real")
    driver._log = log or driver._log
    left = driver._on_worker_exit

    def leave(error, exit_code):
        left(error, exit_code)
        # The process would be gone; here its start goes on, and the driver finds the failure.
        runtime.epochs.ready.set()

    driver._on_worker_exit = leave
    async with driver:
        if word is not None:
            await driver.feed("words", word, partition=0)
        await driver.settle()
    return driver._log


def handover(log):
    marker = parse_marker(log.committed(FIRST).metadata)
    assert marker is not None
    return marker.released


async def test_a_sink_that_holds_rows_of_a_stopped_worker_cannot_be_removed(tmp_path, caplog):
    path = tmp_path / "sink.db"
    log = await run(tmp_path, None, [CannotCommit(path)], "a", stop_s=0.4)
    assert handover(log) is PartitionReleaseState.HELD
    assert "the worker is exiting with prepared transactions in its sinks" in caplog.text
    assert len(prepared_branches(path)) == 1
    for others in ([], [SqliteParticipant(tmp_path / "other.db", "other")]):
        with pytest.raises(WorkerFailed, match="configured in this application: lite") as refused:
            await run(tmp_path, log, others)
        assert refused.value.exit_code == 2
    log = await run(tmp_path, log, [SqliteParticipant(path)])
    assert committed_rows(path) == [{"word": "a"}]
    assert prepared_branches(path) == []
    assert handover(log) is PartitionReleaseState.RELEASED
    await run(tmp_path, log, [])


async def test_a_sink_that_has_finished_can_be_removed_after_a_stop(tmp_path):
    path = tmp_path / "sink.db"
    log = await run(tmp_path, None, [SqliteParticipant(path)], "a")
    assert handover(log) is PartitionReleaseState.RELEASED
    await run(tmp_path, log, [])
    assert committed_rows(path) == [{"word": "a"}]
