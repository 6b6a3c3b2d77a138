"""Engine edge cases: failed gate openings, overlapping revokes, full queues, closing stores."""

from __future__ import annotations

import asyncio
import json
import threading
import time
from functools import partial
from types import SimpleNamespace

import pytest
from faust.web.apps.tables import TableKeyDetail
from faust.web.exceptions import WebError

import onceflow
from harness.awaiting import until
from harness.driver.table_driver import SOURCE, make_app
from harness.kafka.fake_clients import ScriptedProducer
from onceflow.decisions.commit import state_machine_effects as fx
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.engine.adapter.view_router import KeyOwnerUnknown
from onceflow.engine.output import sender as sender_module
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.stores.task import Task
from onceflow.errors import ConfigError
from onceflow.ids import OnRetriesExhausted, Partition, TaskId
from onceflow.kafka.errors import ProducerFull
from onceflow.kafka.records import RecordRun
from onceflow.limits import STORE_MEMORY_BYTES_MIN
from onceflow.state.rocksdb_database import StoreMemoryBudget
from onceflow.testing import TopologyDriver

P0, P1 = Partition(SOURCE, 0), Partition(SOURCE, 1)
WAIT_S_MAX = 600.0


def worker():
    runtime = get_runtime(make_app())
    runtime.create_epoch_driver()
    return runtime


# -- epochs --


async def test_an_error_in_a_delayed_gate_opening_stops_the_worker():
    runtime = worker()
    left = []
    runtime.context.exit_with_error = lambda error, code: left.append((error, code))

    def broken(_effect):
        raise RuntimeError("cannot open")

    runtime.epochs._resume_delivery_now = broken
    runtime.epochs._resume_delivery(fx.ResumeRecordDelivery(runtime.inbox.machine.attempt_id, 0.01))
    await until(lambda: left)
    [(error, code)] = left
    assert (str(error), code) == ("cannot open", 1)


async def test_a_delayed_gate_opening_can_be_cancelled():
    epochs = worker().epochs
    opened = []
    epochs._resume_delivery_now = opened.append
    epochs._resume_delivery(fx.ResumeRecordDelivery(epochs.machine.attempt_id, 0.01))
    await epochs._cancel_wait_task()
    await asyncio.sleep(0.05)
    assert opened == []


async def test_a_revoke_is_not_completed_by_the_end_of_an_earlier_one():
    """The poll thread abandons a revoke after its timeout, so the next one may arrive before the
    first ends.
    """
    epochs = worker().epochs
    finish = []
    epochs.machine.handle = lambda _event: [fx.FinishRevoke()] if finish else []
    first = asyncio.ensure_future(epochs.work.membership.revoke(frozenset({P0}), 60))
    await asyncio.sleep(0)
    await epochs._handle_event(epochs.inbox.events.popleft())
    second = asyncio.ensure_future(epochs.work.membership.revoke(frozenset({P1}), 60))
    await asyncio.sleep(0)
    finish.append(True)
    await epochs._handle_event(ev.CommitDue(ev.CommitReason.INTERVAL))
    await first
    await asyncio.sleep(0.01)
    assert not second.done()
    await epochs._handle_event(epochs.inbox.events.popleft())
    await second


async def test_the_end_of_the_commit_loop_completes_every_revoke():
    epochs = worker().epochs
    waiting = [
        asyncio.ensure_future(epochs.work.membership.revoke(frozenset({p}), 60)) for p in (P0, P1)
    ]
    await asyncio.sleep(0)
    epochs._mark_stopped()
    await asyncio.gather(*waiting)


async def test_a_stop_waits_for_a_record_up_to_the_processing_timeout(tmp_path):
    app = onceflow.App("stopping", topic_partitions=1, record_timeout_s=21)
    words = app.topic("words", key_type=str, value_type=str)

    @app.agent(words)
    async def read(stream):
        async for _ in stream:
            pass

    bounds = []
    async with TopologyDriver(app, tmp_path):
        epochs = get_runtime(app).epochs
        stop = epochs.stop

        async def stopped(bound_s):
            bounds.append(bound_s)
            await stop(bound_s)

        epochs.stop = stopped
    assert set(bounds) == {21}


# -- dead letters --


