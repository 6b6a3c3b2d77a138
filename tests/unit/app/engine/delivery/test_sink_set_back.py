"""Two-phase sinks that are restored to an older state while a worker keeps writing."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.sinks.small_apps import copy_into, new_app
from harness.sinks.sqlite_participant import SqliteParticipant, committed_rows, prepared_branches
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.delivery.sink_loss_detection import find_recorded_commits
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import OnceflowError
from onceflow.testing import TopologyDriver


@pytest.fixture
def path(tmp_path):
    return tmp_path / "sink.db"


class FallsBack(SqliteParticipant):
    """At ``when`` of the second epoch a standby takes over, which stands where it was at ``since``.

    Its state is that before or after the first PREPARE; it has not the branch's end in any case.
    """

    when, since = "prepare", "after"
    standby = None

    def _fall_back(self, when):
        if self.when == when and self.standby is not None and "fell back" not in self.calls:
            self.close()
            Path(self.path).write_bytes(self.standby)
            self.calls.append("fell back")

    def _keep(self, since):
        if self.since == since and self.standby is None:
            self.close()
            self.standby = Path(self.path).read_bytes()

    def prepare(self, branch, rows):
        self._fall_back("prepare")
        self._keep("before")
        super().prepare(branch, rows)
        self._keep("after")

    def marker_row(self, incarnation):
        self._fall_back("marker_row")
        return super().marker_row(incarnation)


@pytest.mark.parametrize("when", ["prepare", "marker_row"])
async def test_inv_2pc_2_a_committed_branch_that_reappears_in_a_sink_is_committed_again(
    tmp_path, path, when
):
    app, words = new_app()
    sink = FallsBack(path)
    sink.when = when

    copy_into(app, words, sink)

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await driver.feed("words", "a", partition=0)
        await driver.settle()
        await driver.feed("words", "b", partition=0)
        await driver.settle()
    assert "fell back" in sink.calls
    assert committed_rows(path) == [{"word": "a"}, {"word": "b"}]
    assert prepared_branches(path) == []


async def test_a_sink_that_lost_committed_rows_stops_the_worker_before_it_takes_more(
    tmp_path, path
):
    app, words = new_app()
    sink = FallsBack(path)
    sink.when, sink.since = "marker_row", "before"

    copy_into(app, words, sink)

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await driver.feed("words", "a", partition=0)
        await driver.settle()
        await driver.feed("words", "b", partition=0)
        with pytest.raises(OnceflowError, match=r"input offsets: words\[0\] 0 to 0\.") as lost:
            await driver.settle()
    assert lost.value.exit_code == 4
    assert committed_rows(path) == []
    text = get_runtime(app).context.metrics.render_prometheus().decode()
    assert "onceflow_heuristic_outcomes_total 1.0" in text


async def test_an_offset_backup_that_is_permitted_after_the_claim_gets_the_history(
    tmp_path, path, monkeypatch
):
    async def deny(_):
        return "access denied"

    app, words = new_app()
    copy_into(app, words, SqliteParticipant(path))
    monkeypatch.setattr(OffsetBackup, "_find_topic_problem", deny)
    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await driver.settle()
        monkeypatch.undo()
        backup = get_runtime(app).offset_backup
        await backup.declare_topic()
        await driver.feed("words", "a", partition=0)
        await driver.settle()
        assert find_recorded_commits(await backup.read_metadata())
    assert committed_rows(path) == [{"word": "a"}]
