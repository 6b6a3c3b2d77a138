"""Which earlier states of a changelog are intact, against the simulated broker's log cleaner."""

from __future__ import annotations

import random

import pytest
from confluent_kafka import Uuid

from onceflow.decisions.intact_changelog_history import (
    ChangelogEntry,
    IntactHistoryStart,
    find_intact_history_start,
)
from onceflow.simulation.kafka.partition_log import Record, Topic


class Changelog:
    """A partition that remembers its true state after each transaction."""

    def __init__(self, *transactions):
        self.topic = Topic("changelog", Uuid(1, 1), {"delete.retention.ms": "10"})
        self.topic.grow(1)
        self.log, self.now_ms, self.states = self.topic.logs[0], 0, {0: {}}
        for keys in transactions:
            self.write(dict.fromkeys(keys, b"1"))

    def write(self, values, *, is_commit=True):
        self.now_ms += 10
        state = self.states[max(self.states)]
        self.log.append([Record(k.encode(), v, self.now_ms, None) for k, v in values.items()], 1)
        if is_commit:
            state = {key: value for key, value in (state | values).items() if value is not None}
        self.states[self.log.high_watermark] = state
        self.log.append_control_record(1, is_commit=is_commit)
        self.states[self.log.high_watermark] = state

    def compact(self, lag_ms=0):
        self.topic.config["min.compaction.lag.ms"] = str(lag_ms)
        self.log.compact(self.now_ms)

    def horizon(self, wanted=None):
        records, end = self.log.read(0, 10**9, is_read_committed=False)
        entries = [ChangelogEntry(each.offset, each.key, each.timestamp_ms) for each in records]
        return find_intact_history_start(entries, end, lambda key: wanted in {None, key.decode()})

    def restored(self, position):
        records, _ = self.log.read(0, 10**9, is_read_committed=True)
        state = {each.key.decode(): each.value for each in records if each.offset < position}
        return {key: value for key, value in state.items() if value is not None}


@pytest.mark.parametrize("transactions", [(), ("a", "b", "cd"), ("ab", "a", "c")])
def test_a_log_that_was_never_compacted_is_intact(transactions):
    changelog = Changelog(*transactions)
    changelog.write({"x": b"1"}, is_commit=False)
    assert changelog.horizon() == IntactHistoryStart(0, 0)


def test_history_begins_after_the_value_that_replaced_another():
    changelog = Changelog("b", "a", "a")
    changelog.compact()
    changelog.write({"b": b"2"})
    changelog.write({"c": b"1"})
    assert changelog.horizon() == IntactHistoryStart(5, 30)


def test_a_record_compacted_from_within_a_transaction_is_not_taken_for_a_marker():
    changelog = Changelog("abc", "b")
    changelog.compact()
    assert changelog.horizon() == IntactHistoryStart(5, 20)


def test_a_new_key_limits_only_its_own_history():
    changelog = Changelog("a", "a")
    changelog.compact()
    changelog.write({"b": b"1"})
    assert (changelog.horizon("a"), changelog.horizon("b")) == (
        IntactHistoryStart(3, 20),
        IntactHistoryStart(5, 30),
    )


def test_an_expired_tombstone_ends_the_history():
    changelog = Changelog("ab")
    changelog.write({"a": None})
    changelog.compact()
    changelog.now_ms += 10
    changelog.compact()
    assert changelog.horizon("a") == IntactHistoryStart(4, None)


def test_every_state_from_the_horizon_on_is_the_true_one():
    for seed in range(400):
        draw, changelog = random.Random(seed), Changelog()
        for turn in range(draw.randint(1, 14)):
            keys = draw.sample("abcdefgh", draw.randint(1, 3))
            values = {key: draw.choice([None, b"%d" % turn, b"%d" % turn]) for key in keys}
            changelog.write(values, is_commit=draw.random() > 0.1)
            if draw.random() < 0.3:
                changelog.compact(draw.choice([0, 15, 45]))
        whole, of_a = changelog.horizon().offset, changelog.horizon("a").offset
        for position, state in changelog.states.items():
            restored = changelog.restored(position)
            assert position < whole or restored == state, seed
            assert position < of_a or restored.get("a") == state.get("a"), seed
