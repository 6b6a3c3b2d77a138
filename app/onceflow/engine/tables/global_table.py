"""Global tables, which are written like any table but fully readable on every worker.

A write goes to the changelog partition of the current record, in that record's transaction. A read
searches three places in order:

1. The current record's partition, including uncommitted writes.
2. This worker's other partitions, including uncommitted writes.
3. A replica of all remaining partitions, which has only committed rows.

The replica contains at least everything that was committed before this worker took over its
partitions. A reprocessed record may see newer rows in the replica than the aborted attempt saw. An
agent that must see the same rows again needs a table that is co-partitioned with its topic.

Each key must be written by the records of only one partition, so every write is checked.

Partitions do not wait for each other, so a read of another partition can be older or newer than its
record. If the application writes the table, records must therefore not scan it, and the code that
writes it must read only keys that it could write.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property, partial
from heapq import merge
from itertools import chain
from operator import itemgetter
from typing import Any

from faust.tables.globaltable import GlobalTable as FaustGlobalTable
from faust.types import AppT

from onceflow.decisions.dataflow import AGENT, CALLBACK
from onceflow.engine.api_types import K, V
from onceflow.engine.execution.cross_thread_calls import WrongThreadError, callable_from_any_thread
from onceflow.engine.execution.record_event import RecordEvent, current_record
from onceflow.engine.stores.cache_entry import ABSENT
from onceflow.engine.stores.codec_protocol import find_equal_store_key
from onceflow.engine.stores.entry_counts import GlobalCounter
from onceflow.engine.stores.global_table_replica import (
    GlobalTableReplica,
    ReplicaSpec,
    get_replica_manager,
)
from onceflow.engine.stores.key_placement import PREFIX_REMEDY, describe_scan
from onceflow.engine.stores.partition_scans import RowSelection
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
from onceflow.engine.tables.table import Table
from onceflow.engine.topology.dataflow_graph import get_dataflow_graph
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.serialization.stored_value import extract_type_hint
from onceflow.serialization.tables.key_equality import KeyEncodingCount
from onceflow.serialization.tables.key_prefixes import KeyPrefix
from onceflow.state.restore import StoreKeyLayout
from onceflow.state.window_key_codec import BOUNDS_BYTES

_SET_LAYOUTS = (StoreKeyLayout.SETS, StoreKeyLayout.WINDOWED_SETS)
_SCAN = DiagnosticKind.TABLE_ROWS_ELSEWHERE


def list_non_global_changelogs(state_registry: StatefulOperatorRegistry) -> frozenset[str]:
    """Return the changelog topics that only this application writes.

    These are the changelogs of all tables and aggregates except global tables.
    """
    own = (
        each
        for each in state_registry.list_state_sources()
        if not isinstance(each, ReplicatedTable)
    )
    return frozenset(str(each.changelog_topic_name) for each in own)


class ReplicatedTable(Table[K, V]):
    """The base class of global tables, in which a read can find a key in any partition.

    A read searches the current record's partition, then this worker's other partitions, and then a
    local replica of the remaining partitions.
    """

    is_replicated = True

    def __init__(self, app: AppT, **options: Any) -> None:
        super().__init__(app, **options)
        self._replicas = get_replica_manager(app).by_table
        self._own_codec: Any = None
        self._counter: GlobalCounter | None = None

    @property
    def replica_spec(self) -> ReplicaSpec:
        topic, count = self.changelog_topic_name, self.partition_count
        return ReplicaSpec(self.name, topic, count, self.layout)

    @property
    def replica(self) -> GlobalTableReplica | None:
        """This worker's copy of all partitions, used to read those that other workers own.

        It is None unless a worker is running.
        """
        return self._replicas.get(self.name)

    @property
    def shared_codec(self) -> Any:
        """A codec for this table's keys and values that belongs to no single partition.

        It is used to read the replica, and to iterate over all partitions.
        """
        if self._own_codec is None:
            self._own_codec = self.create_codec()
        return self._own_codec

    def found(self, key: Any) -> Any:
        """Return the value of ``key`` from any partition, or ABSENT."""
        try:
            part = self.part_for_read(key)
        except WrongThreadError as wrong:
            return wrong.loop.call(self.found, key)
        if part is None:
            value = self.committed(key)
        else:
            self.check_lookup(part, key)
            value = part.get_value(key)
            if value is ABSENT:
                value = self._find_in_local_partitions(part, key)
        if value is ABSENT and (value := self._find_in_replica(key)) is ABSENT:
            self.note_missed_lookup(key)
        return value

    @cached_property
    def _writers(self) -> frozenset[str]:
        """The processors that are known to write this table before they have done so."""
        return get_dataflow_graph(self.app).expected.find_writers(self.name)

    def check_lookup(self, part: TablePartition, key: Any) -> None:
        """Refuse a key that may be in another partition, if the current code writes this table."""
        if self.placement is None or self.materialized_topics:
            return
        record = current_record()
        if not isinstance(record, RecordEvent):
            return
        channel, entry = record.channel, record.batch.get_callback_entry()
        owner = channel.cursor.owner if channel.is_read else ""
        processor = AGENT + owner if entry is None else CALLBACK + entry[0].name
        if (
            self.name in channel.written_tables or processor in self._writers
        ) and not self.context.diagnostics.is_silenced(_SCAN, self.name):
            self.placement.check(part.get_written_key(key), is_write=False)

    def check_scan(self, prefix: KeyPrefix | None = None) -> None:
        """Refuse a record's scan, if the records of other partitions write the scanned keys."""
        if self.indexed_table is not None:
            self.indexed_table.check_scan()
            return
        if self.placement is None or self.materialized_topics:
            return
        # The members of one global set can belong to the records of any partition.
        has_remedy = prefix is not None and self.layout not in _SET_LAYOUTS
        if not (self.writing_topics or self._writers) or (
            prefix is not None and has_remedy and self.placement.check_prefix(prefix)
        ):
            return
        self.context.diagnostics.refuse(
            _SCAN,
            table=self.name,
            meaning=f"the code uses {describe_scan(f'the global table {self.name}', prefix)}, but "
            f"its {self.partition_count} partitions are written independently, so it would miss "
            "earlier changes and see later ones",
            action=f"{PREFIX_REMEDY}. Or "
            * has_remedy
            + "declare the table with partitions=1, and repartition each stream that "
            "uses it with group_by(..., partitions=1). If the table has entries, also give it "
            "a new name. For reference data, let the table follow() a topic instead",
        )

    def _find_in_local_partitions(self, part: TablePartition, key: Any) -> Any:
        """Look up a key in this worker's partitions other than ``part``.

        Uncommitted writes are included. Return the value, or ABSENT.
        """
        for other in self.parts.values():
            if other is not part:
                value = other.get_value(key)
                if value is not ABSENT:
                    return value
        return ABSENT

    def _find_in_replica(self, key: Any) -> Any:
        """Return the value in the replica of other workers' partitions, or ABSENT."""
        replica = self.replica
        if replica is None:
            return ABSENT
        codec = self.shared_codec
        store_key = codec.store_key(key)
        row = replica.get(store_key, self.parts)
        if row is None and key.__class__ is not str and self.layout not in _SET_LAYOUTS:
            equal = self._find_equal_replica_key(replica, key, store_key)
            row = None if equal is None else replica.get(equal, self.parts)
        return ABSENT if row is None else codec.decode_value(row)

    def _find_equal_replica_key(
        self, replica: GlobalTableReplica, key: Any, store_key: bytes
    ) -> bytes | None:
        """Return a second store key to try, after ``store_key`` was not found in ``replica``.

        Keys that are equal in Python can have different encodings. For example, the entry for the
        key 1 may be stored under ``1.0``. The returned store key may be missing from the replica
        too. Return None if there is nothing else to try.
        """
        codec = self.shared_codec
        variety = codec.variety(key[0] if codec.windowed else key)
        if variety is not KeyEncodingCount.MANY:
            return store_key + b".0" if key.__class__ is int else None

        def get_type_hint(found: bytes) -> bytes | None:
            row = replica.get(found, self.parts)
            return None if row is None else extract_type_hint(row)

        head = store_key[:BOUNDS_BYTES] if codec.windowed else b""
        seek = partial(replica.first_key, skipped=self.parts)
        return find_equal_store_key(codec, key, head, seek, get_type_hint)

    def _iter_items(self, selection: RowSelection) -> Iterator[tuple[Any, Any]]:
        decode_key = self.shared_codec.decode_key
        for store_key, row, value in self._iter_all_rows(selection):
            yield decode_key(store_key, row), value

    def _iter_all_rows(self, selection: RowSelection) -> Iterator[tuple[bytes, bytes, Any]]:
        """Yield (store key, encoded value, value) for the entries of all partitions.

        If several have a key, the current record's partition comes first, then this worker's other
        partitions, then the replica.
        """
        part = self.part_for_read()
        scans = [
            each.iter_committed_rows(selection) if part is None else each.iter_rows(selection)
            for each in sorted(self.parts.values(), key=lambda one: one is not part)
        ]
        if (replica := self.replica) is not None:
            others = [number for number in replica.numbers if number not in self.parts]
            scans += [self._iter_replica_rows(replica, number, selection) for number in others]
        seen: set[bytes] = set()
        for row in chain(*scans) if selection.ranges is None else merge(*scans, key=itemgetter(0)):
            if row[0] not in seen:
                seen.add(row[0])
                yield row

    def _iter_replica_rows(
        self, replica: GlobalTableReplica, number: int, selection: RowSelection
    ) -> Iterator[tuple[bytes, bytes, Any]]:
        decode = self.shared_codec.decode_value
        for start, stop in [(None, None)] if selection.ranges is None else selection.ranges:
            for store_key, row in replica.store.scan(str(number), start, stop):
                yield store_key, row, decode(row) if selection.has_values else None

    def _look_up_count(self, part: TablePartition | None) -> int | None:
        if part is None or not part.is_plain:
            return None
        if self._counter is None or self._counter.replica is not self.replica:
            count = sum(1 for _ in self._iter_all_rows(RowSelection(has_values=False)))
            self._counter = GlobalCounter(self.parts, self.replica, count)
            self._attach_counter()
        return self._counter.count()

    def forget_count(self) -> None:
        self._counter = None
        self._attach_counter()

    def _attach_counter(self) -> None:
        for part in self.parts.values():
            part.counter = self._counter
        if self.replica is not None:
            self.replica.counter = self._counter

    def open_part(self, number: int, store: Any) -> TablePartition:
        self.forget_count()
        return super().open_part(number, store)

    def close_part(self, number: int) -> None:
        self.forget_count()
        super().close_part(number)

    @callable_from_any_thread
    def __setitem__(self, key: Any, value: Any) -> None:
        part = self.part_for_write(key)
        cell = part.cell_to_write(key)
        self.held.hold(key, value, is_read=False)
        part.write(cell, value)


class GlobalTable(FaustGlobalTable, ReplicatedTable[K, V]):
    """A `Table` that every worker can read in full. `app.GlobalTable(name, ...)` returns it.

    Each worker keeps a replica of the committed entries of all partitions, so an agent can read any
    key without repartitioning. The replica is updated asynchronously: a reprocessed record may see
    newer entries than its first attempt saw. A key that is written must belong to its record's
    key, as in a `Table`, and so must a key that the writing agent reads. If the application writes
    a table with several partitions, its records cannot iterate over it or take its length.
    """
