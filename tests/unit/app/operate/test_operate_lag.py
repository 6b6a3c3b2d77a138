"""What lag is, decided without a broker."""

from __future__ import annotations

import dataclasses
import json
from types import SimpleNamespace

import pytest

from onceflow.cli.lag import print_report
from onceflow.cli.printing import print_json
from onceflow.decisions.commit.marker import Handover, Marker
from onceflow.decisions.commit.takeover import ResetPolicy
from onceflow.errors import DataAtRisk, OnceflowError
from onceflow.ids import CommitEpoch, Incarnation, Partition
from onceflow.kafka.admin import Group, Member
from onceflow.kafka.offsets import Committed
from onceflow.operate.lag import (
    UNKNOWN,
    LagReport,
    LagState,
    LogEnds,
    Owner,
    PartitionLag,
    judge,
    may_be_deleted,
    owners_of,
    position_of,
    refuse,
    report_of,
)
from onceflow.operate.reset.planning import GUARD
from onceflow.operate.target import Target

IN_0 = Partition("in", 0)
HELD = Marker(Incarnation("w1"), CommitEpoch(7))
OWNER = Owner("m-1", "onceflow", "/10.0.0.7", "worker-1")


def judged(committed, ends, next_ms=None, marker=HELD, policy=ResetPolicy.EARLIEST) -> PartitionLag:
    metadata = "" if marker is None else marker.encode()
    position = position_of(committed, ends, policy)
    return found_at(position, Committed(committed, metadata), ends, OWNER, next_ms)


def found_at(position, committed, ends, owner=None, next_ms=1_000) -> PartitionLag:
    return judge(IN_0, committed, ends, owner, position=position, next_ms=next_ms, now_ms=61_000)


def test_lag_ends_at_the_last_stable_offset():
    found = judged(40, LogEnds(0, 90, 120), next_ms=1_000)
    assert (found.lag, found.in_open_transactions, found.age_s) == (50, 30, 60.0)
    assert found.state is LagState.COMMITTED


def test_nobody_waits_where_only_markers_of_transactions_are_left():
    found = judged(89, LogEnds(0, 90, 90), next_ms=None)
    assert (found.lag, found.age_s) == (0, None)


def test_a_next_record_that_was_not_found_in_time_has_no_age_but_counts():
    found = judged(89, LogEnds(0, 90, 90), next_ms=UNKNOWN)
    assert (found.lag, found.age_s) == (1, None)


def test_a_record_from_a_clock_ahead_has_waited_no_time():
    assert judged(1, LogEnds(0, 2, 2), next_ms=99_000).age_s == 0


def test_what_was_never_committed_counts_from_where_it_would_start():
    ends = LogEnds(10, 90, 90)
    earliest = judged(None, ends, next_ms=60_000, marker=None)
    assert (earliest.state, earliest.lag) == (LagState.NOT_STARTED, 80)
    latest = judged(None, ends, marker=None, policy=ResetPolicy.LATEST)
    assert (latest.state, latest.lag) == (LagState.NOT_STARTED, 0)


def test_an_offset_outside_of_the_log_is_told_apart_and_still_counts_what_is_left():
    gone = judged(5, LogEnds(10, 90, 90), next_ms=None)
    assert (gone.state, gone.lag) == (LagState.OUT_OF_LOG, 80)
    beyond = judged(95, LogEnds(10, 90, 90), next_ms=None)
    assert (beyond.state, beyond.lag) == (LagState.OUT_OF_LOG, 0)


def test_own_positions_are_read_only_where_kafka_may_have_deleted_offsets():
    in_1, none = Partition("in", 1), Committed(None, "")
    known, partly = {IN_0: Committed(4, ""), in_1: Committed(5, "")}, {IN_0: Committed(4, "")}
    assert not may_be_deleted(known, {IN_0, in_1})
    assert may_be_deleted({**partly, in_1: none}, {IN_0, in_1})
    # Of an application of which only the id is known, nobody knows what it reads.
    assert not may_be_deleted({**partly, in_1: none}, ())
    assert may_be_deleted({IN_0: none, in_1: none}, ())


def test_the_marker_tells_whether_the_last_owner_handed_over():
    released = Marker(Incarnation("w1"), CommitEpoch(8), released=Handover.RELEASED)
    ends = LogEnds(0, 9, 9)
    assert judged(9, ends).last_commit.is_held
    assert not judged(9, ends, marker=released).last_commit.is_held
    assert judged(9, ends, marker=None).last_commit is None


