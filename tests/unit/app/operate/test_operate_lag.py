"""How lag is computed, without a broker."""

from __future__ import annotations

import dataclasses
import json
from types import SimpleNamespace

import pytest

from onceflow.cli.console_output import print_json
from onceflow.cli.lag import print_lag_report
from onceflow.decisions.commit.offset_metadata_codec import CommitMarker, PartitionReleaseState
from onceflow.decisions.commit.partition_takeover import OffsetResetPolicy
from onceflow.errors import DataAtRisk, OnceflowError
from onceflow.ids import CommitEpoch, Incarnation, Partition
from onceflow.kafka.admin import ConsumerGroupInfo, GroupMember
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.operate.lag import (
    UNKNOWN_TIMESTAMP,
    CommittedOffsetState,
    LagReport,
    PartitionLag,
    PartitionLogBounds,
    PartitionOwner,
    build_lag_report,
    check_workers_can_resume,
    compute_partition_lag,
    map_partition_owners,
    may_offsets_have_expired,
    resolve_start_offset,
)
from onceflow.operate.stopped_app.guards import RESET_GUARD
from onceflow.operate.target_app import CommandTarget

IN_0 = Partition("in", 0)
HELD = CommitMarker(Incarnation("w1"), CommitEpoch(7))
OWNER = PartitionOwner("m-1", "onceflow", "/10.0.0.7", "worker-1")


def judged(
    committed, ends, next_ms=None, marker=HELD, policy=OffsetResetPolicy.EARLIEST
) -> PartitionLag:
    metadata = "" if marker is None else marker.encode()
    position = resolve_start_offset(committed, ends, policy)
    return found_at(position, OffsetAndMetadata(committed, metadata), ends, OWNER, next_ms)


def found_at(position, committed, ends, owner=None, next_ms=1_000) -> PartitionLag:
    return compute_partition_lag(
        IN_0, committed, ends, owner, position=position, next_ms=next_ms, now_ms=61_000
    )


def test_lag_ends_at_the_last_stable_offset():
    found = judged(40, PartitionLogBounds(0, 90, 120), next_ms=1_000)
    assert (found.lag, found.in_open_transactions, found.age_s) == (50, 30, 60.0)
    assert found.state is CommittedOffsetState.COMMITTED


def test_there_is_no_lag_if_only_transaction_markers_remain():
    found = judged(89, PartitionLogBounds(0, 90, 90), next_ms=None)
    assert (found.lag, found.age_s) == (0, None)


def test_a_next_record_that_was_not_found_in_time_has_no_age_but_counts():
    found = judged(89, PartitionLogBounds(0, 90, 90), next_ms=UNKNOWN_TIMESTAMP)
    assert (found.lag, found.age_s) == (1, None)


def test_a_record_with_a_future_timestamp_has_zero_wait_time():
    assert judged(1, PartitionLogBounds(0, 2, 2), next_ms=99_000).age_s == 0


def test_lag_without_a_committed_offset_counts_from_the_start_position():
    ends = PartitionLogBounds(10, 90, 90)
    earliest = judged(None, ends, next_ms=60_000, marker=None)
    assert (earliest.state, earliest.lag) == (CommittedOffsetState.NOT_STARTED, 80)
    latest = judged(None, ends, marker=None, policy=OffsetResetPolicy.LATEST)
    assert (latest.state, latest.lag) == (CommittedOffsetState.NOT_STARTED, 0)


def test_an_out_of_range_offset_is_flagged_and_the_remaining_records_still_count():
    gone = judged(5, PartitionLogBounds(10, 90, 90), next_ms=None)
    assert (gone.state, gone.lag) == (CommittedOffsetState.OUT_OF_LOG, 80)
    beyond = judged(95, PartitionLogBounds(10, 90, 90), next_ms=None)
    assert (beyond.state, beyond.lag) == (CommittedOffsetState.OUT_OF_LOG, 0)


def test_the_offset_backup_is_read_only_where_kafka_may_have_deleted_offsets():
    in_1, none = Partition("in", 1), OffsetAndMetadata(None, "")
    known, partly = (
        {IN_0: OffsetAndMetadata(4, ""), in_1: OffsetAndMetadata(5, "")},
        {IN_0: OffsetAndMetadata(4, "")},
    )
    assert not may_offsets_have_expired(known, {IN_0, in_1})
    assert may_offsets_have_expired({**partly, in_1: none}, {IN_0, in_1})
    # Of an application of which only the id is known, nobody knows what it reads.
    assert not may_offsets_have_expired({**partly, in_1: none}, ())
    assert may_offsets_have_expired({IN_0: none, in_1: none}, ())


def test_the_marker_shows_whether_the_last_owner_released():
    released = CommitMarker(
        Incarnation("w1"), CommitEpoch(8), released=PartitionReleaseState.RELEASED
    )
    ends = PartitionLogBounds(0, 9, 9)
    assert judged(9, ends).last_commit.is_held
    assert not judged(9, ends, marker=released).last_commit.is_held
    assert judged(9, ends, marker=None).last_commit is None


@pytest.mark.parametrize("metadata", [RESET_GUARD, "of9:later", "somebody else's"])
def test_foreign_offset_metadata_is_flagged_next_to_the_lag(metadata, capsys):
    found = found_at(40, OffsetAndMetadata(40, metadata), PartitionLogBounds(0, 90, 90))
    assert (found.state, found.lag, found.last_commit) == (CommittedOffsetState.NOT_OURS, 50, None)
    print_lag_report(report(found))
    assert "50 (not ours)" in capsys.readouterr().out


