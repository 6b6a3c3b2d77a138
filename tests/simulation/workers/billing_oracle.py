"""Checks the commits of a run of `billing`.

The order of different topics, and whether a record beyond its grace period is late, depend on
timing. So the oracle follows the committed order, and knows an upper bound of each watermark.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from onceflow.simulation.kafka import CommittedTransaction, StoredRecord
from onceflow.simulation.simulation import Simulation
from simulation.workers.billing_design import APP_ID, GAP_MS, VISIT_GRACE_MS, VISITS, Design, Event

_CONSUMED_SUFFIXES = "-repartition", "-onceflow-pattern", "-__leader"
"""The topics of its own that an application subscribes to."""


@dataclass
class Source:
    """An input partition. Once it has joined, no watermark advances further than its records."""

    joined_ms: float
    """The newest time in any topic at the partition's first commit; infinite until then."""
    newest_ms: int = 0


class Written(NamedTuple):
    event: Event
    source: Source
    preceding_ms: int
    """The newest time among the earlier records of its partition."""


class Visit(NamedTuple):
    """A session, from its first record to the gap after its last."""

    customer: str
    start_ms: int
    end_ms: int
    numbers: tuple[int, ...]

    def touches(self, event: Event) -> bool:
        is_near = self.start_ms - GAP_MS <= event.at_ms <= self.end_ms
        return is_near and self.customer == event.customer


def merge_visits(visits: list[Visit]) -> Visit:
    customers, starts_ms, ends_ms, numbers = zip(*visits, strict=True)
    return Visit(customers[0], min(starts_ms), max(ends_ms), tuple(sorted(sum(numbers, ()))))


