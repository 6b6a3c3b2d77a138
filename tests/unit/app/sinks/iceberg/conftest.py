"""An Iceberg table in a SQLite catalog and a temporary directory."""

from __future__ import annotations

from contextlib import ExitStack

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyiceberg.catalog import load_catalog

from onceflow.sinks import Iceberg
from onceflow.sinks.gid import Scope
from onceflow.sinks.outbox import OutboxRun


class Lake:
    def __init__(self, directory, cleanup):
        self.properties = {"uri": f"sqlite:///{directory}/db", "warehouse": f"file://{directory}"}
        self.catalog = cleanup.enter_context(load_catalog(**self.properties))
        self.catalog.create_namespace("shop")
        self._cleanup = cleanup

    @property
    def table(self):
        return self.catalog.load_table("shop.orders")

    def create(self, columns, partitioning=(), properties=()):
        """Create the table, and return an open sink for it."""
        table = self.catalog.create_table(
            "shop.orders", pa.schema(columns), properties=dict(properties)
        )
        if partitioning:
            with table.update_spec() as update:
                for each in partitioning:
                    update.add_field(*each)
        return self.open()

    def open(self, **options):
        sink = Iceberg("shop.orders", catalog=self.properties, **options)
        self._cleanup.callback(sink.close)
        sink.open(Scope.of("cluster", "app"))
        return sink

    def write(self, sink, messages, number=0):
        at = sink.progress().get(number)
        start = at.offset if at else 0
        offsets = range(start, start + len(messages))
        sink.write([OutboxRun(number, "t", at and start, offsets.stop, [*offsets], messages)])

    def deliver(self, sink, *values):
        self.write(sink, [each for value in values for each in sink.encode(value).payload])
        sink.commit()

    def read(self, condition="true"):
        rows = self.table.scan(condition).to_arrow().to_pylist()
        return sorted(rows, key=lambda row: row.get("id") or 0)

    def read_ids(self, condition="true"):
        return [row["id"] for row in self.read(condition)]

    def list_files(self):
        return [task.file for task in self.table.scan().plan_files()]

    def read_files(self):
        """Return each row with its partition. pyiceberg's scan turns some null lists into []."""
        found = [
            (row, file.partition)
            for file in self.list_files()
            for row in pq.ParquetFile(file.file_path.removeprefix("file://")).read().to_pylist()
        ]
        return sorted(found, key=lambda each: each[0]["id"])


@pytest.fixture
def lake(tmp_path):
    with ExitStack() as cleanup:
        yield Lake(tmp_path, cleanup)
