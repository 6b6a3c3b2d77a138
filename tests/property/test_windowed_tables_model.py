"""Windowed tables and aggregates equal a count that tries every window for every record."""

from __future__ import annotations

import asyncio
import json
import tempfile
from collections import Counter
from datetime import UTC, datetime, timedelta
from pathlib import Path

import faust
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

import onceflow
from harness.driver.table_driver import TableDriver, make_app
from onceflow.testing import TopologyDriver

QUICK_TO_FAIL = [Phase.explicit, Phase.reuse, Phase.generate]
"""Each example opens stores, so that looking for the smallest one would take minutes."""

SHAPES = st.tuples(st.integers(1, 12), st.integers(1, 12))
KEYS = st.sampled_from("ab")
TIMES = st.one_of(st.integers(-20_000, 60_000), st.sampled_from([-1, 0, 10_000])).map(
    lambda at_ms: at_ms / 1000
)


class Moment(faust.Record):
    """A time in each of the forms that a field may have."""

    at: float
    naive: datetime
    aware: datetime
    text: str
    text_with_offset: str

    @classmethod
    def of(cls, at_s):
        aware = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=at_s)
        elsewhere = aware.astimezone(tz=None)
        naive = aware.replace(tzinfo=None)
        return cls(
            at=at_s,
            naive=naive,
            aware=elsewhere,
            text=naive.isoformat(),
            text_with_offset=elsewhere.isoformat(),
        )


CLOCK_S = 33.0
RELATIVE = {
    "record": lambda counts: counts,
    "stream": lambda counts: counts.relative_to_now().relative_to_stream(),
    "now": lambda counts: counts.relative_to_now(),
    **{
        name: lambda counts, name=name: counts.relative_to_field(getattr(Moment, name))
        for name in ("at", "naive", "aware", "text", "text_with_offset")
    },
}


class Model:
    """Counts per key and window; a window is its start."""

    def __init__(self, size, step):
        self.size, self.step = size, step
        self.counts = Counter()

    def starts(self, low, high):
        """Windows end at multiples of the step."""
        return [at for at in range(low, high) if (at + self.size) % self.step == 0]

    def add(self, key, at_s, closed_s=float("-inf")):
        for start in self.starts(-200, 200):
            if start <= at_s < start + self.size and start + self.size > closed_s:
                self.counts[key, start] += 1

    def newest(self, key, at_s):
        begun = [start for start in self.starts(-200, 200) if start <= at_s]
        return self.counts[key, begun[-1]]


@pytest.fixture(params=["UTC", "America/New_York"])
def zone(request, monkeypatch):
    """The worker's own zone."""
    import time  # noqa: PLC0415 - the zone of the process is the point here

    monkeypatch.setenv("TZ", request.param)
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@settings(max_examples=15, deadline=None, phases=QUICK_TO_FAIL)
@given(
    SHAPES,
    st.sampled_from(sorted(RELATIVE)),
    st.lists(st.tuples(KEYS, TIMES, TIMES, st.booleans()), min_size=1, max_size=12),
    st.integers(0, 30),
)
def check_reads(shape, relative, records, back_s):
    """Write records in any order, and read by every way after each one."""
    app = make_app()
    model = Model(*shape)
    plain = app.Table("counts", default=int).hopping(*shape, key_index=True)
    plain.table._relative_now = lambda _event=None: CLOCK_S
    counts = RELATIVE[relative](plain)
    seen = set()
    with tempfile.TemporaryDirectory() as directory:
        driver = TableDriver(app, Path(directory)).open(0)
        for key, at_s, field_s, has_restart in records:
            selected = {"record": at_s, "stream": at_s, "now": CLOCK_S}.get(relative, field_s)
            with driver.record(timestamp=at_s, value=Moment.of(field_s)):
                counts[key] += 1
                model.add(key, selected)
                seen.add(key)
                found = counts[key]
                assert found.value() == model.newest(key, selected)
                assert found.current() == model.newest(key, at_s)
                assert found.now() == model.newest(key, CLOCK_S)
                assert found.delta(back_s) == model.newest(key, selected - back_s)
                assert found.delta(timedelta(seconds=back_s)) == found.delta(back_s)
                assert (key in counts) is (model.newest(key, selected) > 0)
                for view, moment in (
                    (counts.items(), selected),
                    (counts.items().current(), at_s),
                    (counts.items().now(), CLOCK_S),
                    (counts.items().delta(back_s), selected - back_s),
                ):
                    assert dict(view) == {each: model.newest(each, moment) for each in seen}
                assert set(counts.keys()) == seen
                assert sorted(counts.values()) == sorted(value for _, value in counts.items())
            if has_restart:
                driver.commit_now()
                driver.close()
                driver.open(0)
        driver.commit_now()
        stored = {(key, int(start)): n for (key, (start, _)), n in plain.table.items()}
        driver.close()
    assert stored == model.counts


