"""One table of dates and times gives the same values, or the same advice, in every sink."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from datetime import UTC, date, datetime, time
from decimal import Decimal

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyiceberg.catalog import load_catalog

from contract.test_sink_values import SCOPE, Unchecked, Writer, by_callback
from harness.sinks.files_sink import visible_files
from onceflow.errors import ConfigError, SerializationError
from onceflow.sinks import Delete, Files, Iceberg, MySQL, PostgreSQL, SQLite

iso = datetime.fromisoformat
AT, EXACT = iso("2024-07-01T08:00Z"), iso("2024-07-01T08:00:00.123456Z")
DAY, SECONDS, NANOS = date(2024, 7, 1), 1719820800, 1719820800123456289
BERLIN = {"time_zone": "Europe/Berlin"}
SPELLINGS = [
    *("2024-07-01T08:00:00Z", "2024-07-01 13:30+05:30", "2024-07-01t04:00:00 -0400"),
    *("2024/07/01 08:00:00 UTC", "Mon, 1 Jul 2024 08:00:00 GMT", " 20240701T080000Z "),
    "2024-07-01T10:00+02:00[Europe/Paris]",
]
FRACTIONS = [
    *("2024-07-01T08:00:00.123456289Z", "2024-07-01T10:00:00,1234562+02:00"),
    "2024-07-01T10:00:00.123456[Europe/Paris]",
    pa.array([NANOS], pa.timestamp("ns", "Asia/Tokyo")),
]
INSTANTS = [(each, AT) for each in SPELLINGS] + [(each, EXACT) for each in FRACTIONS]
COLUMNS = {
    "plain": (
        "instant",
        {},
        [
            *INSTANTS,
            *((each, "time_unit=") for each in ("1719820812", 1.7e9, SECONDS * 10**6)),
            *((each, "time_zone=") for each in ("2024-07-01 08:00", iso("2024-07-01 08:00"), DAY)),
        ],
    ),
    "wall": ("local", {}, [(given, at.replace(tzinfo=None)) for given, at in INSTANTS]),
    "s": (
        "instant",
        {"time_unit": "s"},
        [
            *((each, AT) for each in (SECONDS, str(SECONDS), Decimal(SECONDS), AT)),
            *(
                (SECONDS + 0.123456, EXACT),
                (SECONDS * 1000, "time_unit='s'"),
                (float("nan"), "range"),
            ),
        ],
    ),
    "ms": (
        "local",
        {"time_unit": "ms"},
        [
            *((-1, iso("1969-12-31T23:59:59.999")), (253402214400000, iso("9999-12-31"))),
            (DAY, iso("2024-07-01")),
        ],
    ),
    "ns": ("instant", {"time_unit": "ns"}, [(NANOS + 700, EXACT), *INSTANTS]),
    "zoned": (
        "instant",
        BERLIN,
        [
            *(("2024-07-01 10:00", AT), (iso("2024-07-01 10:00"), AT), (AT, AT)),
            *(("2024-01-01", iso("2023-12-31T23:00Z")), ("2024-10-27 02:30", "clocks change")),
            *(("2024-07-01T10.5", "ISO 8601"), ("2024-07-01+02:00", "ISO 8601")),
        ],
    ),
    "berlin": ("local", BERLIN, [(e, iso("2024-07-01 10:00")) for e in (AT, "2024-07-01 10:00")]),
    "us_style": (
        "instant",
        {"time_format": "%m/%d/%Y %H:%M", **BERLIN},
        [
            ("7/1/2024 10:00", AT),
            ("2024-07-01T08:00Z", AT),
            ("31/1/2024 10:00", "time_format="),
        ],
    ),
    "dated": (
        "date",
        {},
        [
            *(
                (e, DAY)
                for e in ("2024-07-01", "2024/7/1", "1 Jul 2024", "2024-07-01T00:00:00.000Z")
            ),
            *((e, "time_format=") for e in ("01/07/2024", "7/31/2024", "01.07.2024")),
            *(("45474", "time_unit="), ("2024-07-01 08:00", "time would be lost")),
        ],
    ),
    "days": ("date", {"time_unit": "d"}, [(19905, DAY), (19905.5, "time would be lost")]),
    "dots": ("date", {"time_format": "%d.%m.%y"}, [("01.07.24", DAY)]),
    "digits": ("date", {"time_format": "%Y%m%d"}, [(20240701, DAY), (202471, "time_unit=")]),
    "clock": (
        "time",
        {"time_unit": "ms"},
        [
            *((123000, time(0, 2, 3)), ("08:00:00.123456289", EXACT.time())),
            *((86_400_000, "within a day"), ("2024-07-01 08:00", "date would be lost")),
        ],
    ),
}
"""Each column's type, arguments, and pairs of a value and its result or a part of its error."""

