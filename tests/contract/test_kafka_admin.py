"""Administration of topics, on a real and on the simulated Kafka."""

from __future__ import annotations

import pytest
from confluent_kafka import OFFSET_INVALID, TopicCollection, TopicPartition
from confluent_kafka.admin import (
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewPartitions,
    NewTopic,
    OffsetSpec,
    ResourceType,
)

from harness.kafka.contract import QUIET_S, TIMEOUT_S, contract, failure, result, wait_until
from onceflow.environment import env
from onceflow.kafka.blocking_admin_requests import parse_acl_operations


def description(broker, topic):
    topics = TopicCollection([topic])
    return result(broker.admin.describe_topics(topics, include_authorized_operations=True))


def config_of(broker, topic):
    entries = result(broker.admin.describe_configs([ConfigResource(ResourceType.TOPIC, topic)]))
    return {name: entry.value for name, entry in entries.items()}


def create(broker, *arguments, **keywords):
    return failure(result, broker.admin.create_topics([NewTopic(*arguments, **keywords)]))


@contract()
def test_a_created_topic_is_described_and_listed(broker):
    topic = broker.topic(2)
    found = description(broker, topic)
    assert [(p.id, len(p.replicas)) for p in found.partitions] == [(0, 1), (1, 1)]
    assert all(p.leader.id >= 0 for p in found.partitions)
    assert {"READ", "WRITE"} <= parse_acl_operations(found.authorized_operations)

    metadata = broker.admin.list_topics(timeout=TIMEOUT_S)
    assert metadata.cluster_id
    assert len(metadata.brokers) == 1
    assert metadata.topics[topic].error is None
    assert sorted(metadata.topics[topic].partitions) == [0, 1]


@contract()
def test_invalid_topics_are_not_created(broker):
    topic = broker.topic()
    assert create(broker, topic, 1) == "TOPIC_ALREADY_EXISTS"
    assert create(broker, f"{topic}-replicated", 1, 3) == "INVALID_REPLICATION_FACTOR"
    assert create(broker, f"{topic} with spaces", 1) == "TOPIC_EXCEPTION"
    assert create(broker, f"{topic}.a", 1) is None
    assert create(broker, f"{topic}_a", 1) == "TOPIC_EXCEPTION"


@contract()
def test_requests_for_an_unknown_topic_fail_and_do_not_create_it(broker):
    admin, missing = broker.admin, f"{broker.group}-missing"
    unknown = "UNKNOWN_TOPIC_OR_PART"
    assert admin.list_topics(missing, timeout=TIMEOUT_S).topics[missing].error.name() == unknown
    assert failure(description, broker, missing) == unknown
    assert failure(config_of, broker, missing) == unknown
    assert failure(result, admin.delete_topics([missing])) == unknown
    assert failure(result, admin.create_partitions([NewPartitions(missing, 2)])) == unknown
    assert failure(broker.end, missing) == "_NOENT"


