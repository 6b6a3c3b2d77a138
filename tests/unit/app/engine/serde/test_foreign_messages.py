"""Messages from other systems: what agents receive, and how unreadable messages are reported."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import Any, Optional

import faust
import pytest
from faust.models.fields import DatetimeField

import onceflow
from onceflow.testing import TopologyDriver

SCHEMA = {"type": "struct", "name": "pg.Envelope", "fields": [{"type": "int32", "field": "id"}]}
ROW = {"id": 7, "name": "Zoë", "balance": "F3A=", "made_us": 1_714_557_600_000_123}
DEBEZIUM = {
    "schema": SCHEMA,
    "payload": {
        "before": None,
        "after": ROW,
        "source": {"connector": "postgresql", "table": "customers", "lsn": 2**53 + 1, "xmin": None},
        "op": "c",
        "ts_ms": 1_714_557_600_000,
        "transaction": None,
    },
}
CLOUDEVENT = {
    "specversion": "1.0",
    "id": "A-1",
    "source": "/orders",
    "type": "shop.paid",
    "time": "2024-05-01T12:00:00.123456789+02:00",
    "datacontenttype": "application/json",
    "tenant": "a",
    "data": {"cents": [1, None, {"deep": 2.5}]},
}
FILEBEAT = {
    "@timestamp": "2024-05-01T10:00:00.123Z",
    "@metadata": {"beat": "filebeat"},
    "log": {"offset": 120, "file": {"path": "/var/log/a.log"}},
    "message": "GET /",
}
CONNECT = {"schema": {"type": "string", "optional": True}, "payload": None}


class Row(faust.Record):
    id: int
    name: str


class Change(faust.Record):
    op: str
    before: Optional[Row]  # noqa: UP045 - Faust knows no other form
    after: Optional[Row]  # noqa: UP045


class Envelope(faust.Record):
    payload: Change


class Anything(faust.Record):
    payload: Any
    schema: Any


class CloudEvent(faust.Record, isodates=True):
    id: str
    source: str
    type: str
    time: datetime
    data: Any


class File(faust.Record):
    path: str


class Log(faust.Record):
    offset: int
    file: File


class Line(faust.Record, isodates=True):
    message: str
    log: Log
    timestamp: datetime = DatetimeField(input_name="@timestamp")


class Id(faust.Record, serializer="json"):
    id: int


class Bare(faust.Record):
    id: int


MESSAGES = [
    (DEBEZIUM, Envelope(payload=Change(op="c", before=None, after=Row(id=7, name="Zoë")))),
    (CONNECT, Anything(**CONNECT)),
    (
        CLOUDEVENT,
        CloudEvent(
            **{name: CLOUDEVENT[name] for name in ("id", "source", "type", "data")},
            time=datetime(2024, 5, 1, 10, 0, 0, 123456, tzinfo=UTC),
        ),
    ),
    (
        FILEBEAT,
        Line(
            message="GET /",
            log=Log(offset=120, file=File(path="/var/log/a.log")),
            timestamp=datetime(2024, 5, 1, 10, 0, 0, 123000, tzinfo=UTC),
        ),
    ),
]


@pytest.mark.parametrize(("message", "model"), MESSAGES)
async def test_envelopes_are_read_stored_and_forwarded(tmp_path, message, model):
    app = onceflow.App("foreign", topic_partitions=1)
    typed = app.topic("typed", value_type=type(model))
    plain = app.topic("plain", value_serializer="json")
    last = app.Table("last")
    got = []

    @app.agent(typed)
    async def read_models(stream):
        async for value in stream.group_by(lambda _: "all", name="all"):
            last["model"] = value
            got.append((value, last["model"]))

    @app.agent(plain)
    async def read_mappings(stream):
        async for event in stream.events():
            last["mapping"] = event.value
            got.append((event.value, last["mapping"]))
            await event.forward("forwarded")

    text = json.dumps(message).encode()
    headers = {"content-type": b"application/json", "ce_id": b"A-1"}
    async with TopologyDriver(app, tmp_path) as driver:
        for topic in ("typed", "plain"):
            await driver.feed(topic, text, headers=headers)
            await driver.settle()
        (forwarded,) = driver.outputs("forwarded")
        assert driver.outputs("foreign-dead-letter") == []
    assert got == [(model, model), (message, message)]
    assert (forwarded.value, dict(forwarded.headers)) == (text, headers)


DEEP = "[" * 100_000 + "]" * 100_000
ZERO_BYTE = "as the Schema Registry wire format does. Set value_serializer= on source"


async def error_of(tmp_path, text, **types):
    """Return what the dead letter says of a record whose field ``id`` an agent takes for a key."""
    app = onceflow.App("foreign", topic_partitions=1, on_error="dead_letter")
    copy = app.topic("copy", value_serializer="json")

    @app.agent(app.topic("source", **types))
    async def forward(stream):
        async for value in stream:
            if value["id"].__class__ is list:
                raise KeyError(*value["id"])
            await copy.send(key=value["id"], value=value)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("source", text if text is None else text.encode())
        await driver.settle()
        (letter,) = driver.outputs("foreign-dead-letter")
    return dict(letter.headers)["onceflow-error"].decode()


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (
            json.dumps(DEBEZIUM),
            "lacks required fields of Row: id, name (its fields: schema, pay",
        ),
        ('[{"id":1,"name":"a"}]', "Row expects a JSON object"),
        ('{"id":1,"name":"a","self":"https://a"}', "a field 'self', which faust.Record does not"),
        ("\0\0\0\0\7" + '{"id":1,"name":"a"}', ZERO_BYTE),
        ("\0\0\0\0\7\2\6Zoe", ZERO_BYTE),
        (None, "source does not accept tombstones. Declare the topic with allow_empty=True"),
        (DEEP, "ValueDecodeError: the JSON arrays or objects are nested too deeply"),
        ("[" * 900 + "]" * 900, "Row expects a JSON object, but the value is [[[[["),
    ],
    ids=range(8),
)
async def test_a_message_that_does_not_match_the_class_gets_a_specific_error(tmp_path, text, said):
    assert said in await error_of(tmp_path, text, value_type=Row)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('{"id":17}', "is of type int, and the topic has no serializer for that type"),
        (
            '{"id":"17","__faust":{"ns":"elsewhere.Order"}}',
            "__faust field names the class 'elsewhere.Order', which this application does not",
        ),
        (DEEP, "ValueDecodeError: the JSON arrays or objects are nested too deeply"),
        (r'{"id":["\ud83c"]}', r"KeyError: '\ud83c'"),
    ],
    ids=range(4),
)
async def test_an_unreadable_message_for_an_untyped_agent_gets_a_specific_error(
    tmp_path, text, said
):
    assert said in await error_of(tmp_path, text)


async def test_keys_are_read_as_their_class_is_written(tmp_path):
    app = onceflow.App("foreign", topic_partitions=1, on_error="dead_letter")
    copy = app.topic("copy", key_type=Id, value_serializer="json")
    got = []

    @app.agent(app.topic("ids", key_type=Id, value_serializer="json"))
    async def forward(stream):
        async for key, value in stream.items():
            await copy.send(key=key, value=value)

    @app.agent(copy)
    async def read(stream):
        async for event in stream.events():
            got.append(event.key)  # noqa: PERF401 - the stream has no end

    @app.agent(app.topic("bare", key_type=Bare, value_serializer="json"))
    async def fail(stream):
        async for _ in stream.items():
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("ids", 1, key=b'{"id":7}')
        await driver.feed("bare", 1, key=b'{"id":7}')
        await driver.settle()
        (letter,) = driver.outputs("foreign-dead-letter")
    assert got == [Id(id=7)]
    assert b'topic with key_serializer="json"' in dict(letter.headers)["onceflow-error"]
