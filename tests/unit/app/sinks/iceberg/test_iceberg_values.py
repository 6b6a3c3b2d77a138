"""Every value is either read back as it was yielded, or rejected before it reaches the outbox."""

from __future__ import annotations

import dataclasses
import enum
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from math import inf, nan
from uuid import UUID

import faust
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pydantic
import pytest
from pyiceberg.expressions import EqualTo
from pyiceberg.io.pyarrow import _pyarrow_to_schema_without_ids
from pyiceberg.schema import assign_fresh_schema_ids

from onceflow.errors import SerializationError
from onceflow.sinks import Delete
from onceflow.sinks.iceberg.data_files import create_fitter
from onceflow.sinks.iceberg.messages import encode_messages

INT, LONG, TEXT, MONEY = pa.int32(), pa.int64(), pa.string(), pa.decimal128(9, 2)
LOCAL, INSTANT, DATE, TIME = (
    pa.timestamp("us"),
    pa.timestamp("us", "UTC"),
    pa.date32(),
    pa.time64("us"),
)
POINT = pa.struct([pa.field("x", INT, nullable=False), ("y", TEXT)])
AWARE = datetime(2025, 1, 31, 12, tzinfo=UTC)
NAIVE = AWARE.replace(tzinfo=None)
EAST = timezone(timedelta(hours=2))
ENDS = [datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)]
EXTREMES = {
    "boolean": (pa.bool_(), [False, True]),
    "int": (INT, [-(2**31), 2**31 - 1]),
    "long": (LONG, [-(2**63), 2**63 - 1]),
    "float": (pa.float32(), [nan, -inf]),
    "double": (pa.float64(), [-0.0, inf]),
    "decimal": (MONEY, [Decimal("-9999999.99"), Decimal("0.01")]),
    "date": (DATE, [date.min, date.max]),
    "time": (TIME, [time.min, time.max]),
    "timestamp": (LOCAL, [each.replace(tzinfo=None) for each in ENDS]),
    "timestamptz": (INSTANT, ENDS),
    "string": (TEXT, ["", "\0é\U0010ffff"]),
    "uuid": (pa.uuid(), [UUID(int=0), UUID(int=2**128 - 1)]),
    "fixed": (pa.binary(2), [b"\0\0", b"\xff\xff"]),
    "binary": (pa.binary(), [b"", b"\xff" * 20]),
}


def required(kind):
    return pa.field("x", kind, nullable=False)


SHAPES = {
    "plain": (lambda kind: kind, lambda value: value),
    "list": (pa.list_, lambda value: [value, None]),
    "struct": (lambda kind: pa.struct([required(kind)]), lambda value: {"x": value}),
    "map": (lambda kind: pa.map_(kind, kind), lambda value: [(value, value)]),
    "deep": (
        lambda kind: pa.list_(
            pa.struct([required(pa.struct([required(pa.list_(required(kind)))]))])
        ),
        lambda value: [None, {"x": {"x": [value]}}, {"x": {"x": []}}],
    ),
    "structs": (
        lambda kind: pa.struct([required(pa.struct([required(kind)]))]),
        lambda value: {"x": {"x": value}},
    ),
}


def describe(value):
    """Return a text that equates NaNs, and tells types and the signs of zero apart."""
    return repr(value).replace("zoneinfo.ZoneInfo(key='UTC')", repr(UTC))


@pytest.mark.parametrize("shape", SHAPES)
def test_every_type_is_read_back_from_rows_and_from_arrow(lake, shape):
    wrap_type, wrap = SHAPES[shape]
    sink = lake.create({"id": INT} | {n: wrap_type(kind) for n, (kind, _) in EXTREMES.items()})
    rows = [{"id": i} | {n: wrap(each[i]) for n, (_, each) in EXTREMES.items()} for i in (0, 1)]
    rows.append({"id": 2} | dict.fromkeys(EXTREMES))
    lake.deliver(sink, rows)
    table = pq.read_table(lake.list_files()[0].file_path)
    lake.table.update_spec().add_field("id", "truncate[10]").commit()
    lake.deliver(
        sink, table[:1], table[1:].to_batches()[0], table[:0], [], table[2:].select(["id"])
    )
    expected = [describe(rows[each]) for each in (0, 0, 1, 1, 2, 2, 2)]
    assert [describe(row) for row, _ in lake.read_files()] == expected


