"""Parquet: rows fit the schema exactly or are rejected, and files contain the yielded values."""

from __future__ import annotations

from datetime import UTC, date, datetime
from decimal import Decimal
from io import BytesIO
from math import nan
from typing import NamedTuple

import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from harness.sinks.files_sink import SCOPE, branch, visible_files
from onceflow.columns.parquet_encoding import ParquetRowEncoder, to_arrow_schema, write_parquet
from onceflow.errors import ConfigError, DataAtRisk, SerializationError
from onceflow.sinks.files.sink import Files
from onceflow.sinks.participant import FinishOutcome

AT = datetime(2026, 1, 2, 3, 4, 5, 678901, UTC)
TYPES = {"day": str, "n": int, "x": float | None, "at": datetime}


def row(**values):
    return {"day": "mon", "n": 1, "x": 0.5, "at": AT} | values


def written(tmp_path, *epochs, **options) -> dict[str, pl.DataFrame]:
    """What is in the files after these epochs of yields, by directory."""
    options = {"schema": TYPES, "partition_by": "day", "roll_interval_s": 3600} | options
    sink = Files(tmp_path / "out", format="parquet", **options)
    sink.open(SCOPE)
    for number, values in enumerate(epochs, 1):
        sink.prepare(branch("w", number), [sink.encode(value) for value in values])
        assert sink.commit(branch("w", number)) is FinishOutcome.DONE
    sink.close()
    return {
        path.parent.name: pl.read_parquet(path, hive_partitioning=False)
        for path in visible_files(tmp_path / "out")
    }


def test_rows_of_several_epochs_become_one_file_per_value_with_their_types(tmp_path):
    big = 2**63 - 1
    found = written(tmp_path, [row(), row(day="tue", x=None)], [[row(n=2), row(n=big)]])
    assert set(found) == {"day=mon", "day=tue"}
    assert found["day=mon"].to_dict(as_series=False) == {
        "n": [1, 2, big],
        "x": [0.5] * 3,
        "at": [AT] * 3,
    }
    assert found["day=tue"].to_dict(as_series=False) == {"n": [1], "x": [None], "at": [AT]}
    assert found["day=mon"].schema["at"] == pl.Datetime("us", "UTC")


@pytest.mark.parametrize("group_rows", [2, 100])
def test_filter_finds_a_nan_of_a_later_epoch(tmp_path, monkeypatch, group_rows):
    monkeypatch.setattr("onceflow.columns.parquet_encoding.ROW_GROUP_ROWS", group_rows)
    written(tmp_path, [row(), row()], [row(), row(n=2, x=nan)])
    [path] = visible_files(tmp_path / "out")
    assert pq.read_table(path, filters=[("x", "!=", 0.5)])["n"].to_pylist() == [2]


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        (pa.float16(), nan, [False]),
        (pa.struct({"a": pa.float32(), "b": pa.float32()}), {"a": 1, "b": nan}, [True, False]),
        (pa.large_list(pa.list_(pa.float32())), [[1, nan], None], [False]),
        (pa.list_view(pa.float32()), [1, nan], [False]),
        (pa.fixed_shape_tensor(pa.float32(), [2]), [1, nan], [False]),
        (pa.map_(pa.string(), pa.float64()), {"a": nan}, [True, False]),
        (pa.map_(pa.string(), pa.list_view(pa.float64())), {"a": [nan]}, [True, False]),
    ],
    ids=str,
)
def test_only_columns_with_nan_lack_statistics(kind, value, expected):
    table = pa.table({"v": pa.array([value], kind), "last": [1.0]})
    with pa.ipc.new_stream(stream := BytesIO(), table.schema) as writer:
        writer.write_table(table)
    write_parquet(iter([stream.getvalue()]), file := BytesIO())
    columns = pq.read_metadata(file).row_group(0).to_dict()["columns"]
    assert [each["is_stats_set"] for each in columns] == [*expected, True]


