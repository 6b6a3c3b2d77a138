"""A table that has lost the sink's rows stops the delivery; maintenance does not."""

from __future__ import annotations

from pathlib import Path

import pyarrow as pa
import pytest

from onceflow.decisions.outbox_progress import Progress
from onceflow.errors import DataAtRisk
from onceflow.sinks.gid import Scope
from onceflow.sinks.iceberg import catalog
from onceflow.sinks.iceberg.protocol import format_progress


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


def append_unlabelled(lake, sink, number, offset=None):
    """Append as another writer, or with ``offset`` as a worker that labels no snapshots."""
    numbers = [] if number is None else [number]
    with lake.table.transaction() as commit:
        commit.append(pa.table({"id": numbers}, pa.schema({"id": pa.int64()})))
        if offset is not None:
            rows = {0: Progress("t", offset)}
            commit.set_properties(
                format_progress(Scope.of("cluster", "app").scope, sink.name, rows)
            )


def expect_stop(lake, sink):
    """Return the offset that matches the remaining rows, if it is known."""
    rows = lake.read_ids()
    for each in (sink, lake.open()):
        with pytest.raises(DataAtRisk, match=r"--to lost --execute.*--to current --execute"):
            lake.deliver(each, {"id": 99})
        with pytest.raises(DataAtRisk):
            each.read_partition_progress({0})
    assert lake.read_ids() == rows
    kept = sink.find_loss().kept
    return kept and kept[0].offset


@pytest.mark.parametrize(("offset", "rows"), [(1, [1, 2, 3]), (2, [1, 3])])
def test_rollback_stops_the_delivery_until_the_loss_is_cleared(lake, sink, offset, rows):
    roll_back(lake, 0)
    assert expect_stop(lake, sink) == 1
    at = sink.progress()[0]
    sink.clear_loss({0: (at, at._replace(offset=offset))})
    lake.deliver(lake.open(), *[{"id": n} for n in (1, 2, 3)][offset:])
    assert (lake.read_ids(), sink.find_loss()) == (rows, None)


def test_rollback_between_write_and_commit_appends_nothing(lake, sink):
    lake.write(sink, sink.encode({"id": 3}).payload)
    roll_back(lake, 0)
    with pytest.raises(DataAtRisk):
        sink.commit()
    assert lake.read_ids() == [1]


def test_undone_rollback_ends_the_stop(lake, sink):
    roll_back(lake, 0)
    expect_stop(lake, sink)
    lost = lake.table.snapshots()[1].snapshot_id
    lake.table.manage_snapshots().set_current_snapshot(lost).commit()
    lake.deliver(sink, {"id": 3})
    assert lake.read_ids() == [1, 2, 3]


def test_stop_outlasts_the_expiry_of_its_evidence(lake, sink):
    roll_back(lake, 0)
    append_unlabelled(lake, sink, 9)
    assert expect_stop(lake, sink) == 1
    expire(lake, 0, 1)
    assert expect_stop(lake, sink) is None


def test_history_is_loaded_if_the_current_snapshot_proves_nothing(lake, sink, monkeypatch):
    def load_refs(connected, name, load=catalog.load_table):
        table = load(connected, name)
        if connected.properties.setdefault("snapshot-loading-mode", "refs") == "refs":
            update = {"snapshots": [table.current_snapshot()]}
            table.metadata = table.metadata.model_copy(update=update)
        return table

    monkeypatch.setattr(catalog, "load_table", load_refs)
    roll_back(lake, 0)
    append_unlabelled(lake, sink, 9)
    assert expect_stop(lake, sink) == 1


@pytest.mark.parametrize(("index", "kept"), [(2, 3), (1, 2)])
def test_unlabelled_deliveries_before_the_gap_are_respected(lake, sink, index, kept):
    append_unlabelled(lake, sink, 3, offset=3)
    lake.deliver(sink, {"id": 4})
    roll_back(lake, index)
    assert expect_stop(lake, sink) == kept


def test_unlabelled_delivery_behind_the_gap_leaves_the_offset_unknown(lake, sink):
    roll_back(lake, 0)
    append_unlabelled(lake, sink, 3, offset=3)
    assert expect_stop(lake, sink) is None


