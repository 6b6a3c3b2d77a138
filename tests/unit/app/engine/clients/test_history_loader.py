"""Stored facts locate an application's data, and its first start refuses data with two readings."""

import asyncio
import time
from dataclasses import dataclass, replace
from typing import Annotated
from uuid import UUID

import orjson
import pydantic
import pytest

import onceflow
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.metadata.stored_facts import CURRENT_RELEASE, StoredFacts
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import Unreachable
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.testing import TopologyDriver, WorkerFailed
from onceflow.testing.memory_clients import MemoryLog, PendingRecord, create_client_factories

BACKUP = "shop-onceflow-positions"
MARKER = "of1:abc:1:0:r:0"
ID = UUID(int=7)
PLAIN_ID = str(ID).encode()
QUOTED_ID = orjson.dumps(ID)


def record(name, topic_id="", offset=0, marker="", **more):
    value = {"topic_id": topic_id, "offset": offset, "marker": marker, "is_last": True, **more}
    return PendingRecord(BACKUP, orjson.dumps([name, 0]), orjson.dumps(value))


V011 = record("orders", "id-orders", marker=MARKER)
V012 = record("worker a", "a", 0, " ")
V013 = record("worker b", "b", 0, " ", tables=[])
V020 = record("worker c", "c", 1, " ", tables=[])
PLAIN_KEYS, QUOTED_KEYS = record("typed keys", "plain", 0), record("typed keys", "quoted", 1)


def release(version, *, is_assumed=False):
    return record("compatibility release", version, int(is_assumed))


class Shop:
    """An application whose workers start with empty data directories."""

    def __init__(self, directories):
        self.log = MemoryLog()
        self._directories = directories
        self.log.create("orders", 1, {})

    def store(self, *records):
        self.log.create(BACKUP, 1, {"cleanup.policy": "compact"})
        self.log.add(records, {})

    def fill(self, topic, *rows, config=None):
        self.log.create(topic, 1, config or {})
        self.log.add([PendingRecord(topic, *each) for each in rows], {})

    def commit(self, topic, offset, marker=MARKER):
        self.log.add([], {Partition(topic, 0): OffsetAndMetadata(offset, marker)})

    def declare(self, app):
        totals = app.topic("totals", key_type=UUID)

        @app.agent(app.topic("orders"))
        async def forward(stream):
            async for order in stream:
                await totals.send(key=ID, value=order)

    def make_app(self, app_id="shop", **settings):
        app = onceflow.App(app_id, topic_partitions=1, **settings)
        self.declare(app)
        self.runtime = get_runtime(app)
        self.runtime.clients.factories = create_client_factories(self.log)
        return app

    def start(self):
        driver = TopologyDriver(self.make_app(), self._directories.mktemp("data"))
        driver._log = self.log
        return driver

    async def run(self):
        async with self.start():
            return self.runtime.context.facts

    async def forward(self):
        """Let a worker process a record, and return the key that it has sent."""
        async with self.start() as driver:
            await driver.feed("orders", 1)
            await driver.settle()
        return self.log.records("totals")[-1].key

    @property
    def metadata(self):
        return NO_METADATA.with_records((e.key, e.value) for e in self.log.records(BACKUP))


@pytest.fixture
def shop(tmp_path_factory):
    return Shop(tmp_path_factory)


OLD_IDS = StoredFacts(has_ids_without_private_fields=True)
CONVERTED = OLD_IDS._replace(has_converted_keys=True)
QUOTED = CONVERTED._replace(has_quoted_keys=True)
OF_0_1_3 = QUOTED._replace(has_unconverted_entries=True)
SAMPLED = StoredFacts(may_have_quoted_topics=True)
OF_0_2_0 = OLD_IDS._replace(may_have_quoted_topics=True)


@pytest.mark.parametrize(
    ("records", "facts", "warnings"),
    [
        ([], StoredFacts(), 0),
        ([record("orders", "id-orders")], StoredFacts(), 0),
        ([V011], CONVERTED, 1),
        ([V011, V012], CONVERTED, 1),
        ([V012, V013], OF_0_1_3, 1),
        ([V013, V012], CONVERTED, 1),
        ([V020, PLAIN_KEYS], OF_0_2_0, 1),
        ([V013, V020, QUOTED_KEYS], QUOTED, 1),
        ([QUOTED_KEYS, release("0.1.3")], OF_0_1_3, 1),
        (
            [PLAIN_KEYS, release("0.1.3", is_assumed=True)],
            OF_0_2_0._replace(has_unconverted_entries=True),
            1,
        ),
        ([PLAIN_KEYS, release("0.3.0")], SAMPLED, 1),
        ([PLAIN_KEYS, release("0.4.0")], SAMPLED, 0),
        # After a rollback, the stored release can be newer than the installed one.
        ([PLAIN_KEYS, release("10.0.0")], SAMPLED, 0),
    ],
)
async def test_the_facts_outlive_the_release_that_implied_them(
    shop, caplog, records, facts, warnings
):
    shop.store(*records)
    assert await shop.run() == facts
    assert shop.metadata.get(kinds.RELEASE) == (CURRENT_RELEASE, False)
    assert await shop.run() == facts
    assert caplog.text.count("rules_changed") == warnings