def test_columns_are_split_by_value_and_mixed_with_rows_in_order(tmp_path):
    table = pa.table(
        {
            "n": pa.array([7, 8, 9], pa.int32()),
            "day": ["mon", "tue", "mon"],
            "x": pa.array([None, 1.0, 2.0]),
            "at": pa.array([AT] * 3),
        }
    )
    found = written(tmp_path, [row(n=1), table, table.to_batches()[0].slice(1), row(n=2)])
    assert found["day=mon"]["n"].to_list() == [1, 7, 9, 9, 2]
    assert found["day=tue"]["n"].to_list() == [8, 8]


def test_without_partition_all_rows_are_in_one_file(tmp_path):
    schema = pa.schema([("n", pa.int64()), ("tags", pa.list_(pa.string()))])
    found = written(
        tmp_path,
        [{"n": 1, "tags": ["a"]}, [{"n": 2}, {"n": 3, "tags": []}]],
        [pa.table({"n": [4], "tags": pa.array([["b"]])})],
        schema=schema,
        partition_by=None,
    )
    assert found["out"].rows() == [(1, ["a"]), (2, None), (3, []), (4, ["b"])]


def test_rows_of_another_schema_get_a_file_of_their_own(tmp_path):
    for number, types in enumerate([{"n": int}, {"n": str}], 1):
        sink = Files(
            tmp_path / "out", format="parquet", schema=types, roll_interval_s=3600, name="same"
        )
        sink.open(SCOPE)
        sink.prepare(branch("w", number), [sink.encode({"n": types["n"](number)})])
        sink.commit(branch("w", number))
        sink._opened.roller.write_own_rows_to_files = lambda: (
            None
        )  # as if the process had been killed
        sink.close()
    heir = Files(tmp_path / "out", format="json", name="same")
    heir.open(SCOPE)
    heir.raise_marker("w")
    heir.close()
    frames = [pl.read_parquet(path) for path in visible_files(tmp_path / "out")]
    assert sorted(str(frame["n"][0]) for frame in frames) == ["1", "2"]
    assert {frame.schema["n"] for frame in frames} == {pl.Int64, pl.String}


def test_values_of_all_types_arrive_as_they_were_yielded(tmp_path):
    schema = pa.schema(
        [
            ("u", pa.uint8()),
            ("f", pa.float32()),
            ("b", pa.binary()),
            ("flag", pa.bool_()),
            ("day", pa.date32()),
            ("ms", pa.timestamp("ms")),
            ("plain", pa.timestamp("us")),
            ("money", pa.decimal128(10, 2)),
            ("tags", pa.list_(pa.string())),
            ("inner", pa.struct([("a", pa.int64()), ("b", pa.string())])),
        ]
    )
    naive = AT.replace(tzinfo=None)
    full = {
        "u": 255,
        "f": 0.5,
        "b": bytes(range(256)),
        "flag": True,
        "day": date(2026, 1, 2),
        "ms": naive.replace(microsecond=678000),
        "plain": naive,
        "money": Decimal("12.34"),
        "tags": ["ü", None],
        "inner": {"a": 1, "b": "x"},
    }
    found = written(tmp_path, [full, {}], schema=schema, partition_by=None)
    first, second = found["out"].to_dicts()
    assert first == full
    assert second == dict.fromkeys(full)


def test_a_row_that_is_changed_after_it_was_yielded_is_written_as_it_was(tmp_path):
    sink = Files(tmp_path / "out", format="parquet", schema={"n": int, "tags": list[str]})
    sink.open(SCOPE)
    one = {"n": 1, "tags": ["a"]}
    encoded = sink.encode(one)
    one["n"] = 2
    one["tags"].append("b")
    sink.prepare(branch("w", 1), [encoded])
    sink.commit(branch("w", 1))
    sink.close()
    (path,) = visible_files(tmp_path / "out")
    assert pl.read_parquet(path).rows() == [(1, ["a"])]