def test_decimals_of_every_precision_keep_all_digits(lake):
    kinds = {f"d{p}_{s}": pa.decimal128(p, s) for p in range(1, 39) for s in (0, p)}
    rows = [
        {name: Decimal((sign, (9,) * e.precision, -e.scale)) for name, e in kinds.items()}
        for sign in (0, 1)
    ]
    rows.append(dict.fromkeys(kinds, Decimal(0)))
    lake.deliver(lake.create(kinds), rows, pa.Table.from_pylist(rows))
    assert lake.read() == rows * 2


CONVERTED = [
    (INT, 3.0, 3),
    (INT, np.int64(3), 3),
    (pa.float64(), 3, 3.0),
    (MONEY, "12.5", Decimal("12.5")),
    (MONEY, 0.1, Decimal("0.1")),
    (MONEY, Decimal("1.5000"), Decimal("1.5")),
    (MONEY, 7, Decimal(7)),
    (DATE, "2025-01-31", NAIVE.date()),
    (DATE, pd.Timestamp("2025-01-31"), NAIVE.date()),
    (TIME, "12:00", time(12)),
    (LOCAL, "2025-01-31 12:00:00.000000000", NAIVE),
    (INSTANT, "2025-01-31T14:00:00+02:00", AWARE),
    (INSTANT, AWARE.astimezone(EAST), AWARE),
    (INSTANT, pd.Timestamp(AWARE), AWARE),
    (pa.uuid(), str(UUID(int=5)), UUID(int=5)),
    (TEXT, enum.StrEnum("Color", "red").red, "red"),
    (pa.binary(), bytearray(b"a"), b"a"),
    (POINT, {"x": 1}, {"x": 1, "y": None}),
    (POINT, {"y": "a", "x": 1}, {"x": 1, "y": "a"}),
    (pa.list_(DATE), ("2025-01-31",), [NAIVE.date()]),
    (pa.list_(pa.float32()), np.array([0.5]), [0.5]),
    (pa.map_(pa.list_(pa.uuid()), pa.list_(pa.uuid())), [[[bytes(16)], []]], [([UUID(int=0)], [])]),
    (pa.map_(TEXT, MONEY), {"a": "1"}, [("a", Decimal(1))]),
]


def test_unambiguous_forms_are_converted_alike_in_rows_and_arrow(lake):
    kinds, given, expected = (
        {f"c{n}": each[part] for n, each in enumerate(CONVERTED)} for part in range(3)
    )
    lake.deliver(lake.create(kinds), given, pa.Table.from_pylist([given]))
    assert lake.read() == [expected] * 2


def encode(kind, value):
    schema = assign_fresh_schema_ids(_pyarrow_to_schema_without_ids(pa.schema({"c": kind})))
    return encode_messages(value, 0, create_fitter(schema))