@contract()
def test_topic_configs_have_defaults_and_change_incrementally(broker):
    # The default retention is a broker setting that LocalKafka changes, so the test sets its own.
    topic = broker.topic(config={"cleanup.policy": "compact", "retention.ms": "-1"})
    expected = {
        "cleanup.policy": "compact",
        "retention.ms": "-1",
        "retention.bytes": "-1",
        "delete.retention.ms": "86400000",
        "min.compaction.lag.ms": "0",
        "max.message.bytes": "1048588",
        "message.timestamp.type": "CreateTime",
        "message.timestamp.after.max.ms": "3600000",
        "min.insync.replicas": "1",
        "unclean.leader.election.enable": "false",
    }
    config = config_of(broker, topic)
    assert {name: config.get(name) for name in expected} == expected

    entry = ConfigEntry("retention.ms", "5000", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource(ResourceType.TOPIC, topic, incremental_configs=[entry])
    assert result(broker.admin.incremental_alter_configs([resource])) is None
    wait_until(lambda: config_of(broker, topic) == config | {"retention.ms": "5000"})


@contract()
def test_the_partition_count_can_only_grow(broker):
    topic = broker.topic(2)
    broker.fill(topic, b"a")
    for count in (1, 2):
        asked = broker.admin.create_partitions([NewPartitions(topic, count)])
        assert failure(result, asked) == "INVALID_PARTITIONS"
    result(broker.admin.create_partitions([NewPartitions(topic, 3)]))
    wait_until(lambda: len(description(broker, topic).partitions) == 3)
    assert broker.end(topic) == 1
    assert failure(broker.end, topic, 3) == "_NOENT"


@contract(pytest.mark.long)
def test_a_recreated_topic_has_a_new_id_and_neither_records_nor_committed_offsets(broker):
    topic = broker.topic()
    broker.fill(topic, b"a")
    broker.outsider().commit(offsets=[TopicPartition(topic, 0, 1)], asynchronous=False)
    former_id = str(description(broker, topic).topic_id)
    assert str(description(broker, topic).topic_id) == former_id

    result(broker.admin.delete_topics([topic]))
    wait_until(lambda: failure(description, broker, topic) == "UNKNOWN_TOPIC_OR_PART")
    assert create(broker, topic, 1) is None
    broker.wait_for_topic(topic)
    assert str(description(broker, topic).topic_id) != former_id
    assert broker.end(topic) == 0
    wait_until(lambda: broker.committed(topic)[0] == OFFSET_INVALID)


@contract()
def test_only_a_group_without_members_is_deleted_and_its_offsets_with_it(broker):
    topic = broker.topic()

    def delete():
        return failure(result, broker.admin.delete_consumer_groups([broker.group]))

    broker.outsider().commit(offsets=[TopicPartition(topic, 0, 1)], asynchronous=False)
    member = broker.joined(topic)
    assert delete() == "NON_EMPTY_GROUP"
    member.close()
    wait_until(lambda: delete() is None)
    assert broker.committed(topic)[0] == OFFSET_INVALID
    assert delete() == "GROUP_ID_NOT_FOUND"


@contract()
def test_deleting_records_only_advances_the_log_start(broker):
    topic, compacted = broker.topic(), broker.topic(config={"cleanup.policy": "compact"})
    broker.fill(topic, b"a", b"b", b"c")

    def delete(name, offset):
        return result(broker.admin.delete_records([TopicPartition(name, 0, offset)])).low_watermark

    assert delete(topic, 2) == 2
    assert delete(topic, 1) == 2
    assert failure(delete, topic, 4) == "OFFSET_OUT_OF_RANGE"
    assert broker.read(topic, end=3) == [(2, b"c")]
    assert delete(topic, 3) == 3
    assert (broker.start(topic), broker.end(topic)) == (3, 3)
    assert failure(delete, compacted, 0) == "POLICY_VIOLATION"


@contract()
def test_list_offsets_finds_the_first_record_at_or_after_a_time(broker):
    topic = broker.topic(config={"retention.ms": "-1"})
    broker.fill(topic, b"a", timestamp=1000)
    broker.fill(topic, b"b", timestamp=2000)
    times_ms = (1, 1000, 1001, 2001)
    assert [broker.offset(topic, OffsetSpec.for_timestamp(t)) for t in times_ms] == [0, 0, 1, -1]


@contract(pytest.mark.long)
def test_requests_time_out_while_the_broker_is_unreachable(broker):
    topic = broker.topic()
    host = broker.remote()
    admin, outsider = host.admin, host.outsider()
    admin.list_topics(topic, timeout=TIMEOUT_S)
    rows = [TopicPartition(topic, 0)]
    outsider.committed(rows, TIMEOUT_S)
    host.isolate()
    env.sleep(QUIET_S)
    assert host.errors == [], "only poll calls back"
    wait_until(lambda: admin.poll(0) and "_ALL_BROKERS_DOWN" in host.errors)

    asked = admin.describe_topics(TopicCollection([topic]), request_timeout=QUIET_S)
    assert failure(result, asked) == "_TIMED_OUT"
    assert failure(admin.list_topics, topic, timeout=QUIET_S) == "_TRANSPORT"
    assert failure(outsider.committed, rows, QUIET_S) == "_TIMED_OUT"
