"""The sink's stored formats: outbox messages, and the table properties with its progress."""

from __future__ import annotations

import json
import random
import re
from contextlib import suppress
from datetime import UTC, date, datetime, time
from decimal import Decimal
from uuid import UUID

import msgspec
import pyarrow as pa
import pytest

from harness.sampling import seeds
from onceflow.columns.exact_tables import SchemaFitter
from onceflow.decisions.outbox_progress import Progress
from onceflow.errors import DataAtRisk, LaterVersion, SerializationError
from onceflow.limits import OUTBOX_MESSAGE_BYTES_MAX
from onceflow.sinks import Iceberg
from onceflow.sinks.iceberg.messages import decode_message, encode_messages, read_row
from onceflow.sinks.iceberg.protocol import format_progress, parse_progress

SECOND = datetime(1970, 1, 1, 0, 0, 1, tzinfo=UTC)
VERSION_1 = {
    "i": (pa.int64(), 5, b"\x05"),
    "b": (pa.bool_(), True, b"\xc3"),
    "f": (pa.float32(), 0.5, b"\xcb\x3f\xe0\0\0\0\0\0\0"),
    "n": (pa.decimal128(9, 2), Decimal("1.5"), b"\xa41.50"),
    "d": (pa.date32(), date(2025, 1, 31), b"\xaa2025-01-31"),
    "t": (pa.time64("us"), time(12), b"\xa812:00:00"),
    "l": (pa.timestamp("us"), SECOND.replace(tzinfo=None), b"\xb31970-01-01T00:00:01"),
    "z": (pa.timestamp("us", "UTC"), SECOND, b"\xd6\xff\0\0\0\x01"),
    "u": (pa.uuid(), UUID(int=0), b"\xc4\x10" + bytes(16)),
    "m": (pa.map_(pa.string(), pa.binary()), [("k", b"v")], b"\x91\x92\xa1k\xc4\x01v"),
    "s": (pa.struct({"x": pa.large_list(pa.string())}), {"x": [None]}, b"\x81\xa1x\x91\xc0"),
}
COLUMNS = {name: kind for name, (kind, _, _) in VERSION_1.items()}
ROW = {name: value for name, (_, value, _) in VERSION_1.items()}
ROW_MESSAGE = b"\x93\x01\x00\x91\x8b" + b"".join(
    b"\xa1" + name.encode() + packed for name, (_, _, packed) in VERSION_1.items()
)
ARROW_MESSAGE = bytes.fromhex(
    "930100c50120ffffffff780000001000000000000a000c000600050008000a000000000104000c00000008000800"
    "0000040008000000040000000100000014000000100014000800060007000c000000100010000000000001021000"
    "00001c0000000400000000000000010000006900000008000c0008000700080000000000000140000000ffffffff"
    "8800000014000000000000000c0016000600050008000c000c000000000304001800000008000000000000000000"
    "0a0018000c00040008000a0000003c00000010000000010000000000000000000000020000000000000000000000"
    "00000000000000000000000000000000080000000000000000000000010000000100000000000000000000000000"
    "00000700000000000000ffffffff00000000"
)
FITTER = SchemaFitter(pa.schema(COLUMNS), read_row)


def test_messages_of_version_1_are_unchanged_and_readable(lake):
    sink = lake.create(COLUMNS)
    assert sink.encode(ROW).payload == [ROW_MESSAGE]
    lake.write(sink, [ARROW_MESSAGE, ROW_MESSAGE])
    sink.commit()
    assert lake.read() == [dict.fromkeys(ROW) | {"i": 7}, ROW]
    assert json.loads(sink.format_outbox_message(ARROW_MESSAGE)) == [{"i": 7}]


def test_merged_messages_have_version_1_and_keep_order_and_schemas():
    others = [b"\x93\x01\x07" + ROW_MESSAGE[3:], ARROW_MESSAGE, b"of a subclass", ROW_MESSAGE]
    merged = Iceberg("shop.orders").merge_messages([ROW_MESSAGE] * 3 + others)
    assert [*merged] == [b"\x94\x01\x00\x93" + ROW_MESSAGE[4:] * 3 + b"\xc3", *others]


