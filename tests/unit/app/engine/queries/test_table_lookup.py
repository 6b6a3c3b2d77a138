"""Interactive queries on each kind of table, answered by the worker that owns the key."""

from __future__ import annotations

import asyncio
import operator
from datetime import UTC, datetime

import faust
import pytest

import onceflow
from onceflow.decisions.query_routing import PartitionOwnershipStatus
from onceflow.engine.clients.offset_backup import QueryRoutingDirectory, WorkerEndpoint
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import OutsideRecord, Unanswered
from onceflow.http.query_api import InputPosition, StateQuery
from onceflow.limits import STATE_OWNER_CHECK_S
from onceflow.testing import TopologyDriver

T0 = 1_766_361_600


class Spent(faust.Record):
    cents: int


def shop():
    """An application with a table of each kind, written for each order."""
    app = onceflow.App("asked", topic_partitions=2)
    orders = app.topic("orders", key_type=str, value_serializer="json")
    prices = app.topic("prices", key_type=str, value_serializer="json")
    app.spent = app.Table("spent", value_type=Spent)
    app.total = app.Table("total", default=int, per_partition=True)
    app.minute = app.Table("minute", default=int).tumbling(60)
    app.sliding = app.Table("sliding", default=int).sliding(60, merge=operator.add)
    app.visits = app.Table("visits", default=int).session(60, merge=operator.add, grace=9999)
    app.bought = app.SetTable("bought")
    app.known = app.GlobalTable("known")
    app.prices = app.Table("prices", history=99999).follow(prices)
    app.sums = app.windowed_aggregate(
        "sums", onceflow.Windows(60), value="cents", aggregates=("count", "sum")
    )
    app.refused = []

    async def remind(key, value):
        pass

    app.reminders = app.Timers("reminders", on_due=remind)

    @app.agent(orders)
    async def add(stream):
        async for event in stream.events():
            key, cents = event.key, event.value["cents"]
            app.spent[key] = Spent(cents)
            app.total["all"] += cents
            app.bought[key].add(cents)
            app.known[key] = (cents, "cents")
            for table in (app.minute, app.sliding, app.visits):
                table[key] += cents
            app.reminders.set(key, event.timestamp + 9999, {"n": cents})
            try:
                await app.spent.lookup(key)
            except OutsideRecord as error:
                app.refused.append(str(error))

    @app.agent(orders)
    async def sum_up(stream):
        async for batch in stream.batches():
            app.sums.update(batch)

    return app


@pytest.fixture
async def app(tmp_path):
    made = shop()
    async with TopologyDriver(made, tmp_path) as driver:
        for key, cents, at in (("ann", 5, 0), ("ann", 7, 61), ("dan", 9, 62), ("ann b/ü", 1, 63)):
            await driver.feed("orders", {"cents": cents}, key=key, timestamp=T0 + at)
        for price, at in ((10, 0), (12, 100)):
            await driver.feed("prices", price, key="tea", timestamp=T0 + at)
        await driver.settle()
        yield made


async def ask(app, table, key=None, **query):
    question = StateQuery.parse(table, key, {name: str(value) for name, value in query.items()})
    return await get_runtime(app).queries.execute(question)


async def test_values_come_back_as_the_application_types_them(app):
    assert (await app.spent.lookup("ann")).value == Spent(7)
    assert (await app.spent.lookup("ann b/ü", read="strong")).value == Spent(1)
    assert (await app.known.lookup("dan", read="eventual")).value == (9, "cents")
    assert [row.value for row in (await app.bought.lookup("ann")).rows] == [5, 7]
    assert (await app.reminders.lookup("ann")).value == {"n": 7}
    assert not await app.spent.lookup("nobody")
    assert len(app.refused) == 4


async def test_windows_sessions_and_histories_are_queried_by_time(app):
    windows = (await app.minute.lookup("ann")).rows
    assert [(row.window[0] - T0, row.value) for row in windows] == [(0, 5), (60, 7)]
    moment = datetime.fromtimestamp(T0 + 60, UTC)
    assert (await app.minute.lookup("ann", window=moment)).value == 7
    assert [row.value for row in (await app.sums.lookup("ann")).rows] == [
        {"count": 1, "sum": 5},
        {"count": 1, "sum": 7},
    ]
    assert (await app.visits.lookup("ann", window=T0)).value == 5
    assert [row.value for row in (await app.sliding.lookup("ann")).rows] == [7]
    assert (await app.sliding.lookup("ann", window=moment)).value == 5
    assert not await app.sliding.lookup("ann", window=T0 + 200)
    assert (await app.prices.lookup("tea")).value == 12
    assert (await app.prices.lookup("tea", at=T0 + 99)).value == 10
    found = await ask(app, "minute", "ann", **{"from": (T0 + 60) * 1000})
    assert [row["value"] for row in found["rows"]] == [7]
    assert (await ask(app, "sliding", "ann"))["rows"]
    assert (await ask(app, "prices", "tea", at="2025-12-22T00:00Z"))["value"] == 10


async def test_a_key_of_several_partitions_has_all_its_rows(app):
    found = await ask(app, "total", "all")
    assert found["is_split"]
    assert sum(row["value"] for row in found["rows"]) == 22
    assert {row["partition"] for row in found["rows"]} == {0, 1}
    assert get_runtime(app).queries.is_scattered("total")
    assert not get_runtime(app).queries.is_scattered("spent")


