"""Which dead letters are meant, and what can become of them, without a broker."""

from __future__ import annotations

import pytest

from onceflow.cli.dlq import Chosen
from onceflow.engine.failures.dead_letters import HEADERS
from onceflow.ids import Partition
from onceflow.kafka.records import Run
from onceflow.limits import REPLAY_BYTES_MAX, REPLAY_LETTERS_MAX
from onceflow.operate.dlq.dead_letters import (
    LetterId,
    Origin,
    Replayed,
    letters_of,
    source_of,
    split_headers,
)
from onceflow.operate.dlq.redrive import (
    REPLAY_HEADER,
    Readiness,
    batch_of,
    original_of,
    plan_replay,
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
    run = Run(Partition("d", 0), [offset], [b"k"], [value], [timestamp], [headers], 2, 0)
    return next(letters_of(run))


def test_a_letter_has_the_record_and_where_it_came_from():
    found = letter([("trace", b"1"), *OURS])
    assert found.place == LetterId(0, 5)
    assert str(found.place) == "0:5"
    assert found.origin == Origin("orders", 3, 17, 1234)
    assert source_of(found) == Partition("orders", 3)
    assert (found.agent, found.error, found.is_whole) == ("shop.add", "KeyError: 'cents'", True)
    sent = original_of(None, found)
    assert (sent.topic, sent.number, sent.key, sent.value) == ("orders", 3, b"k", b"v")
    assert (sent.timestamp_ms, sent.headers) == (1234, [("trace", b"1")])


def test_the_mark_of_a_letter_that_was_sent_back_is_none_of_its_headers():
    assert REPLAY_HEADER not in HEADERS


def test_of_headers_that_stand_twice_only_the_last_ones_are_ours():
    ours, original = split_headers([("onceflow-topic", b"user's"), ("a", None), *OURS])
    assert ours["onceflow-topic"] == "orders"
    assert original == [("onceflow-topic", b"user's"), ("a", None)]


def test_a_record_that_somebody_else_wrote_has_no_origin():
    for headers in ([], [("onceflow-topic", b"t"), ("onceflow-partition", b"x")]):
        assert letter(headers).origin is None
        assert original_of(None, letter(headers)) is None


def test_rows_that_a_sink_refused_are_letters_too():
    refused = letter([*OURS[:3], ("onceflow-sink", b"pg"), ("onceflow-rows", b"[1]")])
    assert (refused.sink, refused.stack, refused.is_whole) == ("pg", "[1]", True)
    assert refused.origin == Origin("orders", 3, 17, None)


@pytest.mark.parametrize(
    ("chosen", "is_meant"),
    [
        (Chosen(), True),
        (Chosen(since_ms=1_000, until_ms=1_001), True),
        (Chosen(until_ms=1_000), False),
        (Chosen(since_ms=1_001), False),
        (Chosen(topic="orders", agent="shop.add", error="cents"), True),
        (Chosen(topic="others"), False),
        (Chosen(agent="other"), False),
        (Chosen(error="ValueError"), False),
    ],
)
def test_what_is_given_must_all_hold(chosen, is_meant):
    assert chosen.takes(letter()) is is_meant
    assert chosen.is_everything is (chosen == Chosen())


def test_each_letter_has_a_standing():
    letters = [
        letter(offset=1),
        letter(offset=2),
        letter([], offset=3),
        letter(OURS[:-1], offset=4),
        letter(OURS[:-1], offset=5),
    ]
    notes = {LetterId(0, 2): Replayed(1, "me")}
    there = {4: True, 5: False}
    plan = plan_replay(letters, notes, {"orders": 4}, lambda one: there[one.place.offset])
    assert [each.standing for each in plan] == [
        Readiness.READY,
        Readiness.REPLAYED,
        Readiness.NO_ORIGIN,
        Readiness.READY,
        Readiness.RECORD_GONE,
    ]
    for counts in ({}, {"orders": 3}):
        found = plan_replay(letters[:1], {}, counts, lambda _: True)
        assert [each.standing for each in found] == [Readiness.NO_PARTITION]
    found = plan_replay(letters[:1], {}, {"orders": 4}, lambda _: True, {"orders"})
    assert [each.standing for each in found] == [Readiness.NO_READER]


def test_batches_are_bounded_in_letters_and_bytes():
    few = [letter(offset=n) for n in range(REPLAY_LETTERS_MAX)]
    assert [*batch_of(few)] == few
    assert [*batch_of([*few, letter()])] == few
    large = [letter(offset=n, value=b"v" * (REPLAY_BYTES_MAX // 2)) for n in range(3)]
    assert [*batch_of(large)] == large[:2]
    assert len(batch_of([letter(OURS[:-1])] * 2)) == 1
