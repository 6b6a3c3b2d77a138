"""The admin client on a real broker, including its timeouts."""

from __future__ import annotations

import asyncio

import pytest

from harness.awaiting import until
from harness.kafka.fault_rules import Fault
from harness.kafka.proxy import KafkaProxy
from harness.kafka.topics import produce
from harness.kafka.wire_format import Api
from onceflow.errors import NameRefused, TopologyError, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin, LogStartAndEndOffsets
from onceflow.kafka.committed_offsets import CommittedOffsetReader
from onceflow.kafka.configuration import ClientConfig, ClientHooks, build_producer_config
from onceflow.kafka.producer import TransactionalProducer
from onceflow.observe.rdkafka_metrics import RdkafkaStatisticsCollector

pytestmark = pytest.mark.kafka


async def test_a_topic_is_created_with_its_config_and_creation_is_idempotent(admin, unique):
    topic = unique("topic")
    made = await admin.create_topic(topic, 3, config={"cleanup.policy": "compact"})
    assert (made.name, made.partition_count, made.replication_factor) == (topic, 3, 1)
    assert await admin.create_topic(topic, 3) == made
    described = await admin.describe_topics([topic, unique("absent")])
    assert described == {topic: made}
    assert made.topic_id
    config = (await admin.fetch_topic_configs([topic]))[topic]
    assert config["cleanup.policy"] == "compact"


async def test_a_config_request_is_retried_until_the_broker_knows_the_topic(kafka, admin, unique):
    topic = unique("topic")
    with KafkaProxy(kafka.bootstrap) as proxy:
        rule = proxy.rule(Api.DESCRIBE_CONFIGS, Fault.COUNT, times=2)
        asking = KafkaAdmin(ClientConfig(proxy.bootstrap))
        asked = asyncio.ensure_future(asking.fetch_topic_configs([topic]))
        await asyncio.to_thread(rule.wait_hit, 2)
        await admin.create_topic(topic, 1, config={"cleanup.policy": "compact"})
        assert (await asked)[topic]["cleanup.policy"] == "compact"
        asking.close()
    absent = unique("absent")
    with pytest.raises(Unreachable, match=r"report the topic .* as unknown"):
        # Only the repeating ends soon: the last answer may take as long as it needs.
        await admin.run_request(
            "configs",
            lambda client, _: admin.describe_configs_blocking(client, [absent], 30.0),
            0.0,
        )


async def test_an_existing_topic_with_another_partition_count_is_rejected(admin, unique):
    topic = unique("topic")
    await admin.create_topic(topic, 2)
    with pytest.raises(TopologyError, match="count of 2, but the application needs 5"):
        await admin.create_topic(topic, 5)


async def test_a_name_that_differs_from_another_in_a_dot_only_is_rejected(admin, unique):
    topic = unique("topic")
    await admin.create_topic(f"{topic}.a", 1)
    with pytest.raises(NameRefused, match=rf"{topic}\.a: nothing was created.* Rename the topic"):
        await admin.create_topic(f"{topic}_a", 1)


async def test_a_recreated_topic_has_another_id(admin, unique):
    topic = unique("topic")
    first = await admin.create_topic(topic, 1)
    await admin.delete_topics([topic, unique("absent")])
    second = await admin.create_topic(topic, 1)
    assert second.topic_id != first.topic_id


async def test_watermarks_times_and_deleted_records(kafka, admin, unique):
    topic = unique("topic")
    await admin.create_topic(topic, 2, config={"retention.ms": "-1"})
    zero, one = Partition(topic, 0), Partition(topic, 1)
    rows = [{"value": b"v", "partition": 0, "timestamp": 1_000 * (i + 1)} for i in range(10)]
    await asyncio.to_thread(produce, kafka.bootstrap, topic, rows)
    assert await admin.fetch_watermarks([zero, one]) == {
        zero: LogStartAndEndOffsets(0, 10),
        one: LogStartAndEndOffsets(0, 0),
    }
    found = await admin.offsets_for_times({zero: 4_500, one: 4_500})
    assert found == {zero: 4, one: None}
    assert await admin.delete_records({zero: 3}) == {zero: 3}
    assert await admin.fetch_start_offsets([zero]) == {zero: 3}
    assert await admin.fetch_end_offsets([zero]) == {zero: 10}


async def test_the_end_offset_includes_an_open_transaction(kafka, admin, unique):
    topic = unique("topic")
    await admin.create_topic(topic, 1)
    producer = TransactionalProducer(ClientConfig(kafka.bootstrap), unique("txn"))
    await asyncio.to_thread(producer.init, 600.0)
    producer.begin()
    producer.produce(topic, b"open", None)
    await asyncio.to_thread(producer.flush, 600.0)
    assert await admin.fetch_end_offsets([Partition(topic, 0)]) == {Partition(topic, 0): 1}
    await asyncio.to_thread(producer.abort_transaction, 600.0)
    await asyncio.to_thread(producer.destroy)


async def test_the_cluster_has_an_id(admin):
    assert len(await admin.fetch_cluster_id()) > 5


async def test_an_offset_request_for_an_unknown_topic_names_the_topic(admin, unique):
    with pytest.raises(TopologyError):
        await admin.fetch_watermarks([Partition(unique("absent"), 0)])


async def test_without_brokers_every_call_times_out_with_a_hint():
    config = ClientConfig("127.0.0.1:1")
    client, offsets = KafkaAdmin(config, 0.2), CommittedOffsetReader(config)
    for call in (client.fetch_cluster_id(), client.describe_topics(["t"])):
        with pytest.raises(Unreachable, match=r"within 0\.2 s.*brokers"):
            await call
    with pytest.raises(Unreachable, match="brokers"):
        await offsets.fetch_committed("g", [Partition("t", 0)], timeout_s=0.2)
    offsets.close()
    client.close()


async def test_statistics_of_a_producer_are_understood(kafka, unique):
    shown = RdkafkaStatisticsCollector()
    hooks = ClientHooks(
        on_statistics=lambda text: shown.update("p", text), statistics_interval_ms=100
    )
    producer = TransactionalProducer(ClientConfig(kafka.bootstrap), unique("txn"), hooks=hooks)
    await asyncio.to_thread(producer.init, 600.0)
    producer.begin()

    def state():
        """Return the state of the transaction, by the samples of the last report."""
        samples = [each for family in shown.collect() for each in family.samples]
        name = "rdkafka_eos_transaction_state"
        return next((each.labels["state"] for each in samples if each.name == name), None)

    await until(lambda: producer.poll() >= 0 and state() == "InTransaction")
    await asyncio.to_thread(producer.destroy)
    assert "stats_cb" in build_producer_config(ClientConfig(kafka.bootstrap), "t", hooks=hooks)
