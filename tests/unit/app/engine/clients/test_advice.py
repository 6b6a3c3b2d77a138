"""Following the advice in an error about topics and tables makes the application run."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError, TopologyError
from onceflow.testing import TopologyDriver, WorkerFailed
from onceflow.testing.memory_clients import MemoryLog, create_client_factories

DEFAULT = 8


@dataclass
class Program:
    """An application that sums per customer, as somebody changes it after an error."""

    table: str = "spent"
    of_table: dict[str, Any] = field(default_factory=dict)
    grouping: dict[str, Any] | None = None
    windowed: bool = False

    def app(self):
        app = onceflow.App("advised", topic_partitions=DEFAULT)
        orders = app.topic("orders", value_serializer="json")
        table = app.Table(self.table, default=int, **self.of_table)
        spent = table.tumbling(60).relative_to_stream() if self.windowed else table
        grouping = self.grouping

        if grouping is None:

            @app.agent(orders)
            async def add(stream):
                async for order in stream:
                    spent[order["customer"]] += order["cents"]

        else:

            @app.agent(orders)
            async def add_grouped(stream):
                async for order in stream.group_by(by_customer, name="customer", **grouping):
                    spent[order["customer"]] += order["cents"]

        return app


def by_customer(order):
    return order["customer"]


async def run(program, log, folder):
    """Run an application on a log; return the error with which its worker left, or the sums."""
    driver = TopologyDriver(program.app(), folder)
    driver._log = log
    try:
        async with driver:
            await driver.feed("orders", {"customer": "ann", "cents": 5}, key=b"ann")
            await driver.settle()
            return list(driver.table(program.table).values())
    except WorkerFailed as failed:
        return str(failed)


def made_by_others(**topics):
    """Return a log in which these topics have been made, with so many partitions."""
    log = MemoryLog()
    for name, count in topics.items():
        log.create(name.replace("_", "-"), count, {"cleanup.policy": "compact"})
    return log


ADVICE = {
    "the table's partitions": ("partitions=1", Program(of_table={"partitions": 1})),
    "a repartitioned stream": (
        f"group_by(..., partitions={DEFAULT})",
        Program(of_table={"partitions": DEFAULT}, grouping={"partitions": DEFAULT}),
    ),
}


@pytest.mark.parametrize("windowed", [False, True])
@pytest.mark.parametrize("followed", ADVICE)
async def test_advice_fixes_a_partition_mismatch_between_table_and_topic(
    tmp_path, followed, windowed
):
    log = made_by_others(orders=1)
    advised, changed = ADVICE[followed]
    changed.windowed = windowed
    first = Program(of_table={"partitions": DEFAULT}, windowed=windowed)
    refused = await run(first, log, tmp_path / "first")
    assert advised in refused
    assert "exit code 2" in refused
    assert log.topic("advised-spent-changelog") is None
    assert await run(changed, log, tmp_path / "second") == [5]


@pytest.mark.parametrize(
    "topics",
    [
        {"orders": 2},
        {"orders": 2, "advised_spent_changelog": 2},
        {"advised_spent_changelog": 2},
    ],
)
async def test_unspecified_partition_counts_are_taken_from_the_existing_topics(tmp_path, topics):
    log = made_by_others(**topics)
    assert await run(Program(), log, tmp_path) == [5]
    assert log.topic("advised-spent-changelog").partition_count == 2


async def test_a_changelog_that_no_topic_of_the_app_could_feed_is_rejected(tmp_path):
    log = made_by_others(orders=2, advised_spent_changelog=3)
    refused = await run(Program(), log, tmp_path)
    assert "Table spent has 3 partitions" in refused
    assert "no records were processed. Give the table partitions=2" in refused


async def test_a_repartition_topic_keeps_the_partitions_that_it_has(tmp_path):
    log = made_by_others(orders=3, advised_spent_changelog=2)
    log.create(f"{__name__}.add_grouped-orders-customer-repartition", 2, {})
    assert await run(Program(grouping={}), log, tmp_path) == [5]


CHANGELOG_ADVICE = {
    "the partitions of before, and a repartitioned stream": (
        f"{DEFAULT} partitions as before",
        Program(of_table={"partitions": DEFAULT}, grouping={"partitions": DEFAULT}),
    ),
    "another name": ("a new name", Program("spent-anew", of_table={"partitions": 1})),
}


@pytest.mark.parametrize("followed", CHANGELOG_ADVICE)
async def test_advice_fixes_a_changelog_with_the_wrong_partition_count(tmp_path, followed):
    log = made_by_others(orders=1, advised_spent_changelog=DEFAULT)
    advised, changed = CHANGELOG_ADVICE[followed]
    refused = await run(Program(of_table={"partitions": 1}), log, tmp_path / "first")
    assert advised in refused
    assert await run(changed, log, tmp_path / "second") == [5]


async def test_advice_fixes_a_write_from_a_source_with_another_partition_count(tmp_path):
    """The changelog exists here, so no error is raised before the first write."""
    topics = {"orders": 1, "advised_spent_changelog": DEFAULT}
    refused = await run(Program(), made_by_others(**topics), tmp_path / "first")
    assert "a new name and partitions=1" in refused
    anew = Program("spent-anew", of_table={"partitions": 1})
    assert await run(anew, made_by_others(**topics), tmp_path / "second") == [5]


async def test_a_changelog_that_may_not_be_created_is_reported():
    app = Program().app()
    app.conf.topic_allow_declare = False
    declarations = get_runtime(app).topic_creator
    get_runtime(app).clients.factories = create_client_factories(made_by_others(orders=DEFAULT))
    with pytest.raises(TopologyError, match="advised-spent-changelog does not exist"):
        await declarations.check_table_topics(
            get_runtime(app).state_registry.list_state_sources(), {}
        )


async def test_an_aggregate_with_the_name_of_a_table_is_rejected():
    """Each would find the rows of the other, and every record would fail."""
    app = Program().app()
    app.windowed_aggregate("spent", 60.0)
    with pytest.raises(ConfigError, match="are named spent"):
        await get_runtime(app).topic_creator.check_table_topics(
            get_runtime(app).state_registry.list_state_sources(), {}
        )