@pytest.mark.parametrize("metadata", [GUARD, "of9:later", "somebody else's"])
def test_what_no_worker_accepts_is_told_beside_the_lag(metadata, capsys):
    found = found_at(40, Committed(40, metadata), LogEnds(0, 90, 90))
    assert (found.state, found.lag, found.last_commit) == (LagState.NOT_OURS, 50, None)
    print_report(report(found))
    assert "50 (not ours)" in capsys.readouterr().out


def test_owners_are_found_by_partition():
    member = Member("m-1", "onceflow", "/10.0.0.7", "worker-1", (IN_0,))
    assert owners_of(Group("stable", (member,), None)) == {IN_0: OWNER}


def report(*rows, group_state="stable", is_pending=False) -> LagReport:
    return report_of("shop", group_state, rows, is_pending=is_pending)


def test_a_report_adds_lags_up_and_names_the_longest_wait():
    rows = (judged(40, LogEnds(0, 90, 90), 1_000), judged(80, LogEnds(0, 90, 90), 31_000))
    assert (report(*rows).lag, report(*rows).age_s) == (60, 60.0)
    assert (report().lag, report().age_s) == (0, None)
    with pytest.raises(DataAtRisk, match=r"offset of in\[0\] is not in the log"):
        refuse(report(judged(5, LogEnds(10, 90, 90))))


def test_the_document_has_its_fields(capsys):
    print_json(report(judged(40, LogEnds(0, 90, 120), 1_000)))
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


def test_the_table_says_what_is_pending_and_who_left_a_partition_behind(capsys):
    row = judged(40, LogEnds(0, 90, 120), 1_000)
    left = dataclasses.replace(row, owner=None)
    of_faust = dataclasses.replace(row, topic="shop-__assignor-__leader")
    print_report(report(row, left, of_faust, is_pending=True))
    shown = capsys.readouterr().out
    assert "__leader" not in shown
    assert "pending" in shown
    assert "worker-1" in shown
    assert "not released by w1" in shown


def test_the_partition_that_event_time_waits_for_is_named(capsys):
    def row(number, clock_ms):
        found = judged(40, LogEnds(0, 90, 120), 1_000)
        last = dataclasses.replace(found.last_commit, clock_ms=clock_ms)
        return dataclasses.replace(found, partition=number, last_commit=last)

    print_report(report(row(0, 900_000), row(1, 800_000), row(2, None)))
    assert "furthest behind in in[1]" in capsys.readouterr().out
    print_report(report(row(0, 900_000), row(1, 899_000), row(2, None)))
    assert "furthest behind" not in capsys.readouterr().out


def test_many_partitions_are_shown_by_topic(capsys):
    row = judged(40, LogEnds(0, 90, 120), 1_000)
    rows = [dataclasses.replace(row, partition=n) for n in range(112)]
    rows[7] = dataclasses.replace(rows[7], owner=None, age_s=90.0)
    print_report(report(*rows))
    shown, said = capsys.readouterr()
    assert "in[7]" not in shown
    assert len(shown.splitlines()) < 10
    for part in ("112", "5600", "1 min 30 s"):
        assert part in shown
    assert "--all" in said
    print_report(report(*rows), is_each=True)
    assert len(capsys.readouterr().out.splitlines()) > 112


@pytest.mark.parametrize(
    ("marker", "shown"),
    [
        pytest.param(HELD, "w1 /10.0.0.7", id="as its page names it"),
        pytest.param(None, "faust-0.15 /10.0.0.7", id="before it committed"),
    ],
)
def test_a_worker_without_a_name_is_told_from_its_likes(marker, shown, capsys):
    row = judged(40, LogEnds(0, 90, 90), marker=marker)
    owner = Owner("m-1", "faust-0.15", "/10.0.0.7", None)
    print_report(report(dataclasses.replace(row, owner=owner)))
    assert shown in capsys.readouterr().out


def test_an_application_never_ran_only_without_a_group_and_without_any_offset():
    new = found_at(0, Committed(None, ""), LogEnds(0, 90, 90))
    done = judged(40, LogEnds(0, 90, 90), 1_000)
    for rows in ((), (new,)):
        with pytest.raises(OnceflowError, match="shop has never run") as refused:
            refuse(report(*rows, group_state="absent"))
        refuse(report(*rows))
    refuse(report(new, done, group_state="absent"))
    assert refused.value.exit_code == 1


def test_a_topic_that_a_table_follows_waits_from_its_first_record_on():
    runtime = SimpleNamespace(
        state_registry=SimpleNamespace(followed={"prices"}),
        context=SimpleNamespace(reset_policy=ResetPolicy.LATEST),
    )
    target = Target(None, None, runtime)
    policies = [target.start_of(topic) for topic in ("orders", "prices")]
    assert policies == [ResetPolicy.LATEST, ResetPolicy.EARLIEST]