@pytest.mark.parametrize("keeps_offsets", [True, False])
def test_overwritten_commit_stops_the_sink_unless_it_will_be_repeated(lake, sink, keeps_offsets):
    table = lake.table
    lake.catalog.drop_table("shop.orders")
    stale = lake.catalog.register_table(
        "shop.orders", table.metadata.metadata_log[-1].metadata_file
    )
    with stale.transaction() as second_commit:
        second_commit.append(pa.table({"id": [9]}))
        second_commit.set_properties(table.properties if keeps_offsets else {})
    assert (lake.read_ids(), sink.progress()[0].offset) == ([1, 9], 1 + keeps_offsets)
    assert (sink.find_loss() is not None) == keeps_offsets


@pytest.mark.parametrize("expired", [(), (0,), (1,), (2,), (0, 1, 2)])
def test_rewrite_expiry_and_branches_are_no_loss(lake, sink, expired):
    lake.table.overwrite(lake.table.scan().to_arrow())
    expire(lake, *expired)
    lake.table.manage_snapshots().create_branch(
        lake.table.metadata.current_snapshot_id, "audit"
    ).commit()
    lake.table.append(pa.table({"id": [9]}), branch="audit")
    lake.deliver(sink, {"id": 3})
    assert lake.read_ids() == [1, 2, 3]


def test_rollback_of_another_writer_is_no_loss(lake, sink):
    append_unlabelled(lake, sink, 9)
    lake.table.delete("id = 1")
    roll_back(lake, 1)
    lake.deliver(sink, {"id": 3})
    assert lake.read_ids() == [1, 2, 3]


@pytest.fixture(params=[0, 1], ids=["upgraded", "downgraded"])
def mixed(request, lake):
    """A sink with three commits, of which at most the first has a label."""
    sink = lake.create({"id": pa.int64()})
    if request.param:
        lake.deliver(sink, {"id": 1})
    for number in (1, 2, 3)[request.param :]:
        append_unlabelled(lake, sink, number, offset=number)
    return sink


@pytest.mark.parametrize("index", [0, 1])
def test_rollback_of_unlabelled_deliveries_is_repaired(lake, mixed, index):
    roll_back(lake, index)
    append_unlabelled(lake, mixed, 9)
    assert expect_stop(lake, mixed) == index + 1
    mixed.clear_loss({0: (mixed.progress()[0], mixed.find_loss().kept[0])})
    lake.deliver(lake.open(), *[{"id": n} for n in (2, 3, 4)][index:])
    assert (lake.read_ids(), mixed.find_loss()) == ([1, 2, 3, 4, 9], None)


def test_unlabelled_loss_stops_the_sink_without_metadata_files_and_after_expiry(lake, mixed):
    roll_back(lake, 1)
    for each in lake.table.metadata.metadata_log:
        Path(each.metadata_file.removeprefix("file://")).unlink()
    assert expect_stop(lake, mixed) is None
    expire(lake, 2)
    assert expect_stop(lake, mixed) is None


def test_rows_behind_an_unlabelled_gap_must_be_rolled_back_too(lake, mixed):
    roll_back(lake, 1)
    append_unlabelled(lake, mixed, 4, offset=4)
    assert expect_stop(lake, mixed) is None
    roll_back(lake, 1)
    assert expect_stop(lake, mixed) == 2


def test_rollback_of_another_writer_among_unlabelled_deliveries_is_no_loss(lake, mixed):
    append_unlabelled(lake, mixed, 9)
    roll_back(lake, 2)
    lake.deliver(mixed, {"id": 4})
    assert lake.read_ids() == [1, 2, 3, 4]


def test_rollback_of_another_writer_is_no_loss_without_any_history(lake, sink):
    append_unlabelled(lake, sink, 8)
    append_unlabelled(lake, sink, 9)
    roll_back(lake, 2)
    expire(lake, 0, 1)
    for each in lake.table.metadata.metadata_log:
        Path(each.metadata_file.removeprefix("file://")).unlink()
    assert sink.find_loss() is None


def test_loss_that_an_older_release_has_repaired_is_not_repaired_again(lake, sink):
    roll_back(lake, 0)
    append_unlabelled(lake, sink, None, offset=1)
    append_unlabelled(lake, sink, 2, offset=2)
    lake.deliver(sink, {"id": 3})
    assert lake.read_ids() == [1, 2, 3]
