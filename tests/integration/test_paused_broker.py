"""A worker starts although the only broker is paused for longer than the session timeout."""

from __future__ import annotations

import time
from itertools import cycle

import pytest

from harness.kafka.fault_rules import Fault
from harness.kafka.proxy import KafkaProxy
from harness.kafka.wire_format import Api
from harness.workers.app_workers import Program
from onceflow.localkafka import LocalKafka

pytestmark = pytest.mark.kafka

SOURCE = """
    import os

    import onceflow

    app = onceflow.App(
        os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=1,
        topic_replication_factor=1, consumer_auto_offset_reset="earliest",
    )
    inputs = app.topic(f"in-{app.conf.id}", key_type=str, value_type=int)
    sums = app.topic(f"out-{app.conf.id}", key_type=str, value_type=int)
    totals = app.Table("totals", default=int)

    @app.agent(inputs)
    async def add(stream):
        async for key, value in stream.items():
            totals[key] += value
            await sums.send(key=key, value=totals[key])
"""

MOMENTS = {
    "first contact": (Api.METADATA, 0),
    "topics are described": (Api.METADATA, 3),
    "settings are read": (Api.DESCRIBE_CONFIGS, 0),
    "ends are asked": (Api.LIST_OFFSETS, 0),
    "producer begins": (Api.INIT_PRODUCER_ID, 0),
    "group is found": (Api.FIND_COORDINATOR, 0),
    "group is joined": (Api.JOIN_GROUP, 0),
    "partitions are given": (Api.SYNC_GROUP, 0),
    "markers are read": (Api.OFFSET_FETCH, 0),
    "partition is claimed": (Api.TXN_OFFSET_COMMIT, 0),
    "claim is committed": (Api.END_TXN, 0),
    "records are read": (Api.FETCH, 0),
}
"""When the broker stops: at which request of a worker, and how many of its kind came before."""

BRIEF = ("first contact", "claim is committed")


def cases():
    """Yield moments with durations in s: two of them in each run of the tests."""
    for moment in BRIEF:
        yield pytest.param(moment, 5)
    for moment, seconds in zip(MOMENTS, cycle((20, 60, 5)), strict=False):
        yield pytest.param(moment, seconds, marks=pytest.mark.long)


@pytest.fixture(scope="module")
def own_kafka():
    """A broker that counts as gone after two seconds without a heartbeat, as it would in a cluster.

    It sends many of them, because one that is late would take its leaders away without a pause.
    """
    beats = {"broker.session.timeout.ms": "2000", "broker.heartbeat.interval.ms": "200"}
    with LocalKafka(settings=beats) as kafka:
        yield kafka


@pytest.mark.parametrize(("moment", "seconds"), list(cases()))
def test_a_worker_survives_a_paused_broker(own_kafka, unique, tmp_path, moment, seconds):
    name = unique("still")
    program = Program(tmp_path, SOURCE, bootstrap=own_kafka.bootstrap, app_id=name)
    api, skip = MOMENTS[moment]
    with KafkaProxy(own_kafka.bootstrap) as proxy:
        program.bootstrap = proxy.bootstrap
        rule = proxy.rule(api, Fault.HOLD_REQUEST, skip=skip)
        worker = program.start("w0")
        try:
            rule.wait_hit()
            own_kafka.pause()
            rule.release()
            time.sleep(seconds)
            own_kafka.resume()
            worker.wait_ready()
            program.bootstrap = own_kafka.bootstrap
            program.send(f"in-{name}", [(b"a", str(n).encode(), 0, None) for n in range(1, 4)])
            rows = program.wait_values(f"out-{name}", 3)
            assert [int(value) for _, _, value in rows] == [1, 3, 6]
            assert worker.stop() == 0
        finally:
            own_kafka.resume()
            program.stop_all()