@pytest.mark.parametrize(
    ("value", "says"),
    [
        (row(other=1), "not in the Parquet schema and would be lost: 'other'"),
        (row(n=None), "'n' has no value"),
        ({"day": "mon"}, "'n' has no value"),
        (row(n="1"), "does not fit"),
        (row(n=1.5), "does not fit"),
        (row(x=2**53 + 1), "does not fit"),
        (row(n=2**63), "does not fit"),
        (row(at="yesterday"), "does not fit"),
        (row(at=date(2026, 1, 2)), "does not fit"),
        (row(day="\ud800"), "does not fit"),
        (row(n=True), "does not fit"),
        (row(day=None), "'day' has no value"),
        ([row(), row(n=None)], "'n' has no value"),
        (pa.table({"n": [1]}), "the columns are n, but"),
        (pa.table({"day": ["a"], "n": ["b"], "x": [1.0], "at": [AT]}), "'n' does not fit"),
        (
            pa.table({"day": ["a"], "n": [2**62], "x": [1.0], "at": pa.nulls(1)}),
            "'at' has no value",
        ),
    ],
)
def test_a_row_that_does_not_fit_the_schema_is_rejected_immediately(tmp_path, value, says):
    sink = Files(tmp_path, format="parquet", schema=TYPES, partition_by="day")
    with pytest.raises(SerializationError, match=says):
        sink.encode(value)


STRICT_STRUCT = pa.struct([pa.field("a", pa.int64(), nullable=False)])
STRICT_MAP = pa.map_(pa.string(), pa.field("value", pa.int64(), nullable=False))


@pytest.mark.parametrize(
    ("arrow_type", "good", "bad", "path"),
    [
        (
            to_arrow_schema({"c": list[str]}).field("c").type,
            [["a"], [], ["b"]],
            ["a", None],
            "c.item",
        ),
        (
            to_arrow_schema({"c": list[list[int]]}).field("c").type,
            [[[1], []]],
            [[1], None],
            "c.item",
        ),
        (pa.list_(STRICT_STRUCT), [[{"a": 1}], None], [{"a": None}], "c.item.a"),
        (STRICT_STRUCT, [None, {"a": 1}], {"a": None}, "c.a"),
        (STRICT_MAP, [[("x", 1)], None, []], [("x", None)], "c.value"),
    ],
)
def test_nested_nulls_are_rejected_where_the_schema_forbids_them(
    tmp_path, arrow_type, good, bad, path
):
    # Such rows were committed, and then no file could ever be written from them.
    schema = pa.schema([("c", arrow_type)])
    loose = pa.map_(pa.string(), pa.int64()) if pa.types.is_map(arrow_type) else None
    table = pa.table({"c": pa.array([bad, *good, bad], loose)})
    sink = Files(tmp_path / "refusing", format="parquet", schema=schema)
    for value in (table, table.slice(1), {"c": bad}):
        with pytest.raises(SerializationError, match=rf"contains None at {path}, which"):
            sink.encode(value)
    found = written(tmp_path, [table.slice(1, len(good))], schema=schema, partition_by=None)
    assert found["out"].to_arrow()["c"].cast(table["c"].type).to_pylist() == good


def test_nulls_below_a_missing_struct_are_no_missing_values(tmp_path):
    # Joins and Polars leave them there.
    structs = pa.StructArray.from_arrays(
        [pa.array([None, 1])], names=["a"], mask=pa.array([True, False])
    )
    schema = pa.schema([("c", STRICT_STRUCT)])
    found = written(tmp_path, [pa.table({"c": structs})], schema=schema, partition_by=None)
    assert found["out"]["c"].to_list() == [None, {"a": 1}]


def test_dictionaries_of_several_epochs_go_into_one_file(tmp_path):
    category = pa.dictionary(pa.int8(), pa.string())
    words = [[f"{epoch}-{number}" for number in range(100)] for epoch in range(2)]
    tables = [pa.table({"c": pa.array(each).cast(category)}) for each in words]
    schema = tables[0].schema
    found = written(tmp_path, *[[each] for each in tables], schema=schema, partition_by=None)
    assert found["out"]["c"].to_list() == words[0] + words[1]


def test_timestamps_outside_the_parquet_range_are_rejected(tmp_path):
    seconds = pa.timestamp("s")
    sink = Files(tmp_path, format="parquet", schema=pa.schema([("c", seconds)]))
    with pytest.raises(SerializationError, match="'c' does not fit"):
        sink.encode(pa.table({"c": pa.array([2**62], seconds)}))


