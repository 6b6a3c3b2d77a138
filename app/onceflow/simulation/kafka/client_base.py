"""The code that the simulated producer, consumer and admin client share.

This covers connections, the callback queue and blocking requests. As in librdkafka, background work
never calls the application directly. It queues callbacks, which run when a thread polls the client.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from math import inf
from typing import Any, Final

import msgspec
from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import (
    BrokerMetadata,  # pyright: ignore[reportPrivateImportUsage] - documented, but not listed
    ClusterMetadata,  # pyright: ignore[reportPrivateImportUsage]
    PartitionMetadata,  # pyright: ignore[reportPrivateImportUsage]
    TopicMetadata,  # pyright: ignore[reportPrivateImportUsage]
)

from onceflow.simulation.kafka.broker import BROKER_ID, Broker
from onceflow.simulation.kafka.network import (
    Connection,
    ReplyHandle,
    Request,
    create_immediate_reply_handler,
)
from onceflow.simulation.scheduler import SimulatedEvent

HOST: Final = "simulated-kafka"
PORT: Final = 9092
BROKER_NAME: Final = f"{HOST}:{PORT}/{BROKER_ID}"


class PendingResponse[T]:
    """The result of a request that a thread is waiting for."""

    def __init__(self, client: SimulatedClientCore) -> None:
        self.values: list[T] = []
        self.error: int | None = None
        self._client = client

    def is_done(self) -> bool:
        """Return whether the request has succeeded or failed."""
        return bool(self.values) or self.error is not None

    def succeed(self, value: T) -> None:
        """Record the response."""
        self.values.append(value)
        self._client.wake()

    def fail(self, code: int) -> None:
        """Record an error."""
        self.error = code
        self._client.wake()


class SimulatedClientCore:
    """The connections and the callback queue of one simulated Kafka client.

    This class corresponds to librdkafka's ``rd_kafka_t``.

    Attributes:
        data: The connection for records and metadata.
        coordinator: The connection to the group or transaction coordinator.
        events: The queued callbacks. They run when the application polls the client.
    """

    def __init__(self, broker: Broker, settings: Mapping[str, Any], number: int) -> None:
        self.broker = broker
        self.settings = settings
        self.scheduler = broker.network.scheduler
        self.process = self.scheduler.current
        self.client_id = str(settings.get("client.id", "rdkafka"))
        self.name = f"{self.client_id}#{number}"
        self.data = Connection(
            broker.network, self.process, BROKER_NAME, self._on_connection_failure
        )
        self.coordinator = Connection(
            broker.network, self.process, "Coordinator", self._on_connection_failure
        )
        self.events: deque[Callable[[], object]] = deque()
        self.is_closed = False
        self._waiters: list[tuple[Callable[[], object], SimulatedEvent]] = []

    def get_setting_seconds(self, setting: str, default_ms: float) -> float:
        """Read a client setting that is given in milliseconds, and return it in seconds."""
        return float(self.settings.get(setting, default_ms)) / 1000

    def close(self) -> None:
        """Close the client's connections, and stop its background work."""
        self.is_closed = True
        self.data.close()
        self.coordinator.close()

    def queue_callback(self, callback: Callable[..., object], *arguments: object) -> None:
        """Queue a callback that runs when the application next polls the client."""
        self.events.append(partial(callback, *arguments))
        self.wake()

    def serve_callbacks(self) -> int:
        """Call the queued callbacks; return how many there were."""
        served = 0
        while self.events:
            self.events.popleft()()
            served += 1
        if served:
            self.wake()
        return served

    def poll(self, timeout_s: float | None) -> int:
        """Wait for callbacks, and call them; return how many there were."""
        if timeout_s != 0:
            self.wait(self.events.__len__, self.compute_deadline(timeout_s))
        return self.serve_callbacks()

    def compute_deadline(self, timeout_s: float | None) -> float:
        """Return the deadline of a timeout; infinite if the timeout is None or negative."""
        return inf if timeout_s is None or timeout_s < 0 else self.scheduler.now + timeout_s

    def wait(self, condition: Callable[[], object], deadline_s: float) -> bool:
        """Block until a condition holds or the deadline has passed; return whether it holds."""
        while not condition():
            left_s = deadline_s - self.scheduler.now
            if left_s <= 0:
                return False
            waiter = condition, self.scheduler.create_event()
            self._waiters.append(waiter)
            was_woken = waiter[1].wait(None if left_s == inf else left_s)
            self._waiters.remove(waiter)
            if not was_woken:
                return bool(condition())
        return True

    def wake(self) -> None:
        """Wake each thread in `wait` whose condition has become true."""
        for condition, event in self._waiters:
            if condition():
                event.set()

    def call[T](
        self,
        connection: Connection,
        name: str,
        handle: Callable[[ReplyHandle[T]], None],
        timeout_s: float | None,
    ) -> T:
        """Send a request to the simulated broker, and wait for the response.

        ``handle`` is the function that processes the request on the broker. Raise
        ``KafkaException`` if the request fails or times out.
        """
        outcome = PendingResponse[T](self)
        request = connection.send(Request(name, handle, outcome.succeed, outcome.fail))
        if not self.wait(outcome.is_done, self.compute_deadline(timeout_s)):
            connection.cancel(request)
            is_without_broker = name == "Metadata" and not connection.is_up
            outcome.error = KafkaError._TRANSPORT if is_without_broker else KafkaError._TIMED_OUT
        if outcome.error is not None:
            raise KafkaException(KafkaError(outcome.error))
        return outcome.values[0]

    def list_topics(self, topic: str | None = None, timeout: float = -1) -> ClusterMetadata:
        """Return the cluster's metadata, either for one topic or for all topics."""
        return self.call(
            self.data,
            "Metadata",
            create_immediate_reply_handler(_build_cluster_metadata, self.broker, topic),
            timeout,
        )

    def log(self, level: int, facility: str, text: str) -> None:
        """Queue a log message for the client's logger, formatted as in confluent_kafka."""
        logger = self.settings.get("logger")
        if logger is not None:
            self.queue_callback(logger.log, level, "%s [%s] %s", facility, self.name, text)

    def emit_statistics(self, describe: Callable[[], dict[str, Any]]) -> None:
        """Start reporting statistics to ``stats_cb`` periodically, if the settings enable it.

        ``describe`` returns the statistics that are specific to the kind of client.
        """
        interval_s = self.get_setting_seconds("statistics.interval.ms", 0)

        def queue_statistics_callback() -> None:
            if self.is_closed:
                return
            document = {"name": self.name, "ts": int(self.process.monotonic() * 1_000_000)}
            text = msgspec.json.encode(document | describe()).decode()
            self.queue_callback(self.settings["stats_cb"], text)
            self.process.call_later(interval_s, queue_statistics_callback)

        if interval_s > 0 and "stats_cb" in self.settings:
            self.process.call_later(interval_s, queue_statistics_callback)

    def _on_connection_failure(self, connection: Connection) -> None:
        """Log a broken connection or a failed attempt to connect, and report it as an error.

        A mere disconnect from the coordinator is logged, but is not reported as an error.
        """
        if connection.failed_attempts == 0:
            self.log(logging.INFO, "FAIL", f"{connection.name}: Disconnected: reset by peer")
        elif connection.failed_attempts == 1:
            text = f"{connection.name}: Connect to {HOST}:{PORT} failed: Connection refused"
            self.log(logging.ERROR, "FAIL", text)
            self._report_error(KafkaError._TRANSPORT, text)
        if connection.failed_attempts or connection is self.data:
            self._report_error(KafkaError._ALL_BROKERS_DOWN, "1/1 brokers are down")

    def _report_error(self, code: int, text: str) -> None:
        if "error_cb" in self.settings:
            self.queue_callback(self.settings["error_cb"], KafkaError(code, text))


def _build_cluster_metadata(broker: Broker, topic: str | None) -> ClusterMetadata:
    node: Any = BrokerMetadata()
    node.id, node.host, node.port = BROKER_ID, HOST, PORT
    cluster: Any = ClusterMetadata()
    suffix = f"-{broker.cluster_number}" if broker.cluster_number > 1 else ""
    cluster.cluster_id, cluster.controller_id = f"simulated-cluster{suffix}", BROKER_ID
    cluster.brokers[BROKER_ID], cluster.orig_broker_id = node, BROKER_ID
    for name in broker.topics if topic is None else [topic]:
        described = cluster.topics[name] = TopicMetadata()
        described.topic = name
        if name not in broker.topics:
            described.error = KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART)
        for number in range(broker.partition_count(name)):
            partition = described.partitions[number] = PartitionMetadata()
            vars(partition).update(id=number, leader=BROKER_ID)
            partition.replicas, partition.isrs = [BROKER_ID], [BROKER_ID]
    return cluster
