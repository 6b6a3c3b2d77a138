"""An application keeps the behaviour of the release that it last ran."""

import re
from collections import Counter
from itertools import product
from pathlib import Path
from typing import get_args
from uuid import UUID

import orjson
import pytest

import onceflow
from onceflow.decisions.compatibility import CURRENT_RELEASE, DIFFERENCES, KeptBehavior
from onceflow.decisions.upgrade.table_manifest import Manifest
from onceflow.engine.clients.offset_backup import WorkerEndpoint
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import TopologyError
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.settings import Settings
from onceflow.testing import TopologyDriver
from onceflow.testing.memory_clients import MemoryLog, PendingRecord, create_client_factories

BACKUP, MARKER, ID = "shop-onceflow-positions", "of1:abc:1:0:r:0", UUID(int=7)
QUOTED, CONVERTED = KeptBehavior.QUOTED_KEYS, KeptBehavior.GROUP_BY_KEYS_CONVERTED


def record(name, topic_id="", offset=0, marker="", **more):
    value = {"topic_id": topic_id, "offset": offset, "marker": marker, "is_last": True, **more}
    return PendingRecord(BACKUP, orjson.dumps([name, 0]), orjson.dumps(value))


V011 = record("orders", "id-orders", marker=MARKER)
V012 = record("worker a", "a", 0, " ")
V013 = record("worker b", "b", 0, " ", tables=[])
V020 = record("worker c", "c", 1, " ", tables=[])
PLAIN_KEYS, QUOTED_KEYS = record("typed keys", "plain", 0), record("typed keys", "quoted", 1)


class Shop:
    """An application whose workers start with empty data directories."""

    def __init__(self, directories):
        self.log, self._directories = MemoryLog(), directories
        self.log.create("orders", 1, {})

    def store(self, *records):
        self.log.create(BACKUP, 1, {"cleanup.policy": "compact"})
        self.log.add(records, {})

    def make_app(self, **settings):
        app = onceflow.App("shop", topic_partitions=1, **settings)
        totals = app.Table("totals", default=int)

        @app.agent(app.topic("orders"))
        async def count(stream):
            async for _ in stream:
                totals["all"] += 1

        self.runtime = get_runtime(app)
        self.runtime.clients.factories = create_client_factories(self.log)
        return app

    def start(self, **settings):
        driver = TopologyDriver(self.make_app(**settings), self._directories.mktemp("data"))
        driver._log = self.log
        return driver

    async def run(self, **settings):
        """Run a worker, and return its release and the behaviour of its keys."""
        async with self.start(**settings):
            kept = self.runtime.context.compatibility.kept
            return self.runtime.compatibility.release, kept & {QUOTED, CONVERTED}


@pytest.fixture
def shop(tmp_path_factory):
    return Shop(tmp_path_factory)


@pytest.mark.parametrize(
    ("records", "release", "keys"),
    [
        ([], CURRENT_RELEASE, set()),
        ([record("orders", "id-orders")], CURRENT_RELEASE, set()),
        ([V011], "0.1.1", {CONVERTED}),
        ([V011, V012], "0.1.2", {CONVERTED}),
        ([V012, V013], "0.1.3", {CONVERTED, QUOTED}),
        ([V013, V012], "0.1.2", {CONVERTED}),
        ([V020, PLAIN_KEYS], "0.2.0", set()),
        ([V013, V020, QUOTED_KEYS], "0.2.0", {CONVERTED, QUOTED}),
        ([PLAIN_KEYS, record("compatibility release", "0.3.0")], "0.3.0", set()),
        # After a rollback, the stored release can be newer than the installed one.
        ([PLAIN_KEYS, record("compatibility release", "99.0.0")], "99.0.0", set()),
        ([V020, QUOTED_KEYS, V013], "0.1.3", {CONVERTED, QUOTED}),
    ],
)
async def test_the_last_release_is_recognized_and_stays(shop, caplog, records, release, keys):
    shop.store(*records)
    assert await shop.run() == await shop.run() == (release, keys)
    assert "ONCEFLOW_COMPATIBILITY" not in caplog.text


async def test_the_setting_is_stored_and_does_not_move_existing_keys(shop):
    shop.store(V013)
    await shop.run()
    expected = "0.3.0", {CONVERTED, QUOTED}
    assert await shop.run(compatibility="0.3.0") == await shop.run() == expected
    assert await shop.run(typed_keys="plain") == await shop.run() == ("0.3.0", {CONVERTED})


async def test_only_an_agent_that_has_run_keeps_the_behaviors_of_agents(shop):
    manifest = kinds.MANIFEST.encode(None, Manifest(agents=("old",), format_version=1))
    shop.store(V020, PLAIN_KEYS, PendingRecord(BACKUP, *manifest))

    def declare(app, name):
        @app.agent(app.topic(name), name=name)
        async def book(stream):
            async for _ in stream.deduplicate(within=60):
                passed[name] += 1

    for key in "ab":
        app, passed = onceflow.App("shop", topic_partitions=1), Counter()
        for name in ("old", "new"):
            declare(app, name)
        driver = TopologyDriver(app, shop._directories.mktemp("data"))
        driver._log = shop.log
        async with driver:
            for name, value in product(("old", "new"), (1, None)):
                await driver.feed(name, value, key=key, timestamp=1000.0)
            await driver.settle()
        assert passed == {"new": 2, "old": 1}
        ignores_retry_after = get_runtime(app).compatibility.ignores_retry_after
        assert [name for name, each in app.agents.items() if ignores_retry_after(each)] == ["old"]