@pytest.mark.parametrize(
    ("kind", "value", "cause"),
    [
        (pa.bool_(), 1, "expected bool"),
        (INT, True, "expected int"),
        (INT, "1", "expected int"),
        (INT, 2**31, "range"),
        (INT, 1.5, "fraction"),
        (INT, nan, "NaN"),
        (LONG, AWARE, "expected int"),
        (pa.float32(), 1e39, "too large"),
        (pa.float32(), 2**24 + 1, "rounded"),
        (pa.float64(), 2**53 + 1, "rounded"),
        (MONEY, Decimal("0.001"), "decimal places"),
        (MONEY, Decimal(10**7), "too large"),
        (MONEY, 0.1 + 0.2, "decimal places"),
        (MONEY, "1,5", "not a number"),
        (MONEY, nan, "NaN"),
        (MONEY, inf, "too large"),
        (DATE, "20250131", "time_unit="),
        (DATE, 20250131, "time_unit="),
        (DATE, "2025-02-30", "day"),
        (DATE, NAIVE, "time would be lost"),
        (DATE, AWARE.replace(hour=0, tzinfo=EAST), "would be lost"),
        (TIME, "1230", "time_unit="),
        (TIME, 1230, "time_unit="),
        (LOCAL, "1701011200", "time_unit="),
        (INSTANT, 1738324800, "time_unit="),
        (INSTANT, NAIVE, "no time zone"),
        (INSTANT, "0001-01-01T00:00:00+02:00", "range"),
        (TEXT, 1, "expected str"),
        (TEXT, b"a", "expected str"),
        (pa.binary(), "YQ==", "expected bytes"),
        (pa.binary(2), b"a", "1 bytes"),
        (pa.uuid(), "5", "UUID"),
        (pa.list_(TEXT), "ab", "expected list"),
        (pa.list_(required(INT)), [1, None], "element' is required"),
        (POINT, {"y": "a"}, "x' is required"),
        (POINT, {"x": 1, "z": 1}, "z', only x, y"),
        (POINT, [1, 2], "expected a dict"),
        (pa.map_(INT, INT), [(1, 1), (1, 2)], "duplicate key"),
        (pa.map_(INT, INT), [(None, 1)], "key' is required"),
        (pa.map_(MONEY, INT), {"0": 1, "-0.0": 2}, "duplicate key"),
        (pa.map_(pa.float32(), INT), [(1.0, 1), (1 + 1e-12, 2)], "duplicate key"),
    ],
    ids=str,
)
def test_rejection_names_column_and_cause_in_rows_and_arrow(kind, value, cause):
    for each in ({"c": value}, pa.table({"c": [None, value]})):
        with pytest.raises(SerializationError, match=f"column 'c.*{cause}"):
            encode(kind, each)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (TEXT, "\ud800"),
        (LONG, 2**64),
        (TIME, time(12, tzinfo=UTC)),
        (LOCAL, pd.NaT),
        (pa.list_(LONG), np.array([1], "datetime64[ns]")),
        (pa.map_(POINT, INT), [({"x": 1, "y": "a"}, 1), ({"y": "a", "x": 1}, 2)]),
        (LONG, pa.array([2**63], pa.uint64())),
        (LOCAL, pa.array([2**62], pa.timestamp("s"))),
        (INSTANT, pa.array([2**62], INSTANT)),
        (DATE, pa.array([2**31 - 1], DATE)),
        (DATE, pa.array([1]).view(pa.date64())),
        (TIME, pa.array([86_400 * 10**6]).view(TIME)),
        (TIME, pa.array([86_401], INT).view(pa.time32("s"))),
        (TEXT, pa.array([b"\xff"]).view(TEXT)),
        (MONEY, pa.array([10**12], pa.decimal128(20, 2)).view(MONEY)),
        (MONEY, pa.array([1], MONEY).view(pa.decimal128(9, 2**30))),
        (POINT, pa.StructArray.from_arrays([[1], [2]], ["x", "x"])),
        (pa.map_(INT, INT), pa.array([[(1, 1), (1, 2)]], pa.map_(INT, INT))),
    ],
)
def test_values_that_only_python_or_only_arrow_can_hold_are_rejected(kind, value):
    with pytest.raises(SerializationError, match="column 'c"):
        encode(kind, pa.table({"c": value}) if isinstance(value, pa.Array) else {"c": value})


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        ({"d": None}, "no column 'd'"),
        (pa.table({"d": [1]}), "no column 'd'"),
        (pa.table([[1], [2]], ["c", "c"]), "duplicate name"),
        ([{"c": 1}, Delete(1)], "append-only"),
        ('{"c": 1}', "Yield a dict"),
        (pd.DataFrame({"c": [1]}), "Arrow table"),
        (pl.DataFrame({"c": [1]}), "Arrow table"),
    ],
)
def test_values_that_are_no_rows_of_the_table_are_rejected(value, problem):
    with pytest.raises(SerializationError, match=problem):
        encode(INT, value)


@pytest.mark.parametrize("base", [faust.Record, pydantic.BaseModel, object])
def test_nested_models_keep_their_values(lake, base):
    def define(name, **fields):
        cls = type(name, (base,), {"__annotations__": fields, "__module__": __name__})
        return dataclasses.dataclass(cls) if base is object else cls

    item = define("LakeItem", price=Decimal, at=datetime, weight=float, code=bytes)
    order = define("LakeOrder", first=item, rest=list[item], by_id=dict[int, item])
    kind = pa.struct({"price": MONEY, "at": INSTANT, "weight": pa.float64(), "code": pa.binary()})
    sink = lake.create({"first": kind, "rest": pa.list_(kind), "by_id": pa.map_(INT, kind)})
    fields = {"price": Decimal("1.5"), "at": AWARE, "weight": inf, "code": b"\xff"}
    value = order(first=item(**fields), rest=[item(**fields)], by_id={1: item(**fields)})
    lake.deliver(sink, value, [value])
    assert lake.read() == [{"first": fields, "rest": [fields], "by_id": [(1, fields)]}] * 2


