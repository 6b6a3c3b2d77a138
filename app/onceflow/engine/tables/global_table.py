"""GlobalTables: written like any table, readable as a whole on every worker.

A write goes to the changelog partition of its record, in the record's epoch. A read searches, in
this order: the current record's partition, this worker's other partitions (both with the epoch's
uncommitted writes), and a replica of all others. The replica has committed rows only, and is never
older than this worker's claim of its partitions.

A replayed record may see newer rows in the replica than the aborted attempt did. An agent that must
see the same rows again needs a table that is co-partitioned with its topic.

Only records of one partition should write a key, as is the case if the table's key is the record's.
Otherwise workers may see different values; the first such write is logged.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

from faust.tables.globaltable import GlobalTable as FaustGlobalTable
from faust.types import AppT

from onceflow.engine.execution.engine_loop import WrongThread, from_any_thread
from onceflow.engine.serde.key_identity import Variety
from onceflow.engine.stores.global_replica import Replica, ReplicaSpec, replicas_of
from onceflow.engine.stores.table_partition import ABSENT, TablePartition, find_equal, mark_of
from onceflow.engine.tables.state_registry import StateRegistry
from onceflow.engine.tables.table import Table
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.state.keys import BOUNDS_BYTES
from onceflow.state.restore import KeyLayout

log = EventLogger(__name__)

_OF_SETS = (KeyLayout.SETS, KeyLayout.WINDOWED_SETS)


def changelogs_of(state_registry: StateRegistry) -> frozenset[str]:
    """Return the changelogs that only this application writes to; GlobalTables may have others."""
    own = (each for each in state_registry.sources() if not isinstance(each, GlobalReads))
    return frozenset(str(each.changelog_topic_name) for each in own)


class GlobalReads(Table):
    """Reads of tables that every worker sees as a whole."""

    def __init__(self, app: AppT, **options: Any) -> None:
        super().__init__(app, **options)
        self._replicas = replicas_of(app).by_table
        # `_watch_for_conflict` logs such keys.
        self.split_keys = None
        self._own_codec: Any = None
        self._told_of_conflict = False

    @property
    def replica_spec(self) -> ReplicaSpec:
        return ReplicaSpec(self.name, self.changelog_topic_name, self.partition_count, self.layout)

    @property
    def replica(self) -> Replica | None:
        """Rows of other workers' partitions; None unless a worker runs."""
        return self._replicas.get(self.name)

    @property
    def shared_codec(self) -> Any:
        """Return the codec for reads that belong to no partition here."""
        if self._own_codec is None:
            self._own_codec = self.codec()
        return self._own_codec

    def found(self, key: Any) -> Any:
        """Return the value of ``key`` from wherever it is, or ABSENT."""
        try:
            part = self.part_for_read()
        except WrongThread as wrong:
            return wrong.loop.call(self.found, key)
        if part is None:
            value = self.committed(key)
        else:
            value = part.value(key)
            if value is ABSENT:
                value = self._beside(part, key)
        return self._of_others(key) if value is ABSENT else value

    def _beside(self, part: TablePartition, key: Any) -> Any:
        """Return the value in this worker's other partitions, as the epoch sees it, or ABSENT."""
        for other in self.parts.values():
            if other is not part:
                value = other.value(key)
                if value is not ABSENT:
                    return value
        return ABSENT

    def _of_others(self, key: Any) -> Any:
        """Return the value in the replica of other workers' partitions, or ABSENT."""
        replica = self.replica
        if replica is None:
            return ABSENT
        codec = self.shared_codec
        store_key = codec.store_key(key)
        row = replica.get(store_key, self.parts)
        if row is None and key.__class__ is not str and self.layout not in _OF_SETS:
            equal = self._equal_of_others(replica, key, store_key)
            row = None if equal is None else replica.get(equal, self.parts)
        return ABSENT if row is None else codec.decode_value(row)

    def _equal_of_others(self, replica: Replica, key: Any, store_key: bytes) -> bytes | None:
        """Return the store key of an equal key in the replica."""
        codec = self.shared_codec
        variety = codec.variety(key[0] if codec.windowed else key)
        if variety is not Variety.MANY:
            return store_key + b".0" if key.__class__ is int else None

        def mark_at(found: bytes) -> bytes | None:
            row = replica.get(found, self.parts)
            return None if row is None else mark_of(row)

        head = store_key[:BOUNDS_BYTES] if codec.windowed else b""
        return find_equal(codec, key, head, partial(replica.first_key, skipped=self.parts), mark_at)

    def _pairs(self) -> Iterator[tuple[Any, Any]]:
        codec = self.shared_codec
        seen: set[bytes] = set()
        for store_key, row, value in self._rows():
            if store_key not in seen:
                seen.add(store_key)
                yield codec.key_of(store_key, row), value

    def _rows(self) -> Iterator[tuple[bytes, bytes, Any]]:
        """Iterate over (store key, row, value) in the order in which reads search."""
        part = self.part_for_read()
        own = list(self.parts.values())
        if part is None:
            for each in own:
                for store_key, row in each.store.scan(self.name):
                    yield store_key, row, each.codec.decode_value(row)
        else:
            for each in sorted(own, key=lambda one: one is not part):
                yield from each.rows()
        if self.replica is not None:
            decode = self.shared_codec.decode_value
            for store_key, row in self.replica.scan(self.parts):
                yield store_key, row, decode(row)

    @from_any_thread
    def __setitem__(self, key: Any, value: Any) -> None:
        part = self.part_for_write()
        cell = part.cell(key)
        if not self._told_of_conflict and cell.fresh and cell.value is ABSENT:
            self._watch_for_conflict(part, key)
        part.write(cell, value)

    def _watch_for_conflict(self, part: TablePartition, key: Any) -> None:
        """Log the first key that records of several partitions write."""
        if self._beside(part, key) is ABSENT and self._of_others(key) is ABSENT:
            return
        self._told_of_conflict = True
        log.warning(
            LogEvent.GLOBAL_TABLE_CONFLICT,
            table=self.name,
            key=repr(key),
            partition=part.number,
            meaning="the key also exists in another partition of the global table, so workers may "
            "see different values; use the same record key for all records that write one table "
            "key",
        )


class GlobalTable(FaustGlobalTable, GlobalReads):
    """A `Table` that every worker can read in full. `app.GlobalTable(name, ...)` returns it.

    Each worker keeps a replica of the committed entries of all partitions, so an agent can read any
    key without repartitioning. The replica is updated asynchronously: a reprocessed record may see
    newer entries than its first attempt saw. All writes of one key must come from records of the
    same partition.
    """
