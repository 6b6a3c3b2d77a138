"""Refuses an upsert if two partitions write its row, so that any of their rows could win.

A row whose key contains its record's key belongs to that record's partition. As long as a sink has
one input and only such rows, nothing is tracked. Any other key, such as an order id in a topic
that is keyed by customer, is usually right too. So only evidence refuses it; see `KeySightings`.

Within a partition, the overlapping records of a concurrent agent must write a row in their order.
A `ConflictDetector` checks that, as it does for the entries of a table.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

from onceflow.decisions.dataflow import AGENT
from onceflow.decisions.key_sightings import NO_ORIGIN, KeySightings, SplitKey
from onceflow.engine.clients.topic_creation import ROWS_SUFFIX
from onceflow.engine.delivery.callback_row_batch import CallbackRowBatch
from onceflow.engine.execution.detached_event import current_detached_record
from onceflow.engine.execution.record_event import RecordEvent, current_record
from onceflow.engine.execution.stream_reader import DeliveredRecords, find_delivered_range
from onceflow.engine.stores.access_conflicts import ConflictDetector
from onceflow.errors import SerializationError
from onceflow.kafka.partitioner import partition_for
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.sinks.row_conversion import encode_row_key, get_upsert_key, list_row_keys
from onceflow.state.window_key_codec import to_record_key

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.delivery.sighting_check import SightingCheck
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

_UNUSABLE_KEY: Final = (LookupError, TypeError, ValueError, SerializationError)
"""With these errors, the database assigns the key, or the sink rejects the value."""


class UpsertKeyWatch:
    """Collects the row keys of one sink that another partition could write too."""

    def __init__(
        self, sink: Any, agents: Collection[str], graph: DataflowGraph, owner: UpsertKeys
    ) -> None:
        self.rows: list[tuple[object, int, int, list[bytes]]] = []
        """The record, partition number, origin and keys of each value in the transaction."""
        self.name = f"sink {sink.name}"
        self.conflicts = ConflictDetector(self.name, lambda: False)
        self._name: str = sink.name
        self._table: str = sink.label or sink.name
        self._columns = get_upsert_key(sink)
        self._agents = agents
        self._graph = graph
        self._gate = owner.gate
        self._context = owner.context
        self._position: int | None = None
        """Which key column holds the record's key, once a row has shown that."""
        self._run_keys: tuple[object, set[bytes]] = None, set()
        self._keyed_topics: set[str] = set()
        self._keyless: tuple[object, bool] = None, False
        """The last record or list, and whether it has a stray record without a key."""
        self._is_tracking = False
        self._has_grown = False
        self._sightings = KeySightings("")
        self._follow_layout()

    def _follow_layout(self) -> None:
        """Forget all sightings if the inputs or their partition counts have changed."""
        topology = self._context.topology
        topics = {e for agent in self._agents for e in self._graph.find_final_inputs(AGENT + agent)}
        counts = sorted((each, topology.partition_counts.get(each, 0)) for each in topics)
        layout = blake2b(repr((self._name, self._columns, counts)).encode(), digest_size=8)
        if layout.hexdigest() != self._sightings.layout:
            self._sightings = KeySightings(layout.hexdigest())
        inputs = [each for each in topics if not each.endswith(ROWS_SUFFIX)]
        self._has_grown = not topology.earlier_counts.keys().isdisjoint(inputs)
        self._is_tracking |= (
            len(inputs) > 1
            or len({count for _, count in counts}) > 1
            or not topology.patterns.keys().isdisjoint(inputs)
        )

    def require_record_key(self, records: DeliveredRecords | None) -> None:
        """Fail a record without a key, if the rows of this sink belong to their records' keys."""
        if records is None or self._position is None:
            return
        run = records.batch.run
        if run.keys[records.record.index] is not None or records.culprits.records > 1:
            return
        is_callback = isinstance(records.batch, CallbackRowBatch) or run.topic.endswith(ROWS_SUFFIX)
        if not is_callback and self._context.topology.partition_counts.get(run.topic, 1) > 1:
            raise SerializationError(
                f"Sink {self._name}: a record of {run.topic} has no key, so another partition may "
                "write the same row, and an older row could replace a newer one. The row was not "
                f"written. Send the record again with its {self._columns[self._position]} as key."
            )

    def add(self, value: Any, records: DeliveredRecords | None) -> None:
        """Note the keys of a value that has joined the transaction."""
        if records is None:
            return
        if records.record.turn is not None:
            self._check_order(value, records.record)
        if value.__class__ is dict and self._position is not None and not self._is_tracking:
            batch = records.batch
            own = value.get(self._columns[self._position])
            is_own = (
                own.__class__ is str
                and own.encode(errors="replace") == batch.run.keys[records.record.index]
            )
            if is_own and batch.__class__ is not CallbackRowBatch:
                return  # The usual case, without further calls.
        with suppress(*_UNUSABLE_KEY):
            keys = self._list_keys(value)
            is_local = not self._is_tracking and self._belong_to_partition(keys, records)
            if keys and not is_local and (origin := self._find_origin(records)) is not None:
                encoded = [*map(encode_row_key, keys)]
                self.rows.append((records.record, records.batch.number, origin, encoded))
                self._is_tracking = True

    def _list_keys(self, value: Any) -> list[Sequence[object]]:
        """A key with a NULL identifies no row."""
        return [each for each in list_row_keys(value, self._columns) if None not in each]

    def _check_order(self, value: Any, record: RecordEvent) -> None:
        turns = record.channel.cursor.turns if record.channel.is_read else None
        if turns is not None and turns.keeps_order:
            turns.on_sink_used(self)
            with suppress(*_UNUSABLE_KEY):
                for key in self._list_keys(value):
                    text = encode_row_key(key).decode()
                    self.conflicts.on_access(record, text, is_write=True)

    def _belong_to_partition(self, keys: list[Sequence[object]], records: DeliveredRecords) -> bool:
        """Return whether each row key has a key of ``records``, always in the same column."""
        batch = records.batch
        own = batch.run.keys[records.record.index]
        if records.culprits.records > 1:
            if self._run_keys[0] is not batch.run:
                self._run_keys = batch.run, {*map(to_record_key, filter(None, batch.run.keys))}
            known: Container[bytes] = self._run_keys[1]
        elif own is None:
            return False
        else:
            known = (to_record_key(own),)
            # A table can have the same key in several partitions.
            if isinstance(batch, CallbackRowBatch) and batch.number != partition_for(
                known[0], batch.callback.table.partition_count
            ):
                return False
        for values in keys:
            if self._position is None:
                found = (n for n, each in enumerate(values) if _to_text(each) in known)
                self._position = next(found, None)
            if self._position is None or _to_text(values[self._position]) not in known:
                return False
        return True

    def _find_origin(self, records: DeliveredRecords) -> int | None:
        """Return what has chosen the partition of ``records``; None if that partition is moot."""
        run = records.batch.run
        if isinstance(records.batch, CallbackRowBatch):
            return NO_ORIGIN
        if (
            run.topic.endswith(ROWS_SUFFIX)
            and run.topic in self._context.topology.repartition_topics
        ):
            return None  # The row of a callback has come back, as a dead letter does.
        if self._has_stray_record(records):
            return None
        if records.culprits.records > 1:
            return None if self._has_grown else NO_ORIGIN
        if (key := run.keys[records.record.index]) is None:
            return NO_ORIGIN
        return crc32(key, 1 if self._has_grown else crc32(run.topic.encode()))

    def _has_stray_record(self, records: DeliveredRecords) -> bool:
        """Among records with keys, one without is at fault itself, and must not stop the worker."""
        record, topic = records.record, records.batch.run.topic
        if self._keyless[0] is not record:
            keys = [records.batch.run.keys[record.index]]
            if records.culprits.records > 1:
                keys = [key for e in record.list_batches or [record.batch] for key in e.run.keys]
            if any(keys):
                self._keyed_topics.add(topic)
            has_keys = self._position is not None or topic in self._keyed_topics
            self._keyless = record, has_keys and None in keys
        return self._keyless[1]

    @property
    def has_keys(self) -> bool:
        return bool(self.rows)

    def collect(self) -> KeySightings:
        self._follow_layout()
        add = self._sightings.add
        for record, number, origin, keys in self.rows:
            if record not in self._gate.excluded_records:
                for key in keys:
                    add(key, number, origin)
        self.rows.clear()
        return self._sightings

    def report(self, split: SplitKey) -> None:
        first, second = sorted(split.partitions)
        self._context.diagnostics.report(
            DiagnosticKind.SINK_KEY_SPLIT,
            sink=self._name,
            key=split.key and split.key.decode(errors="backslashreplace"),
            meaning=f"the partitions {first} and {second} write the same row of {self._table}, "
            f"whose key is {', '.join(self._columns)}. There is no order between partitions, so "
            "an older row could replace a newer one",
        )


