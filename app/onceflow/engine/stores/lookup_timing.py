"""Reports lookups that do not see a followed table as of their record's event time.

Entries are stored without their event times, so a worker remembers the times of the changes that it
applies, for a sample of keys.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from itertools import compress, filterfalse, islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from onceflow.decisions.order.order_plan import RecordOrder
from onceflow.engine.execution.detached_event import DetachedEvent
from onceflow.engine.execution.record_event import RecordEvent, get_current_ref, is_part_of_batch
from onceflow.engine.topology.expected_edges import is_onceflow_function
from onceflow.ids import PENDING_AGENT_SUFFIX
from onceflow.limits import WATCHED_KEYS_MAX
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.source_lines import find_calling_line

if TYPE_CHECKING:
    from onceflow.columns.record_batch import RecordBatch
    from onceflow.engine.stores.codec_protocol import TableCodec
    from onceflow.engine.stores.table_mapping import TableMapping
    from onceflow.engine.stores.table_partition import TablePartition
    from onceflow.kafka.records import RecordRun
    from onceflow.observe.diagnostics import DiagnosticReporter

_GLOBAL_CHECKS_MAX: Final = 100
"""How many lookups in a global table are checked per transaction. A check costs like a lookup."""


class _EntryTimes(NamedTuple):
    """When a key first had a value, and when it got its current value or tombstone.

    ``first_ms`` is 0 if the key was stored before this worker took over its partition.
    """

    partition: int
    value_hash: int
    first_ms: float
    changed_ms: int


class _Lookup(NamedTuple):
    record_ms: int
    agent: str
    unfinished_records: int


class _Reader(NamedTuple):
    is_checked: bool
    may_be_stale: bool = False


class LookupTimingDetector:
    """Compares the event times of the lookups and the changes of one table."""

    def __init__(self, table: TableMapping, diagnostics: DiagnosticReporter) -> None:
        self.checks_left = _GLOBAL_CHECKS_MAX
        self._table = table
        self._diagnostics = diagnostics
        self._store_keys: dict[bytes | None, bytes] = {}
        """The store key of each record key in the sample."""
        self._committed: dict[bytes, _EntryTimes] = {}
        self._uncommitted: dict[bytes, _EntryTimes] = {}
        self._lookups: dict[bytes | None, _Lookup] = {}
        """The latest lookup of each store key, in a global table."""
        self._readers: dict[str, _Reader] = {}

    def on_changes(
        self, part: TablePartition, batch: RecordBatch, decode_key: Callable[[Any], Any]
    ) -> None:
        """Note the times of the changes that have just been written to ``part``."""
        store_keys = self._store_keys
        new = filterfalse(store_keys.__contains__, batch.keys)
        for key in islice(new, WATCHED_KEYS_MAX - len(store_keys)):
            store_keys[key] = part.cell_to_read(decode_key(key)).store_key
        changes = zip(batch.keys, batch.values, batch.timestamps, strict=True)
        for key, value, at_ms in compress(changes, map(store_keys.__contains__, batch.keys)):
            self._on_change(part, store_keys[key], value, at_ms)

    def _on_change(
        self, part: TablePartition, store_key: bytes, value: bytes | None, at_ms: int
    ) -> None:
        times = self._uncommitted.get(store_key) or self._committed.get(store_key)
        if times is None or times.partition != part.number:
            [(stored, current)] = part.read_changes([store_key])
            is_changed = stored != current
            first_ms = 0 if is_changed and stored is not None else math.inf
        elif is_changed := times.value_hash != hash(value):
            first_ms = times.first_ms
        else:
            return
        if first_ms < at_ms:
            part.check_below_ms = max(part.check_below_ms, at_ms)
        elif value is not None:
            first_ms = at_ms
        self._uncommitted[store_key] = _EntryTimes(part.number, hash(value), first_ms, at_ms)
        if is_changed and store_key in self._lookups:
            self._report_if_stale(store_key, at_ms)

    def on_replica_changes(self, run: RecordRun, read: Callable[[bytes], bytes | None]) -> None:
        """Check the changelog records that a global table's replica is about to load.

        They have no event times, but each change was made before it was appended to the changelog.
        """
        if run.number in self._table.parts or self._lookups.keys().isdisjoint(run.keys):
            return
        for key, row, at_ms in zip(run.keys, run.values, run.kafka_timestamps, strict=True):
            if key and key in self._lookups and row != read(key):
                self._report_if_stale(key, at_ms)

    def on_lookup(self, codec: TableCodec, key: Any) -> None:
        """Check a lookup by the current record, if there is one."""
        reference = get_current_ref(None)
        record: Any = reference and reference()
        if record.__class__ is DetachedEvent:
            agent = record.agent
        elif record.__class__ is RecordEvent and record.channel.is_read:
            agent = record.channel.cursor.owner
        else:
            return
        if self._table.is_global:
            self.checks_left -= 1
            if not self.checks_left:
                self._allow_checks(0)
        if (reader := self._readers.get(agent)) is None:
            reader = self._readers[agent] = self._describe_reader(agent, record)
        if not reader.is_checked:
            return
        store_key, record_ms = codec.store_key(key), record.batch.run.event_times[record.index]
        times = self._uncommitted.get(store_key) or self._committed.get(store_key)
        if (
            times is not None
            and times.first_ms <= record_ms < times.changed_ms
            and (self._table.is_global or times.partition == record.batch.number)
        ):
            self._report_future_entry(agent, store_key, times.changed_ms - record_ms)
        if reader.may_be_stale:
            if len(self._lookups) >= WATCHED_KEYS_MAX:
                self._lookups.clear()
            unfinished = self._diagnostics.unfinished_records
            self._lookups[store_key] = _Lookup(record_ms, agent, unfinished)

    def _describe_reader(self, name: str, record: RecordEvent) -> _Reader:
        table = self._table
        agents: Any = table.app.agents
        if name not in agents or is_onceflow_function(agents[name].fun):
            return _Reader(is_checked=False)
        agent = agents.get(name + PENDING_AGENT_SUFFIX, agents[name])  # In key order, that waits.
        is_batched = record.__class__ is RecordEvent and is_part_of_batch(record)
        if is_batched or agent.order is RecordOrder.ARRIVAL:
            return _Reader(is_checked=False)
        is_waiting = any(each is table for each in agent.after)
        return _Reader(is_checked=True, may_be_stale=table.is_global and not is_waiting)

    def _report_future_entry(self, agent: str, store_key: bytes, ahead_ms: int) -> None:
        if not self._diagnostics.is_wanted(DiagnosticKind.LOOKUP_SAW_FUTURE, self._table.name):
            return
        self._diagnostics.report(
            DiagnosticKind.LOOKUP_SAW_FUTURE,
            table=self._table.name,
            code=find_calling_line(),
            key=store_key.decode(errors="backslashreplace"),
            meaning=f"{agent} saw a change that is {ahead_ms / 1000} s newer than its record, "
            "because the table no longer has the earlier value",
        )

    def _report_if_stale(self, store_key: bytes, changed_ms: int) -> None:
        record_ms, agent, unfinished = self._lookups[store_key]
        # A record that has failed since its lookup may yet see the change when it is retried.
        if 0 <= changed_ms < record_ms and unfinished == self._diagnostics.unfinished_records:
            self._diagnostics.report(
                DiagnosticKind.GLOBAL_LOOKUP_STALE,
                table=self._table.name,
                key=store_key.decode(errors="backslashreplace"),
                meaning=f"{agent} missed a change that is older than its record, because it does "
                "not wait for the global table",
            )

    def _allow_checks(self, count: int) -> None:
        """Check the next ``count`` lookups in a global table, whatever their records' times."""
        self.checks_left = count
        for part in self._table.parts.values():
            part.check_below_ms = sys.maxsize if count else 0

    def on_commit(self) -> None:
        if self._table.is_global:
            self._allow_checks(_GLOBAL_CHECKS_MAX)
        self._committed |= self._uncommitted
        self._uncommitted.clear()

    def on_abort(self) -> None:
        self._uncommitted.clear()
        self._lookups.clear()

    def forget_partition(self, number: int) -> None:
        """Forget the times of entries that another worker may change from now on."""
        self._committed, self._uncommitted = (
            {key: each for key, each in times.items() if each.partition != number}
            for times in (self._committed, self._uncommitted)
        )
