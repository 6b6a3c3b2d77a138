"""Foreign-key joins: for any order of changes, subscriptions and responses, each entry's final
result is the join of the final entries, and no result is retracted twice.
"""

from __future__ import annotations

import random
from collections import defaultdict, deque

import pytest

from onceflow.decisions.joins.stream_join import JoinKind
from onceflow.decisions.joins.table_join import (
    ForeignKeySubscription,
    JoinedPair,
    SubscriptionResponseStatus,
    SubscriptionState,
    TableValueChange,
    join_values,
    last_emitted_result,
    plan_foreign_key_join_actions,
    plan_subscriber_ranges_to_notify,
)

SEEDS = 300
LEFT, RIGHT = [b"a", b"b", b"c", b"d", b"e", b"f"], [b"x", b"y", b"z"]
EVERYONE = b"a", b"g"


class World:
    """Two tables on workers that hear of each other through queues.

    A left row is its foreign key and a number, a right one a number.
    """

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.kind = self.random.choice((JoinKind.INNER, JoinKind.LEFT))
        self.left, self.right = {}, {}
        self.asked, self.askers = {}, defaultdict(dict)
        self.untold = dict.fromkeys(RIGHT, ())
        self.questions, self.answers = defaultdict(deque), defaultdict(deque)
        self.sent = defaultdict(list)
        self.versions = 0

    def change_left(self):
        """Change a left row, or delete it; perhaps it hears something in the same epoch."""
        key = self.random.choice(LEFT)
        before = self.left.get(key)
        self.versions += 1
        now = self.random.choice(
            (
                None,
                b"-%d" % self.versions,
                before,
                *[b"%b%d" % (each, self.versions % 3) for each in RIGHT],
            )
        )
        heard = self.hear(key) if self.random.random() < 0.3 else self.asked.get(key)
        self.end_epoch(key, TableValueChange(before, now), heard)

    def end_epoch(self, key, row, heard):
        """Do what an epoch does for a left row."""
        named = None if row.now is None or row.now[:1] == b"-" else row.now[:1]
        question = named and ForeignKeySubscription(named, 0, self.versions)
        before = self.asked.get(key)
        stood = last_emitted_result(self.kind, row.before, before)
        after = plan_foreign_key_join_actions(self.kind, row.now, question, before, heard, stood)
        if after.cancelled is not None:
            self.questions[after.cancelled.key].append((key, None))
        if after.is_new:
            self.questions[after.state.subscription.key].append((key, after.state.subscription))
        if after.is_sent:
            assert after.pair is not None or self.sent[key][-1] is not None, "taken back twice"
            self.sent[key].append(after.pair)
        self.left[key], self.asked[key] = row.now, after.state

    def hear(self, key):
        """Return what is known of a left row after its next answer, if there is one."""
        known = self.asked.get(key)
        queue = self.answers[key, self.random.choice(RIGHT)]
        if queue:
            told = queue.popleft()
            if known is not None and known.subscription == told.subscription:
                return told
        return known

    def change_right(self):
        """Change a right row, or delete it."""
        key = self.random.choice(RIGHT)
        self.versions += 1
        self.right[key] = self.random.choice((None, b"%d" % self.versions))
        self.untold[key] = plan_subscriber_ranges_to_notify(self.untold[key], EVERYONE)

    def tell(self, key, most):
        """Tell some of those who ask for a right row that it has changed."""
        stretches = list(self.untold[key])
        while stretches and most:
            start, stop = stretches.pop(0)
            found = sorted(each for each in self.askers[key] if start <= each < stop)
            for each in found[:most]:
                self.answer(key, each)
            if len(found) > most:
                stretches.insert(0, (found[most], stop))
            most -= min(most, len(found))
        self.untold[key] = tuple(stretches)

    def take_question(self, key):
        """Take the next question for a right row, and answer it."""
        if self.questions[key]:
            asker, question = self.questions[key].popleft()
            self.askers[key].pop(asker, None)
            if question is not None:
                self.askers[key][asker] = question
                self.answer(key, asker)

    def answer(self, key, asker):
        """Send an asker the right row as it is now."""
        row = self.right.get(key)
        answer = (
            SubscriptionResponseStatus.MISSING if row is None else SubscriptionResponseStatus.FOUND
        )
        self.answers[asker, key].append(SubscriptionState(self.askers[key][asker], answer, row))

    def act(self):
        """Do anything."""
        key = self.random.choice(RIGHT)
        match self.random.randrange(5):
            case 0:
                self.change_left()
            case 1:
                self.change_right()
            case 2:
                self.tell(key, self.random.choice((1, 2, 9)))
            case 3:
                self.take_question(key)
            case _:
                asker = self.random.choice(LEFT)
                row = self.left.get(asker)
                self.end_epoch(asker, TableValueChange(row, row), self.hear(asker))

    def finish(self):
        """Deliver everything."""
        while (
            any(self.questions.values()) or any(self.answers.values()) or any(self.untold.values())
        ):
            for key in RIGHT:
                self.take_question(key)
                self.tell(key, 1)
            for asker in LEFT:
                row = self.left.get(asker)
                self.end_epoch(asker, TableValueChange(row, row), self.hear(asker))


@pytest.mark.parametrize("first", range(0, SEEDS, 100))
def test_final_results_are_the_join_of_the_final_entries(first):
    for seed in range(first, first + 100):
        world = World(seed)
        for _ in range(world.random.choice((5, 50, 300))):
            world.act()
        world.finish()
        last = {key: sent[-1] for key, sent in world.sent.items() if sent and sent[-1]}
        wanted = {
            key: join_values(world.kind, row, world.right.get(row[:1]))
            for key, row in world.left.items()
            if row is not None
        }
        assert last == {key: pair for key, pair in wanted.items() if pair is not None}
        asking = {(k, each) for k, askers in world.askers.items() for each in askers}
        assert asking == {(a.subscription.key, key) for key, a in world.asked.items() if a}


def test_results_follow_the_join_type():
    left, right = b"left", b"right"
    shown = {
        kind: [
            join_values(kind, *rows) is not None
            for rows in ((left, right), (left, None), (None, right), (None, None))
        ]
        for kind in JoinKind
    }
    assert shown == {
        JoinKind.INNER: [True, False, False, False],
        JoinKind.LEFT: [True, True, False, False],
        JoinKind.RIGHT: [True, False, True, False],
        JoinKind.OUTER: [True, True, True, False],
    }
    assert join_values(JoinKind.OUTER, None, right) == JoinedPair(None, right)
