"""Kafka confirms a commit, and forgets to end it where the only broker in sync was away."""

from __future__ import annotations

import asyncio
import re
from contextlib import closing

import pytest
from confluent_kafka import Consumer, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from harness.app_workers import Program
from harness.topics import produce
from harness.waiting import until
from onceflow.engine.clients.clients import transactional_ids
from onceflow.engine.clients.context import positions_topic
from onceflow.engine.clients.positions import note_of_table
from onceflow.ids import Partition
from onceflow.kafka.admin import Admin
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.forgotten import _records, end_forgotten, home
from onceflow.kafka.producer import EndOutcome, TransactionalProducer, fence
from onceflow.localkafka import LocalKafka

pytestmark = pytest.mark.kafka

SOURCE = """
    import os

    import onceflow

    app = onceflow.App(os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=1)
    totals = app.Table("totals", default=int)
    sums = app.topic(f"sums-{app.conf.id}", key_type=str, value_type=int)

    @app.agent(app.topic("in", key_type=str, value_type=int))
    async def add(stream):
        async for key, value in stream.items():
            totals[key] += value
            await sums.send(key=key, value=totals[key])
"""

AWAY = 3
"""The broker with the only copy of the output, and of the group's offsets."""


def leaders(kafka, topic):
    """Return the leader of each partition, as the brokers say that are never paused."""
    others = [at for number, at in enumerate(kafka.bootstrap.split(","), 1) if number != AWAY]
    try:
        client = AdminClient({"bootstrap.servers": ",".join(others), "log_level": 2})
        found = client.list_topics(topic, timeout=3).topics[topic].partitions
    except KafkaException:
        return {}
    return {number: each.leader for number, each in found.items()}


def visible(kafka, topic):
    """Return what a committed reader gets up to the end."""
    reader = Consumer(
        {
            "bootstrap.servers": kafka.bootstrap,
            "group.id": "reader",
            "isolation.level": "read_committed",
            "enable.partition.eof": True,
        }
    )
    with closing(reader):
        reader.assign([TopicPartition(topic, 0, 0)])
        found = []
        while (message := reader.poll(20)) is not None and message.error() is None:
            found.append(message.value())
    assert message is not None, "the reader never reached the end"
    return found


def name_at(kafka, topic, names, *, is_away):
    """Return the first name whose place in an internal topic is led by the broker, or is not."""
    until(lambda: len(leaders(kafka, topic)) > 1)
    homes = leaders(kafka, topic)
    return next(each for each in names if (homes[home(each, len(homes))] == AWAY) is is_away)


@pytest.fixture(scope="module")
def cluster():
    """Three brokers with one copy of each group's offsets; the internal topics exist."""
    settings = {"broker.session.timeout.ms": "6000", "offsets.topic.replication.factor": "1"}
    with LocalKafka(brokers=3, settings=settings) as kafka:
        create(kafka, NewTopic("in", 1, replication_factor=2))
        fence(ClientConfig(kafka.bootstrap), "first", 30)
        reader = Consumer({"bootstrap.servers": kafka.bootstrap, "group.id": "first"})
        with closing(reader):
            until(lambda: _asked(reader))
        produce(kafka.bootstrap, "in", ({"key": b"a", "value": b"%d" % n} for n in range(5)))
        yield kafka


def create(kafka, topic):
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    admin.create_topics([topic])[topic.topic].result(30)


def only_at_away(name, **config):
    return NewTopic(
        name, 1, replica_assignment=[[AWAY]], config={"min.insync.replicas": "1", **config}
    )


def writer_of(kafka, app):
    """Return a transactional id of an application whose coordinator is never paused."""
    ids = (transactional_ids(app, f"life{n}")[0] for n in range(999))
    return name_at(kafka, "__transaction_state", ids, is_away=False)


def sums_of_a_worker(kafka, directory, app, count):
    """Return what a new worker emits, which has to end a forgotten transaction first."""
    program = Program(directory, SOURCE, bootstrap=kafka.bootstrap, app_id=app)
    worker = program.start("w0")
    try:
        rows = program.wait_values(f"sums-{app}", count)
        assert "transaction_forgotten" in worker.log()
        assert worker.stop() == 0
    finally:
        program.stop_all()
    return [int(value) for _, _, value in rows]


