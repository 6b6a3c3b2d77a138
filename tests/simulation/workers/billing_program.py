"""Builds the program of a design for `billing`.

The agent and the callbacks send all that they see to one partition of the topic ``log``, as lists
that begin with the kind of the entry. Each aggregate has a topic of its own.
"""

from __future__ import annotations

import operator
import re
from datetime import timedelta
from zoneinfo import ZoneInfo

import onceflow
from onceflow.errors import ClosedWindowError
from simulation.workers.billing_calendar import Windows
from simulation.workers.billing_design import APP_ID, GAP_MS, VISIT_GRACE_MS, VISITS, Design, Event

CLICKS_MAX = 3
_JSON = {"key_type": str, "value_serializer": "json"}


class Failures:
    """Remembers what has failed on any worker, so that it succeeds the next time."""

    def __init__(self) -> None:
        self._failed = set[object]()

    def fail_once(self, subject: object) -> None:
        if subject not in self._failed:
            self._failed.add(subject)
            raise OSError(subject)

    def fail_if(self, event: Event, when: str) -> None:
        if event.failure == f"always{when}":
            raise OSError(event)
        if event.failure == f"once{when}":
            self.fail_once(event)


def encode(event: Event) -> dict:
    weight = 1 << event.number if event.is_regular else 0
    return {"event": event, "customer": event.customer, "weight": weight}


def make_app(design: Design, failures: Failures, ignored: list[str]) -> onceflow.App:
    settings = design.settings | {"ignore_diagnostics": [*ignored]}
    app = onceflow.App(APP_ID, topic_partitions=design.partitions, **settings)
    orders, log = _declare_input(app, design), app.topic(design.name_output("log"), **_JSON)
    # Workers create a declared topic, and a pattern reads it unless the program writes to it.
    late = app.topic(design.name_output("late"), **_JSON) if design.has_tables else None
    tables = [_declare_table(app, e, log, late) for e in design.windows if not e.is_aggregate]
    visit = _declare_visits(app, design, failures, log, late) if design.has_visits else None
    order = "time" if design.has("sorted group_by") else None

    @app.agent(orders, retries_max=2, retry_backoff_ms=5, order=order)
    async def bill(stream):
        async for value in stream:
            event = Event(*value["event"])
            failures.fail_if(event, "")
            await log.send(value=["read", event.number], partition=0)
            if event.is_regular:
                for table in tables:
                    table[event.customer] += [event.number]
                if visit:
                    await visit(event)
            failures.fail_if(event, " after effects")

    if aggregated := [each for each in design.windows if each.is_aggregate]:
        aggregates = [_declare_aggregate(app, design, each, late) for each in aggregated]

        @app.agent(orders)
        async def add_up(stream):
            async for batch in stream.batches():
                for aggregate in aggregates:
                    aggregate.update(batch)

    return app


def _declare_input(app: onceflow.App, design: Design):
    patterns = {
        "pattern": r"orders\.[a-z]+",
        "compiled pattern": re.compile(r"ORDERS\.[A-Z]+$", re.IGNORECASE),
        "any topic": ".*",
    }
    if design.has_pattern:
        orders = app.topic(pattern=next(patterns[e] for e in patterns if design.has(e)), **_JSON)
    else:
        orders = app.topic(*design.first_topics, **_JSON)
    return app.group_by(orders, "customer", name="customer") if design.has_group_by else orders


def _get_window_options(windows: Windows) -> dict:
    """Return the keyword arguments. The second windows spell them as objects."""
    options = {"zone": windows.zone, "offset": windows.offset_s}
    options = {name: value for name, value in options.items() if value}
    if windows.name == "second":
        classes = {"zone": ZoneInfo, "offset": lambda seconds: timedelta(seconds=seconds)}
        options = {name: classes[name](value) for name, value in options.items()}
    return options | {"grace": windows.grace_s}


def _declare_table(app: onceflow.App, windows: Windows, log, late):
    async def report(key: tuple, numbers: list[int]) -> None:
        await log.send(value=["window", windows.name, key[0], *key[1], numbers], partition=0)

    table = app.Table(windows.name, default=list, on_window_close=report, late=late)
    if windows.step_s:
        return table.hopping(windows.size, windows.step_s, **_get_window_options(windows))
    return table.tumbling(windows.size, **_get_window_options(windows))


def _declare_aggregate(app: onceflow.App, design: Design, windows: Windows, late):
    results = app.topic(design.name_output(windows.name), key_type=bytes, value_serializer="raw")
    return app.windowed_aggregate(
        windows.name,
        onceflow.Windows(windows.size, windows.step_s, late=late, **_get_window_options(windows)),
        key="customer",
        value="weight",
        aggregates=("count", "sum"),
        output=onceflow.Output(results, emit="final"),
    )


def _declare_visits(app: onceflow.App, design: Design, failures: Failures, log, late):
    """Declare the sessions, and return the function that applies an event to them."""

    async def report(key: tuple, numbers: list[int]) -> None:
        await log.send(value=["visit", key[0], *key[1], numbers], partition=0)
        if design.has("failing callback"):
            failures.fail_once(VISITS)

    visits = app.Table(VISITS, default=list, on_window_close=report, late=late)
    visits = visits.session(gap=GAP_MS / 1000, grace=VISIT_GRACE_MS / 1000, merge=operator.add)

    def read(event: Event) -> list[int]:
        try:
            return [*visits[event.customer].value()]
        except ClosedWindowError:
            return []

    async def close(event: Event) -> None:
        numbers = read(event)
        was_open = visits[event.customer].close()
        await log.send(value=["close", event.number, numbers, was_open], partition=0)

    async def visit(event: Event) -> None:
        if event.action in ("login", "logout"):
            await close(event)
        if event.action != "logout":
            visits[event.customer] += [event.number]
            numbers = read(event)
            await log.send(value=["click", event.number, numbers], partition=0)
            is_full = len(numbers) >= CLICKS_MAX and not design.has("close by logout")
            if is_full or event.action == "click and logout":
                await close(event)

    return visit
