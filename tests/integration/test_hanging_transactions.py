"""Hanging transactions: Kafka confirms a commit but writes no marker on a partition whose only
in-sync replica was down.
"""

from __future__ import annotations

import asyncio
import re
from contextlib import closing, contextmanager, suppress

import pytest
from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic, OffsetSpec

from harness.commands.command_line import find_advised_command
from harness.commands.operated_app import AppWithWorkers, apps_in_folder
from harness.kafka.topics import produce
from harness.waiting import POLL_INTERVAL_S, until
from harness.workers.app_workers import Program
from onceflow.engine.clients.kafka_clients import transactional_ids
from onceflow.engine.context.worker_context import offset_backup_topic_name
from onceflow.engine.metadata import kinds
from onceflow.errors import Unreachable
from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.hanging_transactions import (
    HangingTxnRepair,
    HangingTxnRepairLimits,
    coordinator_partition_for,
    find_blocked_partitions,
)
from onceflow.kafka.producer import TransactionalProducer, TxnEndOutcome, fence_transactional_id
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

HELD_SOURCE = """
    import asyncio
    import os

    import onceflow

    app = onceflow.App(
        os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=1, record_timeout_s=120
    )
    copies = app.topic("held-out", value_type=int)

    @app.agent(app.topic("held-in", value_type=int))
    async def copy(stream):
        async for value in stream:
            await copies.send(value=value, partition=0)
            while not os.path.exists(os.environ["RELEASE"]):
                await asyncio.sleep(0.05)
"""
"""Its transaction stays open, with the output written, until a file exists."""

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
    return next(
        each
        for each in names
        if (homes[coordinator_partition_for(each, len(homes))] == AWAY) is is_away
    )


@pytest.fixture(scope="module")
def cluster():
    """Three brokers with one copy of each group's offsets; the internal topics exist."""
    settings = {"broker.session.timeout.ms": "6000", "offsets.topic.replication.factor": "1"}
    with LocalKafka(brokers=3, settings=settings) as kafka:
        create(kafka, NewTopic("in", 1, replication_factor=2))
        fence_transactional_id(ClientConfig(kafka.bootstrap), "first", 30)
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


def leader_epoch(kafka, topic):
    """Return the leader epoch as the leader itself reports it, or -1 if it does not answer."""
    client = AdminClient({"bootstrap.servers": kafka.bootstrap, "log_level": 2})
    [end] = client.list_offsets(
        {TopicPartition(topic, 0): OffsetSpec.latest()}, request_timeout=3
    ).values()
    # If the broker is unavailable, the client may also return a result without an epoch.
    epoch = None if end.exception() else end.result().leader_epoch
    return -1 if epoch is None else epoch


def sums_of_a_worker(kafka, directory, app, count, **environ):
    """Return what a new worker emits, which has to end a forgotten transaction first."""
    program = Program(directory, SOURCE, bootstrap=kafka.bootstrap, app_id=app)
    worker = program.start("w0", **environ)
    try:
        rows = program.wait_values(f"sums-{app}", count)
        assert "transaction_forgotten" in worker.log()
        assert worker.stop() == 0
    finally:
        program.stop_all()
    return [int(value) for _, _, value in rows]


def test_each_transactional_id_maps_to_the_same_log_partition_as_on_the_broker(cluster):
    """Half of the ids have a negative hash, and "polygenelubricants" has the lowest one."""
    config, log = ClientConfig(cluster.bootstrap), "__transaction_state"
    names = ["polygenelubricants", "zahlung-é-😀", *(f"shop.{n}zzzzzzzzzzz.0" for n in range(6))]
    for name in names:
        fence_transactional_id(config, name, 30)
    count = len(leaders(cluster, log))
    for name in names:
        read = read_to_end(
            config,
            Partition(log, coordinator_partition_for(name, count)),
            isolation="read_uncommitted",
        )
        assert name.encode() in {key[4:] for runs, _ in read for run in runs for key in run.keys}


def test_a_worker_ends_a_hanging_transaction(cluster, tmp_path):
    create(cluster, only_at_away("out"))
    app = name_at(cluster, "__consumer_offsets", (f"app{n}" for n in range(999)), is_away=True)
    confirm(cluster, writer_of(cluster, app), "out", (b"k", b"paid"), app)

    assert sums_of_a_worker(cluster, tmp_path, app, 2) == [3, 7]  # from the confirmed offset on
    assert visible(cluster, "out") == [b"paid"]
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
    offsets = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(app)])[app].result(30)
    assert "__consumer_offsets" not in {each.topic for each in offsets.topic_partitions}


