"""A worker with a different name starts soon after the only worker crashed."""

from __future__ import annotations

import time

import pytest

from harness.workers.app_workers import Program

pytestmark = pytest.mark.kafka

SOURCE = """
    import os, onceflow
    from onceflow.engine.clients import offset_backup

    offset_backup.IDLE_CHECK_S = 0.0  # each transaction has notes, and not one in 30 s
    place = os.environ["PLACE"]
    app = onceflow.App(place, broker=os.environ["BROKER"], topic_partitions=1)
    orders = app.topic(place + "-orders", key_type=str, value_type=int, partitions=1)
    counted = app.topic(place + "-counted", value_serializer="json", partitions=1)
    total = app.Table("total", default=int)

    @app.agent(orders)
    async def count(stream):
        async for key, number in stream.items():
            total[key] += 1
            await counted.send(value=total[key])
"""

SOON_S = 20.0
"""Kafka ends the transaction of a dead worker by itself after some minutes."""


def test_a_worker_does_not_wait_for_the_metadata_records_of_a_dead_worker(tmp_path, kafka, unique):
    place = unique("dead")
    program = Program(tmp_path, SOURCE, bootstrap=kafka.bootstrap, app_id=place)
    try:
        first = program.start("one", PLACE=place, ONCEFLOW_CRASH_POINT="after_flush:5")
        sent = 0
        while first.running:
            program.send(f"{place}-orders", [(b"a", b"1", None, None)])
            sent += 1
        began_s = time.monotonic()
        program.start("two", PLACE=place)
        program.wait_values(f"{place}-counted", sent)
        assert time.monotonic() - began_s < SOON_S
    finally:
        program.stop_all()