@pytest.mark.parametrize(("name", "nullable"), [("a", True), ("a b", False), ('"', True)])
def test_restoring_rows_equals_fitting_them(name, nullable):
    def build(fitter, fit, row):
        with suppress(SerializationError):
            return fitter.build_table(fit([row])).to_pylist()

    values = [*ROW.values(), None, 0, 2.0, 2**31, 2**53 + 1, 2**63, 1e300, SECOND.isoformat()]
    packed = msgspec.msgpack.encode([{}, {"other": 1}, *({name: each} for each in values)])
    for kind in [*COLUMNS.values(), pa.int32(), pa.float64(), pa.large_string()]:
        fitter = SchemaFitter(pa.schema([pa.field(name, kind, nullable)]), read_row)
        for row in msgspec.msgpack.decode(packed):
            expected = build(fitter, lambda rows, fit=fitter.fit_row: [*map(fit, rows)], row)
            assert build(fitter, fitter.restore_rows, row) == expected, (kind, row)


def test_later_version_is_not_taken_for_damage():
    with pytest.raises(LaterVersion, match="version 2"):
        decode_message(b"\x92\x02\xa3new")


@pytest.mark.parametrize(
    "message", [b"", b"\x93\x00\x00\x90", b"\x93\x01\x00\x91\x81\xa1s" + b"\x91" * 200_000], ids=len
)
def test_invalid_message_is_rejected(message):
    with pytest.raises(SerializationError, match="not a valid outbox message"):
        decode_message(message)


@pytest.mark.parametrize("form", [list, pa.Table.from_pylist])
def test_large_values_are_split_in_order_and_only_single_rows_exceed_the_limit(form):
    sizes = [1000] * 600 + [OUTBOX_MESSAGE_BYTES_MAX] + [1] * 600
    rows = [{"i": n, "s": {"x": ["a" * size]}} for n, size in enumerate(sizes)]
    count, size_bytes, messages = encode_messages(form(rows), 0, FITTER)[:3]
    found = []
    for message in messages:
        _, part = decode_message(message)
        assert len(message) <= OUTBOX_MESSAGE_BYTES_MAX or len(part) == 1
        found += part if form is list else part.to_pylist()
    assert (found, count) == (rows, len(rows))
    assert sum(sizes) < size_bytes < 1.1 * sum(sizes)


def damage(rng, data):
    at = rng.randrange(len(data))
    return data[:at] + rng.randbytes(1) + data[at + rng.choice([0, 1, 1, 1, 1, 1, 2, len(data)]) :]


@pytest.mark.parametrize("seed", seeds(10, regular=1))
def test_damaged_messages_raise_only_the_documented_errors(seed):
    rng, sink = random.Random(seed), Iceberg("shop.orders")
    [arrow] = encode_messages(FITTER.build_table([FITTER.fit_row(ROW)]), 0, FITTER).payload
    for original in [ROW_MESSAGE, arrow] * 500:
        message = damage(rng, original)
        assert sink.format_outbox_message(message)
        with suppress(SerializationError, LaterVersion):
            _, rows = decode_message(message)
            if isinstance(rows, list):
                FITTER.build_table(FITTER.restore_rows(rows))
            else:
                FITTER.fit_table(rows)


def test_progress_properties_are_unchanged_and_readable():
    rows, stored = {3: Progress("a+/b", 17)}, {"onceflow.scope.lake.3": "a+/b:17"}
    assert format_progress("scope", "lake", rows) == stored
    assert parse_progress(stored | {"onceflow.note": "x"}) == {("scope", "lake"): rows}


def test_damaged_progress_is_never_taken_for_missing_progress():
    rng = random.Random(0)
    for _ in range(3000):
        value = damage(rng, b"topic:17").decode("latin-1")
        with suppress(DataAtRisk):
            at = parse_progress({"onceflow.a.b.0": value})["a", "b"][0]
            assert re.fullmatch(f"{re.escape(at.topic_id)}:0*{at.offset}", value)