class UpsertKeys(dict[str, UpsertKeyWatch | None]):
    """Has the watch of each sink by its name, or None if the sink needs none.

    Attributes:
        replaced: The sinks of each agent that the test driver has replaced with topics.
    """

    def __init__(
        self,
        context: WorkerContext,
        graph: DataflowGraph,
        gate: RecordDeliveryGate,
        sightings: SightingCheck,
    ) -> None:
        super().__init__()
        self.context = context
        self.gate = gate
        self.replaced: dict[str, Sequence[Any]] = {}
        self._graph = graph
        self._sightings = sightings

    def __missing__(self, name: str) -> UpsertKeyWatch | None:
        agents: Any = self.context.app.agents
        sinks = {
            agent: sink
            for agent, each in agents.items()
            for sink in (*each.participants, *each.outbox_sinks, *self.replaced.get(agent, ()))
            if sink.name == name and get_upsert_key(sink)
        }
        watch = None
        if sinks and not self.context.diagnostics.is_silenced(DiagnosticKind.SINK_KEY_SPLIT, name):
            watch = UpsertKeyWatch(sinks[min(sinks)], [*sinks], self._graph, self)
            self._sightings.watches[watch.name] = watch
        self[name] = watch
        return watch

    def discard_rows(self) -> None:
        for watch in filter(None, self.values()):
            watch.rows.clear()
            watch.conflicts.clear()


def find_delivered_records() -> DeliveredRecords | None:
    """Return the records that the running task is processing."""
    if (record := current_record() or current_detached_record()) is None:
        return None
    readers = record.channel.cursor.readers if record.channel.is_read else []
    culprits = find_delivered_range(readers, record.batch, record.offset)
    return DeliveredRecords(record.batch, culprits, is_finished=False, record=record)


def _to_text(value: object) -> bytes:
    return value if isinstance(value, bytes) else str(value).encode(errors="replace")
