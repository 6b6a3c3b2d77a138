"""Columnar session aggregates match a session table, for any record order and epoch boundaries."""

from __future__ import annotations

import random
from collections import defaultdict
from operator import attrgetter

import pytest
from msgspec.structs import astuple

from harness.sampling import seeds
from onceflow.columns import session_aggregation
from onceflow.columns.aggregate_spec import AggregateSpec
from onceflow.columns.record_batch import RecordBatch
from onceflow.columns.session_aggregation import (
    SESSION_KEY_PREFIX,
    ColumnarSessionAggregator,
    SessionAggregate,
)
from onceflow.decisions.event_time.session_windows import SessionWindows
from onceflow.decisions.event_time.timer_index import TimerOrSession

SEEDS = 150


class Model:
    """What `session_table` does with one record at a time; a value is the list of those added."""

    def __init__(self, windows):
        self.windows = windows
        self.over_ms = windows.closed_until_ms(None)
        self.spans = defaultdict(list)

    def add(self, key, at_ms, value):
        """Return whether the record counts."""
        spans = self.spans[key]
        begin, end = self.windows.find_touched_sessions(spans, at_ms, self.over_ms)
        touched = spans[begin:end]
        if not touched and at_ms <= self.over_ms:
            return False
        first_ms, last_ms = at_ms, at_ms
        if touched:
            first_ms, last_ms = min(touched[0].first_ms, at_ms), max(touched[-1].last_ms, at_ms)
        values = [value, *(each for span in touched for each in span.row)]
        changed = [*spans[:begin], *spans[end:], TimerOrSession(first_ms, last_ms, values)]
        self.spans[key] = sorted(changed, key=attrgetter("last_ms"))
        return True

    def end(self, clock_ms):
        """Return what is over, as (key, first, last, values)."""
        over_ms, ended = self.windows.closed_until_ms(clock_ms), []
        for key, spans in self.spans.items():
            ended += [(key, *astuple(span)) for span in spans if span.last_ms <= over_ms]
            self.spans[key] = [span for span in spans if span.last_ms > over_ms]
        return ended


