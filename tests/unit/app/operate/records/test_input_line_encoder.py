"""A record that one command or tool prints can be read by another, and stays the same."""

from __future__ import annotations

import json

import faust
import pytest

import onceflow
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun
from onceflow.operate.records.input_line_encoder import LineFormat, LineToRecordEncoder
from onceflow.operate.records.input_line_reader import InputLine, KeyTimeExtractor
from onceflow.operate.records.json_records import build_record_document
from onceflow.operate.schema_decoding import TopicSchemas
from onceflow.serialization.json_parsing import encode_plain_json

PARTS = (
    *(None, b"", b"ann", b'"ann"', b"null", b"17", b"1.50", b"true", b"\t\t", b"[NaN]"),
    *(b'{"a": 12345678901234567.89}', b'{"hex": "ff"}', b"\xff\x00", b'"\\ud83c"', "Zoë".encode()),
)


KCAT = (
    '{"topic":"t","partition":0,"offset":3,"tstype":"create","ts":1500,"broker":1,'
    '"headers":["a","x"],"key":"ann","payload":"{\\"n\\": 1}"}'
)


def writer(*, separator=None, key=None, null=None, has_headers=None, is_verbatim=False, **topic):
    app = onceflow.App("lines", broker="onceflow://localhost:1")
    app.topic("orders", **({"value_serializer": "json", "key_type": str} | topic))
    return LineToRecordEncoder(
        app, "orders", LineFormat(KeyTimeExtractor(key), separator, null, has_headers, is_verbatim)
    )


@pytest.mark.parametrize("key", PARTS)
@pytest.mark.parametrize("value", PARTS)
async def test_a_record_that_was_printed_is_sent_as_it_was(key, value):
    headers = [("a", b"\xff"), ("b", None), ("c", b"x")]
    run = RecordRun(
        Partition("orders", 0), [5], [key], [value], [1_700_000_000_123], [headers], 0, 0
    )
    line = encode_plain_json(build_record_document(run, 0, None)).decode()
    found = await writer().encode_line(InputLine(1, line))
    assert found == (key, value, 1_700_000_000.123, headers)


@pytest.mark.parametrize(
    ("line", "separator", "expected"),
    [
        ('ann\t{"n": 1}', "\t", (b"ann", b'{"n": 1}', None)),
        ('CreateTime:1700000000123\tann\t{"n": 1}', "\t", (b"ann", b'{"n": 1}', 1700000000.123)),
        ("null:5", ":", (None, b"5", None)),
        (
            KCAT,
            None,
            (b"ann", b'{"n": 1}', 1.5),
        ),
    ],
)
async def test_lines_of_kcat_and_of_the_console_tools_are_records(line, separator, expected):
    found = await writer(separator=separator).encode_line(InputLine(1, line))
    assert found[:3] == expected


RAW = {"value_serializer": "raw"}
TAB, COLON = {"separator": "\t"}, {"separator": ":"}
OF_KCAT = '{"topic":"t","partition":0,"offset":3,"tstype":"create","ts":1500,"broker":1,'
POSITION = "CreateTime:1500\tPartition:0\tOffset:3\t"


@pytest.mark.parametrize(
    ("line", "options", "expected"),
    [
        ("ann\tnull", TAB | RAW, (b"ann", None, None, [])),
        ("NULL:NULL", COLON | RAW, (None, None, None, [])),
        ("ann:", COLON, (b"ann", None, None, [])),
        ("ann:", COLON | RAW, (b"ann", b"", None, [])),
        ("ann:", COLON | RAW | {"null": ""}, (b"ann", None, None, [])),
        ("NULL:null", COLON | {"null": "-"}, (b"NULL", b"null", None, [])),
        ('{"id":1}:{"a":"b"}', COLON, (b'{"id":1}', b'{"a":"b"}', None, [])),
        ('"a:b":5', COLON, (b'"a:b"', b"5", None, [])),
        ("ann:12:30", COLON | RAW, (b"ann", b"12:30", None, [])),
        ('ann:{"broken":1', COLON | {"is_verbatim": True}, (b"ann", b'{"broken":1', None, [])),
        ("user:1\ta\tb", TAB | RAW, (b"user:1", b"a\tb", None, [])),
        ("Offset:3\t5", TAB, (b"Offset:3", b"5", None, [])),
        ("CreateTime:1500:Offset:3:ann:5", COLON, (b"ann", b"5", 1.5, [])),
        ("NO_TIMESTAMP\tann\t5", TAB, (b"ann", b"5", None, [])),
        (POSITION + "Epoch:0\tNO_HEADERS\tann\t5", TAB, (b"ann", b"5", 1.5, [])),
        (POSITION + '{"id":{"n":1}}', {"key": "id.n"}, (b"1", b'{"id":{"n":1}}', 1.5, [])),
        (
            POSITION + "a:1,2,a:null\tann\t5",
            TAB | {"has_headers": True},
            (b"ann", b"5", 1.5, [("a", b"1,2"), ("a", None)]),
        ),
        ("a:1\tb\t{}", TAB | RAW | {"has_headers": False}, (b"a:1", b"b\t{}", None, [])),
        (OF_KCAT + '"key":null,"payload":null}', {}, (None, None, 1.5, [])),
        (
            OF_KCAT + '"key_schema_id":1,"key":{"id":1},"value_schema_id":2,"payload":"a"}',
            {},
            (b'{"id":1}', b'"a"', 1.5, []),
        ),
    ],
)
async def test_a_line_becomes_the_record_that_a_tool_printed(line, options, expected):
    assert await writer(**options).encode_line(InputLine(1, line)) == expected


