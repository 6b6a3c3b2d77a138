"""Iceberg against the contract of outbox sinks, and against Iceberg's Java library as a reader."""

from __future__ import annotations

from contextlib import closing
from datetime import date, datetime, time
from decimal import Decimal
from http import HTTPStatus
from itertools import cycle
from uuid import UUID

import pyarrow as pa
import pytest
from pyiceberg.catalog import load_catalog
from pyiceberg.types import DecimalType, DoubleType, LongType

from harness.lake.catalog_proxy import CatalogProxy, build_error
from harness.lake.servers import READER, SECRET, serve_lake
from onceflow.errors import ConfigError
from onceflow.sinks import Iceberg
from onceflow.sinks.gid import Scope
from onceflow.sinks.outbox import OutboxRun
from onceflow.testing.outbox_contract import OutboxContract, TargetSystem

SCOPE = Scope("0123456789abcdef")
IDS = pa.schema({"id": pa.int64()})


@pytest.fixture(scope="module")
def lake():
    yield from serve_lake()


@pytest.fixture
def proxy(lake):
    with CatalogProxy(lake) as made:
        yield made


class IcebergTarget(TargetSystem):
    """A table. It has no constraints beyond its schema, which ``encode`` checks."""

    scope = SCOPE
    stores_rejected_messages = False

    def __init__(self, table, properties):
        self.table, self.properties = table, properties

    def sink(self, name="sink"):
        return Iceberg(self.table, catalog=self.properties, name=name)

    def refused(self, _):
        return None


class LocalTarget(IcebergTarget):
    def visible(self):
        with load_catalog(**self.properties) as catalog:
            return sorted(catalog.load_table(self.table).scan().to_arrow()["id"].to_pylist())

    def break_connections(self):
        pass


class RestTarget(IcebergTarget):
    def __init__(self, lake, proxy):
        super().__init__(lake.create_table(IDS), proxy.properties)
        self._lake, self._proxy, self._arrivals = lake, proxy, cycle([True, False])

    def visible(self):
        return [row["id"] for row in self._lake.read(self.table)]

    def break_connections(self):
        """Lose either the next commit or its response, in turns."""

        def lose(request):
            if not request.body:
                return request.forward()
            self._proxy.clear()
            if next(self._arrivals):
                request.forward()
            return None

        self._proxy.rule = lose


class TestSqliteCatalog(OutboxContract):
    @pytest.fixture
    def target(self, tmp_path):
        properties = {"uri": f"sqlite:///{tmp_path}/catalog.db", "warehouse": tmp_path.as_uri()}
        with load_catalog("tests", **properties) as catalog:
            catalog.create_namespace("tests")
            catalog.create_table("tests.rows", IDS)
        return LocalTarget("tests.rows", {"name": "tests", **properties})


@pytest.mark.long
class TestRestCatalogAndS3(OutboxContract):
    @pytest.fixture
    def target(self, lake, proxy):
        return RestTarget(lake, proxy)


def deliver(lake, table, *values, meanwhile=lambda: None):
    """Encode values, call ``meanwhile``, and commit them."""
    with closing(Iceberg(table, catalog=lake.properties)) as sink:
        sink.open(SCOPE)
        messages = [message for each in values for message in sink.encode(each).payload]
        meanwhile()
        sink.write([OutboxRun(0, "topic", None, len(messages), range(len(messages)), messages)])
        sink.commit()


def unchanged(value):
    return value


TIMES = ["1969-12-31T23:59:59.999999", "2025-03-01T00:00:01"]
# Java compares UUIDs as signed numbers, and skips even its own files if they have both signs.
UUIDS = ["f79c3e09-677c-4bbd-a479-3f349cb785e7", "80000000-0000-0000-0000-000000000001"]
HASHED = ["identity", "bucket[7]"]
TRUNCATED, DATED = [*HASHED, "truncate[3]"], [*HASHED, "year", "month", "day"]
COLUMNS = {
    "boolean": (pa.bool_(), bool, [True, False], ["identity"]),
    "int": (pa.int32(), int, [-1, 2**31 - 1], [*TRUNCATED, "void"]),
    "long": (pa.int64(), int, [-(2**62), 2**63 - 1], TRUNCATED),
    "float": (pa.float32(), float, [0.1, "-Infinity", "NaN"], ["identity"]),
    "double": (pa.float64(), float, [1e300, -0.0, 0.0, "NaN"], ["identity"]),
    "decimal9": (pa.decimal128(9, 2), Decimal, ["-1.28", "0.00", "9999999.99"], TRUNCATED),
    "decimal18": (pa.decimal128(18, 0), Decimal, ["-1", "9" * 18], TRUNCATED),
    "decimal38": (pa.decimal128(38, 1), Decimal, ["-0.1", "9" * 37 + ".8"], TRUNCATED),
    "date": (pa.date32(), date.fromisoformat, ["1969-12-31", "2024-02-29"], DATED),
    "time": (pa.time64("us"), time.fromisoformat, ["00:00", "23:59:59.999999"], HASHED),
    "timestamp": (pa.timestamp("us"), datetime.fromisoformat, TIMES, [*DATED, "hour"]),
    "timestamptz": (
        *(pa.timestamp("us", "UTC"), datetime.fromisoformat),
        *([f"{each}Z" for each in TIMES], [*DATED, "hour"]),
    ),
    "string": (pa.string(), str, ["", "ü🙂/ ?#%+" * 5], TRUNCATED),
    "uuid": (pa.uuid(), lambda text: UUID(text).bytes, UUIDS, HASHED),
    "fixed": (pa.binary(2), bytes.fromhex, ["00ff", "ff00"], ["bucket[7]"]),
    "binary": (pa.binary(), bytes.fromhex, ["", "ff" * 20], TRUNCATED),
    "list": (pa.list_(pa.int32()), unchanged, [[], [1, None]], []),
    "map": (pa.map_(pa.string(), pa.int64()), unchanged, [{}, {"a": 1, "b": None}], []),
    "struct": (pa.struct({"a b": pa.list_(pa.string())}), unchanged, [{"a b": ["c"]}], []),
}
"""For each type: its Arrow type, a parser, values as Java prints them, and partition transforms."""


