"""The offsets that strong reads commit are harmless, also for earlier versions and from them."""

from __future__ import annotations

import json
from contextlib import closing

import pytest
from confluent_kafka import Consumer, TopicCollection, TopicPartition

from harness.commands.operated_app import AppWithWorkers, apps_in_folder, running_coordinator
from onceflow.decisions.commit.offset_metadata_codec import (
    OffsetBackupRecord,
    PartitionReleaseState,
    parse_marker,
)
from onceflow.engine.context.worker_context import offset_backup_topic_name
from onceflow.engine.metadata import kinds
from onceflow.ids import Partition
from onceflow.kafka.blocking_admin_requests import CONSUMER_OFFSETS_TOPIC
from onceflow.kafka.committed_offsets import (
    CommittedOffsetReader,
    CoordinatorProbePartition,
    OffsetReadConsistency,
)
from onceflow.kafka.configuration import ClientConfig

pytestmark = pytest.mark.kafka

OLD_NOTE = "0123456789abcdef"
"""The metadata that a strong read of 0.1.3 commits for the positions topic."""

BODY = """
    from onceflow.sinks import Files

    source = app.topic(app.conf.id + "-in", key_type=str, value_type=int)
    out = app.topic(app.conf.id + "-out", value_serializer="json", partitions=1)
    spent = app.Table("spent", default=int)

    @app.agent(source, sink=[Files(os.environ["ROWS"])])
    async def add(stream):
        async for customer, cents in stream.items():
            spent[customer] += cents
            await out.send(value=spent[customer])
            yield {"cents": cents}

    @app.timer(0.2)
    async def ask():
        if "ASKS" in os.environ and "ann" in spent:
            print("strong read:", (await spent.lookup("ann", read="strong")).value, flush=True)
"""
SETTINGS = {"ONCEFLOW_COORDINATOR": "127.0.0.1:9", "ONCEFLOW_HTTP": "off"}


class Shop(AppWithWorkers):
    """An application with a two-phase sink, whose workers read all offsets of the group."""

    def __init__(self, folder, kafka, app_id):
        super().__init__(folder, kafka, app_id, BODY, 1)
        self.source, self.positions = self.topic(f"{app_id}-in"), offset_backup_topic_name(app_id)

    def order(self, cents):
        self.send(self.source, [(b"ann", b"%d" % cents, 0, None)])

    def totals(self, count):
        rows = self.program.wait_values(f"{self.app_id}-out", count)
        return [json.loads(value) for _, _, value in rows]

    def run_to_end(self):
        return self.program.run("w", **SETTINGS).wait()

    def _consumer(self):
        return closing(Consumer({"bootstrap.servers": self.bootstrap, "group.id": self.app_id}))

    def commit(self, topic, offset, metadata):
        """Commit in a transaction, which Kafka accepts even if the group has members."""
        producer = self.send(topic, [], transactional_id=f"other-{self.app_id}")
        with self._consumer() as consumer:
            rows = [TopicPartition(topic, 0, offset, metadata)]
            producer.send_offsets_to_transaction(rows, consumer.consumer_group_metadata(), 60)
        producer.commit_transaction(60)

    def stored(self, topic):
        """Return the group's offset as Kafka stores it."""
        with self._consumer() as consumer:
            return consumer.committed([TopicPartition(topic, 0)], 60)[0]


@pytest.fixture
def shop(tmp_path, kafka, unique, monkeypatch):
    monkeypatch.setenv("ROWS", str(tmp_path / "rows"))
    with apps_in_folder(tmp_path) as made:
        made.append(Shop(tmp_path, kafka, unique("strong")))
        made[0].order(300)
        yield made[0]


def assert_proves_nothing(metadata):
    marker = parse_marker(metadata)
    assert (marker.released, marker.with_participants) == (PartitionReleaseState.RELEASED, 0)


def test_a_strong_read_commits_no_offset_for_a_topic_of_the_application(shop):
    worker = shop.program.start("w", ASKS="yes", **SETTINGS)
    worker.wait_log("strong read: 300")
    assert worker.stop() == 0
    assert shop.stored(shop.positions).offset < 0
    assert_proves_nothing(shop.stored(CONSUMER_OFFSETS_TOPIC).metadata)


def test_a_strong_read_commit_on_the_offset_backup_topic_is_a_valid_marker(shop):
    witness = Partition(shop.topic(shop.positions), 0)
    with closing(CommittedOffsetReader(ClientConfig(shop.bootstrap))) as offsets:
        offsets.witness = CoordinatorProbePartition(witness)
        offsets.read_blocking(
            shop.app_id, frozenset({Partition(shop.source, 0)}), OffsetReadConsistency.PROVEN, 60
        )
    assert_proves_nothing(shop.stored(shop.positions).metadata)


def test_commands_and_workers_ignore_old_strong_read_metadata(shop):
    assert shop.run_to_end() == 0
    shop.commit(shop.positions, 0, OLD_NOTE)
    # A reset of 0.1.3 also backed the witness up as if it were an input.
    topic = shop.admin.describe_topics(TopicCollection([shop.positions]))[shop.positions].result()
    backup = OffsetBackupRecord(str(topic.topic_id), 0, "", is_last=True)
    shop.send(
        shop.positions, [(*kinds.POSITION.encode(Partition(shop.positions, 0), backup), 0, None)]
    )
    shop.order(500)

    lag = shop.build_document("lag", "APP")
    assert lag["lag"] == 1
    assert shop.positions not in {each["topic"] for each in lag["partitions"]}
    with running_coordinator(shop.datadir):
        for words in (
            ("reset", "APP", "--keep-tables", "--to", "kept", "--execute"),
            ("rescale", "APP", f"{shop.source}=2", "--record-key", "spent=same"),
        ):
            code, out, err = shop.run(*words)
            assert code == 0, err
            assert shop.positions not in out

    assert shop.run_to_end() == 0
    assert shop.totals(2) == [300, 800]
    assert shop.stored(shop.positions).metadata == OLD_NOTE


def test_the_same_metadata_on_an_input_partition_still_stops_with_code_4(shop):
    assert shop.run_to_end() == 0
    shop.commit(shop.source, 1, OLD_NOTE)
    assert shop.run("lag", "APP")[0] == 4
    assert shop.run_to_end() == 4
    assert shop.stored(shop.source).metadata == OLD_NOTE
