"""Messages become runs of columns, by partition and in order."""

from __future__ import annotations

import pytest
from confluent_kafka import KafkaError, Message

from onceflow.ids import Partition
from onceflow.kafka.records import (
    build_record_run,
    build_record_runs,
    has_rewind,
    split_by_partition,
)


def message(topic, number, offset, **parts):
    return Message(topic=topic, partition=number, offset=offset, timestamp=(1, offset), **parts)


def test_interleaved_partitions_and_topics_come_apart_in_order():
    places = [("a", 0), ("a", 0), ("a", 1), ("b", 1), ("b", 1), ("a", 0), ("a", 1), ("b", 1)]
    batch = split_by_partition([message(t, n, i, value=b"v") for i, (t, n) in enumerate(places)])
    assert batch.errors == []
    assert {p: [m.offset() for m in group] for p, group in batch.groups.items()} == {
        Partition("a", 0): [0, 1, 5],
        Partition("a", 1): [2, 6],
        Partition("b", 1): [3, 4, 7],
    }


def test_one_partition_gives_one_group_and_no_messages_give_none():
    assert split_by_partition([]).groups == {}
    batch = split_by_partition([message("a", 3, i) for i in range(4)])
    assert list(batch.groups) == [Partition("a", 3)]
    assert len(batch.groups[Partition("a", 3)]) == 4


def test_errors_are_taken_out():
    failed = message("a", 0, 1, error=KafkaError(KafkaError._PARTITION_EOF))
    batch = split_by_partition([message("a", 0, 0), failed, message("a", 0, 1)])
    assert batch.errors == [failed]
    assert [m.offset() for m in batch.groups[Partition("a", 0)]] == [0, 1]


def test_columns_hold_every_field():
    partition = Partition("a", 0)
    run = build_record_run(
        partition,
        [
            message("a", 0, 5, key=b"k", value=b"vvv"),
            message("a", 0, 9, key=None, value=None),
        ],
        fetch=3,
    )
    assert (run.topic, run.number, run.partition, run.fetch) == ("a", 0, partition, 3)
    assert run.offsets == [5, 9]
    assert run.keys == [b"k", None]
    assert run.values == [b"vvv", None]
    assert run.kafka_timestamps == [5, 9]
    assert run.headers is None
    assert run.size_bytes == 4
    assert len(run) == 2
    assert "a[0] 5..9" in repr(run)


def test_one_record_with_headers_makes_the_column():
    with_headers = message("a", 0, 1, headers=[("h", b"1")])
    run = build_record_run(Partition("a", 0), [message("a", 0, 0), with_headers], fetch=0)
    assert run.headers == [None, [("h", b"1")]]


def test_headers_count_for_the_size():
    headers = [("h", b"1234"), ("empty", b""), ("none", None)]
    run = build_record_run(
        Partition("a", 0), [message("a", 0, 0, value=b"v", headers=headers)], fetch=0
    )
    assert run.size_bytes == 5


def test_a_long_group_is_cut_into_runs():
    messages = [message("a", 0, i) for i in range(7)]
    runs = build_record_runs(Partition("a", 0), messages, 1, 3)
    assert [run.offsets for run in runs] == [[0, 1, 2], [3, 4, 5], [6]]
    assert [len(run) for run in build_record_runs(Partition("a", 0), messages, 1, 7)] == [7]


@pytest.mark.parametrize("run_records", [1, 2, 9])
@pytest.mark.parametrize(
    ("offsets", "expected"),
    [([5, 6, 9], False), ([7], False), ([4, 5], True), ([5, 5], True), ([5, 9, 8, 10], True)],
)
def test_a_rewind_is_found_before_within_and_between_runs(offsets, expected, run_records):
    messages = [message("a", 0, each) for each in offsets]
    assert has_rewind(build_record_runs(Partition("a", 0), messages, 1, run_records), 5) is expected