def check_round_trip(lake, kind, columns, partitioning=()):
    """Deliver each value of a type as a dict and in an Arrow table, and let Java read them."""
    arrow_type, parse, printed, _ = COLUMNS[kind]
    schema = pa.schema({"id": pa.int64(), **dict.fromkeys(columns, arrow_type)})
    table = lake.create_table(schema, partitioning)
    rows, expected = (
        [{"id": n, **dict.fromkeys(columns, each)} for n, each in enumerate([*values, None] * 2)]
        for values in (map(parse, printed), printed)
    )
    half = len(rows) // 2
    deliver(lake, table, rows[:half], pa.Table.from_pylist(rows[half:], schema))
    assert lake.read(table) == expected
    assert lake.audit(table) == []


@pytest.mark.long
@pytest.mark.parametrize("kind", COLUMNS)
def test_java_reads_every_column_type(lake, kind):
    check_round_trip(lake, kind, ["value"])


@pytest.mark.long
@pytest.mark.parametrize("kind", [kind for kind, (*_, transforms) in COLUMNS.items() if transforms])
def test_java_computes_the_same_partitions(lake, kind):
    transforms = {f"value{n}": each for n, each in enumerate(COLUMNS[kind][-1])}
    check_round_trip(lake, kind, transforms, transforms.items())


@pytest.mark.long
def test_open_rejects_fixed_partition_values_which_java_could_not_read(lake):
    table = lake.create_table(pa.schema({"code": pa.binary(2)}), [("code", "identity")])
    with (
        closing(Iceberg(table, catalog=lake.properties)) as sink,
        pytest.raises(ConfigError, match="Partition by a bucket"),
    ):
        sink.open(SCOPE)


@pytest.mark.long
@pytest.mark.parametrize("label", ["label", "renamed"])
@pytest.mark.parametrize("is_partitioned", [False, True])
def test_java_reads_rows_that_were_encoded_before_a_schema_change(lake, label, is_partitioned):
    narrow = {"id": pa.int32(), "ratio": pa.float32(), "price": pa.decimal128(9, 2)}
    schema = pa.schema({**narrow, "label": pa.string()})
    transforms = ["bucket[7]", "identity", "truncate[10]", "truncate[1]"] if is_partitioned else []
    table = lake.create_table(schema, zip(schema.names, transforms, strict=False))

    def change_schema():
        with lake.load_table(table).update_schema() as update:
            update.update_column("id", LongType()).update_column("ratio", DoubleType())
            update.update_column("price", DecimalType(20, 2)).add_column("added", LongType())
            update.rename_column("label", label)

    row = {"ratio": 0.5, "price": Decimal("-1.25"), "label": "ab"}
    batch = pa.Table.from_pylist([{"id": 2, **row}], schema)
    deliver(lake, table, {"id": 1, **row}, batch, meanwhile=change_schema)
    assert lake.read(table) == [
        {"id": n, "ratio": 0.5, "price": "-1.25", label: "ab", "added": None} for n in (1, 2)
    ]
    assert lake.audit(table) == []


@pytest.mark.long
@pytest.mark.parametrize(
    "changed",
    [{"s3.access-key-id": READER}, {"s3.access-key-id": "unknown"}, {"s3.secret-access-key": "x"}],
)
def test_open_fails_without_write_access_to_s3(lake, changed):
    sink = Iceberg(lake.create_table(IDS), catalog=lake.properties | changed)
    with pytest.raises(ConfigError, match="Cannot write to the Iceberg table") as raised:
        sink.open(SCOPE)
    assert SECRET not in str(raised.value)


@pytest.mark.long
@pytest.mark.parametrize("status", [HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN])
def test_open_fails_without_write_access_to_the_catalog(lake, proxy, status):
    proxy.rule = lambda request: build_error(status) if request.body else request.forward()
    sink = Iceberg(lake.create_table(IDS), catalog=proxy.properties)
    with pytest.raises(ConfigError, match=f"Cannot write to the Iceberg table .*{status.phrase}"):
        sink.open(SCOPE)
