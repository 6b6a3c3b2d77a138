"""Rows that were encoded for an earlier schema reach the table.

A sink keeps its schema until it next loads the table, so these rows also stand for waiting ones.
"""

from __future__ import annotations

from decimal import Decimal

import pyarrow as pa
import pytest
from pyiceberg.types import DecimalType, DoubleType, LongType, StringType

from onceflow.errors import ParticipantUnavailable, RowsRefused, SerializationError

COLUMNS = {
    "id": pa.int32(),
    "f": pa.float32(),
    "d": pa.decimal128(4, 1),
    "s": pa.struct({"x": pa.int32(), "y": pa.int32()}),
}
ROW = {"id": 1, "f": 0.5, "d": Decimal("1.5"), "s": {"x": 2, "y": 3}}


def deliver_in_both_forms(lake, sink, row):
    lake.deliver(sink, row, pa.Table.from_pylist([row]))
    first, second = lake.read()
    assert first == second
    return first


def test_added_column_is_accepted_after_a_refresh(lake):
    sink = lake.create(COLUMNS)
    waiting = sink.encode(pa.Table.from_pylist([ROW])).payload
    lake.table.update_schema().add_column("n", LongType()).add_column(
        ("s", "z"), LongType()
    ).commit()
    with pytest.raises(SerializationError, match=r"shop\.orders: there is no column 'n'"):
        sink.encode({"n": 5})
    with pytest.raises(ParticipantUnavailable, match="waits"):
        sink.encode_unchecked({"n": 5})
    sink.refresh_columns()
    lake.write(sink, waiting + sink.encode({"id": 2, "n": 5}).payload)
    sink.commit()
    assert [(e["s"], e["n"]) for e in lake.read()] == [(ROW["s"] | {"z": None}, None), (None, 5)]


def widen(lake):
    with lake.table.update_schema() as update:
        for name, kind in {"id": LongType(), "f": DoubleType(), "d": DecimalType(20, 1)}.items():
            update.update_column(name, kind)


def test_widened_columns_get_the_unrounded_values(lake):
    sink, row = lake.create(COLUMNS), ROW | {"f": 0.1}
    widen(lake)
    assert deliver_in_both_forms(lake, sink, row) == row
    assert sink.encode({"id": 2**40, "f": 1e300, "d": 10**15}).payload


def test_partition_sources_can_be_widened_between_write_and_commit(lake):
    sink = lake.create(COLUMNS, [(each, "identity") for each in ("id", "f", "d")])
    lake.write(sink, sink.encode(ROW).payload)
    widen(lake)
    sink.commit()
    assert lake.read("id = 1") == [ROW]


def test_renamed_columns_keep_their_values_under_a_new_partitioning(lake):
    sink = lake.create(COLUMNS, [("id", "bucket[4]")])
    with lake.table.update_schema() as update:
        update.rename_column("id", "key").rename_column("s.x", "z").add_column("n", LongType())
    lake.table.update_spec().add_identity("n").commit()
    found = deliver_in_both_forms(lake, sink, ROW)
    assert (found["key"], found["s"], found["n"]) == (1, {"z": 2, "y": 3}, None)
    assert len(lake.read("key = 1")) == 2


def test_dropped_columns_are_left_out(lake):
    sink = lake.create(COLUMNS)
    lake.table.update_schema().delete_column("f").delete_column("s.x").commit()
    assert deliver_in_both_forms(lake, sink, ROW) == {"id": 1, "d": ROW["d"], "s": {"y": 3}}


@pytest.mark.parametrize(("kind", "expected"), [(DoubleType(), 0.5), (StringType(), None)])
def test_recreated_column_gets_the_values_that_fit(lake, kind, expected):
    sink = lake.create(COLUMNS)
    lake.table.update_schema().delete_column("f").commit()
    lake.table.update_schema().add_column("f", kind).commit()
    assert deliver_in_both_forms(lake, sink, ROW) == ROW | {"f": expected}


@pytest.mark.parametrize("name", ["f", "s.y"])
def test_row_without_a_newly_required_value_waits_until_the_table_is_fixed(lake, name):
    sink = lake.create(COLUMNS)
    messages = sink.encode(ROW).payload + sink.encode({"id": 2, "s": {}}).payload
    with lake.table.update_schema(allow_incompatible_changes=True) as update:
        update.update_column(name, required=True)
    with pytest.raises(RowsRefused, match=f"'{name}' is required") as raised:
        lake.write(sink, messages)
    assert raised.value.culprit == 1
    lake.table.update_schema().make_column_optional(name).commit()
    lake.write(sink, messages)
    sink.commit()
    assert lake.read_ids() == [1, 2]


def test_merged_rows_choose_their_schema_one_by_one(lake):
    sink = lake.create(COLUMNS)
    messages = sink.encode({"id": 1, "f": 2.0}).payload + sink.encode({"id": 2, "f": 0.5}).payload
    lake.table.update_schema().delete_column("f").commit()
    lake.table.update_schema().add_column("f", LongType()).commit()
    lake.write(sink, [*sink.merge_messages(messages)])
    sink.commit()
    assert [row["f"] for row in lake.read()] == [2, None]


def test_rejected_rows_are_removed_without_their_neighbours(lake):
    sink, rows = lake.create(COLUMNS), [ROW, {"id": 2}, ROW | {"id": 3}]
    merged = sink.merge_messages([sink.encode(each).payload[0] for each in rows])
    messages = [*merged, *sink.encode({"id": 4}).payload]
    others = [*sink.encode(pa.Table.from_pylist(rows)).payload, b"damaged"]
    others += sink.merge_messages(sink.encode(rows).payload)
    assert [*map(sink.may_be_merged, messages + others)] == [True, False, False, False, False]
    with lake.table.update_schema(allow_incompatible_changes=True) as update:
        update.update_column("f", required=True)
    kept, rejected = zip(*map(sink.remove_rejected_rows, messages), strict=True)
    assert [row[:8] for [row] in rejected] == ['[{"id":2', '[{"id":4']
    lake.write(sink, kept)
    sink.commit()
    assert lake.read() == rows[::2]
