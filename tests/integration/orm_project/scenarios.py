"""Tests that need a process of their own, because Django is configured once per process.

`test_orm_guide` adds the guide's programs to a copy of this project, and runs this file.
"""

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from functools import partial
from itertools import count

import psycopg
import pytest
from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.db import OperationalError, connection, connections, transaction
from django.db.backends.signals import connection_created
from shop.django_agent import Payment
from sqlalchemy.ext.asyncio import create_async_engine

import onceflow
from onceflow.engine.failures.django_connections import IDLE_S
from onceflow.testing import TopologyDriver
from shop import django_agent, sqlalchemy_agent


def sql(statement):
    with psycopg.connect(os.environ["DSN"], autocommit=True) as database:
        cursor = database.execute(statement)
        return cursor.fetchall() if cursor.description else []


def close_connections():
    return sql(
        "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity "
        "WHERE datname = current_database() AND pid <> pg_backend_pid()"
    )


def get_session_id():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return cursor.fetchone()[0]


def save(cents, alias="default"):
    Payment.objects.using(alias).get_or_create(id=str(cents), defaults={"cents": cents})


def stored():
    return [cents for (cents,) in sql("SELECT cents FROM payment ORDER BY cents")]


@pytest.fixture(autouse=True)
def _empty_table():
    sql("DROP TABLE IF EXISTS payment; CREATE TABLE payment (id text PRIMARY KEY, cents int)")


def create_app(handle, **options):
    app = onceflow.App("shop", topic_partitions=4, web_enabled=False)

    @app.agent(app.topic("payments", key_type=str, value_type=int), **options)
    async def store(stream):
        async for cents in stream:
            await handle(cents)

    return app


async def feed(driver, numbers):
    await driver.feed_many("payments", [(str(n), n) for n in numbers])
    await driver.settle()


async def check_closed_connections_cost_no_record(app, directory):
    async with TopologyDriver(app, directory) as driver:
        await feed(driver, range(20))
        assert close_connections()
        await feed(driver, range(15, 40))
        assert driver.outputs("shop-dead-letter") == []
    assert stored() == list(range(40))


@pytest.mark.parametrize("module", [django_agent, sqlalchemy_agent])
async def test_a_program_of_the_guide_survives_closed_connections(module, tmp_path):
    await check_closed_connections_cost_no_record(module.app, tmp_path)


async def do_nothing(_):
    pass


async def save_on_any_thread(cents):
    await asyncio.to_thread(save, cents)


async def save_on_the_loop(cents):
    save(cents)


@pytest.mark.parametrize(
    ("handle", "options"),
    [
        (sync_to_async(save), {}),
        (sync_to_async(transaction.atomic(save)), {"concurrency": 4}),
        (save_on_any_thread, {"concurrency": 8}),
        (save_on_any_thread, {"concurrency": 8, "in_order": "key"}),
        (do_nothing, {"ahead": save_on_any_thread}),
        (save_on_the_loop, {}),
    ],
)
async def test_closed_connections_cost_no_record(handle, options, tmp_path, monkeypatch):
    if handle is save_on_the_loop:
        monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "true")
    await check_closed_connections_cost_no_record(create_app(handle, **options), tmp_path)


async def test_a_task_sees_no_error_after_an_idle_timeout(tmp_path, caplog):
    async with TopologyDriver(create_app(do_nothing), tmp_path):
        await Payment.objects.acount()
        close_connections()
        caplog.clear()
        await asyncio.sleep(2 * IDLE_S)
        assert await Payment.objects.acount() == 0
    assert caplog.text.count("django_connection_lost") == 1


async def test_a_working_connection_stays_open(tmp_path):
    sessions = set()

    async def handle(_):
        await asyncio.sleep(2 * IDLE_S)
        sessions.add(await sync_to_async(get_session_id)())

    async with TopologyDriver(create_app(handle), tmp_path) as driver:
        await feed(driver, range(3))
    assert len(sessions) == 1