@pytest.mark.parametrize(
    ("arrow_type", "value"),
    [
        (pa.struct([("a", pa.int64())]), {"a": 1, "b": 2}),
        (pa.list_(pa.struct([("a", pa.int64())])), [{"a": 1, "b": 2}]),
        (pa.date32(), AT.replace(tzinfo=None)),
        (pa.list_(pa.date32()), [AT.replace(tzinfo=None)]),
    ],
)
def test_no_part_of_a_value_is_left_out(tmp_path, arrow_type, value):
    sink = Files(tmp_path, format="parquet", schema=pa.schema([("c", arrow_type)]))
    for given in ({"c": value}, pa.table({"c": [value]})):
        with pytest.raises(SerializationError, match="would lose data"):
            sink.encode(given)


NESTINGS = {
    "list": (pa.list_, lambda value: [value]),
    "large list": (pa.large_list, lambda value: [value]),
    "fixed-size list": (lambda kind: pa.list_(kind, 1), lambda value: [value]),
    "struct": (lambda kind: pa.struct([("s", kind)]), lambda value: {"s": value}),
    "map key": (lambda kind: pa.map_(kind, pa.int64()), lambda value: [(value, 1)]),
    "map value": (lambda kind: pa.map_(pa.int64(), kind), lambda value: [(1, value)]),
}
NARROWING_CASTS = {
    "float": (pa.float64(), pa.float32(), 0.5, 1e300),
    "date": (pa.timestamp("us"), pa.date32(), datetime(2026, 1, 2), datetime(2026, 1, 2, 3)),  # noqa: DTZ001
    "field": (
        pa.struct([("a", pa.int64()), ("b", pa.int64())]),
        pa.struct([("a", pa.int64())]),
        {"a": 1, "b": None},
        {"a": 1, "b": 2},
    ),
}


@pytest.mark.parametrize("cast", NARROWING_CASTS)
@pytest.mark.parametrize("inner", NESTINGS)
@pytest.mark.parametrize("outer", NESTINGS)
def test_nested_columns_are_rejected_only_if_the_cast_changes_a_value(outer, inner, cast):
    found, wanted, fitting, lossy = NARROWING_CASTS[cast]
    for nest_type, nest in (NESTINGS[inner], NESTINGS[outer]):
        found, wanted = nest_type(found), nest_type(wanted)
        fitting, lossy = nest(fitting), nest(lossy)
    encoder = ParquetRowEncoder(pa.schema([("c", wanted)]), None)
    table = pa.table({"c": pa.array([fitting, None, lossy], found)})
    with pytest.raises(SerializationError, match="would lose data"):
        encoder.split_by_partition(table)
    [(_, batch)] = encoder.split_by_partition(pa.table({"c": pa.array([fitting, None], found)}))
    assert batch.column("c").equals(pa.array([fitting, None], wanted))


@pytest.mark.parametrize(
    ("arrow_type", "column"),
    [
        (pa.string(), pa.DictionaryArray.from_arrays([0], pa.array(["a"], pa.string_view()))),
        (
            pa.struct([("s", pa.list_(pa.int64()))]),
            pa.StructArray.from_arrays(
                [pa.ListViewArray.from_arrays([0, 3], [1, 1], [1, 2, 3, 4])[:1]], ["s"]
            ),
        ),
    ],
    ids=["dictionary of string views", "nested list view"],
)
def test_a_column_that_arrow_cannot_cast_correctly_is_rejected(arrow_type, column):
    encoder = ParquetRowEncoder(pa.schema([("c", arrow_type)]), None)
    with pytest.raises(SerializationError, match="'c' does not fit"):
        encoder.split_by_partition(pa.table({"c": column}))