def test_each_transactional_id_is_looked_for_where_the_brokers_keep_it(cluster):
    """Half of the ids have a negative hash, and "polygenelubricants" has the lowest one."""
    config, log = ClientConfig(cluster.bootstrap), "__transaction_state"
    names = ["polygenelubricants", "zahlung-é-😀", *(f"shop.{n}zzzzzzzzzzz.0" for n in range(6))]
    for name in names:
        fence(config, name, 30)
    count = len(leaders(cluster, log))
    for name in names:
        assert name in dict(_records(config, [Partition(log, home(name, count))]))


def test_a_worker_ends_what_kafka_has_forgotten(cluster, tmp_path):
    create(cluster, only_at_away("out"))
    app = name_at(cluster, "__consumer_offsets", (f"app{n}" for n in range(999)), is_away=True)
    confirm(cluster, writer_of(cluster, app), "out", (b"k", b"paid"), app)

    assert sums_of_a_worker(cluster, tmp_path, app, 2) == [3, 7]  # from the confirmed offset on
    assert visible(cluster, "out") == [b"paid"]


def test_a_worker_ends_it_as_well_if_only_its_notes_are_held_back(cluster, tmp_path):
    """It waited for the transaction to time out, which a forgotten one never does."""
    topic, note = positions_topic("noted"), note_of_table("other")
    create(cluster, only_at_away(topic, **{"cleanup.policy": "compact"}))
    confirm(cluster, writer_of(cluster, "noted"), topic, (note.key, note.value))

    assert sums_of_a_worker(cluster, tmp_path, "noted", 5) == [0, 1, 3, 6, 10]


def test_nothing_is_ended_while_an_open_transaction_explains_the_wait(cluster):
    create(cluster, NewTopic("shared", 1, replication_factor=2))
    config, shared = ClientConfig(cluster.bootstrap, group="busy"), Partition("shared", 0)
    living, slow = (TransactionalProducer(config, f"busy.{n}") for n in range(2))
    for producer in (living, slow):
        producer.init(30)
        producer.begin()
        producer.produce("shared", b"note", b"k")
        producer.flush(20)
    assert living.commit_transaction(10).outcome is EndOutcome.COMMITTED

    assert asyncio.run(end_forgotten(Admin(config), config, re.compile(r"busy\.\d"), shared)) == {}
    living.begin()
    living.produce("shared", b"not fenced", b"k")
    for producer in (living, slow):
        assert producer.commit_transaction(10).outcome is EndOutcome.COMMITTED
        producer.destroy()


def test_an_abort_takes_nothing_back_that_was_ended_before(cluster):
    """As a worker does it that lost a connection at its commit: end it, then go on."""
    create(cluster, only_at_away("paid"))
    config, name = ClientConfig(cluster.bootstrap, group="pays"), writer_of(cluster, "pays")
    confirm(cluster, name, "paid", (b"k", b"paid"))

    assert asyncio.run(end_forgotten(Admin(config), config, name)) == {Partition("paid", 0): True}
    producer = TransactionalProducer(config, name)
    producer.init(30)
    producer.begin()
    producer.produce("paid", b"taken back", b"k")
    producer.flush(20)
    assert producer.abort_transaction(10).outcome is EndOutcome.ABORTED
    producer.destroy()

    assert visible(cluster, "paid") == [b"paid"]


def confirm(kafka, name, topic, record, app=None):
    """Commit a record, and an offset of an app, as a worker that is gone; a broker is away."""
    producer = TransactionalProducer(ClientConfig(kafka.bootstrap, group=app), name)
    producer.init(30)
    producer.begin()
    producer.produce(topic, record[1], record[0])
    if app is not None:
        with closing(Consumer({"bootstrap.servers": kafka.bootstrap, "group.id": app})) as member:
            producer.send_offsets([(Partition("in", 0), 3, "")], member.consumer_group_metadata())
    producer.flush(20)
    kafka.pause(AWAY)
    until(lambda: leaders(kafka, topic).get(0) == -1)
    assert producer.commit_transaction(10).outcome is EndOutcome.COMMITTED
    kafka.resume(AWAY)
    until(lambda: leaders(kafka, topic).get(0) == AWAY)
    producer.destroy()
    assert not visible(kafka, topic), "Kafka has ended it by itself: nothing is tested"


def _asked(reader):
    try:
        return bool(reader.committed([TopicPartition("in", 0)], timeout=5))
    except KafkaException:
        return False
