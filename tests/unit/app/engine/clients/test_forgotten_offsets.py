"""Applications whose committed offsets Kafka has deleted, as it does a week after the last worker.

The tests use an in-memory log, and keep the application's state, sinks and topics.
"""

from __future__ import annotations

import asyncio
import copy
import sqlite3
from dataclasses import replace

import pytest

import onceflow
from harness.commands.in_memory import reset
from harness.sinks.sqlite_participant import SqliteParticipant
from onceflow.engine.clients import offset_backup
from onceflow.engine.delivery import prepared_txn_resolution
from onceflow.ids import Partition
from onceflow.operate.reset.planning import ResetRequest, ResetStartPosition
from onceflow.operate.stopped_app.lockout_plan import TableResetMode
from onceflow.sinks import SQLite
from onceflow.testing import TopologyDriver, WorkerFailed
from onceflow.testing.memory_clients import MemoryAdmin, PendingRecord

KINDS = ["tables", "none", "two_phase", "outbox"]
RESETS = ["earliest", "latest"]
POSITIONS = "shop-onceflow-positions"


@pytest.fixture(autouse=True)
def _nobody_to_fence(monkeypatch):
    """Who was killed has no producer in the log in memory."""
    monkeypatch.setattr(prepared_txn_resolution, "fence_transactional_id", lambda *_: None)


class World:
    """An application that is started again and again, over the same log and stores."""

    def __init__(self, directory, kind="tables", reset="earliest"):
        self.directory, self.kind, self.reset = directory, kind, reset
        self.log = None
        self.topics = ["words"]

    def start(self):
        app = onceflow.App("shop", topic_partitions=1, consumer_auto_offset_reset=self.reset)
        words = app.topic(*self.topics, value_type=bytes, value_serializer="raw")
        counted = app.topic("counted", value_type=bytes, value_serializer="raw")
        sinks = {
            "two_phase": lambda: SqliteParticipant(self.directory / "sink"),
            "outbox": lambda: SQLite(
                self.directory / "sink", table="t", create_table={"word": "TEXT"}, name="box"
            ),
        }
        table = app.Table("counts", default=int) if self.kind == "tables" else None

        @app.agent(words, sink=[sinks[self.kind]()] if self.kind in sinks else [counted])
        async def count(stream):
            async for word in stream:
                if table is not None:
                    table[word] += 1
                    yield word + b"%d" % table[word]
                else:
                    yield {"word": word.decode()} if self.kind in sinks else word

        driver = TopologyDriver(app, self.directory / "stores", sinks="real")
        if self.log is not None:
            driver._log = self.log
        self.log = driver._log
        return driver

    def arrives(self, *words, topic="words"):
        """Records come while no worker runs."""
        self.log.add([PendingRecord(topic, None, word, 0) for word in words], {})

    def forget(self):
        """Kafka deletes the group's offsets."""
        self.log._offsets.clear()

    def killed(self):
        """What a kill at this moment would leave in Kafka."""
        left = copy.copy(self.log)
        left._records = {partition: [*each] for partition, each in self.log._records.items()}
        left._offsets, left.on_change = dict(self.log._offsets), lambda: None
        return left

    def seen(self):
        """What the application has done, in order."""
        queries = {
            "two_phase": "SELECT json_extract(row, '$.word') FROM appended ORDER BY rowid",
            "outbox": "SELECT word FROM t ORDER BY rowid",
        }
        if self.kind not in queries:
            return [record.value.decode() for record in self.log.records("counted")]
        connection = sqlite3.connect(self.directory / "sink")
        try:
            return [word for (word,) in connection.execute(queries[self.kind])]
        finally:
            connection.close()


async def feed(driver, *words):
    for word in words:
        await driver.feed("words", word)
    await driver.settle()


async def run(world, *, until=None):
    """Start it; stop it when it has nothing left to do, or has done so much."""
    async with world.start() as driver:
        await driver.settle()
        while until is not None and world.seen() != until:  # noqa: ASYNC110 - a thread's work
            await asyncio.sleep(0.01)


async def refused(world):
    """Start it; returns why it does not run."""
    driver = world.start()
    starting = asyncio.ensure_future(driver.__aenter__())
    while driver._failure is None:  # noqa: ASYNC110 - there is nothing to wait for
        await asyncio.sleep(0.01)
    # The process would be gone; here its start goes on, and the driver finds the failure.
    driver._runtime.epochs.ready.set()
    with pytest.raises(WorkerFailed) as left:
        await starting
    assert left.value.exit_code == 4
    return str(left.value)


@pytest.mark.parametrize("reset", RESETS)
@pytest.mark.parametrize("kind", KINDS)
async def test_an_application_resumes_from_the_offset_backup(tmp_path, kind, reset):
    world = World(tmp_path, kind, reset)
    async with world.start() as driver:
        await feed(driver, b"a", b"a")
    world.forget()
    world.arrives(b"a")
    expected = ["a1", "a2", "a3"] if kind == "tables" else ["a", "a", "a"]
    await run(world, until=expected)
    await run(world)
    assert world.seen() == expected


