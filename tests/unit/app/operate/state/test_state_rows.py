"""What rows of changelogs mean, without a broker."""

from __future__ import annotations

import orjson
import pytest

from onceflow.cli.printing import shown_moment
from onceflow.columns.aggregate_rows import Kind, RowCodec, window_prefix
from onceflow.columns.aggregate_spec import AggregateSpec
from onceflow.decisions.event_time.timer_index import Span, TimedRow
from onceflow.decisions.event_time.versioned_values import Head, Node, Place, Version
from onceflow.engine.tables.row_layouts import (
    AggregateShape,
    RowKey,
    RowWish,
    TableShape,
    TimedShape,
    VersionedShape,
    Window,
    forms_of_key,
    forms_of_prefix,
    order_of,
    plain,
)
from onceflow.errors import DeserializationError
from onceflow.operate.state.table_reader import fold
from onceflow.state import versioned_rows
from onceflow.state.restore import KeyLayout
from onceflow.state.timer_rows import ROWS_FROM, pack

WINDOWED = b'["a",[10.0,19.9]]'


def rows(layout, *records):
    shape = TableShape(layout, json_keys=True, json_values=True)
    folded = fold(layout, [key for key, _ in records], [value for _, value in records])
    found = []
    for store_key, row in folded.items():
        key = shape.split(store_key)
        [(window, value)] = [(key.window, None)] if row is None else shape.values(key, row)
        found.append((shape.key(key.inner), window, value))
    return found


def test_the_last_record_of_a_key_counts_in_every_layout():
    assert rows(KeyLayout.PLAIN, (b'"a"', b"1"), (b'"a"', b"2"), (b'"b"', None)) == [
        ("a", None, 2),
        ("b", None, None),
    ]
    assert rows(KeyLayout.WINDOWED, (WINDOWED, b"1"), (WINDOWED, b"3")) == [
        ("a", Window(10_000, 19_900), 3)
    ]
    assert rows(KeyLayout.SETS, (b'[1,"a"]', b'"x"'), (b'[2,"a"]', b'"y"')) == [
        ("a", None, "x"),
        ("a", None, None),
    ]
    assert rows(KeyLayout.WINDOWED_SETS, (b"[1," + WINDOWED + b"]", b"7")) == [
        ("a", Window(10_000, 19_900), 7)
    ]


def test_timers_and_sessions_have_a_window_per_entry():
    spans = Span(10_000, 15_000, b'"x"'), Span(30_000, 30_000, None)
    shape = TimedShape(KeyLayout.WINDOWED, json_keys=True, json_values=True, gap_ms=500)
    key = shape.split(ROWS_FROM + b'"a"')
    assert RowWish(moment_ms=1).takes(key)
    assert shape.values(key, pack(TimedRow(9, spans))) == [
        (Window(10_000, 15_500), "x"),
        (Window(30_000, 30_500), None),
    ]


def test_versions_have_a_window_each():
    shape = VersionedShape(KeyLayout.WINDOWED, json_keys=True, json_values=True)
    leaf = Node([20, 30, 40], [Version(10, b"1"), Version(20, None), Version(30, b"2")])
    key = shape.split(versioned_rows.row_key(Place(50, 0), b'"a"'))
    assert RowWish(moment_ms=1).takes(key)
    packed = versioned_rows.pack(leaf)
    assert shape.values(key, packed) == [(Window(10, 20), 1), (Window(30, 40), 2)]
    assert shape.values(key, versioned_rows.pack(Node([50, 60]))) == []
    [(window, value)] = shape.values(key, versioned_rows.pack(Head(Version(40, b"3"))))
    assert (shown_moment(window.end_ms)[:10], value) == ("9999-12-31", 3)


def test_a_record_without_key_is_no_row():
    with pytest.raises(DeserializationError, match="without a key"):
        fold(KeyLayout.PLAIN, [b"a", None], [b"1", b"2"])


def test_rows_of_aggregates_are_shown_by_name():
    spec = AggregateSpec("a", None, "v", ("count", "mean", "max"), 60_000, 60_000)
    shape = AggregateShape(spec)
    key = shape.split(window_prefix(120_000) + b"JFK")
    assert key == RowKey(b"JFK", Window(120_000, 180_000))
    (row,) = RowCodec(spec.numbers).pack(Kind.INTEGER, [4], {"sum": [10], "max": [7]})
    assert shape.values(key, row) == [(key.window, {"count": 4, "mean": 2.5, "max": 7})]
    assert shape.key(key.inner) == "JFK"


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
    assert RowWish(keys=frozenset(forms_of_key(typed))).takes(RowKey(stored))
    assert not RowWish(keys=frozenset(forms_of_key(typed))).takes(RowKey(stored + b" "))


def test_prefixes_and_windows_choose_rows():
    wish = RowWish(prefixes=forms_of_prefix("al"))
    assert [wish.takes(RowKey(key)) for key in (b'"alice"', b"al", b'"bob"')] == [True, True, False]
    at = RowWish(moment_ms=15)
    window = Window(10, 19)
    assert at.takes(RowKey(b"a", window))
    assert not at.takes(RowKey(b"a"))
    assert [RowWish(moment_ms=n).takes(RowKey(b"a", window)) for n in (9, 10, 19, 20)] == [
        False,
        True,
        True,
        False,
    ]


def test_bytes_are_shown_as_json_text_or_digits():
    assert plain(b'{"a":1}', is_json=True) == {"a": 1}
    assert plain(b"{", is_json=True) == "{"
    assert plain(b"42", is_json=False) == "42"
    assert plain(b"\xff\x00", is_json=False) == {"hex": "ff00"}
    assert orjson.dumps(plain(b"\xff", is_json=True)) == b'{"hex":"ff"}'


def test_rows_are_ordered_by_key_window_and_member():
    keys = [RowKey(b"b"), RowKey(b"a", Window(5, 9), b"y"), RowKey(b"a", Window(5, 9), b"x")]
    assert sorted(keys, key=order_of) == [keys[2], keys[1], keys[0]]


def test_bytes_inside_of_keys_are_shown_as_their_text():
    rows = fold(KeyLayout.WINDOWED, [b"[\"b'ann'\",[10.0,19.9]]"], [b"100000000000000000003"])
    shape = TableShape(KeyLayout.WINDOWED, json_keys=True, json_values=True)
    [(key, row)] = [(shape.split(store_key), row) for store_key, row in rows.items()]
    assert (shape.key(key.inner), shape.value(row)) == ("ann", 100000000000000000003)
    assert RowWish(prefixes=forms_of_prefix("an")).takes(key)
