"""One real Kafka for all integration tests of a session.

No test kills or freezes this broker: use a ``KafkaProxy`` to test how a client handles an
unresponsive broker.
"""

from __future__ import annotations

import os
import uuid

import pytest

from harness.programs.prerequisites import skip_or_fail
from onceflow.errors import ConfigError
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.configuration import ClientConfig
from onceflow.localkafka import LocalKafka

VARIABLE = "ONCEFLOW_BROKER"
EXTERNAL = os.environ.pop(VARIABLE, None)
"""An external Kafka to test against instead of a local one. It is removed from the environment,
because workers would use it even when a test gives them the address of a proxy.
"""

SETTINGS = {
    # By default the log cleaner runs every 15 s and the transaction timeout check every 10 s.
    "log.cleaner.backoff.ms": "500",
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": "500",
    # With KIP-848 partitions move at heartbeats, and the broker sets the session timeout, which
    # must outlast the stalls of a busy machine.
    "group.consumer.heartbeat.interval.ms": "200",
    "group.consumer.min.heartbeat.interval.ms": "200",
    "group.consumer.session.timeout.ms": "60000",
}


@pytest.fixture(scope="session")
def kafka():
    """A shared single-broker ``LocalKafka``; each test uses its own topic and group names."""
    try:
        with pytest.MonkeyPatch.context() as patch:
            if EXTERNAL:
                patch.setenv(VARIABLE, EXTERNAL)
            server = LocalKafka(settings=SETTINGS)
            server.start()
    except ConfigError as error:
        skip_or_fail(str(error))
    yield server
    server.stop()


@pytest.fixture(scope="session")
def admin(kafka):
    """onceflow's admin client for the shared Kafka, connected once."""
    client = KafkaAdmin(ClientConfig(kafka.bootstrap))
    yield client
    client.close()


@pytest.fixture
def unique():
    """Creates a name that no other test uses: ``unique("orders")`` -> ``orders-1f3a9c04``."""

    def make(name: str) -> str:
        return f"{name}-{uuid.uuid4().hex[:8]}"

    return make