class Oracle:
    """Knows what each record must still cause.

    Attributes:
        unread: The numbers of the records that the agent has not processed.
        uncounted: The end of each window, by table, record and start, that still owes a record a
            place in its result or in the late topic.
        due_ms: The watermark at which all windows and sessions so far must close.
    """

    def __init__(self, simulation: Simulation, design: Design) -> None:
        self.design, self.report = design, simulation.report_problem
        self.count_path, self.trace = simulation.scheduler.count_path, simulation.scheduler.trace
        self.windows = {each.name: each for each in design.windows}
        self.sources: dict[str, list[Source]] = {}
        self.written: dict[int, Written] = {}
        self.unread, self.results = set[int](), set[tuple]()
        self.uncounted: dict[tuple[str, int, int], int] = {}
        self.open, self.closed, self.timed_out = list[Visit](), list[Visit](), list[Visit]()
        self.late_clicks = list[int]()
        self.newest_ms = self.due_ms = 0

    def add_topic(self, topic: str, partitions: int) -> None:
        """Note a topic that must be read. It may have the name of a deleted one."""
        joined_ms = inf if self.written or topic not in self.design.first_topics else 0
        self.sources[topic] = [Source(joined_ms) for _ in range(partitions)]

    def add_input(self, topic: str, partition: int, event: Event) -> None:
        source = self.sources[topic][partition]
        self.written[event.number] = Written(event, source, source.newest_ms)
        source.newest_ms = max(source.newest_ms, event.at_ms)
        self.newest_ms = max(self.newest_ms, event.at_ms)
        self.unread.add(event.number)
        if not event.is_regular:
            return
        visit_ms = self.design.has_visits * (GAP_MS + VISIT_GRACE_MS + 1)
        self.due_ms = max(self.due_ms, event.at_ms + visit_ms)
        for windows in self.design.windows:
            if windows.is_aggregate or not event.failure.startswith("always"):
                for start_ms, end_ms in windows.list_ranges(event.at_ms):
                    self.uncounted[windows.name, event.number, start_ms] = end_ms
                    self.due_ms = max(self.due_ms, end_ms + windows.grace_s * 1000)

    def may_follow(self, number: int, watermark_ms: int) -> bool:
        """Return whether the watermark can have reached a time before a record was processed."""
        _, source, preceding_ms = self.written[number]
        return watermark_ms <= max(preceding_ms, min(source.joined_ms, self.newest_ms))

    def add_commit(self, transaction: CommittedTransaction) -> None:
        for partition in transaction.offsets:
            self.add_offset(partition.topic, partition.number)
        name_output, late_clicks = self.design.name_output, []
        aggregates = {name_output(e.name): e.name for e in self.design.windows if e.is_aggregate}
        for record in transaction.records:
            if record.topic == name_output("log"):
                kind, *values = json.loads(record.value)
                self.trace("result", kind, *values)
                getattr(self, f"add_{kind}")(*values)
            elif record.topic in aggregates:
                self.add_aggregate(aggregates[record.topic], record)
            elif record.topic == name_output("late"):
                late_clicks += self.add_late(record)
            elif record.topic == f"{APP_ID}-dead-letter":
                self.add_read(json.loads(record.value)["event"][0], is_dead_letter=True)
        if self.closed:
            self.report("no result in the transaction of close()", str(self.closed))
        if sorted(late_clicks) != sorted(self.late_clicks):
            self.report("wrong late clicks", f"{late_clicks} were sent, not {self.late_clicks}")
        self.late_clicks.clear()

    def add_offset(self, topic: str, partition: int) -> None:
        if topic in self.sources:
            source = self.sources[topic][partition]
            source.joined_ms = min(source.joined_ms, self.newest_ms)
        elif not topic.endswith(_CONSUMED_SUFFIXES):
            self.report("wrong topic read", topic)

    def add_read(self, number: int, *, is_dead_letter: bool = False) -> None:
        if number not in self.unread:
            self.report("duplicate" if number in self.written else "wrong topic read", str(number))
            return
        self.unread.remove(number)
        event = self.written[number].event
        if is_dead_letter != event.failure.startswith("always"):
            self.report("wrong dead letter" if is_dead_letter else "failure committed", str(event))

    def add_window(
        self, table: str, customer: str, start_s: float, end_s: float, numbers: list[int]
    ) -> None:
        start_ms, end_ms = round(start_s * 1000), round(end_s * 1000) + 100
        self.count_path("billing.table_result")
        if self.count_result(table, customer, start_ms, numbers) != {end_ms}:
            self.report("wrong end of window", f"{table} {start_ms} to {end_ms}")

    def add_aggregate(self, table: str, record: StoredRecord) -> None:
        (customer, start_ms), value = record.key.decode().split("@"), json.loads(record.value)
        numbers = [each for each in range(64) if value["sum"] >> each & 1]
        self.trace("result", table, customer, start_ms, numbers)
        self.count_path("billing.aggregate_result")
        # The event time of a final result is the last millisecond of its window.
        header = dict(record.headers or ()).get("onceflow-event-time")
        last_ms = json.loads(header)[1] if header else record.timestamp_ms
        if self.count_result(table, customer, int(start_ms), numbers) != {last_ms + 1}:
            self.report("wrong end of window", f"{table} {start_ms} to {last_ms}")
        if value["n"] != len(numbers):
            self.report("wrong count", f"{table} has {value} for {record.key}")

    def count_result(self, table: str, customer: str, start_ms: int, numbers: list[int]) -> set:
        """Check the records of a window's result, and return the ends that they expect."""
        result, ends_ms = (table, customer, start_ms), set()
        if result in self.results:
            self.report("second result of a window", str(result))
        self.results.add(result)
        for number in numbers:
            end_ms = self.count_record(table, number, start_ms)
            ends_ms.add(end_ms)
            if end_ms and self.written[number].event.customer != customer:
                self.report("wrong customer", f"{result} has {number}")
            if end_ms + self.windows[table].grace_s * 1000 > self.newest_ms:
                self.report("window closed early", f"{result} at {self.newest_ms}")
        return ends_ms

    def count_record(self, table: str, number: int, start_ms: int) -> int:
        """Note that a window has accounted for a record, and return its end; 0 if it is wrong."""
        if not (end_ms := self.uncounted.pop((table, number, start_ms), 0)):
            event = self.written[number].event
            ranges = self.windows[table].list_ranges(event.at_ms)
            is_own = any(start_ms == each for each, _ in ranges)
            detail = f"{table} has {event} in the window from {start_ms}; it belongs to {ranges}"
            self.report("counted twice" if is_own else "wrong window", detail)
        return end_ms

    def add_late(self, record: StoredRecord) -> list[int]:
        """Check a record that was late for windows. Return its number if it was for a session."""
        headers, number = dict(record.headers), json.loads(record.value)["event"][0]
        if (table := headers["onceflow-late-table"].decode()) == VISITS:
            return [number]
        self.trace("late", table, number)
        self.count_path("billing.late_record")
        for start_s, last_s in json.loads(headers["onceflow-late-windows"]):
            end_ms = self.count_record(table, number, round(start_s * 1000))
            if end_ms != round(last_s * 1000) + (1 if self.windows[table].is_aggregate else 100):
                self.report("wrong end of window", f"{number} is late for {headers}")
            if not self.may_follow(number, end_ms + self.windows[table].grace_s * 1000):
                self.report("punctual record is late", f"{self.written[number]} for {table}")
        return []

    def take_visits(self, number: int, seen: list[int]) -> list[Visit]:
        """Remove the open sessions that a record belongs to, and return them.

        The record need not have ``seen`` a session that is due, and is about to time out.
        """
        event = self.written[number].event
        for visit in self.timed_out:
            if visit.touches(event) and not self.may_follow(number, visit.end_ms + VISIT_GRACE_MS):
                self.report("session closed early", f"{visit} lacks {self.written[number]}")
        taken = [
            each
            for each in self.open
            if each.touches(event)
            and (
                each.numbers[0] in seen or not self.may_follow(number, each.end_ms + VISIT_GRACE_MS)
            )
        ]
        self.open = [each for each in self.open if each not in taken]
        return taken

    def add_click(self, number: int, seen: list[int]) -> None:
        event, visits = self.written[number].event, self.take_visits(number, seen)
        own = Visit(event.customer, event.at_ms, event.at_ms + GAP_MS, (number,))
        if not (seen or visits) and self.may_follow(number, own.end_ms + VISIT_GRACE_MS):
            self.late_clicks.append(number)
            return
        self.open.append(visit := merge_visits([*visits, own]))
        if sorted(seen) != [*visit.numbers]:
            self.report("wrong session", f"{event} saw {seen}, not {visit}")

    def add_close(self, number: int, seen: list[int], was_open: object) -> None:
        event, visits = self.written[number].event, self.take_visits(number, seen)
        if visits:
            self.closed.append(merge_visits(visits))
            self.count_path("billing.session_closed")
        if (sorted(seen), was_open) != (sorted(n for e in visits for n in e.numbers), bool(visits)):
            self.report("wrong session", f"{event} closed {seen} ({was_open}), not {visits}")

    def add_visit(self, customer: str, start_s: float, end_s: float, numbers: list[int]) -> None:
        visit = Visit(customer, round(start_s * 1000), round(end_s * 1000), (*sorted(numbers),))
        if visit in self.closed:
            self.closed.remove(visit)
        elif visit in self.open and visit.end_ms + VISIT_GRACE_MS <= self.newest_ms:
            self.open.remove(visit)
            self.timed_out.append(visit)
        else:
            self.report("wrong result of a session", f"{visit}, of {self.closed} and {self.open}")

    def list_missing_results(self) -> list:
        return [*sorted(self.unread), *self.uncounted, *self.open][:8]
