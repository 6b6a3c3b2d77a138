"""Agents that await or stop, on a real Kafka and real databases."""

from __future__ import annotations

import json

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from harness.waiting import until
from harness.workers.app_workers import Program

pytestmark = [pytest.mark.kafka]

HEAD = """
    import asyncio
    import os
    from pathlib import Path

    import onceflow
    from onceflow import sinks

    app = onceflow.App(os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=1)
    orders = app.topic(f"{app.conf.id}-in", value_serializer="json")
    out = app.topic(f"{app.conf.id}-out", value_serializer="json")
    place = Path()
"""

ROW_THEN_CALL = """
    kind = getattr(sinks, os.environ["SINK"])
    sink = kind(os.environ["DSN"], table="t", create_table={"id": "int"})

    @app.agent(orders, sink=[sink], retries_max=1)
    async def store(stream):
        async for order in stream:
            yield {"id": order}
            await asyncio.sleep(0.4)
            is_first = not (place / f"tried-{order}").exists()
            (place / f"tried-{order}").touch()
            if order == 3 and is_first:
                await asyncio.Event().wait()
            if order == 2 or (order == 1 and is_first):
                raise OSError("503")
"""

STOPPING = """
    @app.agent(orders, on_error="stop")
    async def book(stream):
        async for several in stream.take(4, within=0.1):
            for order in several:
                await out.send(value=["booked", order])
                if order == 1 and not (place / "corrected").exists():
                    raise KeyError("currency")

    @app.agent(orders, on_error="dead_letter")
    async def copy(stream):
        async for order in stream:
            await out.send(value=["copied", order])
"""

RETRYING = """
    @app.agent(orders)
    async def book(stream):
        async for order in stream:
            await out.send(value=["booked", order])
            await asyncio.sleep(0)
            if order == 1 and not (place / "failed").exists():
                (place / "failed").touch()
                raise OSError("503")
            if order == 1 and not (place / "retrying").exists():
                (place / "retrying").touch()
                await asyncio.Event().wait()

    @app.agent(orders, on_error="dead_letter")
    async def copy(stream):
        async for order in stream:
            await out.send(value=["copied", order])
"""


@pytest.fixture
def program_of(tmp_path, kafka, unique):
    """Return a function that makes a program whose input has the orders 0 to 3."""
    made = []

    def make(source):
        app_id = unique("awaits")
        program = Program(
            tmp_path, HEAD + source, bootstrap=kafka.bootstrap, app_id=app_id, static=True
        )
        made.append(program)
        topics = [NewTopic(f"{app_id}-{name}", 1, 1) for name in ("in", "out")]
        admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
        for created in admin.create_topics(topics).values():
            created.result(20)
        program.send(f"{app_id}-in", [(b"ann", b"%d" % order, 0, None) for order in range(4)])
        return program

    yield make
    for program in made:
        program.stop_all()


def values(program, suffix):
    return sorted(json.loads(value) for *_, value in program.read(f"{program.app_id}-{suffix}"))


EVERYTHING = [[kind, order] for kind in ("booked", "copied") for order in range(4)]


@pytest.mark.parametrize("sink", ["PostgreSQL", "MySQL"])
def test_a_row_before_a_slow_call_is_written_once(program_of, tmp_path, request, sink):
    database = request.getfixturevalue(
        "postgres_place" if sink == "PostgreSQL" else "mariadb_place"
    )
    environ = {"SINK": sink, "DSN": database.dsn() if sink == "PostgreSQL" else database.dsn}
    environ["ONCEFLOW_COORDINATOR"] = "127.0.0.1:9"  # Workers never wait for it.
    program = program_of(ROW_THEN_CALL)
    worker = program.start("one", **environ)
    until((tmp_path / "tried-3").exists)
    worker.kill()
    run = program.run("one", **environ)
    # The dead letter is committed either before the kill or by this run.
    assert run.wait() == ("record_dead_lettered" in run.log())
    assert "run_over" in run.log()
    assert sorted(database.sql("SELECT id FROM t")) == [(0,), (1,), (3,)]
    assert values(program, "dead-letter") == [2]


def test_after_on_error_stop_the_corrected_agent_gets_the_record(program_of, tmp_path):
    program = program_of(STOPPING)
    for _ in range(3):
        assert program.run("one").wait() == 1
    (tmp_path / "corrected").touch()
    assert program.run("one").wait() == 0
    assert values(program, "out") == EVERYTHING


def test_a_kill_during_a_retry_loses_no_record_of_another_agent(program_of, tmp_path):
    program = program_of(RETRYING)
    worker = program.start("one")
    until((tmp_path / "retrying").exists)
    worker.kill()
    assert program.run("one").wait() == 0
    assert values(program, "out") == EVERYTHING
