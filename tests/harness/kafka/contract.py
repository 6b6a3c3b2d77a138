"""Runs one test against a real Kafka broker and against the simulated one.

A contract test is blocking code that uses confluent_kafka's clients directly, with the settings
that onceflow gives them. It creates clients and waits only through `env`, so the same body runs in
real time and in virtual time:

    @contract()
    def test_a_record_can_be_read(broker):
        topic = broker.topic()
        broker.fill(topic, b"a")
        assert broker.read(topic, end=1) == [(0, b"a")]

The real broker defines the expected behaviour. If only the simulated variant of a test fails, fix
the simulation.
"""

from __future__ import annotations

import functools
import inspect
import sys
import uuid
import zlib
from contextlib import ExitStack, suppress

import pytest
from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    IsolationLevel,
    KafkaError,
    KafkaException,
    Producer,
    TopicCollection,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, NewTopic, OffsetSpec

from harness.kafka.cluster import SETTINGS
from harness.kafka.fault_rules import Fault
from harness.kafka.proxy import KafkaProxy
from harness.kafka.wire_format import Api
from onceflow.environment import env
from onceflow.kafka.blocking_admin_requests import CONSUMER_OFFSETS_TOPIC
from onceflow.kafka.configuration import (
    ClientConfig,
    ClientHooks,
    GroupProtocol,
    build_admin_config,
    build_consumer_config,
    build_offsets_config,
    build_producer_config,
    build_reader_config,
)
from onceflow.kafka.errors import unwrap_kafka_error_from_system_error
from onceflow.kafka.group_membership import close_group_member
from onceflow.localkafka import LocalKafka
from onceflow.simulation.kafka import Fate
from onceflow.simulation.simulation import Simulation

TIMEOUT_S = 120.0
"""The limit of every wait for something that must happen."""

QUIET_S = 0.2
"""How long a test waits for something that must not happen."""

STEP_S = 0.01

both_protocols = pytest.mark.parametrize("protocol", GroupProtocol, ids=lambda each: each.value)


def contract(*real_marks, broker_settings=None):
    """Return a decorator that runs a test on both brokers; its first parameter is a `Broker`.

    Args:
        real_marks: marks of the real variant only, such as `pytest.mark.long`.
        broker_settings: if given, the real variant starts its own broker with these settings.
    """
    real = pytest.param("real", marks=[pytest.mark.kafka, *real_marks])

    def decorate(test):
        @functools.wraps(test)
        def run(request, side, **arguments):
            body = functools.partial(test, **arguments)
            if side == "real":
                _run_real(body, request, broker_settings)
            else:
                _run_simulated(body, request)

        names = ["request", "side", *list(inspect.signature(test).parameters)[1:]]
        kind = inspect.Parameter.POSITIONAL_OR_KEYWORD
        run.__signature__ = inspect.Signature([inspect.Parameter(name, kind) for name in names])
        return pytest.mark.parametrize("side", [real, "simulated"])(run)

    return decorate


def _run_real(body, request, broker_settings):
    server = request.getfixturevalue("kafka")
    with ExitStack() as cleanup:
        if broker_settings is not None:
            server = LocalKafka(settings=SETTINGS | broker_settings)
            server.start()
            cleanup.callback(server.stop)
        body(RealBroker(server.bootstrap, cleanup))


def _run_simulated(body, request):
    seed = zlib.crc32(request.node.name.encode())
    simulation = Simulation(seed, request.getfixturevalue("tmp_path"))

    def scenario():
        with ExitStack() as cleanup:
            body(SimulatedBroker(simulation, cleanup))

    try:
        simulation.run(scenario)
    finally:
        simulation.scheduler.close()
    assert not simulation.problems


def describe(error):
    """Return an error's name followed by its flags, such as "_FENCED fatal"."""
    flags = {
        "fatal": error.fatal(),
        "abortable": error.txn_requires_abort(),
        "retriable": error.retriable(),
    }
    return " ".join([error.name(), *(name for name, is_set in flags.items() if is_set)])


def failure(call, *arguments, **keywords):
    """Call a client and describe the error that it raises; None if the call succeeds."""
    try:
        with unwrap_kafka_error_from_system_error():
            call(*arguments, **keywords)
    except KafkaException as error:
        return describe(error.args[0])
    return None