def test_a_worker_ends_a_hanging_transaction_that_blocks_only_its_metadata_records(
    cluster, tmp_path
):
    """The worker used to wait for the transaction timeout, which never ends a hanging one."""
    topic = offset_backup_topic_name("noted")
    note = kinds.SCATTERED_TABLE.encode("other", value=True)
    create(cluster, only_at_away(topic, **{"cleanup.policy": "compact"}))
    confirm(cluster, writer_of(cluster, "noted"), topic, (note.key, note.value))

    one_replica = {"TOPIC_REPLICATION_FACTOR": "1"}
    assert sums_of_a_worker(cluster, tmp_path, "noted", 5, **one_replica) == [0, 1, 3, 6, 10]


@pytest.mark.long
def test_a_reset_succeeds_after_the_advised_repair_of_a_hanging_transaction(cluster, tmp_path):
    changelog = "blocked-totals-changelog"
    create(cluster, only_at_away(changelog, **{"cleanup.policy": "compact"}))
    confirm(cluster, writer_of(cluster, "blocked"), changelog, (b'"a"', b"100"))
    with apps_in_folder(tmp_path) as made:
        body = SOURCE[SOURCE.index("    totals =") :]
        made.append(shop := AppWithWorkers(tmp_path, cluster, "blocked", body, 1))
        code, _, error = shop.run("reset", "APP", "--execute")
        assert code == 4, error
        shop.build_document(*find_advised_command(error.replace("MODULE:APP", "APP"), "txn"))
        assert visible(cluster, changelog) == [b"100"]
        shop.build_document("reset", "APP", "--execute")
        shop.program.start("w0")
        sums = [int(value) for *_, value in shop.program.wait_values("sums-blocked", 5)]
    assert sums == [0, 1, 3, 6, 10]


async def survey_of(admin, topics):
    """Look for blocked partitions as a worker does, which waits until they all have a leader."""
    while True:
        with suppress(Unreachable):
            survey = await find_blocked_partitions(admin, "survey", topics, {})
            if not survey.leaderless:
                return survey
        await asyncio.sleep(POLL_INTERVAL_S)


def repair(kafka, topic, ids, log_bytes=1 << 20):
    """Search a topic for the hanging transactions of some ids, and return the finished repair."""

    async def run():
        config = ClientConfig(kafka.bootstrap)
        with closing(KafkaAdmin(config)) as admin:
            survey = await survey_of(admin, [topic])
            assert survey.blocked.keys() == {Partition(topic, 0)}
            attempt = HangingTxnRepair(
                admin, config, re.compile(ids), HangingTxnRepairLimits(60, log_bytes)
            )
            await attempt.run(survey.blocked)
            return attempt

    return asyncio.run(run())


def writing(kafka, name, topic, value):
    """Return a producer whose open transaction has written one record."""
    producer = TransactionalProducer(ClientConfig(kafka.bootstrap), name, 120_000)
    producer.init(30)
    producer.begin()
    producer.produce(topic, value, b"k")
    producer.flush(20)
    return producer


def test_a_partition_that_never_lost_its_leader_is_not_examined(cluster):
    create(cluster, NewTopic("steady", 1, replication_factor=2))
    producer = writing(cluster, "steady.a.0", "steady", b"open")
    with closing(KafkaAdmin(ClientConfig(cluster.bootstrap))) as admin:
        assert not asyncio.run(find_blocked_partitions(admin, "steady", ["steady"], {})).blocked
    producer.destroy()


def test_a_partition_with_one_in_sync_replica_is_examined_in_any_leader_epoch(cluster):
    create(cluster, only_at_away("alone"))
    producer = writing(cluster, "alone.a.0", "alone", b"open")
    with closing(KafkaAdmin(ClientConfig(cluster.bootstrap))) as admin:
        survey = asyncio.run(survey_of(admin, ["alone", "in"]))
    assert survey.blocked.keys() == {Partition("alone", 0)}
    producer.destroy()


@pytest.mark.long
@pytest.mark.parametrize("topic", [f"resumed{n}" for n in range(4)])
def test_a_hanging_transaction_is_found_while_its_broker_resumes(cluster, topic):
    """In some runs, the broker answers before it learns that it lost the partition."""
    create(cluster, only_at_away(topic))
    producer = writing(cluster, writer_of(cluster, topic), topic, b"paid")

    async def run(admin):
        await survey_of(admin, [topic])  # This connects to the broker.
        with away(cluster, topic):
            assert producer.commit_transaction(10).outcome is TxnEndOutcome.COMMITTED
            survey = asyncio.create_task(survey_of(admin, [topic, "in"]))
            await asyncio.sleep(0.2)  # Its first request now waits for the broker.
            cluster.resume(AWAY)
            return await survey

    with closing(KafkaAdmin(ClientConfig(cluster.bootstrap.split(",")[AWAY - 1]))) as admin:
        assert asyncio.run(run(admin)).blocked.keys() == {Partition(topic, 0)}
    producer.destroy()


