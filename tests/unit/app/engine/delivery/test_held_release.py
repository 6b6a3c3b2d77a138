"""A partition paused for its sink is read again exactly once, even if a revoke coincides."""

from __future__ import annotations

import asyncio
import threading

from harness.awaiting import until
from harness.sinks.small_apps import copy_into, new_app
from harness.sinks.sqlite_participant import SqliteParticipant, committed_rows
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.epoch_states import EpochState
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ParticipantUnavailable
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver
from onceflow.testing.memory_clients import MemoryTransactionalProducer

FIRST, SECOND = Partition("words", 0), Partition("words", 1)
WAIT_S_MAX = 600.0


class AwayOnce(SqliteParticipant):
    """Its first PREPARE waits until it is let go, and then is refused."""

    def __init__(self, path):
        super().__init__(path)
        self.asked, self.let_go = threading.Event(), threading.Event()

    def prepare(self, branch, rows):
        if not self.asked.is_set():
            self.asked.set()
            self.let_go.wait(WAIT_S_MAX)
            raise ParticipantUnavailable("away")
        super().prepare(branch, rows)


async def test_paused_records_are_not_read_before_the_rewind(tmp_path, monkeypatch):
    app, words = new_app()
    sink = AwayOnce(tmp_path / "sink.db")
    copy_into(app, words, sink)
    release = threading.Event()
    commit = MemoryTransactionalProducer.commit_transaction

    def commit_when_let_go(transactions, timeout_s):
        if sink.let_go.is_set():
            release.wait(WAIT_S_MAX)
        return commit(transactions, timeout_s)

    monkeypatch.setattr(MemoryTransactionalProducer, "commit_transaction", commit_when_let_go)
    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        runtime = get_runtime(app)
        runtime.context.settings = runtime.context.settings.model_copy(
            update={"revoke_timeout_s": 60}
        )
        epochs, poll = runtime.epochs, runtime.intake.poll
        await driver.feed("words", "a", partition=0)
        settling = asyncio.ensure_future(driver.settle())
        await asyncio.to_thread(sink.asked.wait, WAIT_S_MAX)
        # Aborted, and the revoked partition released, before the rewind.
        revoked = asyncio.ensure_future(runtime.membership.on_revoked(frozenset([SECOND])))
        await until(lambda: runtime.membership._revokes)
        sink.let_go.set()
        await until(lambda: epochs.machine.state is EpochState.DECIDING)
        # As the timers of the bound do.
        epochs.inbox.post(ev.HandoverDrainTimedOut())
        epochs.inbox.post(ev.RevokeTimedOut())
        await revoked
        assert epochs.machine.state is EpochState.DECIDING
        poll.owned = frozenset([FIRST])
        await until(lambda: epochs.paused.is_due or not epochs.paused.partitions)
        await asyncio.sleep(0.1)
        release.set()
        await settling
        await driver.settle()
    assert committed_rows(tmp_path / "sink.db") == [{"word": "a"}]