@pytest.mark.parametrize(
    ("marker", "facts", "warnings"),
    [(MARKER, SAMPLED, 1), ("", StoredFacts(), 0)],
    ids=["onceflow", "faust"],
)
async def test_offsets_without_metadata_show_whether_onceflow_has_run(
    shop, caplog, marker, facts, warnings
):
    shop.commit("orders", 0, marker)
    assert await shop.run() == await shop.run() == facts
    assert caplog.text.count("rules_changed") == warnings


async def test_without_an_offset_backup_every_start_converts_keys(shop):
    shop.log._topics[BACKUP] = replace(shop.log.create(BACKUP, 1, {}), is_writable=False)
    assert await shop.run() == await shop.run() == CONVERTED._replace(may_have_quoted_topics=True)


async def test_offsets_of_a_worker_that_started_at_the_same_time_are_no_history(shop):
    slow = shop.start()
    runtime = shop.runtime
    await runtime.history.load()
    await shop.run()
    async with slow:
        assert runtime.context.facts == StoredFacts()


async def test_the_first_claim_stores_the_facts_first_and_deletes_the_choices_of_agents(shop):
    choice = PendingRecord(BACKUP, *kinds.AGENT_BEHAVIOR.encode("key_order_ignored a", value=True))
    shop.store(V013, choice)
    await shop.run()
    names = [orjson.loads(each.key)[0] for each in shop.log.records(BACKUP)]
    assert names[2:5] == ["typed keys", "stored facts", "compatibility release"]
    assert not shop.metadata.scan(kinds.AGENT_BEHAVIOR)


async def test_a_new_version_inherits_the_facts(shop):
    shop.store(V013)
    await shop.run()
    shop.make_app(version=2, upgrade_from="shop")
    await shop.runtime.history.load()
    assert shop.runtime.context.facts == OF_0_1_3


@pytest.mark.parametrize(("records", "key"), [([V013], QUOTED_ID), ([], PLAIN_ID)])
async def test_a_process_that_only_sends_writes_keys_as_the_workers_do(shop, records, key):
    shop.store(*records)
    assert await shop.forward() == key
    await shop.make_app().topic("other", key_type=UUID).send(key=ID, value=1)
    assert shop.log.records("other")[-1].key == key


@pytest.mark.parametrize(("before", "later"), [(QUOTED_ID, PLAIN_ID), (PLAIN_ID, QUOTED_ID)])
async def test_a_topic_keeps_the_quotes_that_it_had_at_the_upgrade(shop, before, later):
    shop.store(PLAIN_KEYS, release("0.6.0"))
    shop.fill("totals", (before, b"1"))
    await shop.run()
    shop.fill("totals", *[(later, b"1")] * 100)
    assert await shop.forward() == before


async def test_a_new_application_samples_no_topic(shop):
    shop.fill("totals", (QUOTED_ID, b"1"))
    assert await shop.forward() == PLAIN_ID


async def test_the_first_sends_to_an_undeclared_topic_share_a_sample_and_outlast_an_outage(shop):
    shop.store(PLAIN_KEYS, release("0.6.0"))
    calls = []
    waits = []

    def declare(app):
        @app.agent(app.topic("orders"), on_error="dead_letter")
        async def send(stream):
            async for order in stream:
                calls.append(order)
                totals = app.topic("totals", key_type=UUID)
                await asyncio.gather(*(totals.send(key=ID, value=each) for each in range(3)))

    async def is_quoted_in(topic):
        waits.append(shop.runtime.waits_for_kafka())
        await asyncio.sleep(0.01)
        if len(waits) == 1:
            raise Unreachable("list offsets: no response")
        return True

    shop.declare = declare
    driver = shop.start()
    shop.runtime.key_quoting._has_quoted_samples = is_quoted_in
    async with driver:
        await driver.feed("orders", 7)
        await driver.settle()
    sent = [(each.key, each.value) for each in shop.log.records("totals")]
    assert sent == [(QUOTED_ID, b"0"), (QUOTED_ID, b"1"), (QUOTED_ID, b"2")]
    assert (calls, waits) == ([7], [True, True])
    assert shop.metadata.scan(kinds.QUOTED_TOPIC) == {"totals": True}