@pytest.mark.parametrize(
    "view",
    [
        pa.array([[1], None, [], [2, 3]], pa.list_view(pa.int64())),
        pa.array([[1], [2], [3]], pa.large_list_view(pa.int64()))[1:],
        pa.ListViewArray.from_arrays([0, 3], [1, 1], [1, 2, 3, 4])[:1],
        pa.ListViewArray.from_arrays([2, 0], [2, 3], [1, 2, 3, 4]),
    ],
    ids=["nulls", "slice", "gap", "overlap"],
)
def test_a_list_view_column_keeps_its_lists(view):
    encoder = ParquetRowEncoder(pa.schema([("c", pa.list_(pa.int32()))]), None)
    [(_, batch)] = encoder.split_by_partition(pa.table({"c": pa.chunked_array([view, view])}))
    assert batch.column("c").to_pylist() == 2 * view.to_pylist()


def test_values_outside_a_slice_do_not_cause_a_rejection():
    encoder = ParquetRowEncoder(pa.schema([("c", pa.map_(pa.int64(), pa.float32()))]), None)
    maps = pa.array([[(1, 1e300)], [(2, 0.5)], [(3, 1e300)]], pa.map_(pa.int64(), pa.float64()))
    [(_, batch)] = encoder.split_by_partition(pa.table({"c": maps.slice(1, 1)}))
    assert batch.to_pylist() == [{"c": [(2, 0.5)]}]


@pytest.mark.parametrize(
    ("arrow_type", "given"),
    [
        (pa.list_(pa.float32()), {"c": [1e300]}),
        (pa.struct([("a", pa.float32())]), {"c": {"a": 1e300}}),
        (pa.float32(), pa.table({"c": pa.array([1e300]).dictionary_encode()})),
    ],
    ids=["list in a row", "struct in a row", "dictionary column"],
)
def test_a_float_never_overflows_to_infinity(tmp_path, arrow_type, given):
    sink = Files(tmp_path, format="parquet", schema=pa.schema([("c", arrow_type)]))
    with pytest.raises(SerializationError, match="would lose data"):
        sink.encode(given)


def test_times_at_midnight_become_dates(tmp_path):
    midnight = datetime(2026, 1, 2)  # noqa: DTZ001 - as pandas has dates
    table = pa.table({"c": pa.array([midnight, None], pa.timestamp("ns"))})
    schema = pa.schema([("c", pa.date32())])
    found = written(tmp_path, [table, {"c": midnight}], schema=schema, partition_by=None)
    assert found["out"]["c"].to_list() == [date(2026, 1, 2), None, date(2026, 1, 2)]


@pytest.mark.parametrize(
    ("arrow_type", "says"),
    [
        (pa.month_day_nano_interval(), "cannot be written as Parquet"),
        (pa.list_(pa.dictionary(pa.int8(), pa.string())), "nested dictionary type"),
    ],
)
def test_an_unsupported_schema_is_rejected_when_the_sink_is_created(tmp_path, arrow_type, says):
    with pytest.raises(ConfigError, match=says):
        Files(tmp_path, format="parquet", schema=pa.schema([("c", arrow_type)]))


class Total(NamedTuple):
    user: str
    total: int | None


def test_a_schema_is_given_as_classes_mappings_or_arrow(tmp_path):
    expected = pa.schema(
        [pa.field("user", pa.string(), nullable=False), pa.field("total", pa.int64())]
    )
    assert to_arrow_schema(Total) == expected == to_arrow_schema({"user": str, "total": int | None})
    assert to_arrow_schema(expected) is expected
    with pytest.raises(ConfigError, match="is not a valid schema"):
        to_arrow_schema("user")
    with pytest.raises(ConfigError, match="not a column of the schema"):
        ParquetRowEncoder(expected, "day")
    found = written(tmp_path, [Total("a", 1)], schema=Total, partition_by=None)
    assert found["out"].rows() == [("a", 1)]


def test_equal_schemas_have_equal_checksums():
    one, two = (ParquetRowEncoder(to_arrow_schema({"n": int, "p": str}), "p") for _ in range(2))
    assert (
        one.checksum
        == two.checksum
        != ParquetRowEncoder(to_arrow_schema({"n": str}), None).checksum
    )


def test_packed_rows_that_cannot_be_read_are_data_at_risk(tmp_path):
    with (
        (tmp_path / "out").open("wb") as file,
        pytest.raises(DataAtRisk, match="cannot read committed rows"),
    ):
        write_parquet([b"no stream"], file)
