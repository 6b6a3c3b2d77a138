"""What a commit leaves in a table's metadata and in Glue, and how its files are uploaded."""

from __future__ import annotations

import json
import sys
import threading
from copy import deepcopy
from itertools import count
from math import nan
from pathlib import Path
from types import SimpleNamespace

import pyarrow as pa
import pytest
from pyiceberg.catalog import load_catalog
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.table.update import SetPropertiesUpdate

from onceflow.decisions.outbox_progress import Progress
from onceflow.errors import ParticipantUnavailable
from onceflow.operate.check.rules import FindingLevel
from onceflow.operate.check.runner import check_iceberg_table
from onceflow.sinks.iceberg.catalog import connect
from onceflow.sinks.iceberg.commits import send_commit
from onceflow.sinks.iceberg.local_files import SyncedFileIO

COLUMNS = {"id": pa.int64()}
AGE, CLEANUP = "history.expire.max-snapshot-age-ms", "write.metadata.delete-after-commit.enabled"


def move_ahead(lake, log=None):
    """Add an hour to a time in the metadata, like a writer with a fast clock, and return it."""
    file = Path(lake.table.metadata_location.removeprefix("file://"))
    data = json.loads(file.read_text())
    entry, key = (data[log][-1], "timestamp-ms") if log else (data, "last-updated-ms")
    entry[key] += 3_600_000
    file.write_text(json.dumps(data))
    return entry[key]


@pytest.mark.parametrize("log", [None, "snapshots", "snapshot-log", "metadata-log"])
def test_sent_snapshot_is_later_than_the_last_update(lake, monkeypatch, log):
    # Like a REST catalog, this one then stores the snapshot as it is sent.
    monkeypatch.setattr("onceflow.sinks.iceberg.catalog.install_commit_hooks", lambda _: None)
    sink = lake.create(COLUMNS)
    lake.deliver(sink, {"id": 1})
    ahead_ms = move_ahead(lake, log)
    lake.deliver(sink, {"id": 2})
    found = lake.table.metadata
    assert found.last_updated_ms == found.snapshot_log[-1].timestamp_ms == ahead_ms + 1


def test_snapshot_is_later_than_an_update_during_its_commit(lake, monkeypatch):
    sink, original, times = lake.create(COLUMNS), SqlCatalog.commit_table, []
    monkeypatch.setattr(
        SqlCatalog, "commit_table", lambda *each: times.append(move_ahead(lake)) or original(*each)
    )
    lake.deliver(sink, {"id": 1})
    assert lake.table.current_snapshot().timestamp_ms > times[-1]


def test_commit_without_a_snapshot_does_not_go_back_in_time(lake):
    lake.create(COLUMNS)
    ahead_ms = move_ahead(lake)
    with connect(lake.properties, 60) as catalog:
        send_commit(
            catalog.load_table("shop.orders"), [], [SetPropertiesUpdate(updates={"a": "b"})]
        )
    assert lake.table.metadata.last_updated_ms > ahead_ms


def test_summary_grows_only_by_the_offsets_of_the_outbox_partitions(lake):
    sink = lake.create(COLUMNS)
    for numbers in ([0], range(1, 49)):
        sink.replace_many_progress(dict.fromkeys(numbers, (None, Progress("t", 0))))
    first, second = lake.table.snapshots()
    sizes = [len(each.summary.model_dump_json()) for each in (first, second)]
    assert sizes[1] - sizes[0] < 48 * 10


@pytest.mark.parametrize("is_arrow", [False, True])
@pytest.mark.parametrize("partitioning", [[], [("float", "identity")]])
def test_nans_are_counted_at_any_depth(lake, is_arrow, partitioning):
    double = pa.float64()
    columns = dict.fromkeys(["double", "null", "unmeasured"], double) | {
        "float": pa.float32(),
        "struct": pa.struct({"a": double}),
        "list": pa.list_(pa.struct({"a": double})),
        "map": pa.map_(double, pa.list_(double)),
    }
    sink = lake.create(columns, partitioning, {"write.metadata.metrics.column.unmeasured": "none"})
    rows = [
        dict.fromkeys(["double", "float", "unmeasured"], each)
        | {"struct": {"a": each}, "list": [{"a": each}, None] * 2, "map": {1.0: [each] * 3}}
        for each in (nan, 1.0, nan, None)
    ] + [{"double": 2.0}]
    lake.deliver(sink, pa.Table.from_pylist(rows, pa.schema(columns))[1:] if is_arrow else rows[1:])
    totals, schema = {}, lake.table.schema()
    for file in lake.list_files():
        for field_id, nans in file.nan_value_counts.items():
            name = schema.find_column_name(field_id)
            totals[name] = totals.get(name, 0) + nans
    nested = {"struct.a": 1, "list.element.a": 2, "map.key": 0, "map.value.element": 3}
    assert totals == {"double": 1, "float": 1, "null": 0} | nested
    [manifest] = lake.table.current_snapshot().manifests(lake.table.io)
    assert [each.contains_nan for each in manifest.partitions] == [True] * len(partitioning)


def test_filters_find_a_nan_between_equal_values(lake, caplog):
    sink = lake.create(COLUMNS | {"v": pa.float64(), "plain": pa.float64()})
    lake.deliver(sink, [{"id": n, "v": v, "plain": 1} for n, v in enumerate([1, nan, 1])])
    assert lake.read_ids("v is nan") == lake.read_ids("v != 1") == [1]
    [file] = lake.list_files()
    assert (sorted(file.upper_bounds), file.value_counts[2], file.null_value_counts[2]) == (
        [1, 3],
        3,
        0,
    )
    assert "statistics missing" not in caplog.text


