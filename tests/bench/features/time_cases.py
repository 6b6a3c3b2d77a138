"""Windows, timers and state that expires."""

from __future__ import annotations

import json
import operator
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

import faust

import onceflow
from bench.features.case import Case, Program, Run, Stream, feed_bytes
from onceflow.testing import TopologyDriver

GRACE_S = 10
HOUR_S = 3_600
DAY_S = 86_400


def count_in_windows(run: Run, windows: Callable[[Any], Any], per_record: int = 1) -> Program:
    closed = Counter[str]()

    def on_close(key: tuple[str, object], count: int) -> None:
        closed[key[0]] += count

    run.count_into(windows(run.app.Table("t", default=int, on_window_close=on_close)))
    return Program(lambda _: closed == {key: n * per_record for key, n in run.counts.items()})


def count_in_hopping_windows(run: Run, minutes: int) -> Program:
    return count_in_windows(run, lambda t: t.hopping(minutes * 60, 60, grace=GRACE_S), minutes)


def count_in_sessions(run: Run) -> Program:
    return count_in_windows(run, lambda t: t.session(gap=30, grace=GRACE_S, merge=operator.add))


def count_in_sliding_window(run: Run) -> Program:
    table = run.app.Table("t", default=int).sliding(HOUR_S, merge=operator.add, grace=GRACE_S)
    last: dict[str, int] = {}

    def count(key: str, _: object) -> None:
        table[key] += 1
        last[key] = table[key].value()

    run.call_per_record(run.source, count)
    return Program(lambda _: last == run.counts)


def aggregate_batches(run: Run, windows: Any, per_record: int = 1) -> Program:
    results = run.app.topic("out", key_type=bytes, value_serializer="raw")
    output = onceflow.Output(results, emit="final")
    aggregate = run.app.windowed_aggregate(
        "t", windows, value="cents", aggregates=("count", "sum"), output=[output]
    )

    @run.app.agent(run.app.topic("in", key_type=bytes, value_type=bytes))
    async def add(stream: Stream) -> None:
        async for batch in stream.batches():
            aggregate.update(batch)

    def is_right(driver: TopologyDriver) -> bool:
        found = Counter[str]()
        for each in driver.outputs("out"):
            found[each.key.decode().partition("@")[0]] += json.loads(each.value)["n"]
        return found == {key: count * per_record for key, count in run.counts.items()}

    return Program(is_right, feed_bytes)


def set_timers(run: Run) -> Program:
    fired: list[str] = []
    timers = run.app.Timers("t", on_due=lambda key, _: fired.append(key), grace=GRACE_S)

    def postpone(key: str, _: object) -> None:
        timers.set(key, at=faust.current_event().timestamp + HOUR_S, value=1)

    run.call_per_record(run.source, postpone)
    return Program(lambda _: sorted(fired) == sorted(run.counts))


def count_with_ttl(run: Run) -> Program:
    run.count_into(run.app.Table("t", default=int, ttl=3_650 * DAY_S))
    return Program(run.has_counts)


def deduplicate(run: Run) -> Program:
    table = run.app.Table("t", default=int)

    @run.app.agent(run.source)
    async def count(stream: Stream) -> None:
        unique = stream.deduplicate(lambda value: value["id"], within=DAY_S, name="d")
        async for key, _ in unique.items():
            table[key] += 1

    return Program(run.has_counts)


CASES = (
    Case(
        "tumbling",
        "tumbling windows",
        partial(count_in_windows, windows=lambda t: t.tumbling(60, grace=GRACE_S)),
    ),
    Case(
        "calendar",
        "calendar windows",
        partial(
            count_in_windows, windows=lambda t: t.tumbling("day", zone="Europe/Berlin", grace=10)
        ),
    ),
    Case("hopping_5", "5 hopping windows per record", partial(count_in_hopping_windows, minutes=5)),
    Case(
        "hopping_60", "60 hopping windows per record", partial(count_in_hopping_windows, minutes=60)
    ),
    *Case("session", "session windows", count_in_sessions).with_hot(),
    *Case("sliding", "a sliding window", count_in_sliding_window).with_hot(),
    Case(
        "aggregate",
        "a columnar aggregate, tumbling windows",
        partial(aggregate_batches, windows=onceflow.Windows(size=60, grace=GRACE_S)),
    ),
    Case(
        "aggregate_hopping_5",
        "a columnar aggregate, 5 hopping windows per record",
        partial(
            aggregate_batches,
            windows=onceflow.Windows(size=300, step=60, grace=GRACE_S),
            per_record=5,
        ),
    ),
    *Case(
        "aggregate_session",
        "a columnar aggregate, session windows",
        partial(aggregate_batches, windows=onceflow.Sessions(gap=30, grace=GRACE_S)),
    ).with_hot(),
    Case("timers", "a timer that each record postpones", set_timers),
    Case("ttl", "a table with a TTL", count_with_ttl),
    *Case("deduplicate", "deduplicate()", deduplicate).with_hot(),
)