ARGUMENTS = {
    argument: {name: own[argument] for name, (_, own, _) in COLUMNS.items() if argument in own}
    for argument in ("time_unit", "time_zone", "time_format")
}
WAYS = (dict, by_callback, Unchecked, lambda row: pa.Table.from_pylist([row]))
INSTANT = pa.timestamp("us", "UTC")
ARROW = (pa.int64(), INSTANT, pa.timestamp("us"), pa.date32(), pa.time64("us"))


def declare(number, *kinds):
    types = dict(zip(("instant", "local", "date", "time"), kinds, strict=True))
    return {"id": number} | {name: types[kind] for name, (kind, _, _) in COLUMNS.items()}


def check_table(sink, read, columns=COLUMNS, to_stored=lambda value: value):
    """Write all values by all ways. ``read`` returns a column by id."""
    rows, expected = {}, []
    for name in columns:
        for given, result in COLUMNS[name][2]:
            is_arrow = isinstance(given, pa.Array)
            for way in [pa.table] if is_arrow else WAYS:
                number = len(rows)
                row = dict.fromkeys(COLUMNS) | {"id": number}
                row = way(({n: [e] for n, e in row.items()} if is_arrow else row) | {name: given})
                if not isinstance(result, str):
                    rows[number] = row
                    expected.append((name, number, given, to_stored(result)))
                elif way is not Unchecked:
                    with pytest.raises(SerializationError, match=f"'{name}'.*{result}"):
                        sink.encode(row)
    assert [rows[each] for each in Writer(sink).refused(rows)] == []
    found = {name: dict(read(name)) for name in columns}
    assert [(name, n, given, found[name][n]) for name, n, given, _ in expected] == expected


def check_keys(sink, scope, query):
    with closing(sink):
        sink.open(scope)
        Writer(sink).write(
            *({"k": SECONDS}, {"k": SPELLINGS[1]}, {"k": EXACT}, {"k": SECONDS + 1}),
            *(Delete(SECONDS + 0.123456), Delete("2024-07-01T10:00:01+02:00")),
        )
    assert query("SELECT count(*) FROM keyed") == [(1,)]


KEYED = {"table": "keyed", "key": ["k"], "time_unit": "s"}


@pytest.mark.parametrize("delivery", ["two_phase", "outbox"])
def test_postgresql(postgres_place, delivery):
    place, types = postgres_place, declare("int", "timestamptz", "timestamp", "date", "time")
    sink = PostgreSQL(place.dsn(), table="t", create_table=types, delivery=delivery, **ARGUMENTS)
    with closing(sink):
        sink.open(place.scope)
        check_table(sink, lambda name: place.sql(f"SELECT id, {name} FROM t"))
    sink = PostgreSQL(place.dsn(), create_table={"k": "timestamptz"}, delivery=delivery, **KEYED)
    check_keys(sink, place.scope, place.sql)


def test_postgresql_reads_arrays_and_rounds_text_in_every_spelling(postgres_place):
    sink = PostgreSQL(
        postgres_place.dsn(), table="t", create_table={"c": "timestamp[]"}, time_unit="ns"
    )
    row = {
        "c": [
            [NANOS, None],
            [f"2024-07-01T{e}" for e in ("08:00:00.1234559", "090000.1234559+01")],
        ]
    }
    with closing(sink):
        sink.open(postgres_place.scope)
        Writer(sink).write(row, pa.table({"c": [[NANOS]]}))
    at = EXACT.replace(tzinfo=None)
    assert postgres_place.sql("SELECT c FROM t") == [([[at, None], [at, at]],), ([at],)]


