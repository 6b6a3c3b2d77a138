"""Restores a cluster to health before a test, whatever the previous test left behind."""

from __future__ import annotations

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient

from harness.waiting import until

KAFKA_DEFAULTS = {
    "group.initial.rebalance.delay.ms": "3000",
    "group.min.session.timeout.ms": "6000",
    "group.consumer.session.timeout.ms": "45000",
    "group.consumer.min.session.timeout.ms": "45000",
    "group.consumer.heartbeat.interval.ms": "5000",
    "group.consumer.min.heartbeat.interval.ms": "5000",
}
"""Kafka's own values for the only timeouts that a local cluster of three brokers shortens."""


def heal(server):
    """Start stopped brokers, resume frozen ones, wait for all replicas, and return the server.

    Stopping a broker while another broker's replicas lag would leave partitions without a leader.
    """
    if not server.owned:
        return server
    for broker in server.brokers:
        if server.pid(broker) is not None:
            server.resume(broker)
    server.start_broker(*server.brokers)
    server.wait_ready()
    until(lambda: is_in_sync(server))
    return server


def is_in_sync(server):
    """Whether every partition has a leader, and all of its replicas are in sync."""
    client = AdminClient({"bootstrap.servers": server.bootstrap, "log_level": 0})
    try:
        topics = client.list_topics(timeout=20).topics.values()
    except KafkaException:
        return False
    partitions = (partition for topic in topics for partition in topic.partitions.values())
    return all(each.leader >= 0 and len(each.isrs) == len(each.replicas) for each in partitions)