def wait_until(predicate, *members):
    """Wait for a condition, and poll these group members meanwhile."""
    deadline_s = env.monotonic() + TIMEOUT_S
    while not predicate():
        assert env.monotonic() < deadline_s, [member.events for member in members]
        for member in members:
            member.poll()
        if not members:
            env.sleep(STEP_S)


def result(futures):
    """Wait for the only future of an admin request and return its result."""
    (future,) = futures.values()
    env.wait_for_any([future], TIMEOUT_S)
    return future.result(0)


def take(consumer, count):
    """Return the next messages of a consumer, events included."""
    messages = []

    def is_complete():
        messages.extend(consumer.consume(count - len(messages), STEP_S))
        return len(messages) == count

    wait_until(is_complete)
    return messages


def summary(messages):
    """Return the offset of each message, with its value or the name of its error."""
    return [(m.offset(), m.error().name() if m.error() else m.value()) for m in messages]


def send(producer, topic, *values, **options):
    """Produce records, by default to partition 0, and wait for their acknowledgement."""
    for value in values:
        producer.produce(topic, value, **{"partition": 0} | options)
    assert producer.flush(TIMEOUT_S) == 0


class Member:
    """A consumer in a group, which handles rebalances as onceflow's poll thread does.

    Attributes:
        events: the rebalance callbacks so far, each as its kind and the partition numbers.
        owned: the assigned partitions, each as topic and number.
        metadata: the group metadata of the latest assignment.
        messages: the records and errors that `poll` has received.
    """

    def __init__(self, consumer, topics, protocol):
        self.consumer = consumer
        self.events = []
        self.owned = set()
        self.metadata = None
        self.messages = []
        self._is_closing = False
        self._is_incremental = protocol is GroupProtocol.CONSUMER
        self.subscribe(topics)

    def subscribe(self, topics):
        self.consumer.subscribe(
            topics,
            on_assign=self._assign,
            on_revoke=functools.partial(self._unassign, "revoke"),
            on_lost=functools.partial(self._unassign, "lost"),
        )

    @property
    def errors(self):
        return [message.error() for message in self.messages if message.error()]

    def poll(self):
        self.messages += self.consumer.consume(100, STEP_S)

    def close(self):
        self._is_closing = True
        close_group_member(self.consumer)

    def _assign(self, consumer, partitions):
        starts = [TopicPartition(p.topic, p.partition, OFFSET_BEGINNING) for p in partitions]
        if self._is_closing:
            return  # librdkafka rejects most calls while it closes the consumer.
        if self._is_incremental:
            consumer.incremental_assign(starts)
        else:
            consumer.assign(starts)
        self.metadata = consumer.consumer_group_metadata()
        self.owned |= {(p.topic, p.partition) for p in partitions}
        self.events.append(("assign", sorted({p.partition for p in partitions})))

    def _unassign(self, kind, consumer, partitions):
        if self._is_incremental:
            consumer.incremental_unassign(partitions)
        else:
            consumer.unassign()
        self.owned -= {(p.topic, p.partition) for p in partitions}
        self.events.append((kind, sorted({p.partition for p in partitions})))


