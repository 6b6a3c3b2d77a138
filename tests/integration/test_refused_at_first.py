"""Results are written once, even if the broker did not yet know their topic at the first write."""

from __future__ import annotations

import asyncio

import pytest

from harness.kafka.fault_rules import Fault
from harness.kafka.proxy import KafkaProxy
from harness.kafka.wire_format import Api
from harness.workers.app_workers import Program

pytestmark = pytest.mark.kafka

SOURCE = """
    import os

    import onceflow

    app = onceflow.App(
        os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=1,
        kafka={"batch.num.messages": 1},
    )
    results = app.topic(app.conf.id + "-out", key_type=str, value_type=int)

    @app.agent(app.topic(app.conf.id + "-in", key_type=str, value_type=int))
    async def count_up(stream):
        async for key, count in stream.items():
            for number in range(count):
                await results.send(key=key, value=number)
"""


def test_results_that_the_broker_initially_rejected_are_written_once(
    kafka, admin, unique, tmp_path
):
    name = unique("refused")
    asyncio.run(admin.create_topic(f"{name}-in", 1))
    with KafkaProxy(kafka.bootstrap) as proxy:
        program = Program(tmp_path, SOURCE, bootstrap=proxy.bootstrap, app_id=name)
        # One input record: a commit could separate the results of several, and the second result
        # would then wait for the response to the first.
        program.send(f"{name}-in", [(b"k", b"5", 0, None)])

        def is_result(request):
            # The notes of the application name the topics to which it sends.
            is_note = f"{name}-onceflow-positions".encode() in request.frame
            return f"{name}-out".encode() in request.frame and not is_note

        refused = proxy.rule(Api.PRODUCE, Fault.REFUSE_PRODUCE, where=is_result)
        taken = proxy.rule(Api.PRODUCE, Fault.COUNT, where=is_result)
        run = program.run("one")
        refused.wait_hit()
        taken.wait_hit()
        refused.release()
        assert run.wait() == 0, run.tail()
        assert "may have rejected earlier records" in run.log()
        assert [int(row[2]) for row in program.read(f"{name}-out")] == [*range(5)]