def test_mariadb(mariadb_place):
    place = mariadb_place
    types = declare("int", "timestamp(6) null", "datetime(6)", "date", "time(6)")

    def read(name):
        return place.sql(f"SET STATEMENT time_zone = '+00:00' FOR SELECT id, {name} FROM t")

    def to_stored(value):
        if isinstance(value, time):
            return datetime.combine(DAY, value) - datetime.combine(DAY, time.min)
        return value.replace(tzinfo=None) if isinstance(value, datetime) else value

    with closing(MySQL(place.dsn, table="t", create_table=types, **ARGUMENTS)) as sink:
        sink.open(place.scope)
        check_table(sink, read, to_stored=to_stored)
    check_keys(MySQL(place.dsn, create_table={"k": "datetime(6)"}, **KEYED), place.scope, place.sql)


def test_sqlite(tmp_path):
    path, types = tmp_path / "db", declare("INT", "TEXT", "DATETIME", "DATE", "TIME")
    sink = SQLite(path, table="t", create_table=types | {"zoned": "TIMESTAMPTZ"}, **ARGUMENTS)
    with closing(sink), closing(sqlite3.connect(path)) as client:
        sink.open(SCOPE)
        named = [name for name, (_, own, _) in COLUMNS.items() if own]
        check_table(sink, lambda name: client.execute(f"SELECT id, {name} FROM t"), named, str)
        keyed = SQLite(path, create_table={"k": "DATETIME"}, **KEYED)
        check_keys(keyed, SCOPE, lambda query: client.execute(query).fetchall())
    with pytest.raises(ConfigError, match="Name the columns"):
        SQLite(path, table="u", create_table={"at": "TEXT"}, time_unit="s").open(SCOPE)


def create_parquet(directory, schema, **arguments):
    sink = Files(directory, format="parquet", schema=schema, roll_interval_s=0, **arguments)
    sink.open(SCOPE)
    return sink, lambda: pq.ParquetFile(*visible_files(directory)).read()


def create_iceberg(directory, schema, **arguments):
    properties = {"uri": f"sqlite:///{directory}/db", "warehouse": f"file://{directory}"}
    with load_catalog(**properties) as catalog:
        catalog.create_namespace("shop")
        catalog.create_table("shop.t", schema)
    sink = Iceberg("shop.t", catalog=properties, **arguments)
    sink.open(SCOPE)
    return sink, lambda: pq.ParquetFile(*directory.rglob("*.parquet")).read()


@pytest.mark.parametrize("create", [create_parquet, create_iceberg])
def test_lake(tmp_path, create):
    sink, read = create(tmp_path, pa.schema(declare(*ARROW)), **ARGUMENTS)
    with closing(sink):
        check_table(
            sink, lambda name: zip(*read().select(["id", name]).to_pydict().values(), strict=True)
        )


@pytest.mark.parametrize("create", [create_parquet, create_iceberg])
def test_nested_fields_have_their_own_units(tmp_path, create):
    def nest(a, b):
        return pa.schema({"c": pa.list_(pa.struct({"a": a, "b": b})), "m": pa.map_(pa.int8(), a)})

    units = {"c": "ns", "c.element.b": "s", "m": "ns"}
    sink, read = create(tmp_path, nest(INSTANT, INSTANT), time_unit=units)
    row = {"c": [None, {"a": NANOS, "b": SECONDS}]}
    rows = [{"c": [{"b": 2**62}], "m": [(0, 0)]}, {}, row | {"m": [(1, -1)]}]
    tables = [
        pa.Table.from_pylist(rows, nest(each, pa.int64()))[1:]
        for each in (pa.int64(), pa.timestamp("ns", "UTC"))
    ]
    with closing(sink):
        Writer(sink).write(*tables, row)
    items, pairs = [None, {"a": EXACT, "b": AT}], [(1, iso("1969-12-31T23:59:59.999999Z"))]
    assert read().to_pydict() == {"c": [*[None, items] * 2, items], "m": [*[None, pairs] * 2, None]}


