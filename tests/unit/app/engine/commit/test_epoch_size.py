"""The size of an epoch, and the commit that is triggered at the size limit."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from harness.driver.table_driver import SOURCE, TableDriver, make_app
from harness.kafka.fake_clients import ScriptedProducer
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun

MIB = 1024 * 1024


@pytest.fixture
def world(tmp_path):
    """A worker with an open epoch, one table and its driver, and what its epochs were told."""
    app = make_app()
    texts = app.Table("texts", default=str)
    driver = TableDriver(app, tmp_path).open()
    runtime = get_runtime(app)
    runtime.context.settings = runtime.context.settings.model_copy(update={"commit_bytes": MIB})
    posted = []
    work = runtime.create_epoch_driver().work
    runtime.intake.inbox = SimpleNamespace(is_open=True, post=posted.append)
    runtime.sender.in_worker = True
    runtime.sender.existing.add("out")
    runtime.sender.attach_transaction(ScriptedProducer())
    return SimpleNamespace(
        driver=driver, string_indexes=texts, runtime=runtime, posted=posted, work=work
    )


def finish_a_batch(world, size_bytes=0):
    nothing = [None]
    run = RecordRun(Partition(SOURCE, 0), [0], nothing, nothing, [0], None, size_bytes, 0)
    world.runtime.intake.on_records_finished(run)
    return [event.reason for event in world.posted]


def test_the_changed_row_limit_ends_the_epoch(world):
    with world.driver.record():
        world.string_indexes["a"] = "x" * (MIB // 2)
        assert finish_a_batch(world) == []
        world.string_indexes["b"] = "x" * (MIB // 2)
    assert finish_a_batch(world) == [ev.CommitReason.BYTES]


def test_the_record_limit_ends_the_epoch_because_an_abort_must_reprocess_them(world):
    assert finish_a_batch(world, MIB // 2) == []
    assert finish_a_batch(world, MIB // 2) == [ev.CommitReason.BYTES]


def test_a_row_written_often_is_held_once(world):
    with world.driver.record():
        for _ in range(10):
            world.string_indexes["a"] = "x" * (MIB // 4)
    assert MIB // 4 < world.work.estimate_memory_bytes(0) < MIB // 2
    world.driver.abort()
    assert world.work.estimate_memory_bytes(0) == 0


async def test_a_committed_epoch_holds_nothing_any_more(world):
    with world.driver.record():
        world.string_indexes["a"] = "x" * 100
        del world.string_indexes["a"]
    assert world.work.estimate_memory_bytes(0) > 0
    await world.driver.commit()
    assert world.work.estimate_memory_bytes(0) == 0


async def test_sends_with_and_without_a_record_and_dead_letters_count(world):
    with world.driver.record():
        world.runtime.sender.send("out", b"k", b"v" * 99)
    assert world.work.estimate_memory_bytes(0) == 100
    sent = world.runtime.sender.send("out", b"k", b"v" * (MIB // 2))
    world.runtime.sender.count_engine_send("letters", MIB // 2)
    assert finish_a_batch(world) == [ev.CommitReason.BYTES]
    sent.cancel()


def test_the_first_finished_batch_wakes_a_worker_that_had_nothing_to_commit(world):
    """Otherwise the first epoch of a burst lasts a second, and an abort repeats all of it."""
    progress = world.runtime.gate.progress
    for is_first in (True, False):
        progress.clear()
        finish_a_batch(world)
        assert progress.is_set() is is_first
