"""Decoding changelog records into table entries, without a broker."""

from __future__ import annotations

import orjson
import pytest

from onceflow.cli.console_output import format_utc_time
from onceflow.columns.aggregate_spec import AggregateSpec
from onceflow.columns.window_state_codec import (
    NumberKind,
    WindowRowCodec,
    encode_window_key_prefix,
)
from onceflow.decisions.event_time.timer_index import TimerOrSession, TimerOrSessionRow
from onceflow.decisions.event_time.versioned_values import (
    ValueVersion,
    VersionNode,
    VersionNodeAddress,
    VersionTreeHead,
)
from onceflow.engine.tables.row_decoders import (
    AggregateRowDecoder,
    RowFilter,
    RowKeyParts,
    TableRowDecoder,
    TimerOrSessionRowDecoder,
    VersionedRowDecoder,
    WindowBounds,
    decode_for_display,
    iter_key_encodings,
    row_sort_key,
)
from onceflow.errors import DeserializationError
from onceflow.operate.state.changelog_entries import fold_changelog_to_rows
from onceflow.serialization.tables.key_prefixes import prefix_encodings
from onceflow.state import versioned_table_codec
from onceflow.state.restore import StoreKeyLayout
from onceflow.state.timer_codec import ROWS_FROM, pack_timer_or_session_row

WINDOWED = b'["a",[10.0,19.9]]'


def rows(layout, *records):
    shape = TableRowDecoder(layout, json_keys=True, json_values=True)
    folded = fold_changelog_to_rows(
        layout, [key for key, _ in records], [value for _, value in records]
    )
    found = []
    for store_key, row in folded.items():
        key = shape.split_key(store_key)
        [(window, value)] = [(key.window, None)] if row is None else shape.decode_values(key, row)
        found.append((shape.format_key(key.inner), window, value))
    return found


def test_the_last_record_of_a_key_counts_in_every_layout():
    assert rows(StoreKeyLayout.PLAIN, (b'"a"', b"1"), (b'"a"', b"2"), (b'"b"', None)) == [
        ("a", None, 2),
        ("b", None, None),
    ]
    assert rows(StoreKeyLayout.WINDOWED, (WINDOWED, b"1"), (WINDOWED, b"3")) == [
        ("a", WindowBounds(10_000, 19_900), 3)
    ]
    assert rows(StoreKeyLayout.SETS, (b'[1,"a"]', b'"x"'), (b'[2,"a"]', b'"y"')) == [
        ("a", None, "x"),
        ("a", None, None),
    ]
    assert rows(StoreKeyLayout.WINDOWED_SETS, (b"[1," + WINDOWED + b"]", b"7")) == [
        ("a", WindowBounds(10_000, 19_900), 7)
    ]


def test_timers_and_sessions_have_a_window_per_entry():
    spans = TimerOrSession(10_000, 15_000, b'"x"'), TimerOrSession(30_000, 30_000, None)
    shape = TimerOrSessionRowDecoder(
        StoreKeyLayout.WINDOWED, json_keys=True, json_values=True, gap_ms=500
    )
    key = shape.split_key(ROWS_FROM + b'"a"')
    assert RowFilter(timestamp_ms=1).matches_key(key)
    assert shape.decode_values(key, pack_timer_or_session_row(TimerOrSessionRow(9, spans))) == [
        (WindowBounds(10_000, 15_500), "x"),
        (WindowBounds(30_000, 30_500), None),
    ]


def test_versions_have_a_window_each():
    shape = VersionedRowDecoder(StoreKeyLayout.WINDOWED, json_keys=True, json_values=True)
    leaf = VersionNode(
        [20, 30, 40], [ValueVersion(10, b"1"), ValueVersion(20, None), ValueVersion(30, b"2")]
    )
    key = shape.split_key(
        versioned_table_codec.build_version_node_key(VersionNodeAddress(50, 0), b'"a"')
    )
    assert RowFilter(timestamp_ms=1).matches_key(key)
    packed = versioned_table_codec.pack_version_row(leaf)
    assert shape.decode_values(key, packed) == [
        (WindowBounds(10, 20), 1),
        (WindowBounds(30, 40), 2),
    ]
    assert (
        shape.decode_values(key, versioned_table_codec.pack_version_row(VersionNode([50, 60])))
        == []
    )
    [(window, value)] = shape.decode_values(
        key, versioned_table_codec.pack_version_row(VersionTreeHead(ValueVersion(40, b"3")))
    )
    assert (format_utc_time(window.end_ms)[:10], value) == ("9999-12-31", 3)