def test_only_our_hanging_transactions_are_ended_each_with_its_own_outcome(cluster):
    create(cluster, only_at_away("shared"))
    create(cluster, NewTopic("elsewhere", 1, replica_assignment=[[1, 2]]))
    ids = (f"busy.life{n}.0" for n in range(999))
    paid, refused, live, foreign = (
        writing(cluster, name_at(cluster, "__transaction_state", names, is_away=False), "shared", v)
        for names, v in [
            *((ids, b"paid"), (ids, b"refused"), (ids, b"live")),
            ((f"other{n}" for n in range(999)), b"foreign"),
        ]
    )
    with away(cluster, "shared"):
        assert paid.commit_transaction(10).outcome is TxnEndOutcome.COMMITTED
        assert refused.abort_transaction(10).outcome is TxnEndOutcome.ABORTED
        assert foreign.commit_transaction(10).outcome is TxnEndOutcome.COMMITTED
    paid.begin()  # Its worker goes on in another partition.
    paid.produce("elsewhere", b"later", b"k")
    paid.flush(20)
    shared = Partition("shared", 0)

    over_budget = repair(cluster, "shared", r"busy\..*", log_bytes=1)
    assert (over_budget.hanging, over_budget.ended) == ({shared}, {})
    assert "was left open" in str(over_budget.failures[0])
    assert repair(cluster, "shared", re.escape(paid.transactional_id)).ended == {shared: True}
    assert repair(cluster, "shared", r"busy\..*").ended == {shared: False}
    nothing_left = repair(cluster, "shared", r"busy\..*")
    assert (nothing_left.hanging, nothing_left.failures) == (set(), [])

    for producer in (paid, live):  # Neither was fenced.
        assert producer.commit_transaction(10).outcome is TxnEndOutcome.COMMITTED
    assert repair(cluster, "shared", r"other\d+").ended == {shared: True}
    assert visible(cluster, "shared") == [b"paid", b"live", b"foreign"]
    for producer in (paid, refused, live, foreign):
        producer.destroy()


def test_an_abort_does_not_undo_a_previously_repaired_transaction(cluster):
    """A worker that lost a connection replaces its producer, repairs the transaction, and
    continues.
    """
    create(cluster, only_at_away("paid"))
    name = writer_of(cluster, "pays")
    confirm(cluster, name, "paid", (b"k", b"paid"))
    fence_transactional_id(ClientConfig(cluster.bootstrap), name, 30)

    assert repair(cluster, "paid", re.escape(name)).ended == {Partition("paid", 0): True}
    producer = writing(cluster, name, "paid", b"taken back")
    assert producer.abort_transaction(10).outcome is TxnEndOutcome.ABORTED
    producer.destroy()

    assert visible(cluster, "paid") == [b"paid"]


@pytest.mark.long
def test_a_running_worker_ends_its_own_transaction_before_it_writes_again(cluster, tmp_path):
    create(cluster, only_at_away("held-out"))
    create(cluster, NewTopic("held-in", 1, replica_assignment=[[1, 2]]))
    produce(cluster.bootstrap, "held-in", [{"key": b"a", "value": b"7"}])
    app = name_at(cluster, "__consumer_offsets", (f"held{n}" for n in range(999)), is_away=False)
    program = Program(tmp_path, HELD_SOURCE, bootstrap=cluster.bootstrap, app_id=app)
    worker, out = program.start("w0", RELEASE=str(tmp_path / "release")), Partition("held-out", 0)
    try:
        with closing(KafkaAdmin(ClientConfig(cluster.bootstrap))) as admin:
            until(lambda: asyncio.run(admin.fetch_end_offsets([out]))[out])
        cluster.kill(AWAY)
        until(lambda: leaders(cluster, out.topic).get(0) == -1)
        (tmp_path / "release").touch()
        until(lambda: "have no leader: held-out-0" in worker.log())
        cluster.start_broker(AWAY)
        until(lambda: "transaction_forgotten" in worker.log())
        # If the broker died before it acknowledged the record, an abort hung, and a retry follows.
        until(lambda: visible(cluster, out.topic))
        assert visible(cluster, out.topic) == [b"7"]
        assert worker.stop() == 0
    finally:
        program.stop_all()


@contextmanager
def away(kafka, topic):
    """Leave a topic without a leader, and the transactions that end meanwhile without markers."""
    before = leader_epoch(kafka, topic)
    kafka.pause(AWAY)
    until(lambda: leaders(kafka, topic).get(0) == -1)
    yield
    kafka.resume(AWAY)
    until(lambda: leaders(kafka, topic).get(0) == AWAY)
    # The broker itself is the last to learn that it leads again.
    until(lambda: leader_epoch(kafka, topic) > max(before, 0))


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
    with away(kafka, topic):
        assert producer.commit_transaction(10).outcome is TxnEndOutcome.COMMITTED
    producer.destroy()
    assert not visible(kafka, topic), "Kafka has ended it by itself: nothing is tested"


def _asked(reader):
    try:
        return bool(reader.committed([TopicPartition("in", 0)], timeout=5))
    except KafkaException:
        return False
