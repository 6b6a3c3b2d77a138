"""``onceflow check`` names the tables and timers that a worker would refuse, from their keys."""

from __future__ import annotations

import operator

import onceflow
from harness.commands.in_memory import CommandAdmin, MemoryReader
from harness.driver.intents import CHOSEN_PARTITIONS
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.kafka import changelog_reader
from onceflow.kafka.cluster_inspection import TopicInspectionResult
from onceflow.operate.check.stored_keys import check_stored_keys, describe_misfit
from onceflow.testing import TopologyDriver

KEYS = {
    "own": lambda user, _: user,
    "pair": lambda user, order: (order, user),
    "prefixed": lambda user, order: f"{user}:{order}",
    "order": lambda _, order: order,
    "all": lambda *_: "all",
}


def create_app(**options):
    app = onceflow.App("shop", topic_partitions=4, **options)
    counters = {
        (f"{kind}-{name}", name): declare(app.Table(f"{kind}-{name}", default=int))
        for name in KEYS
        for kind, declare in [
            ("plain", lambda table: table),
            ("window", lambda table: table.tumbling(60, grace=1)),
            ("session", lambda table: table.session(60, merge=operator.add)),
        ]
    }
    counters["meant", "all"] = app.Table("meant", default=int, per_partition=True)
    timers = {name: app.Timers(f"timers-{name}", on_due=lambda *_: None) for name in KEYS}
    sets = {name: app.SetTable(f"set-{name}") for name in KEYS}

    @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
    async def count(stream):
        async for user, order in stream.items():
            for (_, name), table in counters.items():
                table[KEYS[name](user, order)] += 1
            for name, derive in KEYS.items():
                timers[name].set(derive(user, order), 4e9)
                sets[name][derive(user, order)].add(1)

    return app


async def test_the_check_names_exactly_the_tables_with_foreign_keys(tmp_path, monkeypatch):
    async with TopologyDriver(create_app(ignore_diagnostics=CHOSEN_PARTITIONS), tmp_path) as driver:
        await driver.feed_many("orders", [(f"user{n}", f"order{n}") for n in range(24)])
        await driver.settle()
    log = driver._log
    monkeypatch.setattr(
        changelog_reader, "ChangelogReader", lambda _, at, **_how: MemoryReader(log, at)
    )
    app = create_app()
    app.finalize()
    names = [table.changelog_topic_name for table in app.tables.values()]
    topics = {name: TopicInspectionResult(name, False, 4) for name in names}
    found = await check_stored_keys(get_runtime(app), CommandAdmin(log), topics)
    kinds = "plain", "window", "session", "timers", "set"
    assert {e.subject for e in found} == {f"{e}-{name}" for e in kinds for name in ("order", "all")}
    assert all("per_partition=True" in each.action for each in found)
    assert all("the key all has" in e.message for e in found if e.subject.endswith("all"))


def test_registered_keys_are_reported_only_if_they_are_split():
    keys = [(b"user%d" % n, 0) for n in range(24)]
    assert describe_misfit(keys, 4, is_hashable=True)
    assert not describe_misfit(keys, 4, is_hashable=False)
    assert "partitions 0 and 1" in describe_misfit([*keys, (b"user0", 1)], 4, is_hashable=False)
