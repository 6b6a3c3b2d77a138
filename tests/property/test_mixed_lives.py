"""Event-time state of all kinds, each emitting into the others: nothing is lost or duplicated."""

from __future__ import annotations

import json
import operator
from collections import Counter

import pytest

from harness.driver.event_time_scenarios import EventTimeScenario

SEEDS = 10


class LifeOfResults(EventTimeScenario):
    """Counts sessions, and passes the counts on to windows and timers.

    Fields:
        is_changing: whether each start of the worker has another grace and gap. Then what is told
            late by the new ones may be late for others.
        sent: how many records there are.
    """

    def __init__(self, seed):
        super().__init__(seed)
        self.is_changing = self.random.random() < 0.5
        self.gap = self.random.choice((1, 4))
        self.expires = self.random.choice((1, 20))
        self.sent = 0

    def declare(self, app):
        """Declare the tables and their agent."""
        if self.is_changing:
            self.grace, self.gap = self.random.choice((0, 3, 60)), self.random.choice((1, 4, 9))
        self.default_late_topic = f"{app.conf.id}-late"
        sums = app.topic("sums", key_type=str, value_serializer="json")

        def table(name, **options):
            async def tell(_, count):
                await sums.send(key=name, value=count)
                if self.fails(0.02):
                    raise ValueError(name)

            return app.Table(name, default=int, on_window_close=tell, **options)

        async def ended(key, count):
            user, (_, end) = key
            final[user] += count
            again[user] += count
            timers.set([user, end], at=end + self.random.choice((1, 9)), value=count)

        async def ring(key, count):
            later[key[0]] += count
            again[key[0]] += count

        visits = app.Table("visits", default=int, on_window_close=ended, late="late")
        visits = visits.session(self.gap, grace=self.grace, merge=operator.add)
        again = table("again").tumbling(4, expires=self.expires)
        final = table("final", late="lost").tumbling(4, grace=self.grace)
        later = table("later", late="lost").tumbling(4, grace=self.grace)
        timers = app.Timers("timers", on_due=ring, grace=self.grace)

        @app.agent(self.clicks)
        async def follow(stream):
            async for key, _ in self.read(stream):
                visits[key] += 1
                again[key] += 1
                if self.fails(0.05):
                    raise ValueError(key)

    def fed(self, key, at):
        """Count the record."""
        self.sent += 1

    def check(self, driver):
        """Compare the sums with what was sent."""
        sums = Counter()
        for record in driver.outputs("sums"):
            sums[record.key.decode()] += json.loads(record.value)
        sums["again"] += sum(driver.table("again").values())
        for record in driver.outputs(self.default_late_topic):
            is_of_callback = "onceflow-late-callback" in dict(record.headers)
            sums["again"] += json.loads(record.value) if is_of_callback else 1
        for record in driver.outputs("lost"):
            assert self.is_changing
            sums[dict(record.headers)["onceflow-late-table"].decode()] += json.loads(record.value)
        counted = self.sent - len(driver.outputs("late"))
        assert sums == Counter(final=counted, later=counted, again=2 * counted + self.sent)


@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.usefixtures("accepted_changes")
async def test_each_record_counts_once_in_all_results(seed, tmp_path, monkeypatch):
    await LifeOfResults(seed).run(tmp_path, monkeypatch)