def test_extra_fields_of_models_are_written_only_where_they_have_a_column(lake):
    class Point(pydantic.BaseModel, extra="allow"):
        x: int

    class Order(pydantic.BaseModel, extra="allow"):
        point: Point
        url: pydantic.AnyUrl

    sink = lake.create({"id": INT, "point": POINT, "url": TEXT})
    row = {"id": 1, "point": {"x": 1, "y": "a"}, "url": "shop://a/b"}
    lake.deliver(sink, Order(**row, other=2), row | {"point": Point(x=1, y="a", z=2)})
    assert lake.read() == [row] * 2


def test_tables_of_polars_and_pandas_are_written(lake):
    kinds = {
        "id": INT,
        "tag": TEXT,
        "at": INSTANT,
        "n": LONG,
        "point": POINT,
        "tags": pa.list_(TEXT),
    }
    full = {"id": 1, "tag": "a", "at": AWARE, "n": 5, "point": {"x": 1, "y": "b"}, "tags": ["c"]}
    rows = [full, dict.fromkeys(kinds) | {"id": 2}]
    polars = pl.DataFrame(rows).cast({"tag": pl.Categorical})
    pandas = pd.DataFrame(rows).astype({"tag": "category", "at": "datetime64[ns, Asia/Tokyo]"})
    lake.deliver(lake.create(kinds), polars.to_arrow(), pa.table(polars), pa.table(pandas))
    assert lake.read() == [rows[0]] * 3 + [rows[1]] * 3


def test_arrow_layouts_are_written_without_their_hidden_values(lake):
    mask, numbers = pa.array([False, True]), pa.list_(INT)
    cases = [
        (TEXT, pa.chunked_array([pa.array([each]).dictionary_encode() for each in "ab"])),
        (INT, pa.DictionaryArray.from_arrays([0, 1], [1, None, 2**40])),
        (INT, pa.RunEndEncodedArray.from_arrays([2], [7])),
        (pa.float32(), pa.array([0.5, None], pa.float16())),
        (MONEY, pa.array([1, None], pa.decimal256(50, 4))),
        (MONEY, pa.array([1, None], pa.decimal32(3, 0))),
        (TIME, pa.array([1, None], pa.time32("s"))),
        (DATE, pa.array([date.max, None], pa.date64())),
        (numbers, pa.array([[2**40], [1], None, [2**40]])[1:3]),
        (numbers, pa.array([[1], None, [2**40]])[:2]),
        (numbers, pa.array([[1], None], pa.list_(INT, 1))),
        (numbers, pa.ListViewArray.from_arrays([1, 0], [1, 2], [1, 2])),
        (numbers, pa.ListArray.from_arrays([0, 1, 2], [1, 2], mask=mask)),
        (numbers, pa.nulls(2)),
        (pa.list_(required(INT)), pa.array([[1], [], [None]])[:2]),
        (pa.list_(required(INT)), pa.ListArray.from_arrays([0, 1, 2], [1, None], mask=mask)),
        (pa.struct({"x": INT}), pa.StructArray.from_arrays([[1, 2**40]], ["x"], mask=mask)),
        (pa.struct({"x": numbers}), pa.StructArray.from_arrays([[[1], [2]]], ["x"], mask=mask)),
    ]
    sink = lake.create({f"c{n}": kind for n, (kind, _) in enumerate(cases)})
    table = pa.table({f"c{n}": array for n, (_, array) in enumerate(cases)})
    lake.deliver(sink, table, table[:0])
    assert lake.read() == table.to_pylist()


def test_empty_tables_and_rows_keep_their_number_of_rows(lake):
    lake.deliver(lake.create({"id": INT}), {}, pa.table({}), pa.table({"a": [1, 2]}).select([]))
    assert lake.read_ids() == [None] * 3


@pytest.mark.parametrize("group_rows", [1, 100])
@pytest.mark.parametrize(
    "odd", ["z" * 4097, "a" * 4096, "\ud7ff" * 20, "\U0010ffff" * 20], ids=range(4)
)
def test_statistics_do_not_hide_long_strings_from_queries(lake, odd, group_rows):
    properties = {"write.parquet.row-group-limit": group_rows}
    lake.deliver(lake.create({"c": TEXT}, properties=properties), [{"c": "m"}, {"c": odd}])
    for each in ("m", odd):
        assert lake.read(EqualTo("c", each)) == [{"c": each}]