def test_owners_are_found_by_partition():
    member = GroupMember("m-1", "onceflow", "/10.0.0.7", "worker-1", (IN_0,))
    assert map_partition_owners(ConsumerGroupInfo("stable", (member,), None)) == {IN_0: OWNER}


def report(*rows, group_state="stable", is_pending=False) -> LagReport:
    return build_lag_report("shop", group_state, rows, is_pending=is_pending)


def test_a_report_adds_lags_up_and_names_the_longest_wait():
    rows = (
        judged(40, PartitionLogBounds(0, 90, 90), 1_000),
        judged(80, PartitionLogBounds(0, 90, 90), 31_000),
    )
    assert (report(*rows).lag, report(*rows).age_s) == (60, 60.0)
    assert (report().lag, report().age_s) == (0, None)
    with pytest.raises(DataAtRisk, match=r"offset of in\[0\] is not in the log"):
        check_workers_can_resume(report(judged(5, PartitionLogBounds(10, 90, 90))))


def test_the_document_has_its_fields(capsys):
    print_json(report(judged(40, PartitionLogBounds(0, 90, 120), 1_000)))
    document = json.loads(capsys.readouterr().out)
    assert list(document) == ["app", "group_state", "is_pending", "lag", "age_s", "partitions"]
    assert document["partitions"] == [
        {
            "topic": "in",
            "partition": 0,
            "state": "committed",
            "committed": 40,
            "log_start": 0,
            "last_stable_offset": 90,
            "high_watermark": 120,
            "lag": 50,
            "in_open_transactions": 30,
            "age_s": 60.0,
            "owner": {
                "member_id": "m-1",
                "client_id": "onceflow",
                "host": "/10.0.0.7",
                "worker_id": "worker-1",
            },
            "last_commit": {
                "incarnation": "w1",
                "commit_epoch": 7,
                "is_held": True,
                "clock_ms": None,
            },
        }
    ]


def test_the_table_shows_pending_offsets_and_owners_that_did_not_release(capsys):
    row = judged(40, PartitionLogBounds(0, 90, 120), 1_000)
    left = dataclasses.replace(row, owner=None)
    of_faust = dataclasses.replace(row, topic="shop-__assignor-__leader")
    print_lag_report(report(row, left, of_faust, is_pending=True))
    shown = capsys.readouterr().out
    assert "__leader" not in shown
    assert "pending" in shown
    assert "worker-1" in shown
    assert "not released by w1" in shown


def test_the_partition_that_event_time_waits_for_is_named(capsys):
    def row(number, clock_ms):
        found = judged(40, PartitionLogBounds(0, 90, 120), 1_000)
        last = dataclasses.replace(found.last_commit, clock_ms=clock_ms)
        return dataclasses.replace(found, partition=number, last_commit=last)

    print_lag_report(report(row(0, 900_000), row(1, 800_000), row(2, None)))
    assert "furthest behind in in[1]" in capsys.readouterr().out
    print_lag_report(report(row(0, 900_000), row(1, 899_000), row(2, None)))
    assert "furthest behind" not in capsys.readouterr().out


def test_many_partitions_are_shown_by_topic(capsys):
    row = judged(40, PartitionLogBounds(0, 90, 120), 1_000)
    rows = [dataclasses.replace(row, partition=n) for n in range(112)]
    rows[7] = dataclasses.replace(rows[7], owner=None, age_s=90.0)
    print_lag_report(report(*rows))
    shown, said = capsys.readouterr()
    assert "in[7]" not in shown
    assert len(shown.splitlines()) < 10
    for part in ("112", "5600", "1 min 30 s"):
        assert part in shown
    assert "--all" in said
    print_lag_report(report(*rows), is_each=True)
    assert len(capsys.readouterr().out.splitlines()) > 112


@pytest.mark.parametrize(
    ("marker", "shown"),
    [
        pytest.param(HELD, "w1 /10.0.0.7", id="as its page names it"),
        pytest.param(None, "faust-0.15 /10.0.0.7", id="before it committed"),
    ],
)
def test_an_unnamed_worker_is_distinguishable_from_similar_ones(marker, shown, capsys):
    row = judged(40, PartitionLogBounds(0, 90, 90), marker=marker)
    owner = PartitionOwner("m-1", "faust-0.15", "/10.0.0.7", None)
    print_lag_report(report(dataclasses.replace(row, owner=owner)))
    assert shown in capsys.readouterr().out


def test_an_application_never_ran_only_without_a_group_and_without_any_offset():
    new = found_at(0, OffsetAndMetadata(None, ""), PartitionLogBounds(0, 90, 90))
    done = judged(40, PartitionLogBounds(0, 90, 90), 1_000)
    for rows in ((), (new,)):
        with pytest.raises(OnceflowError, match="shop has never run") as refused:
            check_workers_can_resume(report(*rows, group_state="absent"))
        check_workers_can_resume(report(*rows))
    check_workers_can_resume(report(new, done, group_state="absent"))
    assert refused.value.exit_code == 1


def test_lag_of_a_materialized_topic_counts_from_its_first_record():
    runtime = SimpleNamespace(
        state_registry=SimpleNamespace(materialized_topics={"prices"}),
        context=SimpleNamespace(
            reset_policy=OffsetResetPolicy.LATEST, topology=SimpleNamespace(joined_ms={})
        ),
    )
    target = CommandTarget(None, None, runtime)
    policies = [target.get_reset_policy(topic) for topic in ("orders", "prices")]
    assert policies == [OffsetResetPolicy.LATEST, OffsetResetPolicy.EARLIEST]