def dead_letter(refusals):
    runtime = worker()
    runtime.clients.transaction = ScriptedProducer(produce_errors=[ProducerFull("full")] * refusals)
    posted = []
    runtime.inbox.post = posted.append
    run = RecordRun(P0, [5], [b"k"], [b"v"], [0], None, 2, 0)
    runtime.failures.dead_letters.store_error(P0, 5, "agent", ValueError("no"))
    runtime.failures.dead_letters.apply_failure_action(
        OnRetriesExhausted.DEAD_LETTER, run, 0, "agent"
    )
    return runtime, posted


def test_a_dead_letter_waits_for_space_in_the_producer_queue():
    runtime, posted = dead_letter(refusals=1)
    [letter] = runtime.clients.transaction.records
    assert (letter.topic, letter.value, letter.key) == ("tables-dead-letter", b"v", b"k")
    assert posted == []


def test_a_dead_letter_that_finds_the_queue_full_aborts_the_epoch_and_keeps_its_error(monkeypatch):
    monkeypatch.setattr(sender_module, "_QUEUE_POLLS_MAX", 1)
    runtime, posted = dead_letter(refusals=9)
    assert not posted
    assert isinstance(runtime.gate.rejected, ProducerFull)
    assert (P0, 5, "agent") in runtime.failures.dead_letters.errors
    assert not runtime.sender.has_effects


# -- stores --


async def test_a_store_whose_closing_was_cancelled_is_waited_for_before_it_is_opened_again():
    runtime = worker()
    release = threading.Event()
    closed = []

    def close():
        release.wait(WAIT_S_MAX)
        closed.append(True)

    tasks = runtime.tasks
    store = SimpleNamespace(close=close, leave_memory_budget=lambda: None)
    tasks.open[TaskId(2, 0)] = Task(TaskId(2, 0), frozenset({P0}), store)
    closing = asyncio.ensure_future(tasks.close([P0]))
    await asyncio.sleep(0.01)
    closing.cancel()
    await asyncio.wait({closing})
    assert closing.cancelled()

    async def identified():
        return SimpleNamespace()

    runtime.stores.fetch_cluster_and_topic_ids = identified
    restoring = asyncio.ensure_future(tasks.restore([]))
    await asyncio.sleep(0.05)
    assert not restoring.done()
    release.set()
    await asyncio.wait({restoring})
    assert closed == [True]
    restoring.exception()


def test_stores_may_come_and_go_while_a_restoring_thread_writes():
    budget = StoreMemoryBudget(STORE_MEMORY_BYTES_MIN)
    flushes = [partial(list, (number,)) for number in range(200)]
    errors, until_s = [], time.monotonic() + 0.3

    def write():
        while time.monotonic() < until_s:
            try:
                budget.flush_stores_if_needed(0)
            except RuntimeError as error:
                errors.append(error)
                return

    writing = threading.Thread(target=write)
    writing.start()
    while time.monotonic() < until_s:
        for flush in flushes:
            budget.register(flush, lambda _now_ms: None)
        for flush in flushes:
            budget.unregister(flush)
    writing.join(WAIT_S_MAX)
    assert errors == []


# -- views that route --


async def test_a_built_in_view_that_routes_answers_with_the_reason_as_json():
    app = make_app()
    app.Table("counts", default=int)
    view = TableKeyDetail(app, app.web)
    request = SimpleNamespace(method="GET", match_info={"name": "counts", "key": "a"})
    response = await view.dispatch(request)
    assert response.status == 501
    assert "GlobalTable" in json.loads(response.body)["error"]


def test_the_routing_error_is_a_configuration_error_and_a_web_error():
    with pytest.raises(KeyOwnerUnknown, match="GlobalTable") as refused:
        make_app().router.tables_metadata()
    assert isinstance(refused.value, ConfigError)
    assert isinstance(refused.value, WebError)


# -- declaring --


async def test_a_cancelled_caller_does_not_cancel_a_topic_declaration_for_other_callers(
    monkeypatch,
):
    app = make_app()
    known = asyncio.Event()

    async def ensure(_name):
        await known.wait()

    topic = app.topic("declared")
    monkeypatch.setattr(topic.sender, "topic_creator", SimpleNamespace(ensure_topic=ensure))
    first, second = (asyncio.ensure_future(topic.maybe_declare()) for _ in range(2))
    for _ in range(3):
        await asyncio.sleep(0)
    second.cancel()
    await asyncio.gather(second, return_exceptions=True)
    known.set()
    await first
