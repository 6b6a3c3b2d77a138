"""The arguments and the encoding of the Kafka sink, which need no broker."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from uuid import UUID

import faust
import pytest
from confluent_kafka import KafkaError

import onceflow
from onceflow.engine.serde.kafka_sink_codecs import install_sink_codecs
from onceflow.engine.serde.sink_row_codec import EncodedCallbackRow, split_yielded_rows
from onceflow.errors import ConfigError, SerializationError
from onceflow.kafka.errors import classify_error, describe_sink_error
from onceflow.sinks import Delete, Kafka, KafkaRecord
from onceflow.sinks.kafka.messages import decode_message


@dataclass
class Payment:
    cents: int


class Account(faust.Record):
    number: int


async def create_sink(**options):
    app = onceflow.App("shop", broker="onceflow://127.0.0.1:1", schema_registration="allow")
    app.topic("out", value_type=Payment, value_serializer="json|binary")
    sink = Kafka("127.0.0.1:1", topic="out", **options)
    await install_sink_codecs(app, sink)
    return sink


def encode(sink, value):
    return [(each.key, each.value) for each in map(decode_message, sink.encode(value).payload)]


async def test_default_is_json_whatever_a_local_topic_of_that_name_uses():
    values = [{"a": 1}, KafkaRecord(Payment(3), key="é"), b"\xff", Delete("k")]
    assert encode(await create_sink(), values) == [
        (None, b'{"a":1}'),
        ("é".encode(), b'{"cents":3}'),
        (None, b"\xff"),
        (b"k", None),
    ]


async def test_avro_uses_the_registry_of_the_sink():
    options = {"value_type": Payment, "value_serializer": "avro", "key_type": UUID}
    sink = await create_sink(schema_registry="mock://far", **options)
    [(key, value)] = encode(sink, KafkaRecord(Payment(3), key=UUID(int=1)))
    assert (key, value[:1], value[5:]) == (str(UUID(int=1)).encode(), b"\0", b"\x06")


@pytest.mark.parametrize("key", ["k", b"\xff", (1, "a"), UUID(int=1), Payment(1), Account(1)])
async def test_callbacks_write_the_same_bytes_as_agents(key):
    sink = await create_sink(key_serializer="json", value_type=Payment)
    at = datetime(2025, 1, 1, tzinfo=UTC)
    record = KafkaRecord(Payment(3), key=key, headers=[("a", b"\xff")], timestamp=at)
    for value in (record, [record, Delete(key), Payment(4)], Payment(5)):
        rows = split_yielded_rows(value)
        restored = [EncodedCallbackRow.from_row(each).decode() for each in rows]
        assert sink.encode(restored) == sink.encode(value)


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (None, "needs a key"),
        (KafkaRecord(1, key=object()), "key"),
        (KafkaRecord(1, timestamp=1.7e12), "seconds"),
        (KafkaRecord(1, timestamp=datetime.fromisoformat("2025-01-01")), "time zone"),
        (KafkaRecord(1, timestamp=0), "use 0.001"),
        (KafkaRecord(1, timestamp=0.0004), "use 0.001"),
        (KafkaRecord(1, partition=-1), "partition"),
        (KafkaRecord(1, headers={"a": 1}), "header 'a'"),
        (KafkaRecord(bytes(1_000_000)), "message.max.bytes"),
    ],
)
async def test_invalid_record_fails_when_it_is_yielded(value, reason):
    sink = await create_sink()
    with pytest.raises(SerializationError, match=reason):
        sink.encode(value)


@pytest.mark.parametrize(
    "options",
    [
        {"broker": "kafka://ann:hunter22@127.0.0.1:1"},
        {"topic": "a b"},
        {"progress_topic": "out"},
        {"client_config": {"acks": 1, "sasl.password": "hunter22"}},
        {"client_config": {"message.max.bytes": "much"}},
        {"client_config": {"batch.size": "much"}},
        {"client_config": "sasl.password=hunter22"},
    ],
)
def test_invalid_argument_is_rejected_without_its_secrets(options):
    with pytest.raises(ConfigError) as caught:
        Kafka(**{"broker": "127.0.0.1:1", "topic": "out"} | options)
    assert "hunter22" not in str(caught.value)


async def test_a_key_of_another_type_is_written_as_the_error_advises():
    record = KafkaRecord(1, key=5, timestamp=0.001)
    with pytest.raises(SerializationError, match=r"int does not fit.*key_serializer='json'"):
        encode(await create_sink(key_type=str), record)
    assert encode(await create_sink(key_type=str, key_serializer="json"), record) == [(b"5", b"1")]


@pytest.mark.parametrize(
    "code",
    [KafkaError._FENCED, KafkaError.OFFSET_OUT_OF_RANGE, KafkaError.TOPIC_AUTHORIZATION_FAILED],
)
def test_an_error_of_the_target_has_advice_for_that_cluster(code):
    assert describe_sink_error(classify_error(KafkaError(code))).endswith("in that cluster")


def test_a_rejected_timestamp_is_not_blamed_on_the_size():
    message = str(classify_error(KafkaError(KafkaError.INVALID_TIMESTAMP)))
    assert "message.timestamp.after.max.ms" in message
    assert "smaller" not in message
