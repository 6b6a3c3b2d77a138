"""As-of lookups under aborts, rebalances and restarts match a sorted list of the changes."""

from __future__ import annotations

import json
from operator import itemgetter

import pytest

from harness.driver.event_time_scenarios import LONG, EventTimeScenario
from onceflow.errors import HistoryGone

SEEDS = 30
GONE = "gone"


class LifeOfHistories(EventTimeScenario):
    """Clicks look up prices, which change in any order.

    Fields:
        changes: (key, time in ms, number or None) in the order in which they were sent.
        sent: per number of a click its key, its time in ms, and how many changes came before it.
    """

    def __init__(self, seed):
        super().__init__(seed)
        self.history = self.random.choice((3, 20, 900))
        self.changes = []
        self.sent = {}

    def declare(self, app):
        """Declare the table, and an agent that writes down what it finds."""
        found = app.topic("found", key_type=str, value_serializer="json")
        prices = app.Table("prices", key_type=str, history=self.history).follow("prices")

        @app.agent(self.clicks, after=[prices], wait=10 * LONG)
        async def look(stream):
            async for event in stream.events():
                try:
                    price = prices[event.key].at(event.timestamp)
                except HistoryGone:
                    price = GONE
                await found.send(key=event.key, value=[event.value, price])
                if self.fails(0.05):
                    raise ValueError(event.key)

    async def feed(self, driver):
        """Add a click or a change."""
        self.latest += self.random.choice((0, 0, 1, 3))
        at_ms = (self.latest - self.random.choice((0, 0, 1, 5, 30))) * 1000
        key = self.random.choice("abc")
        if self.random.random() < 0.4:
            number = len(self.sent)
            self.sent[number] = key, at_ms, len(self.changes)
            await driver.feed("clicks", number, key=key, timestamp=at_ms / 1000)
            return
        # A change that is older than the history may bring a deleted key back.
        is_deletion = self.history > LONG / 2 and self.random.random() < 0.2
        price = None if is_deletion else len(self.changes)
        self.changes.append((key, at_ms, price))
        value = None if price is None else b"%d" % price
        await driver.feed("prices", value, key=key.encode(), timestamp=at_ms / 1000)

    def price_at(self, key, at_ms, count):
        """Return a price by the first changes alone."""
        mine = [each for each in self.changes[:count] if each[0] == key and each[1] <= at_ms]
        return max(reversed(mine), key=itemgetter(1), default=(None,) * 3)[2]

    def check(self, driver):
        """Compare what was found with what the changes until then say."""
        found = [json.loads(record.value) for record in driver.outputs("found")]
        assert sorted(number for number, _ in found) == sorted(self.sent)
        for number, price in found:
            key, at_ms, before = self.sent[number]
            if price == GONE:
                # By no clock that ran on for less than the history.
                assert self.history < LONG / 2
                continue
            counts = range(before, len(self.changes) + 1)
            assert price in {self.price_at(key, at_ms, count) for count in counts}
        last = {key: self.price_at(key, 10**12, len(self.changes)) for key in "abc"}
        assert driver.table("prices") == {k: v for k, v in last.items() if v is not None}
        if self.history < LONG / 2:
            parts = driver._app.tables["prices"].parts.values()
            rows = [row for part in parts for row in part.store.scan("prices")]
            assert len(rows) <= len(driver.table("prices")) + len(parts), "the heads, and a length"


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_each_click_finds_the_price_of_its_time(seed, tmp_path, monkeypatch):
    monkeypatch.setattr("onceflow.decisions.event_time.versioned_values.ENTRIES_MAX", 2)
    await LifeOfHistories(seed).run(tmp_path, monkeypatch)
