"""Table-table joins under aborts, rebalances and restarts: each key's final result is the join of
the final entries, in any arrival order.
"""

from __future__ import annotations

import json
from itertools import count, pairwise
from operator import itemgetter

import pytest

from harness.driver.event_time_scenarios import EventTimeScenario

SEEDS = 30


class LifeOfTables(EventTimeScenario):
    """Joins two tables by their keys, or by what the left values begin with.

    Fields:
        last: per topic the last value of each key.
        left_out: which starts of the worker are those of a program without the join.
        tables_from: the first start of one with the tables; others read their topics before.
    """

    def __init__(self, seed):
        super().__init__(seed)
        self.is_foreign = self.random.random() < 0.7
        self.how = self.random.choice(
            ("inner", "left") if self.is_foreign else ("inner", "left", "right", "outer")
        )
        self.told_bytes = self.random.choice((1, 500, 10**6))
        self.numbers, self.starts = count(), count()
        self.left_out = self.random.choice(((), (0,), (1,), (0, 2), (1, 3)))
        self.tables_from = self.random.choice((0, 0, 1))
        self.is_declared = False
        self.last = {"clicks": {}, "views": {}}

    def declare(self, app):
        """Declare the join, and an agent that writes down what it gets."""
        found = app.topic("found", key_type=str, value_serializer="json")
        views = app.topic("views", key_type=str, value_serializer="json")
        start = next(self.starts)
        self.is_declared = start >= self.tables_from and start not in self.left_out

        async def look(stream):
            async for _ in stream:
                assert not self.fails(0.01)

        for topic in (self.clicks, views):
            app.agent(topic, name=f"look-at-{topic}")(look)
        if start < self.tables_from:
            return
        left, right = app.Table("left").follow(self.clicks), app.Table("right").follow(views)
        if not self.is_declared:
            return
        by = itemgetter(0) if self.is_foreign else None
        pairs = left.join(right, by=by, how=self.how, name="j")

        @app.agent(pairs)
        async def see(stream):
            async for key, pair in stream.items():
                await found.send(key=key, value=pair)
                if self.fails(0.05):
                    raise ValueError(key)

    async def feed(self, driver):
        """Change a row of one of both tables."""
        topic = self.random.choice(("clicks", "views"))
        key = self.random.choice("abcd")
        value = None
        if self.random.random() < 0.8:
            value = [self.random.choice(("a", "b", "c", "x", None)), next(self.numbers)]
        self.last[topic][key] = value
        await driver.feed(topic, value, key=key)

    def joined(self):
        """Join the last rows as SQL would."""
        left = {key: row for key, row in self.last["clicks"].items() if row}
        right = {key: row for key, row in self.last["views"].items() if row}
        pairs = {
            key: [row, right.get(row[0] if self.is_foreign else key)] for key, row in left.items()
        }
        if self.how in {"right", "outer"}:
            pairs = {key: [None, row] for key, row in right.items()} | pairs
        kept = {"inner": (), "left": (0,), "right": (1,), "outer": (0, 1)}[self.how]
        return {
            key: pair
            for key, pair in pairs.items()
            if all(pair) or any(pair[side] for side in kept)
        }

    def check(self, driver):
        """Compare the last results with the last rows."""
        if not self.is_declared:
            return
        results = {}
        for record in driver.outputs("found"):
            value = record.value and json.loads(record.value)
            results.setdefault(record.key.decode(), [None]).append(value)
        last = {key: values[-1] for key, values in results.items() if values[-1]}
        assert last == self.joined()
        for values in results.values():
            assert all(one or other for one, other in pairwise(values)), "taken back twice"
            assert self.is_foreign or all(one != other for one, other in pairwise(values))


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_the_last_results_are_the_join_of_the_last_rows(seed, tmp_path, monkeypatch):
    monkeypatch.setenv("ONCEFLOW_IGNORE_DIAGNOSTICS", "state_abandoned,records_left_behind")
    life = LifeOfTables(seed)
    monkeypatch.setattr(
        "onceflow.engine.joins.foreign_key_join.RESPONSE_BYTES_MAX", life.told_bytes
    )
    rows = life.random.choice((1, 2, 2_000))
    monkeypatch.setattr("onceflow.engine.joins.table_join.BACKFILL_ROWS_MAX", rows)
    await life.run(tmp_path, monkeypatch)