def test_windows_are_read_as_they_were_written_in_every_zone(zone):
    check_reads()


def new_app(size, step, expires):
    """An app that counts by a table and by an aggregate, and tells what is closed and changed."""
    app = onceflow.App("both", topic_partitions=1)
    inputs = app.topic("in", key_type=str, value_serializer="json")
    closed = app.topic("closed", value_serializer="json")
    changed = app.topic("changed", key_type=bytes, value_serializer="raw")

    async def close(key, value):
        await closed.send(value=[key[0], int(key[1][0]), value])

    table = app.Table("table", default=int, on_window_close=close)
    counts = table.hopping(size, step, expires=expires)
    aggregate = app.windowed_aggregate(
        "aggregate", onceflow.Windows(size, step, expires), output=changed
    )

    @app.agent(inputs)
    async def one_by_one(stream):
        async for event in stream.events():
            counts[event.key] += 1

    @app.agent(inputs)
    async def as_columns(stream):
        async for batch in stream.batches():
            aggregate.update(batch)

    return app


async def run_epochs(shape, expires, epochs):
    """Count epoch by epoch, by three ways."""
    model, latest_s = Model(*shape), float("-inf")
    closed, changed = [], []
    with tempfile.TemporaryDirectory() as directory:
        async with TopologyDriver(new_app(*shape, expires), Path(directory)) as driver:
            for records in epochs:
                touched = Model(*shape)
                closed_s = latest_s - expires
                for key, at_s in records:
                    await driver.feed("in", 1, key=key, timestamp=at_s)
                    model.add(key, at_s, closed_s)
                    touched.add(key, at_s, closed_s)
                    latest_s = max(latest_s, at_s)
                await driver.settle()
                changed += [(f"{k}@{s * 1000}", model.counts[k, s]) for k, s in touched.counts]
                for key, start in sorted(model.counts):
                    if start + shape[0] <= latest_s - expires:
                        closed.append([key, start, model.counts.pop((key, start))])
                kept = {(k, int(s)): n for (k, (s, _)), n in driver.table("table").items()}
                assert kept == model.counts
            assert sorted(json.loads(each.value) for each in driver.outputs("closed")) == sorted(
                closed
            )
            told = [
                (each.key.decode(), json.loads(each.value)) for each in driver.outputs("changed")
            ]
            assert sorted((key, value["n"]) for key, value in told) == sorted(changed)


@settings(max_examples=8, deadline=None, phases=QUICK_TO_FAIL)
@given(
    SHAPES.map(lambda shape: (max(shape), min(shape))),
    st.integers(1, 20),
    st.lists(st.lists(st.tuples(KEYS, TIMES), min_size=1, max_size=6), min_size=1, max_size=4),
)
def test_tables_and_aggregates_count_close_and_expire_alike(shape, expires, epochs):
    asyncio.run(run_epochs(shape, expires, epochs))
