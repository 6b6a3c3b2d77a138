"""What must be true of tables with a TTL, after every commit and once all input is processed.

The agent reports what it read and did, and ``on_expire`` reports what it received. The oracle
replays these reports. Where the reader's time depends on timing, the oracle knows only its bounds.
An entry that expires between the bounds may be read or not.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from math import inf
from typing import Any, NamedTuple

from onceflow.ids import Partition
from onceflow.simulation.faults import SKEW_S
from onceflow.simulation.simulation import GuaranteeViolation
from onceflow.state.ttl_index import ttl_index_name
from simulation.workers.inputs import partition_of
from simulation.workers.ledger import Delivery, Ledger, Output
from simulation.workers.model import (
    DIRECT_SOURCES,
    JOIN_SOURCES,
    TTL_CALLBACK_STEPS,
    TTL_STEPS,
    WALL_TTL_STEPS,
    Agent,
    Restart,
    Sink,
    Step,
)
from simulation.workers.oracle import Processed, compare, tag_of, ttl_outputs

WALL_ERROR_MS = 2
"""How far the wall clock of a report may be from the one that the engine used."""


class Bounds(NamedTuple):
    """The earliest and the latest possible value of a time."""

    min_ms: float
    max_ms: float


UNKNOWN = Bounds(-inf, inf)


class Entry(NamedTuple):
    """An entry of a table. Its write time is `UNKNOWN` if a version without a TTL wrote it."""

    tags: list[str]
    written: Bounds


def check_ttl_commit(ledger: Ledger, processed: Processed) -> Iterator[GuaranteeViolation]:
    """Check each TTL table's reports and changelog, and that its rows bypass the rows topic."""
    for model in _create_models(ledger, processed):
        yield from model.replay()
    for table in ledger.plan.callback_sinks:
        found = [json.loads(each.value)["tag"] for each in ledger.topic(f"{table}-rows")]
        yield from compare("rows topic", found, [])


def check_ttl_results(
    ledger: Ledger, processed: Processed, stores: dict[str, dict[Any, Any]]
) -> Iterator[GuaranteeViolation]:
    """Check the same as after a commit, and that all entries have expired."""
    for model in _create_models(ledger, processed):
        yield from model.replay()
        yield from model.check_stores(stores)


def expiry_tags_for(sink: Sink, ledger: Ledger) -> list[str]:
    """Return the tags of the rows that ``on_expire`` must have yielded to a sink."""
    tables = {table for table, sinks in ledger.plan.callback_sinks.items() if sink in sinks}
    reports = (each.fields for each in ledger.outputs["ttl"])
    return [
        f"{name} {tag}" for name, kind, tag, *_ in reports if kind == "expire" and name in tables
    ]


def _create_models(ledger: Ledger, processed: Processed) -> Iterator[_TableModel]:
    for agent, deliveries in processed.items():
        for step in agent.steps:
            if step in TTL_STEPS:
                yield _TableModel(ledger, agent, step, deliveries)


