"""The servers of the fault tests, which stay up between runs."""

from __future__ import annotations

import pytest

from harness.kafka.health import heal
from harness.kafka.proxy import KafkaProxy
from harness.programs.prerequisites import skip_or_fail
from harness.sinks.fault_run import format_broker_url
from harness.sinks.topic_contents import TopicRun
from onceflow.errors import ConfigError
from onceflow.localkafka import LocalKafka

BROKER = {
    # Timed-out transactions are looked for every 10 s by default; takeovers wait for that.
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": "500",
    # With KIP-848 the broker sets the session: as short as the tests' classic one.
    "group.consumer.session.timeout.ms": "6000",
}


def start(**options):
    """A local Kafka."""
    server = LocalKafka(settings=BROKER, **options)
    try:
        server.start()
    except ConfigError as error:
        skip_or_fail(str(error))
    return server


@pytest.fixture(scope="session")
def one_server():
    """One broker for the session; ``fault_kafka`` is it in good health."""
    server = start()
    yield server
    server.stop()


@pytest.fixture(scope="session")
def three_servers():
    """Three brokers for the session; ``three_brokers`` is them in good health."""
    server = start(brokers=3, heap_mb=384)
    yield server
    server.stop()


@pytest.fixture
def fault_kafka(one_server):
    """One broker; tests may end and restart it."""
    return heal(one_server)


@pytest.fixture
def three_brokers(three_servers):
    """A cluster in which one broker may be missing; tests may end and restart one."""
    return heal(three_servers)


@pytest.fixture
def run_app(fault_kafka, tmp_path):
    """Makes runs whose sinks are topics: ``run_app(static=False)`` is a context manager."""
    return lambda **options: TopicRun(fault_kafka, tmp_path, **options)


@pytest.fixture
def proxied(fault_kafka, tmp_path):
    """A run whose workers reach Kafka through a proxy only, and the proxy."""
    with (
        KafkaProxy(fault_kafka.bootstrap) as proxy,
        TopicRun(fault_kafka, tmp_path, FAULT_BROKER=format_broker_url(proxy.bootstrap)) as run,
    ):
        yield run, proxy
        proxy.clear()
