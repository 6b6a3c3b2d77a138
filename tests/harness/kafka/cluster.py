"""One real Kafka for all integration tests of a session.

No test kills or freezes this broker: what a
client does about a silent one is asked through a ``KafkaProxy``.
"""

from __future__ import annotations

import os
import uuid

import pytest

from harness.programs.prerequisites import without
from onceflow.errors import ConfigError
from onceflow.kafka.admin import Admin
from onceflow.kafka.configuration import ClientConfig
from onceflow.localkafka import LocalKafka

VARIABLE = "ONCEFLOW_BROKER"
EXTERNAL = os.environ.pop(VARIABLE, None)
"""A Kafka to test with in place of one of ours. Removed from the environment, because workers would
use it although a test gives them the address of a proxy."""

SETTINGS = {
    # Compacted topics and transactions that timed out are looked for every 15 s and 10 s.
    "log.cleaner.backoff.ms": "500",
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": "500",
    # With KIP-848 partitions move at heartbeats, and the broker says how long a member may stand
    # still: as long as a busy machine lets it.
    "group.consumer.heartbeat.interval.ms": "200",
    "group.consumer.min.heartbeat.interval.ms": "200",
    "group.consumer.session.timeout.ms": "60000",
}


@pytest.fixture(scope="session")
def kafka():
    """A ``LocalKafka`` of one broker, shared: tests use topics and groups of their own names."""
    try:
        with pytest.MonkeyPatch.context() as patch:
            if EXTERNAL:
                patch.setenv(VARIABLE, EXTERNAL)
            server = LocalKafka(settings=SETTINGS)
            server.start()
    except ConfigError as error:
        without(str(error))
    yield server
    server.stop()


@pytest.fixture(scope="session")
def admin(kafka):
    """The product's administration of the shared Kafka, connected once."""
    client = Admin(ClientConfig(kafka.bootstrap))
    yield client
    client.close()


@pytest.fixture
def unique():
    """Makes a name that no other test uses: ``unique("orders")`` -> ``orders-1f3a9c04``."""

    def make(name: str) -> str:
        return f"{name}-{uuid.uuid4().hex[:8]}"

    return make
