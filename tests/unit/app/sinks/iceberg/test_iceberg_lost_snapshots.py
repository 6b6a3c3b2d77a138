"""Rows that a rollback or a faulty catalog removes come with advice; maintenance causes none."""

from __future__ import annotations

import pyarrow as pa
import pytest
from pyiceberg.table import StaticTable

from onceflow.sinks.iceberg import catalog
from onceflow.sinks.iceberg.protocol import parse_progress


@pytest.fixture
def sink(lake):
    sink = lake.create({"id": pa.int64()})
    for number in (1, 2):
        lake.deliver(sink, {"id": number})
    return sink


def roll_back(lake, index):
    wanted = lake.table.snapshots()[index].snapshot_id
    lake.table.manage_snapshots().rollback_to_snapshot(wanted).commit()


def expire(lake, *indexes):
    ids = [lake.table.snapshots()[each].snapshot_id for each in indexes]
    lake.table.maintenance.expire_snapshots().by_ids(ids).commit()


def test_rollback_is_reported_and_the_manual_restores_the_rows(lake, sink):
    lost = lake.table.current_snapshot().snapshot_id
    roll_back(lake, 0)
    lake.deliver(sink, {"id": 3})
    assert lake.read_ids() == [1, 3]
    assert str(lost) in sink.advice.message
    assert lake.open().advice == sink.advice
    roll_back(lake, 0)
    files = [StaticTable.from_metadata(e.metadata_file) for e in lake.table.metadata.metadata_log]
    [offsets] = parse_progress(next(e for e in files if e.snapshots()).properties).values()
    sink.replace_progress(0, sink.progress()[0], offsets[0])
    lake.deliver(sink, *[{"id": n} for n in (1, 2, 3)][offsets[0].offset :])
    assert lake.read_ids() == [1, 2, 3]


def test_rollback_is_reported_by_the_next_commit_if_loads_omit_the_history(lake, sink, monkeypatch):
    def load_refs(*arguments, load=catalog.load_table):
        table = load(*arguments)
        table.metadata = table.metadata.model_copy(update={"snapshots": [table.current_snapshot()]})
        return table

    monkeypatch.setattr(catalog, "load_table", load_refs)
    lake.deliver(lake.open(), {"id": 3})
    lake.deliver(sink, {"id": 4})
    assert sink.advice is None
    roll_back(lake, 0)
    lake.deliver(restarted := lake.open(), {"id": 5})
    assert restarted.advice.name == "iceberg_snapshot_lost"


@pytest.mark.parametrize("keeps_offsets", [True, False])
def test_overwritten_commit_is_reported_unless_it_will_be_repeated(lake, sink, keeps_offsets):
    table = lake.table
    lake.catalog.drop_table("shop.orders")
    stale = lake.catalog.register_table(
        "shop.orders", table.metadata.metadata_log[-1].metadata_file
    )
    with stale.transaction() as second_commit:
        second_commit.append(pa.table({"id": [9]}))
        second_commit.set_properties(table.properties if keeps_offsets else {})
    assert (lake.read_ids(), sink.progress()[0].offset) == ([1, 9], 1 + keeps_offsets)
    assert (sink.advice is not None) == keeps_offsets


@pytest.mark.parametrize("expired", [(), (0,), (1,), (2,), (0, 1, 2)])
def test_rewrite_expiry_and_branches_cause_no_advice(lake, sink, expired):
    lake.table.overwrite(lake.table.scan().to_arrow())
    expire(lake, *expired)
    lake.table.manage_snapshots().create_branch(
        lake.table.metadata.current_snapshot_id, "audit"
    ).commit()
    lake.table.append(pa.table({"id": [9]}), branch="audit")
    lake.deliver(sink, {"id": 3})
    assert (lake.read_ids(), sink.advice, lake.open().advice) == ([1, 2, 3], None, None)


def test_rollback_of_a_deletion_causes_no_advice(lake, sink):
    lake.table.delete("id = 1")
    roll_back(lake, 1)
    lake.deliver(sink, {"id": 3})
    assert (lake.read_ids(), sink.advice) == ([1, 2, 3], None)