@pytest.mark.parametrize(
    ("line", "options", "named"),
    [
        ('user:1:{"a":1}', COLON | RAW, "--key-separator"),
        ("user:1:null", COLON, "--key-separator"),
        ('{"a":1}', COLON, "--key-separator"),
        ('ann:{"broken":1', COLON, "--verbatim"),
        ("ann:{", COLON | RAW, "--verbatim"),
        ("a:1\tann\t{}", TAB | RAW, "--headers"),
        ("a:1\tann\t5", TAB, "--headers"),
        (POSITION + "a:1\tann\ttext", TAB | RAW, "--headers"),
        ("a:1:ann:5", COLON | {"has_headers": True}, "--key-separator"),
        (POSITION + "ann\t5", RAW, "--key-separator"),
        (OF_KCAT + '"key":null,"payload":null,"payload_error":"no schema"}', {}, "-s and -r"),
        ('{"id":{"n":1}}', {"key": "id.m"}, "The fields of 'id' are n"),
    ],
)
async def test_an_ambiguous_line_is_rejected_with_the_option_to_use(line, options, named):
    with pytest.raises(ConfigError, match=named):
        await writer(**options).encode_line(InputLine(1, line))


def test_a_field_with_a_dot_in_its_name_precedes_a_nested_one():
    line = InputLine(1, '{"a.b": 1, "a": {"b": 2, "at.s": 1700000000}}')
    assert KeyTimeExtractor("a.b", "a.at.s").extract(line) == (1, 1_700_000_000)


async def test_an_event_that_looks_like_a_printed_record_stays_as_it_is():
    event = '{"topic":"news","offset":3,"ts":1500,"key":"ann","payload":"text"}'
    assert (await writer().encode_line(InputLine(1, event))).value == event.encode()


async def test_a_key_before_json_is_rejected_with_the_option_that_takes_it():
    with pytest.raises(ConfigError, match=r"--key-separator '\\t'"):
        await writer().encode_line(InputLine(1, 'ann\t{"n": 1}'))
    text = await writer(value_serializer="raw").encode_line(InputLine(1, 'ann\t{"n": 1}\t\t'))
    assert text.value == b'ann\t{"n": 1}\t\t'


class Order(faust.Record):
    id: int
    customer: str


async def test_values_of_a_topic_with_a_schema_are_written_with_it():
    app = onceflow.App(
        "lines",
        broker="onceflow://localhost:1",
        schema_registry="mock://lines",
        schema_registration="allow",
    )
    app.topic("orders", value_type=Order, value_serializer="avro", key_type=str)
    lines = LineToRecordEncoder(app, "orders", LineFormat(KeyTimeExtractor("customer")))
    record = await lines.encode_line(InputLine(1, json.dumps({"id": 1, "customer": "ann"})))
    assert record.key == b"ann"
    assert record.value[:1] == b"\0"
    assert TopicSchemas(app, "orders").decode("value", record.value) == {
        "id": 1,
        "customer": "ann",
    }
    with pytest.raises(ConfigError, match=r"Line 2 does not match the schema of orders"):
        await lines.encode_line(InputLine(2, '{"id": "one", "customer": "ann"}'))


@pytest.mark.parametrize("topic", [{}, {"key_type": None, "key_serializer": "json"}])
@pytest.mark.parametrize("digits", ["1.50", "1e3", "12345678901234567.89", "1.5", "17"])
async def test_a_number_becomes_a_key_as_it_is_written(topic, digits):
    line = InputLine(1, f'{{"price": {digits}}}')
    assert (await writer(key="price", **topic).encode_line(line)).key == digits.encode()


def test_a_time_may_have_trailing_zeros():
    line = InputLine(1, '{"at": 1700000000.50}')
    assert KeyTimeExtractor(None, "at").extract(line) == (None, 1700000000.5)


@pytest.mark.parametrize("key", [None, "c"])
async def test_verbatim_is_advised_only_where_it_takes_the_line(key):
    with pytest.raises(ConfigError, match="remove it if it is a title") as refused:
        await writer(key=key).encode_line(InputLine(1, "Orders of Monday"))
    assert ("--verbatim" in str(refused.value)) == (key is None)


async def test_the_doubled_backslashes_of_copy_are_named():
    with pytest.raises(ConfigError, match="psql -At"):
        await writer().encode_line(InputLine(1, r'{"s":"say \\"hi\\""}'))
