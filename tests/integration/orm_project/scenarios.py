"""Tests that need a process of their own, because Django is configured once per process.

`test_orm_guide` adds the guide's programs to a copy of this project, and runs this file.
"""

import asyncio
import os
from itertools import count

import psycopg
import pytest
from asgiref.sync import sync_to_async
from django.db import OperationalError, connection, connections, transaction
from shop.django_agent import Payment

import onceflow
from onceflow.engine.execution.django_connections import IDLE_S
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


def save(cents):
    Payment.objects.get_or_create(id=str(cents), defaults={"cents": cents})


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