async def test_a_prepared_backup_topic_does_not_deprive_a_first_start_of_key_order(shop, tmp_path):
    shop.store()
    app = onceflow.App("shop", topic_partitions=1)

    @app.agent(app.topic("orders"), concurrency=2, in_order="key")
    async def book(stream):
        async for _ in stream:
            pass

    driver = TopologyDriver(app, tmp_path)
    driver._log = shop.log
    async with driver:
        assert book.key_order is not None


async def test_the_environment_selects_a_release_in_tests(shop, monkeypatch):
    monkeypatch.setenv("ONCEFLOW_COMPATIBILITY", "0.1.3")
    assert await shop.run() == ("0.1.3", {CONVERTED, QUOTED})
    assert KeptBehavior.ENTRIES_CONSTRUCTED in shop.runtime.context.compatibility.kept


@pytest.mark.parametrize(
    ("marker", "entries", "release", "warnings"),
    [(MARKER, 0, "0.1.3", 2), ("", 1, "0.1.3", 2), ("", 0, CURRENT_RELEASE, 0)],
    ids=["onceflow", "faust", "only-start-offsets"],
)
async def test_an_unrecorded_run_warns_until_the_release_is_set(
    shop, caplog, marker, entries, release, warnings
):
    shop.log.create("shop-totals-changelog", 1, {"cleanup.policy": "compact"})
    rows = [PendingRecord("shop-totals-changelog", b'"all"', b"1")] * entries
    shop.log.add(rows, {Partition("orders", 0): OffsetAndMetadata(0, marker)})
    for settings in ({}, {}, {"compatibility": release}, {}):
        assert await shop.run(**settings) == (release, set())
    assert caplog.text.count("compatibility_assumed") == warnings


async def test_without_an_offset_backup_every_start_assumes_the_same(shop, caplog):
    shop.log.create(BACKUP, 1, {"cleanup.policy": "delete", "retention.ms": "1000"})
    assert await shop.run() == await shop.run() == ("0.2.0", {CONVERTED})
    assert caplog.text.count("ONCEFLOW_COMPATIBILITY") == 2


async def test_offsets_of_a_worker_that_started_at_the_same_time_are_no_history(shop):
    slow, resolver = shop.start(), shop.runtime.compatibility
    await resolver.load()
    await shop.run()
    async with slow:
        assert resolver.release == CURRENT_RELEASE


async def test_the_release_is_stored_before_anything_that_suggests_another(shop):
    await shop.run()
    names = [orjson.loads(each.key)[0] for each in shop.log.records(BACKUP)]
    assert names[:2] == ["typed keys", "compatibility release"]


@pytest.mark.parametrize("other", [V020, record("compatibility release", "0.3.0")])
async def test_a_running_worker_reports_one_that_differs_and_overwrites_nothing(
    shop, caplog, other
):
    shop.store(V013)
    await shop.run()
    async with shop.start():
        shop.store(other)
        for _ in range(2):
            await shop.runtime.topic_watcher.check_all()
        assert shop.runtime.compatibility.release == "0.1.3"
        endpoint = WorkerEndpoint("w", "i", "", "")
        claim = NO_METADATA.with_records(
            shop.runtime.offset_backup.build_metadata_records((), endpoint)
        )
        assert claim.get(kinds.WORKER, "w")
        assert not claim.select(kinds.RELEASE, kinds.KEY_FORMAT)
    assert caplog.text.count("compatibility_differs") == 1


async def test_a_process_that_only_sends_follows_the_workers(shop):
    shop.store(V013)
    app = shop.make_app()
    await app.topic("orders").send(value=1)
    assert KeptBehavior.NAN_AS_NULL in shop.runtime.context.compatibility.kept
    await app.topic("orders", key_type=UUID).send(key=ID, value=1)
    assert shop.log.records("orders")[-1].key == orjson.dumps(ID)


async def test_a_producer_without_workers_warns_once_if_it_may_have_sent_before(shop, caplog):
    for settings, warnings in (({}, 0), ({"compatibility": "0.2.0"}, 0), ({}, 1)):
        app = shop.make_app(**settings)
        for value in range(2):
            await app.send("orders", value=value)
        assert caplog.text.count("ONCEFLOW_COMPATIBILITY") == warnings


async def test_quoting_worker_beside_plain_keys_stops_the_application(shop):
    shop.store(V020, PLAIN_KEYS, V013)
    with pytest.raises(TopologyError, match=r"worker b has run onceflow 0\.1\.3.*typed_keys="):
        await shop.make_app().topic("orders", key_type=UUID).send(key=ID, value=1)


def test_the_setting_and_the_manual_match_the_table():
    releases = get_args(Settings.model_fields["compatibility"].annotation)
    assert releases[-1] == CURRENT_RELEASE
    manual = (Path(onceflow.__file__).parents[1] / "docs/reference/compatibility.md").read_text()
    rows = re.findall(r"^\| `(\w+)` \| ([\d.]+)(?: to ([\d.]+))? \|", manual, re.MULTILINE)
    documented = {name: (first, last or first) for name, first, last in rows}
    assert documented == {each: DIFFERENCES[each][:2] for each in KeptBehavior}