class Life:
    """One partition, whose epochs commit or abort, and whose worker may start again."""

    def __init__(self, seed, monkeypatch):
        self.random = random.Random(seed)
        monkeypatch.setattr(session_aggregation, "FEW_RECORDS_MAX", self.random.choice((0, 400)))
        monkeypatch.setattr(
            session_aggregation, "UNFOLDED_RECORDS_MAX", self.random.choice((3, 10_000))
        )
        monkeypatch.setattr(session_aggregation, "CACHED_KEYS_MAX", self.random.choice((0, 10_000)))
        self.windows = SessionWindows(self.random.choice((0, 1, 5)), self.random.choice((0, 4, 20)))
        aggregates = ("count", "sum", "min", "max")
        self.spec = AggregateSpec("s", None, "n", aggregates, 0, 0, gap_ms=self.windows.gap_ms)
        self.spec = (
            self.spec
            if self.random.random() < 0.8
            else AggregateSpec("s", None, None, ("count",), 0, 0, gap_ms=self.windows.gap_ms)
        )
        self.store = {}
        self.model = Model(self.windows)
        self.clock_ms = None
        self.shown = {}
        self.begin()

    def begin(self):
        """Start the worker."""
        self.fold = ColumnarSessionAggregator(self.spec, self.windows, self.fetch)

    def fetch(self, keys):
        return [self.store.get(key) for key in keys]

    def batch(self, now_ms):
        """Make records, some of which are late."""
        times = [
            now_ms - self.random.choice((0, 1, 3, 9, 30))
            for _ in range(self.random.choice((1, 4, 9)))
        ]
        keys = [self.random.choice((b"a", b"b", b"c")) for _ in times]
        numbers = [self.random.choice((1, -7, 2.5, 10)) for _ in times]
        values = [b'{"n":%s}' % str(number).encode() for number in numbers]
        batch = RecordBatch("t", 0, keys, values, [*range(len(times))], times)
        return batch, list(zip(keys, times, numbers, strict=True))

    def epoch(self, now_ms):
        """Process some batches; commit them perhaps at the second try."""
        batches = [self.batch(now_ms) for _ in range(self.random.choice((0, 1, 3)))]
        over_ms = self.windows.closed_until_ms(self.clock_ms)
        clock_ms = max(self.clock_ms or 0, now_ms) if self.random.random() < 0.8 else self.clock_ms
        ringing = self.ringing(clock_ms)
        while self.random.random() < 0.2:
            self.attempt(batches, over_ms, clock_ms, ringing)
            self.fold.abort()
        late, changes = self.attempt(batches, over_ms, clock_ms, ringing)
        self.model.over_ms = over_ms
        expected = [
            [at for at, record in enumerate(records) if not self.model.add(*record)]
            for _, records in batches
        ]
        assert late == expected
        for key, session in changes.removed:
            del self.shown[key, session.first_ms]
        for key, session in changes.changed:
            self.shown[key, session.first_ms] = session
        told = [(key, *told_of(session)) for key, session in changes.ended]
        assert sorted(told) == sorted(self.expected(self.model.end(clock_ms)))
        for key, session in changes.ended:
            assert self.shown.pop((key, session.first_ms)) == session
        for store_key, row in changes.rows.items():
            if row is None:
                del self.store[store_key]
            else:
                self.store[store_key] = row
        self.fold.on_commit()
        self.clock_ms = clock_ms
        self.check_rows()

    def attempt(self, batches, over_ms, clock_ms, ringing):
        self.fold.set_session_close_time(over_ms)
        late = [self.fold.update(batch) for batch, _ in batches]
        return late, self.fold.collect_changes(clock_ms, ringing)

    def ringing(self, clock_ms):
        """Return keys whose alarms ring."""
        return [
            session_aggregation.extract_key_from_timer_index(key)
            for key in sorted(self.store)
            if key < SESSION_KEY_PREFIX
            and clock_ms is not None
            and session_aggregation.encode_window_key_prefix(clock_ms + 1) > key
        ]

    def expected(self, ended):
        """Return sessions of the model as aggregates."""
        return [(key, *self.reckoned(*span)) for key, *span in ended]

    def reckoned(self, first_ms, last_ms, values):
        numbers = {"sum": sum(values), "min": min(values), "max": max(values)}
        return first_ms, last_ms, len(values), tuple(numbers[name] for name in self.spec.numbers)

    def check_rows(self):
        """Compare the store with the model, and each row with its alarm."""
        found, alarms = [], set()
        for store_key, row in self.store.items():
            if store_key >= SESSION_KEY_PREFIX:
                alarm_ms, held = self.fold.rows.unpack(row)
                key = store_key[len(SESSION_KEY_PREFIX) :]
                alarms.add(session_aggregation.encode_window_key_prefix(alarm_ms) + key)
                assert alarm_ms <= min(each.last_ms for each in held) + self.windows.close_delay_ms
                found += [(key, *told_of(each)) for each in held]
        assert alarms == {key for key in self.store if key < SESSION_KEY_PREFIX}
        spans = [(key, *astuple(span)) for key, spans in self.model.spans.items() for span in spans]
        assert sorted(found) == sorted(self.expected(spans))
        assert sorted(self.shown) == sorted((key, first_ms) for key, first_ms, *_ in spans)


def told_of(session: SessionAggregate):
    return session.first_ms, session.last_ms, session.records, session.numbers


@pytest.mark.parametrize("seed", seeds(SEEDS, regular=50))
def test_columnar_sessions_match_a_session_table(seed, monkeypatch):
    life, now_ms = Life(seed, monkeypatch), 1_000
    for _ in range(20):
        now_ms += life.random.choice((0, 1, 4, 20))
        life.epoch(now_ms)
        if life.random.random() < 0.2:
            life.begin()