class Clients:
    """Creates the clients of one host, and closes them at the end of the test.

    Attributes:
        group: the test's consumer group. It is also the default transactional id.
        errors: the names of the errors that the clients passed to their error callback.
    """

    def __init__(self, bootstrap, group, cleanup):
        self.group = group
        self.errors = []
        self._config = ClientConfig(bootstrap, group=group)
        self._hooks = ClientHooks(on_error=lambda error: self.errors.append(error.name()))
        self._cleanup = cleanup

    def _create(self, kind, settings):
        return env.kafka_client(kind, settings)

    def plain_producer(self, settings=None):
        """Return an idempotent producer without transactions."""
        return self._producer(
            build_producer_config(self._config, None, hooks=self._hooks), settings
        )

    def new_producer(self, name="", *, timeout_ms=600_000, settings=None):
        """Return a transactional producer that has not called `init_transactions`."""
        defaults = build_producer_config(
            self._config, self.group + name, timeout_ms, hooks=self._hooks
        )
        producer = self._producer(defaults, settings)
        # Without a connection to a known broker, the coordinator lookup waits half a second.
        for _ in range(2):
            producer.list_topics(CONSUMER_OFFSETS_TOPIC, timeout=TIMEOUT_S)
        return producer

    def producer(self, name="", **options):
        """Return an initialized transactional producer that has begun a transaction."""
        producer = self.new_producer(name, **options)
        producer.init_transactions(TIMEOUT_S)
        producer.begin_transaction()
        return producer

    def reader(self, topic, offset=0, settings=None):
        """Return a consumer that is assigned partition 0 of a topic, and reports its end."""
        defaults = build_reader_config(self._config, hooks=self._hooks)
        consumer = self._consumer(defaults | (settings or {}))
        consumer.assign([TopicPartition(topic, 0, offset)])
        return consumer

    def outsider(self, isolation="read_uncommitted"):
        """Return a consumer that reads and commits the group's offsets without joining it."""
        return self._consumer(
            build_offsets_config(self._config, self.group, isolation, hooks=self._hooks)
        )

    def member(self, *topics, protocol=GroupProtocol.CLASSIC, **options):
        """Return a consumer that subscribes to topics; `options` go to `build_consumer_config`."""
        options = {"session_timeout_ms": 60_000} | options
        settings = build_consumer_config(
            self._config, self.group, protocol=protocol, hooks=self._hooks, **options
        )
        settings["fetch.wait.max.ms"] = 20
        if protocol is GroupProtocol.CLASSIC:
            settings["heartbeat.interval.ms"] = 50
        member = Member(self._create(Consumer, settings), list(topics), protocol)
        self._cleanup.callback(member.close)
        return member

    def joined(self, *topics, **options):
        """Return a member that has received its first assignment."""
        member = self.member(*topics, **options)
        wait_until(lambda: member.events, member)
        return member

    @functools.cached_property
    def admin(self):
        client = self._create(AdminClient, build_admin_config(self._config, hooks=self._hooks))
        return self._cleanup.enter_context(client)

    def _producer(self, defaults, settings):
        producer = self._create(Producer, defaults | (settings or {}))
        self._cleanup.callback(_discard, producer)
        return producer

    def _consumer(self, settings):
        consumer = self._create(Consumer, settings)
        self._cleanup.callback(consumer.close)
        return consumer


def _discard(producer):
    producer.purge()
    with suppress(KafkaException), unwrap_kafka_error_from_system_error():
        producer.poll(0)


class Broker(Clients):
    """The Kafka of one test, with shortcuts for preparing and inspecting it."""

    def __init__(self, bootstrap, group, cleanup):
        super().__init__(bootstrap, group, cleanup)
        self._topics = 0

    def topic(self, partitions=1, config=None):
        """Create a topic, and return its name once its partitions accept requests."""
        self._topics += 1
        name = f"{self.group}-{self._topics}"
        result(self.admin.create_topics([NewTopic(name, partitions, config=config or {})]))
        self.wait_for_topic(name)
        return name

    def wait_for_topic(self, name):
        """Wait until all partitions of a new topic accept requests."""

        def ask():
            # If ListOffsetsQuery came first, the client could cache that the topic does not exist.
            found = result(self.admin.describe_topics(TopicCollection([name])))
            for partition in found.partitions:
                self.end(name, partition.id)

        wait_until(lambda: failure(ask) is None)

    def offset(self, topic, spec, partition=0, isolation=IsolationLevel.READ_UNCOMMITTED):
        """Return the response to a ListOffsetsQuery request."""
        wanted = {TopicPartition(topic, partition): spec}
        asked = self.admin.list_offsets(wanted, isolation_level=isolation, request_timeout=30)
        return result(asked).offset

    def start(self, topic):
        """Return the log start offset of partition 0."""
        return self.offset(topic, OffsetSpec.earliest())

    def end(self, topic, partition=0):
        """Return the high watermark."""
        return self.offset(topic, OffsetSpec.latest(), partition)

    def last_stable_offset(self, topic):
        return self.offset(topic, OffsetSpec.latest(), 0, IsolationLevel.READ_COMMITTED)

    def fill(self, topic, *values, **options):
        """Write records outside a transaction."""
        # An idempotent producer may wait half a second before it asks for its producer id.
        send(self.plain_producer({"enable.idempotence": False}), topic, *values, **options)

    def read(self, topic, *, end, isolation="read_committed"):
        """Return the offsets and values of partition 0, once the end of the log is at `end`.

        The broker writes transaction markers after it has responded to a commit or an abort, so a
        test has to state the end that it expects.
        """
        wait_until(lambda: self.end(topic) >= end)
        assert self.end(topic) == end
        reader = self.reader(topic, self.start(topic), {"isolation.level": isolation})
        records = []
        while not (message := take(reader, 1)[0]).error():
            records.append(message)
        assert message.error().code() == KafkaError._PARTITION_EOF
        return summary(records)

    def committed(self, topic, isolation="read_committed"):
        """Return the group's offset and metadata for partition 0."""
        (row,) = self.outsider(isolation).committed([TopicPartition(topic, 0)], TIMEOUT_S)
        assert row.error is None
        return row.offset, row.metadata


