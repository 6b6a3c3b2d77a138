"""Faults of the simulated network that a real broker cannot be made to show on demand."""

import logging
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition

from onceflow.kafka.configuration import (
    ClientConfig,
    ClientHooks,
    build_producer_config,
    build_reader_config,
)
from onceflow.kafka.errors import UntrustedDeliveryAckDetector
from onceflow.simulation.kafka import Cluster, Fate
from onceflow.simulation.scheduler import Scheduler

CONFIG = ClientConfig("simulated:9092")


class World:
    """A cluster with one topic of one partition."""

    def __init__(self) -> None:
        self.scheduler = Scheduler(seed=1)
        self.cluster = Cluster(self.scheduler)
        self.network = self.cluster.network
        self.errors: list[KafkaError] = []
        self.cluster.create_topic("events", 1)

    def producer(self) -> tuple[Any, UntrustedDeliveryAckDetector]:
        settings = build_producer_config(
            CONFIG, "writer", hooks=ClientHooks(on_error=self.errors.append)
        )
        logged = UntrustedDeliveryAckDetector(settings)
        producer = self.cluster.client(Producer, settings)
        producer.init_transactions(5)
        return producer, logged

    def disturb(self, request: str, fate: Fate) -> None:
        self.network.disturb_next(self.scheduler.current, request, fate)

    def values(self) -> list[bytes | None]:
        return [record.value for record in self.cluster.records("events")]

    def run(self, scenario: Callable[[], None]) -> None:
        self.scheduler.run(scenario)


@pytest.fixture
def world() -> Iterator[World]:
    made = World()
    yield made
    made.scheduler.close()


def write(producer: Any, value: bytes) -> None:
    producer.begin_transaction()
    producer.produce("events", value)
    assert producer.flush(5) == 0


@pytest.mark.parametrize("fate", Fate)
@pytest.mark.parametrize("request_name", ["AddPartitionsToTxn", "Produce", "EndTxn"])
def test_network_retries_a_disturbed_request_without_duplicates(
    world: World, request_name: str, fate: Fate
) -> None:
    def scenario() -> None:
        producer, logged = world.producer()
        world.disturb(request_name, fate)
        write(producer, b"once")
        producer.commit_transaction(5)
        world.scheduler.sleep(5)
        producer.poll(0)
        assert world.values() == [b"once"]
        assert logged.disconnects == 1
        # Only the loss of the connection for records reaches the error callback.
        codes = [KafkaError._ALL_BROKERS_DOWN] if request_name == "Produce" else []
        assert [error.code() for error in world.errors] == codes

    world.run(scenario)


def test_network_late_end_commits_half_of_the_next_transaction(world: World) -> None:
    def scenario() -> None:
        producer, _ = world.producer()
        world.network.lateness_s = (2.0,)
        world.disturb("EndTxn", Fate.REQUEST_LATE)
        write(producer, b"first")
        producer.commit_transaction(5)
        write(producer, b"first half")
        assert world.values() == [b"first"]
        world.scheduler.sleep(2)
        assert world.values() == [b"first", b"first half"]
        producer.produce("events", b"second half")
        with pytest.raises(KafkaException, match="INVALID_TXN_STATE"):
            producer.commit_transaction(5)

    world.run(scenario)


def test_network_late_end_is_rejected_after_fencing(world: World) -> None:
    def scenario() -> None:
        producer, _ = world.producer()
        world.network.lateness_s = (2.0,)
        world.disturb("EndTxn", Fate.REQUEST_LATE)
        write(producer, b"first")
        producer.commit_transaction(5)
        producer, _ = world.producer()
        write(producer, b"second")
        world.scheduler.sleep(2)
        assert world.values() == [b"first"]
        assert world.scheduler.paths["kafka.producer_fenced"] == 1

    world.run(scenario)


@pytest.mark.parametrize("is_dropped", [False, True])
def test_network_outage_ends_a_timed_out_commit_unless_the_producer_is_dropped(
    world: World, *, is_dropped: bool
) -> None:
    def scenario() -> None:
        producer, _ = world.producer()
        write(producer, b"in doubt")
        world.network.stop_broker()
        with pytest.raises(KafkaException, match="_TIMED_OUT"):
            producer.commit_transaction(2)
        if is_dropped:
            del producer
        world.network.start_broker()
        world.scheduler.sleep(3)
        assert world.values() == ([] if is_dropped else [b"in doubt"])
        assert world.cluster.has_open_transactions() == is_dropped

    world.run(scenario)


def test_network_isolation_holds_records_back_until_it_is_healed(world: World) -> None:
    def scenario() -> None:
        consumer = world.cluster.client(Consumer, build_reader_config(CONFIG))
        consumer.assign([TopicPartition("events", 0, 0)])
        assert consumer.poll(1).error().code() == KafkaError._PARTITION_EOF
        world.network.isolate(world.scheduler.current)
        world.cluster.append("events", None, b"missed")
        assert consumer.poll(5) is None
        world.network.heal(world.scheduler.current)
        assert consumer.poll(5).value() == b"missed"

    world.run(scenario)


def test_network_paused_process_loses_its_session(world: World) -> None:
    changes: list[str] = []

    def consume() -> None:
        settings = {"group.id": "readers", "session.timeout.ms": 6000}
        consumer = world.cluster.client(Consumer, settings)
        consumer.subscribe(
            ["events"],
            on_assign=lambda *_: changes.append("assigned"),
            on_lost=lambda *_: changes.append("lost"),
        )
        consumer.poll()

    def scenario() -> None:
        process = world.scheduler.create_process("zombie")
        process.spawn(consume, "poll")
        world.scheduler.sleep(20)
        assert not world.scheduler.paths["kafka.session_expired"]
        process.pause()
        world.scheduler.sleep(7)
        assert world.scheduler.paths["kafka.session_expired"] == 1
        process.resume()
        world.scheduler.sleep(5)
        assert changes == ["assigned", "lost", "assigned"]

    world.run(scenario)


def test_debug_lines_about_connections_are_no_disconnects() -> None:
    logged = UntrustedDeliveryAckDetector(
        build_producer_config(CONFIG, "writer") | {"debug": "broker"}
    )
    logged.log(logging.DEBUG, "%s [%s] %s", "FAIL", "producer", "Closing connection")
    assert logged.disconnects == 0
    logged.log(logging.INFO, "%s [%s] %s", "FAIL", "producer", "Disconnected")
    assert logged.disconnects == 1