async def test_pages_have_every_row_once(app):
    for table in ("spent", "minute", "bought", "known", "sums", "visits"):
        whole = (await ask(app, table, limit=100))["rows"]
        rows, following = [], ""
        while following is not None:
            page = await ask(app, table, limit=1, **({"next": following} if following else {}))
            rows += page["rows"]
            following = page["next"]
        assert rows == whole
        assert {row["key"] for row in rows} == {"ann", "dan", "ann b/ü"}
        begun = (await ask(app, table, prefix="ann"))["rows"]
        assert {row["key"] for row in begun} == {"ann", "ann b/ü"}


async def test_a_response_reports_its_position_and_waits_for_a_requested_one(app):
    found = await ask(app, "spent", "dan", read="strong")
    topic, number, offset = InputPosition.parse(found["as_of"]["after"].split(",")[0])
    assert await ask(app, "spent", "dan", after=found["as_of"]["after"])
    with pytest.raises(Unanswered, match="not committed") as caught:
        await ask(app, "spent", "dan", after=f"{topic}:{number}:{offset + 1}", wait=0)
    assert caught.value.status == 503


async def test_an_unclaimed_store_answers_no_query(app, monkeypatch):
    """It has rows before the worker knows the committed positions that belong to them."""
    assert (await ask(app, "spent", "dan"))["as_of"]["after"]
    monkeypatch.setattr(get_runtime(app).inbox.machine, "owns_partitions", lambda _: False)
    with pytest.raises(Unanswered, match="is being reassigned") as caught:
        await ask(app, "spent", "dan", wait=0)
    assert caught.value.status == 503


async def test_the_position_of_a_response_is_always_accepted_as_after(app):
    """The position of a partition without records is empty."""
    found = await ask(app, "spent", "nobody", after="")
    assert found["value"] is None
    assert await ask(app, "spent", "nobody", after=found["as_of"]["after"])


class Moving:
    """Other workers; the one that is to have the partitions refuses them for a while."""

    def __init__(self) -> None:
        self.questions, self.has_them = [], False

    async def send_query(self, _, query):
        self.questions.append(query)
        if not self.has_them:
            raise Unanswered(421, "This worker does not have the partition.")
        part = {"rows": [], "next": None, "as_of": None}
        return {"parts": [part | {"partition": number} for number in query.partitions]}

    async def close(self) -> None:
        pass


async def test_one_query_polls_for_a_moving_partition_and_the_others_wait(app, monkeypatch):
    queries, workers = get_runtime(app).queries, Moving()
    monkeypatch.setattr(queries, "workers", workers)
    monkeypatch.setattr(queries, "is_partition_local", lambda *_: False)
    monkeypatch.setattr(
        queries, "get_ownership_from_marker", lambda _: PartitionOwnershipStatus.OTHER_OWNER
    )
    owner = get_runtime(app).context.incarnation
    place = WorkerEndpoint("other", owner, "http://other", "")
    queries.directory = QueryRoutingDirectory({owner: place}, frozenset())
    asked = [asyncio.create_task(ask(app, "spent", "ann", partition=0)) for _ in range(50)]
    await asyncio.sleep(10 * STATE_OWNER_CHECK_S)
    assert len(workers.questions) < 70, "each has asked once, and one of them again"
    workers.has_them = True
    assert [(await each)["rows"] for each in asked] == [[]] * 50


async def test_an_owner_without_an_address_is_looked_up_again(app, monkeypatch):
    """Its next start has another name, and replaces the metadata record that other queries may have
    read.
    """
    queries, workers, owners = get_runtime(app).queries, Moving(), ["former", "present"]
    workers.has_them = True
    monkeypatch.setattr(queries, "workers", workers)
    monkeypatch.setattr(queries, "is_partition_local", lambda *_: False)
    present = {"present": WorkerEndpoint("other", "present", "http://other", "")}

    async def look():
        queries.directory = QueryRoutingDirectory(present, frozenset())

    async def find(tasks):
        for task in tasks:
            if task not in queries._owners:
                queries._owners[task] = owners.pop(0)

    monkeypatch.setattr(queries, "refresh_directory", look)
    monkeypatch.setattr(queries, "_find_owners", find)
    assert (await ask(app, "spent", "ann", partition=0))["rows"] == []
    assert {each.owner for each in workers.questions} == {"present"}


WRONG = [
    ({"read": "now"}, 400),
    ({"limit": 0}, 400),
    ({"wait": "nan"}, 400),
    ({"after": "orders"}, 400),
    ({"after": "unread:0:1"}, 400),
    ({"after": "orders:0:1", "read": "eventual"}, 400),
    ({"at": "2025-12-22T00:00Z"}, 400),
    ({"at": "2025-12-22T00:00"}, 400),
    ({"partition": 7}, 400),
    ({"next": "dan"}, 400),
    ({"next": "0.dan"}, 400),
    ({"color": "red"}, 400),
    ({"owner": "another"}, 421),
]
"""Wrong parts of questions about a row, and the status of the answer."""


async def test_an_invalid_query_is_rejected_without_echoing_its_values(app):
    for query, status in WRONG:
        with pytest.raises(Unanswered) as caught:
            await ask(app, "spent", "dan", **query)
        assert caught.value.status == status, query
        assert "dan" not in str(caught.value)
