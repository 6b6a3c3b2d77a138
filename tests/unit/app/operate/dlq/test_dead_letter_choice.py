"""Selecting dead letters and determining their status, without a broker."""

from __future__ import annotations

import pytest

from onceflow.cli.dlq import DeadLetterFilter
from onceflow.engine.failures.dead_letters import HEADERS, split_dead_letter_headers
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun
from onceflow.limits import REPLAY_BYTES_MAX, REPLAY_DEAD_LETTERS_MAX
from onceflow.operate.dlq.dead_letters import (
    DeadLetterId,
    FailedRecordOrigin,
    RedriveReceipt,
    get_source_partition,
    parse_dead_letters,
)
from onceflow.operate.dlq.redrive import (
    REPLAY_HEADER,
    RedriveStatus,
    plan_redrive,
    recover_original_record,
    take_next_transaction_batch,
)

OURS = [
    ("onceflow-topic", b"orders"),
    ("onceflow-partition", b"3"),
    ("onceflow-offset", b"17"),
    ("onceflow-timestamp", b"1234"),
    ("onceflow-agent", b"shop.add"),
    ("onceflow-error", b"KeyError: 'cents'"),
    ("onceflow-stack", b"Traceback"),
]


def letter(headers=OURS, offset=5, value=b"v", timestamp=1_000):
    run = RecordRun(Partition("d", 0), [offset], [b"k"], [value], [timestamp], [headers], 2, 0)
    return next(parse_dead_letters(run))


def test_a_dead_letter_has_the_record_and_its_origin():
    found = letter([("trace", b"1"), *OURS])
    assert found.place == DeadLetterId(0, 5)
    assert str(found.place) == "0:5"
    assert found.origin == FailedRecordOrigin("orders", 3, 17, 1234)
    assert get_source_partition(found) == Partition("orders", 3)
    assert (found.agent, found.error, found.is_whole) == ("shop.add", "KeyError: 'cents'", True)
    sent = recover_original_record(None, found)
    assert (sent.topic, sent.number, sent.key, sent.value) == ("orders", 3, b"k", b"v")
    assert (sent.timestamp_ms, sent.headers) == (1234, [("trace", b"1")])


def test_the_replay_mark_is_not_among_the_headers_of_a_dead_letter():
    assert REPLAY_HEADER not in HEADERS


def test_the_last_of_duplicate_headers_belongs_to_onceflow():
    ours, original = split_dead_letter_headers([("onceflow-topic", b"user's"), ("a", None), *OURS])
    assert ours["onceflow-topic"] == "orders"
    assert original == [("onceflow-topic", b"user's"), ("a", None)]


def test_a_record_that_somebody_else_wrote_has_no_origin():
    for headers in ([], [("onceflow-topic", b"t"), ("onceflow-partition", b"x")]):
        assert letter(headers).origin is None
        assert recover_original_record(None, letter(headers)) is None


def test_rows_that_a_sink_rejected_are_dead_letters_too():
    refused = letter([*OURS[:3], ("onceflow-sink", b"pg"), ("onceflow-rows", b"[1]")])
    assert (refused.sink, refused.stack, refused.is_whole) == ("pg", "[1]", True)
    assert refused.origin == FailedRecordOrigin("orders", 3, 17, None)


@pytest.mark.parametrize(
    ("chosen", "is_meant"),
    [
        (DeadLetterFilter(), True),
        (DeadLetterFilter(since_ms=1_000, until_ms=1_001), True),
        (DeadLetterFilter(until_ms=1_000), False),
        (DeadLetterFilter(since_ms=1_001), False),
        (DeadLetterFilter(topic="orders", agent="shop.add", error="cents"), True),
        (DeadLetterFilter(topic="others"), False),
        (DeadLetterFilter(agent="other"), False),
        (DeadLetterFilter(error="ValueError"), False),
    ],
)
def test_all_given_filters_must_match(chosen, is_meant):
    assert chosen.matches(letter()) is is_meant
    assert chosen.is_empty is (chosen == DeadLetterFilter())


def test_each_dead_letter_has_a_status():
    letters = [
        letter(offset=1),
        letter(offset=2),
        letter([], offset=3),
        letter(OURS[:-1], offset=4),
        letter(OURS[:-1], offset=5),
    ]
    notes = {DeadLetterId(0, 2): RedriveReceipt(1, "me")}
    there = {4: True, 5: False}
    plan = plan_redrive(letters, notes, {"orders": 4}, lambda one: there[one.place.offset])
    assert [each.standing for each in plan] == [
        RedriveStatus.READY,
        RedriveStatus.REPLAYED,
        RedriveStatus.NO_ORIGIN,
        RedriveStatus.READY,
        RedriveStatus.RECORD_GONE,
    ]
    for counts in ({}, {"orders": 3}):
        found = plan_redrive(letters[:1], {}, counts, lambda _: True)
        assert [each.standing for each in found] == [RedriveStatus.NO_PARTITION]
    found = plan_redrive(letters[:1], {}, {"orders": 4}, lambda _: True, {"orders"})
    assert [each.standing for each in found] == [RedriveStatus.NO_READER]


def test_batches_are_limited_in_count_and_bytes():
    few = [letter(offset=n) for n in range(REPLAY_DEAD_LETTERS_MAX)]
    assert [*take_next_transaction_batch(few)] == few
    assert [*take_next_transaction_batch([*few, letter()])] == few
    large = [letter(offset=n, value=b"v" * (REPLAY_BYTES_MAX // 2)) for n in range(3)]
    assert [*take_next_transaction_batch(large)] == large[:2]
    assert len(take_next_transaction_batch([letter(OURS[:-1])] * 2)) == 1
