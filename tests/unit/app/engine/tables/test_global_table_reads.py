"""Reads across partitions give the result of plain Python, or are refused with advice that does."""

from __future__ import annotations

import json
import time

import faust
import pytest

import onceflow
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver

START_S = int(time.time()) - 3600
USERS = [f"user{n}" for n in range(12)]


def create(*topics, **settings):
    app = onceflow.App("shop", topic_partitions=4, **settings)
    return app, *[app.topic(e, key_type=str, value_serializer="json") for e in (*topics, "out")]


def same_key(_):
    return faust.current_event().key


async def run(app, directory, rows):
    """Process a backlog of (topic, key, value), a second apart, and return the results."""
    async with TopologyDriver(app, directory) as driver:
        for second, (topic, key, value) in enumerate(rows):
            await driver.feed(topic, value, key=key, timestamp=START_S + second)
        await driver.settle()
        return sorted(json.loads(each.value) for each in driver.outputs("out"))


def create_visits(read, kind="GlobalTable", partitions=None, **settings):
    """The agent reads before its first write, and writes only for some records."""
    app, visits, out = create("visits", **settings)
    seen = getattr(app, kind)("seen", partitions=partitions)

    @app.agent(visits)
    async def visit(stream):
        if partitions:
            stream = stream.group_by(same_key, name="all", partitions=1)
        async for user, friend in stream.items():
            await out.send(value=[USERS.index(user), read(seen, friend)])
            if friend:
                seen[user] = 1

    return app


READS = {
    "length": (lambda table, _: len(table), "table_rows_elsewhere"),
    "loop": (lambda table, _: sum(table[each] for each in table), "table_rows_elsewhere"),
    "lookup": (lambda table, friend: table.get(friend), "global_table_conflict"),
}
VISITS = [("visits", user, USERS[n - 1]) for n, user in enumerate(USERS)]


@pytest.mark.parametrize("name", READS)
async def test_a_read_of_other_partitions_is_refused_before_the_first_write(tmp_path, name):
    read, error = READS[name]
    with pytest.raises(ConfigError, match=rf"{error}:seen: .*group_by\(\.\.\., partitions=1\)"):
        await run(create_visits(read), tmp_path, [("visits", USERS[0], "")])


@pytest.mark.parametrize("kind", ["Table", "GlobalTable"])
@pytest.mark.parametrize("name", READS)
async def test_one_partition_gives_the_result_of_a_dictionary(tmp_path, name, kind):
    read, _ = READS[name]
    expected = [
        [n, read(dict.fromkeys(USERS[:n], 1), friend)] for n, (*_, friend) in enumerate(VISITS)
    ]
    assert await run(create_visits(read, kind, partitions=1), tmp_path, VISITS) == expected


@pytest.mark.parametrize(
    ("name", "ignored"), [("loop", "table_rows_elsewhere"), ("lookup", "table_key_elsewhere")]
)
async def test_a_program_can_accept_reads_of_another_time(tmp_path, name, ignored):
    app = create_visits(READS[name][0], ignore_diagnostics=f"{ignored}:seen")
    assert len(await run(app, tmp_path, VISITS)) == len(VISITS)


async def test_a_write_that_the_source_does_not_show_counts_once_it_happens(tmp_path):
    app, visits, _ = create("visits")
    seen = app.GlobalTable("seen")

    @app.agent(visits)
    async def visit(stream):
        table = seen
        async for user, friend in stream.items():
            table[user] = 1
            table.get(friend)

    with pytest.raises(ConfigError, match="global_table_conflict:seen"):
        await run(app, tmp_path, VISITS[:1])


def create_reader(read, *, is_written):
    app, rates, sales, out = create("rates", "sales")
    table = app.GlobalTable("rates")

    async def keep(stream):
        async for key, rate in stream.items():
            table[key] = rate

    @app.agent(sales)
    async def sell(stream):
        async for currency in stream:
            await out.send(value=[read(table, currency)])

    if is_written:
        app.agent(rates)(keep)
    return app


async def test_an_agent_that_only_reads_may_look_up_any_key_but_not_scan(tmp_path):
    sale = [("sales", "ann", "eur")]
    app = create_reader(READS["lookup"][0], is_written=True)
    assert await run(app, tmp_path / "lookup", sale) == [[None]]
    with pytest.raises(ConfigError, match=r"table_rows_elsewhere:rates: .*follow\(\)"):
        await run(create_reader(READS["length"][0], is_written=True), tmp_path / "scan", sale)


async def test_a_global_table_that_no_agent_writes_may_be_scanned(tmp_path):
    app = create_reader(READS["length"][0], is_written=False)
    assert await run(app, tmp_path, [("sales", "ann", "eur")]) == [[0]]


@pytest.mark.parametrize("is_size_read", [False, True])
async def test_the_writer_of_a_shared_set_may_read_only_its_own_member(tmp_path, is_size_read):
    app, visits, out = create("visits")
    groups = app.SetGlobalTable("groups")

    @app.agent(visits)
    async def visit(stream):
        async for event in stream.events():
            user = event.key
            await out.send(value=int(user in groups["all"]))
            groups["all"].add(user)
            if is_size_read:
                len(groups["all"])

    if is_size_read:
        with pytest.raises(ConfigError, match="global_table_conflict:groups"):
            await run(app, tmp_path, VISITS[:1])
    else:
        assert await run(app, tmp_path, VISITS[:2] * 2) == [0, 0, 1, 1]


async def test_the_key_index_of_a_written_global_table_is_not_scanned(tmp_path):
    app, visits, _ = create("visits")
    hourly = app.GlobalTable("hourly", default=int).tumbling(3600, expires=7200, key_index=True)

    @app.agent(visits)
    async def visit(stream):
        async for user, friend in stream.items():
            hourly[user] += 1
            if not friend:
                list(hourly.keys())

    with pytest.raises(ConfigError, match="table_rows_elsewhere:hourly"):
        await run(app, tmp_path, [*VISITS, ("visits", USERS[0], "")])


async def test_transfers_in_one_partition_see_all_earlier_credits(tmp_path):
    """Follows the advice of ``order_not_guaranteed`` for a cycle."""
    app, transfers, out = create("transfers")
    balances = app.Table("balances", default=int, partitions=1)

    @app.agent(transfers)
    async def transfer(stream):
        async for payer, payee in stream.group_by(same_key, name="all", partitions=1).items():
            if payer == USERS[-1] or balances[payer] >= 100:
                balances[payer] -= 100
                balances[payee] += 100
                await out.send(value=USERS.index(payee))

    chain = [("transfers", USERS[n - 1], user) for n, user in enumerate(USERS)]
    assert await run(app, tmp_path, chain) == [*range(len(USERS))]


@pytest.mark.parametrize(("history", "declined"), [(None, [0, 1, 3]), (86400, [3])])
async def test_only_a_versioned_table_lacks_a_key_before_its_first_change(
    tmp_path, history, declined
):
    app, reports, payments, out = create("reports", "payments")
    blocked = app.Table("blocked", history=history).follow(reports)

    @app.agent(payments)
    async def pay(stream):
        async for account, number in stream.items():
            if account in blocked:
                await out.send(value=number)

    rows = [("reports" if n == 2 else "payments", "ann", n) for n in range(4)]
    assert await run(app, tmp_path, rows) == declined
