"""Each row is in the partition in which readers look for it."""

from __future__ import annotations

import re
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from math import inf, nan
from uuid import UUID

import pyarrow as pa
import pytest
from pyiceberg.avro.decoder import StreamingBinaryDecoder
from pyiceberg.partitioning import _to_partition_representation

from onceflow.sinks.outbox import ProgressMoved

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
INSTANTS = [
    datetime.min.replace(tzinfo=UTC),
    EPOCH - timedelta(microseconds=1),
    EPOCH,
    datetime.max.replace(tzinfo=UTC),
]
SOURCES = [
    (pa.bool_(), [True, False], ["void"]),
    (pa.int32(), [-1, 0, 2**31 - 1], ["bucket[7]", "truncate[10]"]),
    (pa.int64(), [-11, 2**63 - 1], ["bucket[7]", "truncate[10]"]),
    (pa.float32(), [nan, 0.0, -0.0, inf], []),
    (pa.float64(), [nan, 0.5, -inf], []),
    (pa.decimal128(4, 2), [Decimal("-99.89"), Decimal("-1.28")], ["bucket[7]", "truncate[10]"]),
    (pa.decimal128(38, 0), [Decimal("9" * 38)], ["bucket[7]", "truncate[10]"]),
    (pa.date32(), [each.date() for each in INSTANTS], ["bucket[7]", "year", "month", "day"]),
    (pa.time64("us"), [time.min, time.max], ["bucket[7]"]),
    (pa.timestamp("us"), [e.replace(tzinfo=None) for e in INSTANTS], ["month", "hour"]),
    (pa.timestamp("us", "UTC"), INSTANTS, ["bucket[7]", "year", "month", "day", "hour"]),
    (pa.string(), ["", "null", "../a b?#%\0", "é😀" * 300], ["bucket[7]", "truncate[2]"]),
    (pa.uuid(), [UUID(int=1), UUID(int=2**128 - 1)], ["bucket[7]"]),
    (pa.binary(2), [b"\xff\0"], ["bucket[7]"]),
    (pa.binary(), [b"", b"\xff" * 300], ["bucket[7]", "truncate[2]"]),
]


@pytest.mark.parametrize(("kind", "values", "others"), SOURCES, ids=[str(e[0]) for e in SOURCES])
def test_partition_values_equal_the_scalar_transforms(lake, kind, values, others):
    names = others if pa.types.is_fixed_size_binary(kind) else ["identity", *others]
    transforms = {f"c{n}": each for n, each in enumerate(names)}
    sink = lake.create({"id": pa.int32()} | dict.fromkeys(transforms, kind), transforms.items())
    values = [*values, None] * 2
    lake.deliver(sink, [{"id": n} | dict.fromkeys(transforms, e) for n, e in enumerate(values)])
    table = lake.table
    source = table.schema().find_type("c0")
    for value, (_, partition) in zip(values, lake.read_files(), strict=True):
        plain = (
            value.bytes if isinstance(value, UUID) else _to_partition_representation(source, value)
        )
        for index, field in enumerate(table.spec().fields):
            found = getattr(partition[index], "bytes", partition[index])
            assert repr(found) == repr(field.transform.transform(source)(plain))
    paths = [each.file_path for each in lake.list_files()]
    assert len(paths) == len(values) // 2
    assert not re.search("%(?![0-9A-F]{2})", " ".join(paths))


@pytest.mark.parametrize(
    ("kind", "lowest"), [(pa.int32(), -(2**31)), (pa.int64(), -(2**63)), (pa.decimal128(2, 0), -99)]
)
def test_truncation_below_the_range_of_the_type_is_written(lake, kind, lowest):
    lake.deliver(lake.create({"id": kind}, [("id", "truncate[70]")]), {"id": lowest}, {"id": 1})
    assert lake.read_ids("id < 0") == [lowest]


def test_nested_source_is_null_below_a_null_struct(lake):
    inner = pa.struct([("other", pa.int32()), ("on", pa.date32())])
    sink = lake.create({"id": pa.int32(), "a": pa.struct({"b": inner})}, [("a.b.on", "year")])
    values = [{"b": {"on": date(1975, 1, 1)}}, {}, None]
    lake.deliver(sink, [{"id": n, "a": each} for n, each in enumerate(values)])
    assert [partition[0] for _, partition in lake.read_files()] == [5, None, None]


@pytest.mark.parametrize("is_hashed", ["true", "false"])
def test_odd_column_names_can_be_partition_sources(lake, is_hashed):
    row = dict.fromkeys(["a b", "a.b", "0", "größe/€", "count_all", "n" * 300], "v" * 300)
    sink = lake.create(
        dict.fromkeys(row, pa.string()),
        [(each, "identity") for each in row],
        {"write.object-storage.enabled": is_hashed},
    )
    lake.deliver(sink, row, pa.Table.from_pylist([row]))
    assert lake.read() == [row, row]


def test_rows_are_written_again_if_the_partitioning_changes_before_the_commit(lake):
    sink = lake.create({"id": pa.int32()})
    lake.write(sink, sink.encode({"id": 15}).payload)
    lake.table.update_spec().add_field("id", "truncate[10]").commit()
    with pytest.raises(ProgressMoved):
        sink.commit()
    lake.deliver(sink, {"id": 15})
    assert [partition[0] for _, partition in lake.read_files()] == [10]


def test_source_of_an_earlier_partitioning_can_be_dropped(lake):
    sink = lake.create({"id": pa.int32(), "a": pa.int32()}, [("a", "identity")])
    lake.deliver(sink, {"id": 1, "a": 1})
    lake.table.update_spec().remove_field("a").commit()
    lake.table.update_schema().delete_column("a").commit()
    lake.deliver(sink, {"id": 2, "a": 2})
    assert lake.table.current_snapshot().summary["total-records"] == "2"


def test_required_source_may_have_a_null_partition_value(lake):
    field = pa.field("id", pa.int32(), nullable=False)
    sink = lake.create([field, ("a", pa.struct([field]))], [("id", "void"), ("a.id", "identity")])
    lake.deliver(sink, {"id": 1})
    assert [(each[0], each[1]) for _, each in lake.read_files()] == [(None, None)]


def test_manifest_merging_does_not_round_partition_values(lake, monkeypatch):
    merge = {"commit.manifest-merge.enabled": "true", "commit.manifest.min-count-to-merge": "2"}
    sink = lake.create({"c": pa.float64()}, [("c", "identity")], merge)
    for _ in range(2):
        lake.deliver(sink, {"c": 0.1})
    # Only pyiceberg's compiled decoder rounds doubles.
    monkeypatch.setattr("pyiceberg.avro.file.new_decoder", StreamingBinaryDecoder)
    assert [each.partition[0] for each in lake.list_files()] == [0.1, 0.1]