class RealBroker(Broker):
    def __init__(self, bootstrap, cleanup):
        super().__init__(bootstrap, f"contract-{uuid.uuid4().hex[:8]}", cleanup)

    def remote(self):
        """Return another host, whose network the test controls."""
        proxy = self._cleanup.enter_context(KafkaProxy(self._config.bootstrap_servers))
        return RealHost(proxy, self.group, self._cleanup)

    def clean_logs(self):
        """Wait a little: the log cleaner and the retention task run by themselves."""
        env.sleep(0.25)


class SimulatedBroker(Broker):
    def __init__(self, simulation, cleanup):
        super().__init__("simulated:9092", "contract", cleanup)
        self._simulation = simulation

    def remote(self):
        """Return another host, whose network the test controls."""
        return SimulatedHost(self._simulation, self.group, self._cleanup)

    def clean_logs(self):
        """Apply retention and compaction."""
        env.sleep(0.25)
        self._simulation.kafka.clean_logs()


_APIS = {
    "Produce": Api.PRODUCE,
    "AddPartitionsToTxn": Api.ADD_PARTITIONS_TO_TXN,
    "AddOffsetsToTxn": Api.ADD_OFFSETS_TO_TXN,
    "TxnOffsetCommit": Api.TXN_OFFSET_COMMIT,
    "EndTxn": Api.END_TXN,
}
_FAULTS = {
    Fate.REQUEST_LOST: Fault.CUT_BEFORE,
    Fate.RESPONSE_LOST: Fault.CUT_AFTER,
    Fate.REQUEST_LATE: Fault.DUPLICATE_LATE,
}
_LATENESS_S = 10.0


class RealHost(Clients):
    """Clients that reach the real broker through a proxy."""

    def __init__(self, proxy, group, cleanup):
        super().__init__(proxy.bootstrap, group, cleanup)
        self._proxy = proxy
        self._rule = None

    def disturb_next(self, request, fate):
        self._rule = self._proxy.rule(_APIS[request], _FAULTS[fate])

    def deliver_late_request(self):
        """Wait until the broker has handled the second copy of a `Fate.REQUEST_LATE` request."""
        self._rule.release()
        self._rule.wait_answer()

    def isolate(self):
        """Break the host's connections, and refuse new ones."""
        self._proxy.rule(None, Fault.CUT_BEFORE, times=sys.maxsize)
        self._proxy.cut()
        self._cleanup.callback(self.heal)

    def heal(self):
        self._proxy.clear()


class SimulatedHost(Clients):
    """Clients of another simulated process."""

    def __init__(self, simulation, group, cleanup):
        super().__init__("simulated:9092", group, cleanup)
        self._network = simulation.kafka.network
        self._network.lateness_s = (_LATENESS_S,)
        self._process = simulation.scheduler.create_process("remote")

    def _create(self, kind, settings):
        created = []
        self._process.spawn(lambda: created.append(env.kafka_client(kind, settings)), "new").join()
        return created[0]

    def disturb_next(self, request, fate):
        self._network.disturb_next(self._process, request, fate)

    def deliver_late_request(self):
        env.sleep(_LATENESS_S)

    def isolate(self):
        self._network.isolate(self._process)
        self._cleanup.callback(self.heal)

    def heal(self):
        self._network.heal(self._process)