def watch_uploads(monkeypatch, function):
    """Upload one file at a time, pass its number to a function first, and return the counter."""
    original, numbers = SyncedFileIO.new_output, count()

    def new_output(self, location):
        if location.endswith(".parquet"):
            function(next(numbers))
        return original(self, location)

    monkeypatch.setenv("PYICEBERG_MAX_WORKERS", "1")
    monkeypatch.setattr(SyncedFileIO, "new_output", new_output)
    return numbers


@pytest.mark.parametrize(("failing", "uploads"), [({0}, 1 + 5), ({2}, 6), ({2, 3}, 4 + 5)])
def test_failed_file_is_retried_once_and_then_ends_its_batch(lake, monkeypatch, failing, uploads):
    def fail(number):
        if number in failing:
            raise OSError("slow down")

    sink, rows = lake.create(COLUMNS, [("id", "identity")]), [{"id": n} for n in range(5)]
    numbers = watch_uploads(monkeypatch, fail)
    if failing != {2}:
        with pytest.raises(ParticipantUnavailable, match="slow down"):
            lake.deliver(sink, rows)
    lake.deliver(sink, rows)
    assert (lake.read(), next(numbers)) == (rows, uploads)


@pytest.mark.long
def test_hung_upload_delays_only_its_own_file(lake, monkeypatch):
    def hang(number):
        if number == 1:
            release.wait()
            raise OSError("reset")

    lake.create(COLUMNS, [("id", "identity")])
    release, rows = threading.Event(), [{"id": n} for n in range(3)]
    numbers = watch_uploads(monkeypatch, hang)
    lake.deliver(lake.open(timeout=10), rows)
    release.set()
    assert (lake.read(), next(numbers)) == (rows, 4)


@pytest.mark.parametrize("missing", [[], [AGE], [CLEANUP], [AGE, CLEANUP]])
def test_check_names_the_missing_retention(lake, missing):
    wanted = {AGE: "3600000", CLEANUP: "true"}
    sink = lake.create(COLUMNS, properties={k: v for k, v in wanted.items() if k not in missing})
    finding = check_iceberg_table(sink, "orders")
    assert finding.level is (FindingLevel.WARNING if missing else FindingLevel.OK)
    assert [each for each in wanted if each in repr(finding)] == missing


def test_check_accepts_the_retention_of_the_branch_and_reports_a_fast_clock(lake):
    sink = lake.create(COLUMNS, properties={CLEANUP: "false"})
    lake.deliver(sink, {"id": 1})
    current = lake.table.current_snapshot().snapshot_id
    lake.table.manage_snapshots().create_branch(current, "main", max_snapshot_age_ms=1).commit()
    assert check_iceberg_table(sink, "orders").level is FindingLevel.OK
    move_ahead(lake)
    assert "ahead of this host" in repr(check_iceberg_table(sink, "orders"))


class FakeGlue:
    """A Glue client with one table in memory. An update replaces the table's whole entry."""

    exceptions = SimpleNamespace(
        EntityNotFoundException=FileNotFoundError, ConcurrentModificationException=InterruptedError
    )

    def __init__(self):
        self.entry, self.version, self.concurrent_edits = {}, 1, []

    def get_database(self, **_):
        return {"Database": {}}

    def get_table(self, **_):
        entry = deepcopy(self.entry) | {"DatabaseName": "shop", "VersionId": str(self.version)}
        if self.concurrent_edits and (edit := self.concurrent_edits.pop(0)):
            self.create_table(TableInput=self.entry | edit)
        return {"Table": entry}

    def create_table(self, **request):
        self.entry, self.version = deepcopy(request["TableInput"]), self.version + 1
        assert not {"DatabaseName", "VersionId"} & self.entry.keys()
        for column in self.entry["StorageDescriptor"]["Columns"]:
            column["Name"] = column["Name"].lower()

    def update_table(self, **request):
        if request["VersionId"] != str(self.version):
            raise InterruptedError
        self.create_table(**request)


@pytest.fixture
def glue(lake, monkeypatch):
    """Move the lake to pyiceberg's Glue catalog, with a fake in place of the AWS libraries."""
    client = FakeGlue()
    session = SimpleNamespace(client=lambda *_, **__: client)
    monkeypatch.setitem(sys.modules, "boto3", SimpleNamespace(Session=lambda **_: session))
    monkeypatch.setitem(sys.modules, "botocore.config", SimpleNamespace(Config=dict))
    lake.properties = {"type": "glue", "warehouse": lake.properties["warehouse"]}
    lake.catalog = load_catalog(**lake.properties)
    yield client
    del sys.modules["pyiceberg.catalog.glue"]


def test_glue_entry_keeps_its_documentation(lake, glue):
    sink = lake.create(COLUMNS | {"userName": pa.string(), "plain": pa.string()})
    glue.entry |= {"Description": "All orders", "Owner": "sales"}
    storage = glue.entry["StorageDescriptor"]
    storage["AdditionalLocations"] = ["file:///archive"]
    number, name, _ = storage["Columns"]
    number["Comment"], name["Comment"], name["Parameters"]["pii"] = "The order", "The buyer", "yes"
    expected = deepcopy(glue.entry)
    del number["Parameters"]
    lake.deliver(sink, {"id": 1})
    assert glue.entry | {"Parameters": None} == expected | {"Parameters": None}
    assert lake.read_ids() == [1]


@pytest.mark.parametrize("earlier_reads", range(3))
def test_glue_entry_keeps_an_edit_during_the_commit(lake, glue, earlier_reads):
    sink = lake.create(COLUMNS)
    lake.write(sink, sink.encode({"id": 1}).payload)
    glue.concurrent_edits = [None] * earlier_reads + [{"Owner": "finance"}]
    sink.commit()
    assert (glue.entry["Owner"], lake.read_ids()) == ("finance", [1])