@pytest.mark.parametrize("way", ["atomic", "manual", "autocommit"])
async def test_a_loss_within_a_record_is_raised_and_the_record_retried(way, tmp_path):
    attempts, errors = count(), []

    def save_two():
        save(1)
        if next(attempts) == 0:
            close_connections()
            sql(f"SELECT pg_sleep({2 * IDLE_S})")
        try:
            save(2)
        except OperationalError as error:
            errors.append(error)
            raise

    def save_manually():
        transaction.set_autocommit(False)
        save_two()
        transaction.commit()
        transaction.set_autocommit(True)

    ways = {"atomic": transaction.atomic(save_two), "manual": save_manually, "autocommit": save_two}
    app = create_app(lambda _: sync_to_async(ways[way])())
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, [0])
        assert driver.outputs("shop-dead-letter") == []
    assert (len(errors), stored()) == (1, [1, 2])
    await sync_to_async(connections.close_all)()


save_pooled = partial(save, alias="pooled")


def save_and_commit(cents):
    try:
        save(cents, "manual")
        transaction.commit("manual")
    finally:
        transaction.rollback("manual")


async def on_a_new_thread(function, cents):
    thread = threading.Thread(target=function, args=[cents])
    thread.start()
    await asyncio.to_thread(thread.join)


async def on_the_records_thread(function, cents):
    async with ThreadSensitiveContext():
        await sync_to_async(function)(cents)


async def on_a_short_lived_executor(function, cents):
    with ThreadPoolExecutor(1) as pool:
        await asyncio.get_running_loop().run_in_executor(pool, function, cents)


async def on_the_loop(function, cents):
    function(cents)


async def wait_until_the_pool_is_full():
    pool = connections["pooled"].pool
    pool.open()
    while pool.get_stats()["pool_available"] < pool.max_size:  # noqa: ASYNC110 - it has no event
        await asyncio.sleep(0.005)


KEY_ORDER = {"concurrency": 8, "in_order": "key"}


@pytest.mark.parametrize(
    ("handle", "options"),
    [
        (sync_to_async(save_pooled), {}),
        (sync_to_async(transaction.atomic("pooled")(save_pooled)), KEY_ORDER),
        (partial(asyncio.to_thread, save_pooled), KEY_ORDER),
        (do_nothing, {"ahead": partial(asyncio.to_thread, save_pooled)}),
        (do_nothing, {"ahead": sync_to_async(save_pooled)}),
        (partial(on_a_new_thread, save_pooled), KEY_ORDER),
        (partial(on_the_records_thread, save_pooled), KEY_ORDER),
        (partial(on_a_short_lived_executor, save_pooled), {}),
        (partial(on_the_loop, save_pooled), {}),
    ],
)
async def test_an_idle_worker_holds_no_pooled_connection(handle, options, tmp_path, monkeypatch):
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "true")
    async with TopologyDriver(create_app(handle, **options), tmp_path) as driver:
        await feed(driver, range(10))
        await wait_until_the_pool_is_full()
    assert stored() == list(range(10))


async def test_an_agent_with_lists_returns_its_pooled_connection(tmp_path):
    app = onceflow.App("shop", topic_partitions=1, web_enabled=False)

    @app.agent(app.topic("payments", key_type=str, value_type=int))
    async def store(stream):
        async for numbers in stream.take(2, within=60):
            await sync_to_async(save_pooled)(sum(numbers))

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, range(4))
        await wait_until_the_pool_is_full()
    assert stored() == [1, 5]


async def test_a_query_that_would_block_the_loop_for_its_own_connections_is_refused(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "true")

    async def save_and_wait(cents):
        save_pooled(cents)
        await asyncio.sleep(0)

    def start(cents):  # A task would inherit this test's connection through its context.
        return asyncio.create_task(save_and_wait(cents), context=Context())

    async with TopologyDriver(create_app(do_nothing), tmp_path):
        await wait_until_the_pool_is_full()
        *_, last = await asyncio.gather(*map(start, range(3)), return_exceptions=True)
        assert "holds all 2 connections" in str(last)
        await asyncio.gather(*map(start, range(2, 4)))
        await wait_until_the_pool_is_full()
    assert stored() == [0, 1, 2, 3]


