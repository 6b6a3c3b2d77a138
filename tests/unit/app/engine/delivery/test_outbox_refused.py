"""Dead-lettering rejected outbox messages while commits stall, fail or are late."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from onceflow.engine.delivery import outbox_dead_letters
from onceflow.engine.delivery.outbox_checkpoints import OutboxCheckpointStore
from onceflow.engine.delivery.outbox_dead_letters import OutboxDeadLetterSender
from onceflow.errors import OutcomeUnknown, OutsideRecord, ParticipantUnavailable
from onceflow.kafka.record_size import RecordSizeLimits
from onceflow.sinks.outbox import RefusedMessage
from onceflow.sinks.sql_outbox import encode_outbox_messages

[MESSAGE] = encode_outbox_messages([(("word",), False, ("bad",))]).payload


class Target:
    """A sink's table of refused messages, and a sender whose commits the test makes."""

    name = "lite"

    def __init__(self, *offsets, number=0):
        self.refused = [RefusedMessage("t1", number, each, "why", MESSAGE) for each in offsets]
        self.noted = []
        self.sends = {}
        self.looks = 0
        self.failure = None
        self.room = 1_000
        self.size_limits = RecordSizeLimits({})

    def untold(self, numbers):
        self.looks += 1
        waiting = [
            each for each in self.refused if each not in self.noted and each.number in numbers
        ]
        return waiting[: outbox_dead_letters.OUTBOX_UNTOLD_MAX]

    def told(self, messages):
        if self.failure is not None:
            raise self.failure
        self.noted += messages

    async def call(self, operation, *arguments):
        return operation(*arguments)

    def send(self, _topic, _key, _value, *, headers):
        if len(self.sends) >= self.room:
            raise OutsideRecord("full")
        named = dict(headers)
        place = int(named["onceflow-partition"]), int(named["onceflow-offset"])
        assert place not in self.sends, "it is on its way"
        self.sends[place] = asyncio.get_running_loop().create_future()
        return self.sends[place]

    def copier(self, *numbers):
        applier = SimpleNamespace(
            sink=self,
            call_sink=self.call,
            partition_numbers=frozenset(numbers),
            topic="o",
            checkpoints=OutboxCheckpointStore(None, "o", 1),
            identity=b"me",
        )
        context = SimpleNamespace(is_stopping=False, dead_letter_topic="dead")
        copier = OutboxDeadLetterSender(context, self, applier, inbox=None)
        copier.request_rescan()
        return copier


async def turns(copier, count=1):
    """Let it tell some times; it never waits for a commit."""
    for _ in range(count):
        await copier.copy_rejected_messages()


async def test_an_in_flight_message_is_neither_resent_nor_awaited():
    target = Target(3, 5)
    copier = target.copier(0)
    await turns(copier, 3)
    assert sorted(target.sends) == [(0, 3), (0, 5)]
    assert (target.looks, target.noted) == (1, [])
    target.sends[0, 5].set_result(None)
    await turns(copier)
    assert [each.offset for each in target.noted] == [5]
    target.sends[0, 3].set_result(None)
    await turns(copier, 3)
    assert [each.offset for each in target.noted] == [5, 3]
    assert target.looks == 1


async def test_a_later_message_is_sent_alongside_those_in_flight():
    target = Target(3)
    copier = target.copier(0)
    await turns(copier)
    target.refused += Target(7).refused
    copier.request_rescan()
    await turns(copier, 2)
    assert sorted(target.sends) == [(0, 3), (0, 7)]


async def test_the_number_of_in_flight_messages_is_limited(monkeypatch):
    monkeypatch.setattr(outbox_dead_letters, "OUTBOX_UNTOLD_MAX", 2)
    target = Target(1, 2, 3)
    copier = target.copier(0)
    await turns(copier, 3)
    assert sorted(target.sends) == [(0, 1), (0, 2)]
    assert target.looks == 1, "nothing is looked for that could not be sent"
    target.sends[0, 1].set_result(None)
    await turns(copier)
    assert sorted(target.sends) == [(0, 1), (0, 2), (0, 3)]


async def test_messages_of_other_workers_do_not_block_ours(monkeypatch):
    monkeypatch.setattr(outbox_dead_letters, "OUTBOX_UNTOLD_MAX", 2)
    target = Target(1, 2, 3)
    target.refused += Target(1, number=1).refused
    await turns(target.copier(1))
    assert list(target.sends) == [(1, 1)]


async def test_a_send_that_failed_is_sent_again_at_the_next_occasion():
    target = Target(3)
    copier = target.copier(0)
    await turns(copier)
    target.sends.pop((0, 3)).set_exception(OutcomeUnknown("lost"))
    await turns(copier, 2)
    assert (target.sends, target.noted) == ({}, [])
    copier.request_rescan()
    await turns(copier)
    assert list(target.sends) == [(0, 3)]


async def test_an_unavailable_target_is_updated_on_a_later_turn():
    target = Target(3)
    copier = target.copier(0)
    await turns(copier)
    target.sends[0, 3].set_result(None)
    target.failure = ParticipantUnavailable("away")
    with pytest.raises(ParticipantUnavailable):
        await turns(copier)
    target.failure = None
    await turns(copier)
    assert [each.offset for each in target.noted] == [3]


async def test_a_message_waits_if_the_send_queue_is_full():
    target = Target(3, 5)
    target.room = 1
    copier = target.copier(0)
    await turns(copier)
    assert list(target.sends) == [(0, 3)]
    target.room = 2
    await turns(copier)
    assert list(target.sends) == [(0, 3), (0, 5)]