@pytest.mark.parametrize("kind", KINDS)
async def test_an_application_killed_while_processing_does_not_guess_its_offsets(
    tmp_path, monkeypatch, kind
):
    world = World(tmp_path, kind)
    async with world.start() as driver:
        await feed(driver, b"a", b"a")
        left = world.killed()
    world.log = left
    world.forget()
    message = await refused(world)
    assert "of words[0]" in message
    assert "onceflow reset MODULE:APP --keep-tables --to kept --execute" in message
    wish = ResetRequest(ResetStartPosition.KEPT, tables=TableResetMode.KEPT)
    await reset(world.start()._app, world.log, tmp_path / "stores", monkeypatch, wish)
    world.arrives(b"b")
    await run(world, until=["a1", "a2", "b1"] if kind == "tables" else ["a", "a", "b"])


async def test_an_application_killed_while_idle_resumes_from_the_offset_backup(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(offset_backup, "IDLE_CHECK_S", 0.0)
    world = World(tmp_path)
    async with world.start() as driver:
        await feed(driver, b"a", b"a")
        await driver._commit_current_epoch()
        left = world.killed()
        written = len(world.log.records(POSITIONS))
        await driver._commit_current_epoch()
        assert len(world.log.records(POSITIONS)) == written, "nothing is kept twice"
    world.log = left
    world.forget()
    world.arrives(b"a")
    await run(world)
    assert world.seen() == ["a1", "a2", "a3"]


async def test_a_new_topic_starts_according_to_the_reset_setting(tmp_path):
    world = World(tmp_path, reset="latest")
    async with world.start() as driver:
        await feed(driver, b"a")
    world.forget()
    world.topics.append("more")
    world.log.create("more", 1, {})
    world.arrives(b"a", topic="more")
    world.arrives(b"a")
    await run(world)
    assert world.seen() == ["a1", "a2"]


async def test_an_application_that_reads_another_topic_now_keeps_its_tables(tmp_path):
    world = World(tmp_path)
    async with world.start() as driver:
        await feed(driver, b"a")
    world.topics = ["more"]
    world.log.create("more", 1, {})
    world.arrives(b"a", topic="more")
    await run(world)
    assert world.seen() == ["a1", "a2"]


async def test_state_without_any_offsets_is_not_treated_as_a_first_start(tmp_path):
    """This happens after a version without an offset backup, or in a copy of a cluster."""
    world = World(tmp_path)
    async with world.start() as driver:
        await feed(driver, b"a")
    world.forget()
    world.log._records[Partition(POSITIONS, 0)].clear()
    message = await refused(world)
    assert "shop has run before: there are records in shop-counts-changelog" in message


async def test_backed_up_offsets_of_a_recreated_topic_are_ignored(tmp_path):
    world = World(tmp_path, "none")
    async with world.start() as driver:
        await feed(driver, b"a", b"b")
    world.forget()
    kept = world.log._records[Partition(POSITIONS, 0)]
    kept[:] = [copy.replace(e, value=e.value.replace(b"id-words", b"other")) for e in kept]
    await run(world)
    assert world.seen() == ["a", "b", "a", "b"]


async def test_the_application_runs_with_a_warning_if_the_backup_topic_is_unusable(
    tmp_path, caplog
):
    world = World(tmp_path, "none")
    driver = world.start()
    topic = world.log.create(POSITIONS, 1, {})
    world.log._topics[POSITIONS] = replace(topic, is_writable=False)
    async with driver:
        await feed(driver, b"a")
    assert (world.seen(), world.log.records(POSITIONS)) == (["a"], [])
    assert "positions_not_kept" in caplog.text


async def test_offsets_are_committed_again_before_they_expire(tmp_path, monkeypatch):
    world = World(tmp_path, "none")
    async with world.start() as driver:
        await feed(driver, b"a")
        before = world.log.committed(Partition("words", 0))
        await driver._commit_current_epoch()
        assert world.log.committed(Partition("words", 0)) == before
        monkeypatch.setattr(offset_backup, "OFFSETS_RENEWED_S", -1.0)
        await driver._commit_current_epoch()
        after = world.log.committed(Partition("words", 0))
    assert (after.offset, after.metadata != before.metadata) == (before.offset, True)


async def test_a_broker_that_does_not_know_the_topics_yet_is_retried(tmp_path, monkeypatch):
    """This happens when the broker starts together with the workers."""
    world, asked = World(tmp_path, "none"), []
    topics = MemoryAdmin.describe_topics

    async def forgetful(admin, names):
        found = await topics(admin, names)
        if found.keys() == {"words", "shop-__assignor-__leader"}:
            asked.append(names)
            if len(asked) % 2:
                del found["words"]
        return found

    async with world.start() as driver:
        await feed(driver, b"a")
    world.forget()
    world.arrives(b"b")
    monkeypatch.setattr(MemoryAdmin, "describe_topics", forgetful)
    await run(world)
    assert world.seen() == ["a", "b"]
    assert len(asked) > 1