def test_parquet_keeps_nanoseconds_and_names_a_directory_by_its_date(tmp_path):
    schema = pa.schema({"day": pa.date32(), "at": pa.timestamp("ns", "UTC")})
    sink, read = create_parquet(
        tmp_path, schema, partition_by="day", time_unit={"day": "d", "at": "ns"}
    )
    rows = [{"day": "1 Jul 2024", "at": FRACTIONS[0]}, {"day": 19905, "at": NANOS}]
    with closing(sink):
        Writer(sink).write(*rows, *(pa.Table.from_pylist([each]) for each in rows))
    assert [each.parent.name for each in visible_files(tmp_path)] == ["day=2024-07-01"]
    assert read()["at"].to_pylist() == [pd.Timestamp(NANOS, tz=UTC)] * 4


@pytest.mark.parametrize(
    ("argument", "value"),
    [
        *(("time_unit", each) for each in ("millis", 1000, {"at": None})),
        *(("time_zone", each) for each in ("Berlin", "", {"ta": "UTC"})),
        *(("time_format", each) for each in ("dd/MM/yyyy", "%d/%m", "%Y %Z", "%Y %Q", "%Y %Y")),
    ],
    ids=str,
)
def test_invalid_arguments_are_named(tmp_path, argument, value):
    with pytest.raises(ConfigError, match=f"{argument}="):
        Files(tmp_path, format="parquet", schema={"at": datetime}, **{argument: value})


def test_iceberg_rejects_a_misspelled_column(tmp_path):
    with pytest.raises(ConfigError, match=r"names 'c\.at'.*are: c\.element\.at"):
        create_iceberg(
            tmp_path,
            pa.schema({"c": pa.list_(pa.struct({"at": INSTANT}))}),
            time_unit={"c.at": "s"},
        )


def test_postgresql_finds_one_number_in_a_long_column_of_text(postgres_place):
    place = postgres_place
    sink = PostgreSQL(place.dsn(), table="t", create_table={"c": "timestamptz"}, time_unit="s")
    with closing(sink):
        sink.open(place.scope)
        Writer(sink).write(pa.table({"c": [SPELLINGS[0]] * 200 + [str(SECONDS)]}))
    assert place.sql("SELECT c FROM t") == [(AT,)] * 201


def test_postgresql_rejects_a_date_that_a_time_column_would_drop(postgres_place):
    with closing(PostgreSQL(postgres_place.dsn(), table="t", create_table={"c": "time"})) as sink:
        sink.open(postgres_place.scope)
        with pytest.raises(SerializationError, match="its date would be lost"):
            sink.encode({"c": "30-Dec-1899 10:00"})
        Writer(sink).write({"c": "10:00 AM"})
    assert postgres_place.sql("SELECT c FROM t") == [(time(10),)]


@pytest.mark.parametrize("is_arrow", [False, True])
@pytest.mark.parametrize(
    ("number", "unit", "expected"),
    [
        (SECONDS * 1000, "ms", AT),
        (-5000, "ms", iso("1969-12-31T23:59:55Z")),
        (253_402_214_400_000, "ms", iso("9999-12-31T00:00Z")),
        (SECONDS, "s", AT),
        (SECONDS, "ms", iso("1970-01-20T21:43:40.8Z")),
        (SECONDS, None, None),
    ],
)
def test_parquet_needs_the_unit_of_an_integer(tmp_path, number, unit, expected, is_arrow):
    schema = pa.schema({"c": pa.timestamp("ms", "UTC")})
    row = pa.table({"c": [number]}) if is_arrow else {"c": number}
    with closing(Files(tmp_path, format="parquet", schema=schema, time_unit=unit)) as sink:
        sink.open(SCOPE)
        if expected is None:
            for _ in range(2):
                with pytest.raises(SerializationError, match="set the sink's time_unit="):
                    sink.encode(row)
        else:
            Writer(sink).write(row)
    found = [pq.read_table(each)["c"][0].as_py() for each in tmp_path.glob("*.parquet")]
    assert found == ([] if expected is None else [expected])