def test_a_record_without_key_is_no_row():
    with pytest.raises(DeserializationError, match="without a key"):
        fold_changelog_to_rows(StoreKeyLayout.PLAIN, [b"a", None], [b"1", b"2"])


def test_rows_of_aggregates_are_shown_by_name():
    spec = AggregateSpec("a", None, "v", ("count", "mean", "max"), 60_000, 60_000)
    shape = AggregateRowDecoder(spec)
    key = shape.split_key(encode_window_key_prefix(120_000) + b"JFK")
    assert key == RowKeyParts(b"JFK", WindowBounds(120_000, 180_000))
    (row,) = WindowRowCodec(spec.numbers).pack(NumberKind.INTEGER, [4], {"sum": [10], "max": [7]})
    assert shape.decode_values(key, row) == [(key.window, {"count": 4, "mean": 2.5, "max": 7})]
    assert shape.format_key(key.inner) == "JFK"


@pytest.mark.parametrize(
    ("typed", "stored"),
    [
        ("alice", b'"alice"'),
        ("alice", b"alice"),
        ("7", b"7"),
        ("7", b'"7"'),
        ('["a", 1]', b'["a",1]'),
        ("alice", b"\"b'alice'\""),
        ("100000000000000000003", b"100000000000000000003"),
    ],
)
def test_a_typed_key_is_found_in_each_form_that_it_may_have(typed, stored):
    assert RowFilter(keys=frozenset(iter_key_encodings(typed))).matches_key(RowKeyParts(stored))
    assert not RowFilter(keys=frozenset(iter_key_encodings(typed))).matches_key(
        RowKeyParts(stored + b" ")
    )


def test_prefixes_and_windows_choose_rows():
    wish = RowFilter(prefixes=prefix_encodings("al"))
    assert [wish.matches_key(RowKeyParts(key)) for key in (b'"alice"', b"al", b'"bob"')] == [
        True,
        True,
        False,
    ]
    at = RowFilter(timestamp_ms=15)
    window = WindowBounds(10, 19)
    assert at.matches_key(RowKeyParts(b"a", window))
    assert not at.matches_key(RowKeyParts(b"a"))
    assert [
        RowFilter(timestamp_ms=n).matches_key(RowKeyParts(b"a", window)) for n in (9, 10, 19, 20)
    ] == [
        False,
        True,
        True,
        False,
    ]


def test_bytes_are_shown_as_json_text_or_digits():
    assert decode_for_display(b'{"a":1}', is_json=True) == {"a": 1}
    assert decode_for_display(b"{", is_json=True) == "{"
    assert decode_for_display(b"42", is_json=False) == "42"
    assert decode_for_display(b"\xff\x00", is_json=False) == {"hex": "ff00"}
    assert orjson.dumps(decode_for_display(b"\xff", is_json=True)) == b'{"hex":"ff"}'


def test_rows_are_ordered_by_key_window_and_member():
    keys = [
        RowKeyParts(b"b"),
        RowKeyParts(b"a", WindowBounds(5, 9), b"y"),
        RowKeyParts(b"a", WindowBounds(5, 9), b"x"),
    ]
    assert sorted(keys, key=row_sort_key) == [keys[2], keys[1], keys[0]]


def test_bytes_inside_of_keys_are_shown_as_their_text():
    rows = fold_changelog_to_rows(
        StoreKeyLayout.WINDOWED, [b"[\"b'ann'\",[10.0,19.9]]"], [b"100000000000000000003"]
    )
    shape = TableRowDecoder(StoreKeyLayout.WINDOWED, json_keys=True, json_values=True)
    [(key, row)] = [(shape.split_key(store_key), row) for store_key, row in rows.items()]
    assert (shape.format_key(key.inner), shape.decode_value(row)) == ("ann", 100000000000000000003)
    assert RowFilter(prefixes=prefix_encodings("an")).matches_key(key)