async def test_closed_connections_in_the_pool_fail_no_query(tmp_path):
    async with TopologyDriver(create_app(do_nothing), tmp_path):
        await asyncio.to_thread(save_pooled, 1)
        await wait_until_the_pool_is_full()
        close_connections()
        await asyncio.sleep(2 * IDLE_S)
        await asyncio.to_thread(save_pooled, 2)
    assert stored() == [1, 2]


@pytest.mark.parametrize("alias", ["default", "pooled"])
async def test_a_record_keeps_its_lock_and_cursor_between_queries(alias, tmp_path):
    sql("INSERT INTO payment SELECT n, n FROM generate_series(1, 3) AS n")
    results = []

    @sync_to_async
    def select(expression):
        with connections[alias].cursor() as cursor:
            cursor.execute(f"SELECT {expression}")
            return cursor.fetchone()[0]

    async def handle(number):
        await select(f"pg_advisory_lock({number})")
        rows = Payment.objects.using(alias).order_by("cents").aiterator(chunk_size=1)
        found = [row.cents async for row in rows]
        results.append((found, await select(f"pg_advisory_unlock({number})")))

    async with TopologyDriver(create_app(handle, concurrency=3), tmp_path) as driver:
        await feed(driver, range(6))
    await sync_to_async(connections.close_all)()
    assert results == [([1, 2, 3], True)] * 6


@pytest.mark.parametrize(
    ("alias", "handle"),
    [
        ("default", sync_to_async(save)),
        ("default", sync_to_async(transaction.atomic(save))),
        ("default", save_on_any_thread),
        ("pooled", sync_to_async(save_pooled)),
        ("pooled", partial(asyncio.to_thread, save_pooled)),
        ("manual", sync_to_async(save_and_commit)),
    ],
)
async def test_one_failed_write_leaves_a_former_primary(alias, handle, tmp_path):
    attempts = []
    opened = set()

    def remember(connection, **_):
        opened.add(connection.connection)

    async def count_and_handle(cents):
        attempts.append(cents)
        await handle(cents)

    await sync_to_async(connections.close_all)()
    connections["pooled"].close_pool()  # It may still be replacing connections of another test.
    connections["pooled"].pool.open(wait=True)
    connection_created.connect(remember)
    app = create_app(count_and_handle, concurrency=4, in_order="key")
    async with TopologyDriver(app, tmp_path) as driver:
        for cents in range(2):  # A pool hands its two connections out in turn.
            await feed(driver, [cents])
        await feed(driver, range(2, 20))
        assert 0 < len(opened) < 10  # one for each thread, and not for each record
        if alias == "pooled":
            await wait_until_the_pool_is_full()
        for each in opened:
            each.execute("SET default_transaction_read_only = on; COMMIT")
        await feed(driver, [20])
        await feed(driver, range(21, 30))
    await sync_to_async(connections.close_all)()
    assert attempts[20:22] == [20, 20]
    assert (len(attempts), stored()) == (31, list(range(30)))


@pytest.mark.parametrize("driver_name", ["asyncpg", "psycopg"])
async def test_sqlalchemy_leaves_a_former_primary(driver_name, tmp_path):
    url = os.environ["DATABASE_URL"].replace("asyncpg", driver_name)
    engine = create_async_engine(url, pool_pre_ping=True)

    async def execute(statement):
        async with engine.begin() as session:
            await session.exec_driver_sql(statement)

    app = create_app(lambda cents: execute(f"INSERT INTO payment VALUES ({cents}, {cents})"))
    async with TopologyDriver(app, tmp_path) as driver:
        await execute("SET default_transaction_read_only = on")
        await feed(driver, range(2))
    await engine.dispose()
    assert stored() == [0, 1]
