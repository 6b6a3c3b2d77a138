"""An agent with a backlog does not slow down the agents of other topics."""

from __future__ import annotations

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from harness.workers.app_workers import Program

pytestmark = [pytest.mark.kafka]

WAITING, IN_FLIGHT, QUICK = 30_000, 4_000, 100

SOURCE = """
    import asyncio
    import os
    import time

    import onceflow

    in_flight = int(os.environ["IN_FLIGHT"])
    app = onceflow.App(os.environ["APP"], broker=os.environ["BROKER"], in_flight_records=in_flight)
    waiting = app.topic(f"{app.conf.id}-in", key_type=str, value_serializer="json", partitions=2)
    quick = app.topic(f"{app.conf.id}-quick", value_serializer="json", partitions=2)
    out = app.topic(f"{app.conf.id}-out", value_serializer="json", partitions=1)
    done = [0]

    def compute(records):
        until_s = time.perf_counter() + 0.0005 * records
        while time.perf_counter() < until_s:
            pass
        done[0] += records

    @app.agent(waiting)
    async def work(stream):
        if os.environ["WORK"] == "takes lists":
            async for values in stream.take(10, within=1):
                compute(len(values))
        async for _ in stream:
            if os.environ["WORK"] == "waits":
                await asyncio.sleep(0.002)
                done[0] += 1
            else:
                compute(1)

    @app.agent(quick, sink=[out])
    async def answer(stream):
        async for _ in stream:
            yield done[0]
"""


@pytest.mark.parametrize("work", ["waits", "computes", "takes lists"])
def test_records_of_other_topics_do_not_wait_for_a_backlog(tmp_path, kafka, unique, work):
    program = Program(tmp_path, SOURCE, bootstrap=kafka.bootstrap, app_id=unique("beside"))
    topics = [f"{program.app_id}-{name}" for name in ("in", "quick", "out")]
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    made = admin.create_topics(
        [NewTopic(topics[0], 2, 1), NewTopic(topics[1], 2, 1), NewTopic(topics[2], 1, 1)]
    )
    for each in made.values():
        each.result(20)
    program.send(topics[0], [(b"", b"0", number % 2, None) for number in range(WAITING)])
    program.start("a", WORK=work, IN_FLIGHT=str(IN_FLIGHT))
    try:
        producer = Producer({"bootstrap.servers": kafka.bootstrap, "linger.ms": 0})
        for number in range(QUICK):
            producer.produce(topics[1], b"0", partition=number % 2)
            assert producer.flush(20) == 0
            if number == 0:
                program.wait_values(topics[2], 1)
        answers = [int(value) for _, _, value in program.wait_values(topics[2], QUICK)]
    finally:
        program.stop_all()
    # In the order in which they were fetched, they would come after almost all that waits. If lists
    # had no turns, three times as many records as may be in flight would be processed before.
    assert answers[-1] < 2 * IN_FLIGHT, answers