class _TableModel:
    """The entries that one table must have, according to the committed reports."""

    def __init__(
        self, ledger: Ledger, agent: Agent, step: Step, deliveries: list[Delivery]
    ) -> None:
        self._ledger = ledger
        self._agent = agent
        self._step = step
        self._table = agent.table(step)
        self._deliveries = {tag_of(agent, each): each for each in deliveries}
        ttls_ms = (each.ttl_ms(step) or inf for each in ledger.plan.versions)
        self._shortest_ttl_ms = min(ttls_ms)
        self._skew_ms = SKEW_S * 1000 * bool(ledger.plan.all_faults)
        self._entries: dict[str, Entry] = {}
        self._overwritten: list[tuple[str, Entry]] = []
        """The expired entries that a write has replaced, until ``on_expire`` reports them."""

    def replay(self) -> Iterator[GuaranteeViolation]:
        """Apply and check all reports, and compare the result with the changelog."""
        for report in ttl_outputs(self._ledger, self._table):
            if report.fields[1] == "expire":
                yield from self._apply_expiry(report)
            elif delivery := self._deliveries.get(report.fields[2]):  # `oracle` reports others.
                yield from self._apply_record(report, delivery)
        if self._overwritten:
            yield self._violation("on_expire of an overwritten entry is lost", self._overwritten)
        yield from self._check_changelog()

    def check_stores(self, stores: dict[str, dict[Any, Any]]) -> Iterator[GuaranteeViolation]:
        """Check the final state. Call `replay` first."""
        rows = {k: tags for k, tags in self._ledger.changelogs[self._table].items() if tags}
        if self._ledger.active.ttl_s is None:
            if stores[self._table] != rows:
                yield self._violation("store differs from changelog", (stores[self._table], rows))
        # The TTL of an entry without a write time may start at the final watermark.
        elif any(key not in self._entries or self._entries[key].written != UNKNOWN for key in rows):
            yield self._violation("expired entry is left in the changelog", rows)
        elif not rows and (keys := stores[ttl_index_name(self._table)]):
            yield self._violation("expired entry is left in the store", [*keys])
        if self._step in TTL_CALLBACK_STEPS:
            reports = ttl_outputs(self._ledger, self._table)
            expired = [(e.key, t) for e in reports if e.fields[1] == "expire" for t in e.fields[3]]
            archive = stores[f"{self._table}_archive"]
            found = [(key, tag) for key, tags in archive.items() for tag in tags]
            yield from compare(f"{self._step}: writes of on_expire", found, expired)

    def _apply_record(self, report: Output, delivery: Delivery) -> Iterator[GuaranteeViolation]:
        _, action, tag, seen, wall_s = report.fields
        key, ttl_ms = report.key, report.version.ttl_ms(self._step)
        entry, now = self._entries.get(key), self._get_reader_time(delivery, wall_s)
        detail = f"{tag} read {seen} at {now}; the table has {entry} with a TTL of {ttl_ms} ms"
        if seen and (entry is None or seen != entry.tags):
            yield self._violation("wrong value read", detail)
            return
        if entry and seen and entry.written.max_ms + (ttl_ms or inf) <= now.min_ms:
            yield self._violation("expired entry read", detail)
        if entry and not seen and not self._may_be_expired(entry, now.max_ms):
            yield self._violation("live entry lost", detail)
        if action == "delete" and seen:
            del self._entries[key]
        elif action == "append":
            written = self._get_write_time(delivery, wall_s) if ttl_ms else UNKNOWN
            if (
                ttl_ms
                and self._step not in WALL_TTL_STEPS
                and written.min_ms + ttl_ms <= now.max_ms
            ):
                # A write that would be expired at once starts its TTL at the reader's time.
                is_certain = written.min_ms + ttl_ms <= now.min_ms
                written = Bounds(now.min_ms if is_certain else written.min_ms, now.max_ms)
            if entry and seen and ttl_ms:
                written = Bounds(*map(max, written, entry.written))
                written = UNKNOWN if entry.written == UNKNOWN else written
            elif entry and not seen and self._step in TTL_CALLBACK_STEPS:
                self._overwritten.append((key, entry))
            self._entries[key] = Entry([*seen, tag], written)

    def _apply_expiry(self, report: Output) -> Iterator[GuaranteeViolation]:
        key, (_, _, _, tags, at_s) = report.key, report.fields
        waiting = [each for each in self._overwritten if (each[0], each[1].tags) == (key, tags)]
        if waiting:
            self._overwritten.remove(waiting[0])
            entry = waiting[0][1]
        elif key in self._entries and self._entries[key].tags == tags:
            entry = self._entries.pop(key)
        else:
            detail = f"{key}: {tags}; the table has {self._entries.get(key)}"
            yield self._violation("expired twice, or with a wrong value", detail)
            return
        ttl_ms = report.version.ttl_ms(self._step) or inf
        clock_ms = self._get_clock_ms(key, report.stream_times_ms, report.wall_s)
        if entry.written.min_ms + ttl_ms > clock_ms:
            yield self._violation("expired early", f"{entry} at {clock_ms}")
        written = entry.written
        if at_s is not None and not written.min_ms <= round(at_s * 1000) - ttl_ms <= written.max_ms:
            yield self._violation("on_expire has a wrong timestamp", f"{entry}: {at_s}")

    def _check_changelog(self) -> Iterator[GuaranteeViolation]:
        ledger = self._ledger
        rows = ledger.changelogs[self._table]
        for key in sorted(rows.keys() | self._entries.keys()):
            entry, tags = self._entries.get(key), rows.get(key)
            if entry and tags is None and self._step not in TTL_CALLBACK_STEPS:
                clock_ms = self._get_clock_ms(key, ledger.stream_times_ms, ledger.wall_s)
                if not self._may_be_expired(entry, clock_ms):
                    yield self._violation("live entry deleted", f"{entry} at {clock_ms}")
            elif tags != (entry and entry.tags):
                yield self._violation("wrong changelog", f"{key} has {tags}, expected {entry}")

    def _may_be_expired(self, entry: Entry, now_ms: float) -> bool:
        ttl_ms = self._shortest_ttl_ms
        return ttl_ms != inf and entry.written.min_ms + ttl_ms <= now_ms

    def _get_write_time(self, delivery: Delivery, wall_s: float) -> Bounds:
        if self._step in WALL_TTL_STEPS:
            return Bounds(wall_s * 1000 - WALL_ERROR_MS, wall_s * 1000 + WALL_ERROR_MS)
        return Bounds(delivery.time_ms, delivery.time_ms)

    def _get_reader_time(self, delivery: Delivery, wall_s: float) -> Bounds:
        """Return the time by which entries are expired for a record."""
        agent, own = self._agent, self._get_write_time(delivery, wall_s)
        if self._step in WALL_TTL_STEPS:  # A worker whose clock was ahead may have deleted entries.
            # With `on_expire`, a record sees the table as of its start, or up to 2 s earlier.
            timeout_s = self._ledger.plan.settings.get("record_timeout_s", 15)
            earlier_ms = (2 + timeout_s) * 1000 * (self._step in TTL_CALLBACK_STEPS)
            return Bounds(own.min_ms - earlier_ms, own.max_ms + 2 * self._skew_ms)
        if agent.source in JOIN_SOURCES or not agent.is_ordered:
            return Bounds(own.min_ms, inf)
        stream_ms = max(own.max_ms, self._ledger.stream_time_before_ms(delivery.id))
        if agent.source not in DIRECT_SOURCES:
            min_ms = own.min_ms  # The watermark trails that of the source by an unknown time.
        elif self._ledger.plan.restart is Restart.ADD_TTL:
            # The earlier version may not have used event time, and then kept no timestamps.
            first_offsets = self._ledger.offsets_without_ttl
            min_ms = max(own.min_ms, self._ledger.stream_time_before_ms(delivery.id, first_offsets))
        else:
            min_ms = stream_ms
        return Bounds(min_ms, inf if self._ledger.plan.idle_after_s else stream_ms)

    def _get_clock_ms(
        self, key: str, stream_times_ms: dict[Partition, int], wall_s: float
    ) -> float:
        """Return an upper bound of the time by which a commit may delete the entry of a key."""
        plan, source = self._ledger.plan, self._agent.source
        if self._step in WALL_TTL_STEPS:
            return wall_s * 1000 + WALL_ERROR_MS + self._skew_ms
        if plan.idle_after_s or plan.is_bounded:
            return inf
        if source in DIRECT_SOURCES:  # An entry expires before a record at its expiry time.
            return stream_times_ms.get(Partition(source, partition_of(plan, key)), 0) + 1
        return max(stream_times_ms.values(), default=0)

    def _violation(self, kind: str, detail: object) -> GuaranteeViolation:
        return GuaranteeViolation(f"{self._step}: {kind}", f"{self._table}: {detail}")