@pydantic.dataclasses.dataclass
class Signed:
    signature: bytes | None


@pydantic.dataclasses.dataclass
class Named:
    name: str


@pydantic.dataclasses.dataclass
class Aliased:
    cents: int = pydantic.Field(0, alias="amountCents")


@pydantic.dataclasses.dataclass
class Scaled:
    cents: list[Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)]]


@dataclass
class Envelope:
    parts: list[Signed]


def read_orders(kind):
    def declare(app):
        @app.agent(app.topic("orders", value_type=kind))
        async def read(stream):
            async for _ in stream:
                pass

    return declare


@pytest.mark.parametrize("kind", [Signed, Envelope, Aliased, Scaled])
async def test_unread_records_of_dataclasses_are_refused_until_they_are_finished(shop, kind):
    shop.declare = read_orders(kind)
    shop.store(QUOTED_KEYS, release("0.1.3"))
    shop.fill("orders", (None, b'{"signature":"aGVsbG8=","parts":[]}'))
    before = shop.metadata
    with pytest.raises(
        WorkerFailed, match=r"exit code 4.*Unread records in orders .* base64.* 0\.6\.0 catch up"
    ):
        await shop.run()
    assert shop.metadata == before
    shop.commit("orders", 1)
    assert await shop.run() == OF_0_1_3


@pytest.mark.parametrize(("kind", "version"), [(Named, "0.1.3"), (Signed, "0.2.0")])
async def test_unread_records_with_one_reading_are_processed(shop, kind, version):
    shop.declare = read_orders(kind)
    shop.store(QUOTED_KEYS, release(version))
    shop.fill("orders", (None, b'{"signature":"hello","name":"ann"}'))
    assert (await shop.run()).has_quoted_keys


@pytest.fixture
def set_zone(monkeypatch):
    def change(name):
        monkeypatch.setenv("TZ", name)
        time.tzset()

    yield change
    monkeypatch.undo()
    time.tzset()


LONDON = "GMT0BST,M3.5.0/1,M10.5.0"
WINDOW = b'["ann",[3600.0,7199.9]]'


@pytest.mark.parametrize(
    ("zone", "has_field", "values", "is_refused"),
    [
        (LONDON, True, [b"1"], True),
        ("UTC", True, [b"1"], False),
        (LONDON, False, [b"1"], False),
        (LONDON, True, [b"1", None], False),
    ],
    ids=["local", "utc", "record-time", "closed"],
)
async def test_open_windows_with_local_bounds_are_refused(
    shop, set_zone, zone, has_field, values, is_refused
):
    def declare(app):
        hours = app.Table("hours", default=int).tumbling(3600, expires=3600)
        if has_field:
            hours = hours.relative_to(lambda event: event.value["at"])

        @app.agent(app.topic("orders"))
        async def count(stream):
            async for _ in stream:
                hours["ann"] += 1

    set_zone(zone)
    shop.declare = declare
    shop.store(PLAIN_KEYS, release("0.1.0"))
    shop.commit("orders", 0)
    rows = [(WINDOW, each) for each in values]
    shop.fill("shop-hours-changelog", *rows, config={"cleanup.policy": "compact"})
    if is_refused:
        with pytest.raises(
            WorkerFailed, match=r"exit code 4.*windows of the table hours .* local time"
        ):
            await shop.run()
    else:
        await shop.run()
        assert shop.metadata.get(kinds.RELEASE).release == CURRENT_RELEASE


@pytest.mark.parametrize(
    ("key_type", "topic", "is_refused"),
    [
        (int, "count-orders-shop-repartition", True),
        (str, "count-orders-shop-repartition", False),
        (int, "shop-count-orders-shop-repartition", False),
    ],
)
async def test_keys_that_an_unrecorded_run_may_have_converted_are_refused(
    shop, key_type, topic, is_refused
):
    def declare(app):
        @app.agent(app.topic("orders", key_type=key_type), name="count")
        async def count(stream):
            async for _ in stream.group_by(str, name="shop"):
                pass

    shop.declare = declare
    shop.fill(topic)
    shop.commit("orders", 0)
    shop.commit(topic, 0)
    if is_refused:
        with pytest.raises(
            WorkerFailed, match=r"exit code 4.*in which type the agent count got its keys"
        ):
            await shop.run()
    else:
        assert await shop.run() == SAMPLED
