"""A revoke while the PREPARE of a two-phase sink hangs."""

from __future__ import annotations

import asyncio
import threading

from harness.awaiting import until
from harness.sinks.small_apps import copy_into, new_app
from harness.sinks.sqlite_participant import SqliteParticipant, committed_rows, prepared_branches
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.offset_metadata_codec import PartitionReleaseState, parse_marker
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver

FIRST, SECOND = Partition("words", 0), Partition("words", 1)
HANGS_S_MAX = 600.0


class Hangs(SqliteParticipant):
    """Its PREPARE waits, in the second epoch, until it is let go; then the branch is there."""

    def __init__(self, path):
        super().__init__(path)
        self.hanging, self.let_go = threading.Event(), threading.Event()
        self.prepares = 0

    def prepare(self, branch, rows):
        self.prepares += 1
        if self.prepares == 2:
            self.hanging.set()
            self.let_go.wait(HANGS_S_MAX)
        super().prepare(branch, rows)


async def test_a_worker_hands_over_cleanly_while_a_sink_hangs_and_then_continues(tmp_path):
    path = tmp_path / "sink.db"
    app, words = new_app()
    sink = Hangs(path)
    copy_into(app, words, sink)
    driver = TopologyDriver(app, tmp_path, sinks="real")
    async with driver:
        runtime = get_runtime(app)
        epochs = runtime.epochs
        runtime.context.settings = runtime.context.settings.model_copy(
            update={"revoke_timeout_s": 60}
        )
        await driver.feed("words", "a", partition=0)
        await driver.settle()
        await driver.feed("words", "b", partition=1)
        settling = asyncio.ensure_future(driver.settle())
        await asyncio.to_thread(sink.hanging.wait, HANGS_S_MAX)
        revoked = asyncio.ensure_future(runtime.membership.on_revoked(frozenset([FIRST])))
        await until(lambda: runtime.membership._revokes)
        # As the timer of the bound does; the other one, which gives the release up, stays far away.
        epochs.inbox.post(ev.HandoverDrainTimedOut())
        await revoked
        marker = parse_marker(driver._log.committed(FIRST).metadata)
        assert marker is not None
        assert marker.released is PartitionReleaseState.RELEASED
        runtime.intake.poll.owned = frozenset([SECOND])
        sink.let_go.set()
        await settling
        committed = epochs.machine.committed_offsets
        assert committed[SECOND] == 1
        assert FIRST not in committed
    assert committed_rows(path) == [{"word": "a"}, {"word": "b"}]
    assert prepared_branches(path) == []
