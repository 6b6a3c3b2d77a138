"""What a worker of the orders application asks of the brokers, with live traffic and without."""

from __future__ import annotations

import json
import time
from itertools import count

import pytest
from confluent_kafka import Producer

from bench.contestants import Job
from bench.orders.turns import Entrant, Plan, onceflow_command
from bench.orders.workload import Shape
from bench.topics import drop_topics
from harness.kafka.fault_rules import Fault
from harness.kafka.proxy import KafkaProxy
from harness.kafka.wire_format import Api

PARTITIONS, TIMEOUT_S = 48, 600
ORDERS_PER_COMMIT = 5
"""50 orders a second at the default commit interval, however slow the machine is."""

IDLE_S = 15

pytestmark = [pytest.mark.kafka, pytest.mark.long]


@pytest.mark.timeout(TIMEOUT_S)
def test_commits_register_partitions_at_once_and_an_idle_worker_stays_connected(
    kafka, unique, tmp_path
):
    group, numbers = unique("requests"), count()
    producer = Producer({"bootstrap.servers": kafka.bootstrap, "partitioner": "murmur2_random"})

    def send_orders(commits):
        for _ in range(commits):
            ended = proxy.rule(Api.END_TXN, Fault.COUNT)
            for _ in range(ORDERS_PER_COMMIT):
                n = next(numbers)
                payment = {"order": f"o{n}", "cents": 100}
                order = payment | {"customer": f"c{n}", "product": f"p{n}"}
                producer.produce(f"{group}-in-orders", json.dumps(order), f"c{n}")
                producer.produce(f"{group}-in-payments", json.dumps(payment), f"c{n}")
            producer.flush(TIMEOUT_S)
            while not ended.hits:
                assert process.alive(), process.log_tail()
                time.sleep(0.01)

    plan, shape = Plan(0, warm_up=0, measured=1), Shape(partitions=PARTITIONS)
    entrant = Entrant("requests", "", onceflow_command(), plan, shape=shape)
    try:
        with KafkaProxy(kafka.bootstrap) as proxy:
            job = Job(proxy.bootstrap, f"{group}-in", f"{group}-out", group, tmp_path)
            with entrant.start(None, job) as process:
                send_orders(commits=30)
                before = proxy.counts.copy()
                send_orders(commits=40)
                live = proxy.counts - before
                before = proxy.counts.copy()
                time.sleep(IDLE_S)
                idle = proxy.counts - before
                assert process.alive(), process.log_tail()
    finally:
        drop_topics(kafka.bootstrap, group)

    per_commit = live[Api.ADD_PARTITIONS_TO_TXN] / live[Api.END_TXN]
    connections = idle[Api.API_VERSIONS]  # the first request of every connection
    print(f"{per_commit:.2f} AddPartitionsToTxn per commit; {connections} connections while idle")
    assert live[Api.PRODUCE] > 3 * live[Api.END_TXN]
    # A busy machine adds some: librdkafka waits only a millisecond for further partitions.
    assert per_commit <= 2.5
    assert connections == 0
