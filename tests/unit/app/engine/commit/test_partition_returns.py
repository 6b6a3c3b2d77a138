"""A partition that is reassigned before its loss is handled, because a commit is slow."""

from __future__ import annotations

import asyncio
import threading

from harness.awaiting import until
from harness.sinks.small_apps import feed, new_app
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.epoch_states import EpochState
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.ids import Partition
from onceflow.kafka.group_membership import PartitionAssignment
from onceflow.kafka.producer import TxnEndOutcome, TxnEndResult
from onceflow.testing import TopologyDriver
from onceflow.testing.memory_clients import MemoryTransactionalProducer

FIRST = Partition("words", 0)
WAIT_S_MAX = 600.0


class Held:
    """Transactions whose next end waits until it is let go, and is refused if that is wished."""

    def __init__(self, monkeypatch):
        self.let_go = threading.Event()
        self.let_go.set()
        self.refuses = False
        for name in ("commit_transaction", "abort_transaction"):
            monkeypatch.setattr(MemoryTransactionalProducer, name, self._held(name))

    def _held(self, name):
        end = getattr(MemoryTransactionalProducer, name)

        def wait_then_end(transactions, timeout_s):
            if name == "commit_transaction" and self.refuses:
                self.refuses = False
                return TxnEndResult(TxnEndOutcome.ABORTABLE, False, 0.0)
            self.let_go.wait(WAIT_S_MAX)
            return end(transactions, timeout_s)

        return wait_then_end


async def test_nothing_is_read_between_an_abort_and_its_rewind(tmp_path, monkeypatch):
    """Otherwise the output of those records would be committed, and the records to reprocess would
    be skipped.
    """
    app, words = new_app()
    copies = app.topic("copies", value_type=str)

    @app.agent(words)
    async def copy(stream):
        async for word in stream:
            await copies.send(value=word)

    held = Held(monkeypatch)
    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        runtime = get_runtime(app)
        epochs, poll = runtime.epochs, runtime.intake.poll

        async def end_epoch(state):
            epochs.inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
            while epochs.machine.state is not state:  # noqa: ASYNC110 - a thread's work
                await asyncio.sleep(0.001)

        async def processed():
            await until(lambda: not driver._compute_lag(driver._get_processed_offsets()))

        await feed(driver, "a")
        await processed()
        held.let_go.clear()
        await end_epoch(EpochState.DECIDING)
        await runtime.membership.on_lost(frozenset([FIRST]))
        poll._started.pop(FIRST)
        runtime.membership.on_assigned(
            PartitionAssignment(9, poll.owned, frozenset([FIRST]), "m", "m")
        )
        held.let_go.set()
        await driver.settle()
        assert runtime.membership.assigned == poll.owned

        await feed(driver, "b")
        await processed()
        held.let_go.clear()
        held.refuses = True
        await end_epoch(EpochState.ABORTING)
        await feed(driver, "c")
        await asyncio.sleep(0.05)
        held.let_go.set()
        await driver.settle()
        copied = sorted(each.value for each in driver.outputs("copies"))
    assert copied == [b'"a"', b'"b"', b'"c"']
