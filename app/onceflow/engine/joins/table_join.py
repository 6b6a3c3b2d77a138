"""The base class of table-table joins, and the primary-key join.

Join results are computed just before a commit, so each transaction sends at most one result
per key. An unchanged result is not sent. The results go to an internal topic in the same
transaction, and agents read the join from that topic. `decisions.joins.result_time` defines their
event times.

A join can miss changes to its tables in two ways:

- The join is added to tables that already have entries.
- The join is removed from the application and later added again, and the tables change in
  between.

In both cases the join *backfills*: it recomputes all results in key order, a limited number
per transaction. It stores a digest of each result, so that it sends only the results that
changed.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cached_property
from hashlib import blake2b
from itertools import chain, islice
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from faust.serializers.codecs import Codec

from onceflow.decisions.app_topology import DeclaredJoin
from onceflow.decisions.commit.state_machine_events import PartitionStartPosition
from onceflow.decisions.joins.join_topics import JoinTopics
from onceflow.decisions.joins.result_time import NO_TIME, EntryTime, compute_result_time_ms
from onceflow.decisions.joins.stream_join import JoinKind
from onceflow.decisions.joins.table_join import JoinedPair, join_values
from onceflow.engine.clients.topic_creation import (
    REPARTITION_CONFIG,
    clear_declared_partition_counts,
)
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.execution.side_effect_guard import mark_attempt_uncommittable
from onceflow.engine.joins.entry_times import StoredEntryTimes
from onceflow.engine.joins.raw_row_partition import RawRowPartition
from onceflow.engine.output.oversized_records import build_size_error, find_size_errors
from onceflow.engine.serde.table_codec import UnwindowedTableCodec
from onceflow.engine.stores.joined_partition import JoinedTablePartition
from onceflow.engine.stores.key_placement import JoinedTopics
from onceflow.engine.stores.oversized_results import OversizedResultHandler
from onceflow.engine.stores.table_base import StoredTable, TableKindBehavior
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.engine.topology.dataflow_graph import get_dataflow_graph
from onceflow.errors import ConfigError, StaleAttempt
from onceflow.ids import Incarnation, Partition, TaskId
from onceflow.observe import metric_definitions
from onceflow.serialization.stored_value import extract_type_hint
from onceflow.state.join_buffer_codec import pack_joined_values, unpack_joined_values
from onceflow.state.restore import StoreKeyLayout

if TYPE_CHECKING:
    from onceflow.engine.watermarks.task_watermarks import TaskWatermarks
    from onceflow.kafka.client_protocols import TxnProducerProtocol


class _TableBackedCodec(Codec):
    """The base class of codecs that decode join results with the joined tables' codecs.

    These codecs cannot encode, because only the join itself produces the results.
    """

    def __init__(self, children: Any = None, *, tables: tuple[StoredTable, ...]) -> None:
        super().__init__(children, tables=tables)
        self._tables = tables

    @cached_property
    def _codecs(self) -> list[UnwindowedTableCodec]:
        return [table.create_codec() for table in self._tables]


class JoinKeyCodec(_TableBackedCodec):
    """The codec for the keys of a table-table join's results.

    Each result has the key of its entry in the left table, so the left table's codec decodes
    the key. The key's JSON may be preceded by a type hint, which names a Python type that
    JSON would lose (see `type_preserving_json`).
    """

    def _loads(self, s: bytes) -> Any:
        hint = extract_type_hint(s)
        return self._codecs[0].decode_key(s[len(hint) :], hint)


class JoinPairCodec(_TableBackedCodec):
    """Decodes the values of join results into (left, right) pairs."""

    def _loads(self, s: bytes) -> tuple[Any, ...]:
        rows = zip(self._codecs, unpack_joined_values(s), strict=True)
        return tuple([None if row is None else codec.decode_value(row) for codec, row in rows])


PLAIN_KEYS: Final = frozenset({str, int, bytes})
"""The simple key types that a topic can have: ``str``, ``int`` and ``bytes``.

A table stores a ``str`` key in quotes, and a key of the other two types without quotes.
"""


type TimedRecord = tuple[bytes, bytes | None, int]
"""The key, the value and the event time of a record that a join sends."""

type TimedResult = tuple[bytes, JoinedPair | None, int]
"""A `TimedRecord` whose value is not encoded yet."""


class JoinResultProducer:
    """Produces and counts the records that a join emits in one epoch."""

    def __init__(self, transaction: TxnProducerProtocol, state: StoredTable) -> None:
        self._results = OversizedResultHandler(state.context, state.sender, state)
        self.produced: Counter[str] = Counter()
        self.pairs = self.unmatched = 0
        self._transaction = transaction

    async def send(
        self, topic: Any, number: int, records: list[TimedRecord], default_ms: int
    ) -> None:
        """Produce records to one partition in time order. ``default_ms`` replaces `NO_TIME`."""
        timed = [each if each[2] != NO_TIME else (*each[:2], default_ms) for each in records]
        timed.sort(key=itemgetter(2))
        keys, values, times_ms = ([*map(itemgetter(n), timed)] for n in range(3))
        self.produced[str(topic)] += await self._results.produce_results(
            self._transaction, str(topic), number, keys, values, times_ms
        )


def check_tables_joinable(name: str, *tables: Any) -> None:
    """Raise `ConfigError` if any of these tables cannot be used in the join called ``name``.

    Windowed, set, versioned and global tables cannot be joined, nor can tables with a TTL.
    """
    for table in tables:
        if table.kind.ttl_ms is not None:
            raise ConfigError(
                f"Join {name}: {table.name} has ttl=, and such a table cannot be joined. No "
                "records were processed. Look up its keys in an agent instead. See "
                "'onceflow docs state-ttl'."
            )
        if table.is_global or table.layout is not StoreKeyLayout.PLAIN:
            raise ConfigError(
                f"Join {name}: {table.name} is not a plain table. Windowed, set, versioned and "
                "global tables cannot be joined. No records were processed. Use a plain table. A "
                "GlobalTable needs no join: look up its keys in the agent. "
                "See 'onceflow docs joins'."
            )


def check_copartitioned(name: str, left: StoredTable, right: StoredTable) -> None:
    """Raise `ConfigError` unless both tables have the same partition count."""
    if left.partition_count != right.partition_count:
        raise ConfigError(
            f"Join {name}: the tables are not co-partitioned. {left.name} has "
            f"{left.partition_count} partitions and {right.name} has {right.partition_count}, so "
            "entries with the same key are on different workers. No records were processed. Give "
            "both the same partition count, or use a foreign-key join (by=). "
            "See 'onceflow docs joins'."
        )


class JoinBackfillRestartRecord(NamedTuple):
    """A changelog record that makes a table-table join recompute all its results.

    An application version without the join can change the joined tables, which leaves the
    join's results out of date. When a worker takes over partitions, it checks whether such a
    version has processed them. If so, the worker writes this record.
    """

    topic: str
    value: bytes
    key: bytes
    partition: int


def restart_stale_backfills(
    joins: Sequence[TableJoin],
    counts: Mapping[str, int],
    starts: Mapping[Partition, PartitionStartPosition],
) -> None:
    """Make table-table joins recompute their results if the application ran without them.

    Suppose that a join is removed from the application, and later added again. The joined
    tables may have changed in between, so the join's stored results may be out of date. This
    function detects that case during a partition takeover, and restarts the join's backfill.

    The caller must commit each join's ``backfill_records`` as part of the takeover. These
    changelog records make the restart durable.
    """
    of_joins = {str(topic) for join in joins for topic in join.topics}
    owners: dict[TaskId, set[Incarnation | None]] = defaultdict(set)
    for partition, start in starts.items():
        if partition.topic not in of_joins and not start.is_new:
            task = TaskId(counts[partition.topic], partition.number)
            owners[task].add(start.last_owner)
    for join in joins:
        join.backfill_records = []
        for topic, table in join.witnesses:
            for number, part in table.parts.items():
                own = starts.get(Partition(str(topic), number))
                others = owners[TaskId(table.partition_count, number)]
                is_known = part.store.first_key(table.name) is not None
                # A version with the join commits the join's topic together with the task's other
                # topics. If their offsets have different owners, a version without the join has
                # run.
                if own is not None and is_known and others - {own.last_owner}:
                    part.restart_backfill()
                    # The takeover gives all offsets the same owner, so it must record the restart
                    # in the changelog. The first transaction with input writes it to the store.
                    record = JoinBackfillRestartRecord(
                        table.changelog_topic_name, BACKFILL_PREFIX, BACKFILL_KEY, number
                    )
                    join.backfill_records.append(record)


class TableJoin(ABC):
    """The base class of table-table joins.

    Suppose that a join is removed from the application, and later added again. The join's
    internal tables are then out of date, and must be recomputed (backfilled). See
    `restart_stale_backfills`.

    Fields:
        name: the join's name.
        left, right: the joined tables.
        kind: the join type, such as inner or left.
        pairs: the internal topic that carries the join results.
        topics: all internal topics of the join, including ``pairs``.
        state: the internal table that holds the join's state for each left entry.
        parts: the names of the join's internal agents and tables, as ``agent:name`` and
            ``table:name``.
        witnesses: (internal topic, internal table) tuples, used to detect an out-of-date
            table. The topic and the table belong to the same tasks. The topic's committed
            offsets show whether these tasks have run without the join.
        backfill_records: the changelog records that restart the backfill of out-of-date
            tables. The worker must commit them when it takes over the partitions.
        sources: the known input topics whose records change the joined tables.
    """

    def __init__(self, left: StoredTable, right: StoredTable, kind: JoinKind, name: str) -> None:
        self.name = name
        self.left, self.right, self.kind = left, right, kind
        self.context, self.graph = left.context, get_dataflow_graph(left.app)
        self.registry = get_component_registry(left.app)[JoinRegistry]
        self.topics: list[Any] = []
        self.parts: list[str] = []
        tables = left, right
        left.is_joined = right.is_joined = True
        self.pairs = self.add_internal_topic(
            "pairs",
            left,
            key_serializer=JoinKeyCodec(tables=tables),
            value_serializer=JoinPairCodec(tables=tables),
        )
        get_component_registry(left.app)[JoinedTopics][str(self.pairs)] = left
        self.sources: Collection[str] = ()
        self._has_unknown_sources = False
        self.state = self.add_internal_table(name, left, self._create_state_partition)
        self.witnesses = [(self.pairs, self.state)]
        self.backfill_records: list[JoinBackfillRestartRecord] = []
        self._terms = b""
        self._sent: JoinResultProducer | None = None
        self.registry.append(self)

    def register_description(self, by: str) -> None:
        """Add this join to the application's declared joins, `WorkerContext.joins`.

        ``by`` describes the join key: "key", the name of a foreign-key field, or "a function of
        the left row". The join's kind and ``by`` are also saved with the join's state, so that a
        changed definition can be detected.
        """
        left, right = ((f"table:{each.name}",) for each in (self.left, self.right))
        parts = *(f"topic:{topic}" for topic in self.topics), *self.parts
        self.context.topology.joins.append(
            DeclaredJoin(self.name, left, right, self.kind.value, by, parts)
        )
        self._terms = f"how={self.kind.value}, by {by}".encode()

    def _create_state_partition(self, codec: Any, number: int, store: Any) -> JoinStatePartition:
        return JoinStatePartition(codec, number, store, self._terms)

    def add_internal_topic(self, purpose: str, like: StoredTable, **options: Any) -> Any:
        """Declare an internal topic of the join, whose records are deleted once processed.

        The argument ``like`` is the table whose partition count the topic gets.
        """
        app = self.left.app
        topic: Any = app.topic(
            f"{app.conf.id}-{self.name}-{purpose}",
            internal=True,
            config=REPARTITION_CONFIG,
            **options,
        )
        clear_declared_partition_counts(app, topic.topics, like.changelog_topic_name)
        self.context.topology.repartition_topics.update(topic.topics)
        self.topics.append(topic)
        results, *messages = map(str, self.topics)
        steps = [*messages, results]
        self.graph.join_steps |= {each: steps[:n][-1:] for n, each in enumerate(steps)}
        return topic

    def add_internal_table(self, name: str, like: StoredTable, make_part: Any) -> Any:
        """Declare and return an internal table of the join, co-partitioned with ``like``.

        ``make_part`` creates each partition of the table.
        """
        table: Any = self.left.app.Table(name, value_type=bytes)
        clear_declared_partition_counts(
            self.left.app, [table.changelog_topic_name], like.changelog_topic_name
        )
        table.set_kind(TableKindBehavior(make_part))
        table.is_internal = True
        self.parts.append(f"table:{name}")
        return table

    def check_tables(self) -> None:
        """Raise `ConfigError` if the tables cannot be joined, as after a later ``tumbling()``."""
        check_tables_joinable(self.name, self.left, self.right)

    async def create_topics(self, sources: Mapping[str, Collection[str]]) -> None:
        """Create the join's internal topics, and record which input topics feed them.

        ``sources`` maps each table name to that table's input topics. The input topics of the
        two joined tables determine the watermarks of the internal topics.
        """
        self.check_tables()
        self.sources = {*sources.get(self.left.name, ()), *sources.get(self.right.name, ())}
        self._has_unknown_sources = not {self.left.name, self.right.name} <= sources.keys()
        names = [str(topic) for topic in self.topics]
        written = frozenset(e.name for e in (self.left, self.right) if not e.materialized_topics)
        self.graph.add_join(JoinTopics((*names[1:], names[0]), frozenset(self.sources), written))
        for topic in self.topics:
            await topic.declare()
        await self.left.sender.topic_creator.require_topics(names)

    async def emit(
        self, transaction: TxnProducerProtocol, watermarks: TaskWatermarks
    ) -> Counter[str]:
        """Emit the results of this epoch's changes. Return the number of records sent per topic."""
        out = JoinResultProducer(transaction, self.state)
        await self.emit_changes(out, watermarks)
        self._sent = out
        return out.produced

    @abstractmethod
    async def emit_changes(self, out: JoinResultProducer, watermarks: TaskWatermarks) -> None:
        """Compute and emit the results of this epoch's changes."""

    def has_pending_output(self) -> bool:
        """Return whether the join has output to send even if no records are left to read."""
        return self.state.is_dirty()

    def on_commit(self) -> None:
        """After a commit, add the join results of that transaction to the metrics."""
        if self._sent is not None:
            self.context.metrics.update(
                metric_definitions.PAIRS_JOINED, self._sent.pairs, self.name
            )
            self.context.metrics.update(
                metric_definitions.JOINED_UNMATCHED, self._sent.unmatched, self.name
            )
            self._sent = None

    async def send_joined_pairs(
        self, out: JoinResultProducer, number: int, results: list[TimedResult], default_ms: int
    ) -> None:
        """Send join results to partition ``number`` of the join's result topic.

        A result of None is sent as a tombstone, which retracts the key's previous result.
        """
        records = [(key, pair and pack_joined_values(*pair), at_ms) for key, pair, at_ms in results]
        self.check_result_sizes({key: value for key, value, _ in records})
        is_unmatched = [None in pair for _, pair, _ in results if pair is not None]
        out.unmatched += sum(is_unmatched)
        out.pairs += is_unmatched.count(False)
        await out.send(self.pairs, number, records, default_ms)

    def check_result_sizes(self, records: Mapping[bytes, bytes | None]) -> None:
        """A hook for joins that can trace an oversized result to the record that causes it."""
        del records

    def compute_default_time_ms(self, watermarks: TaskWatermarks, task: TaskId) -> int:
        """Return the time of the results that no record of known time causes, as in a backfill.

        It is the event time of the task's newest input, so that these results are never late.
        """
        last_s = watermarks.progress.get_last_event_time_s
        # Perhaps only subscriptions or responses of other workers were read since the start.
        topics = {*self.sources, *map(str, self.topics)}
        if self._has_unknown_sources:
            counts = self.context.topology.partition_counts
            topics.update(topic for topic in counts if counts[topic] == task.partition_count)
        topics.discard(str(self.pairs))
        read = [last_s(Partition(topic, task.number)) for topic in topics]
        times_ms = [round(each * 1000) for each in read if each is not None]
        at = watermarks.tasks.get(task)
        if at is not None and at.pending is not None:
            times_ms += [each.watermark_ms or 0 for each in at.pending.inputs.values()]
        return max(times_ms, default=0) or wall_ms()


class JoinRegistry(list[TableJoin]):
    """The list of an application's table-table joins. Each `TableJoin` adds itself."""


class PrimaryKeyJoin(TableJoin):
    """A join of two co-partitioned tables that matches the entries with equal keys.

    A write fails if its join result would be too large for Kafka. That check reads the other
    table, so it normally covers only large writes. If a small write causes an oversized result, the
    transaction is repeated with a check of every write.
    """

    def __init__(self, left: StoredTable, right: StoredTable, kind: JoinKind, name: str) -> None:
        super().__init__(left, right, kind, name)
        self._is_checking_all = False
        for table in (left, right):
            table.result_size_checks.append(self._check_result_size)

    def _check_result_size(self, written: TablePartition, key: bytes, row: bytes | None) -> None:
        parts = [table.parts.get(written.number) for table in (self.left, self.right)]
        left, right = (
            row if part is written else None if part is None else part.read_changes([key])[0].now
            for part in parts
        )
        pair = join_values(self.kind, left, right)
        record = prefix_key_with_type_hint(key, left, right), pair and pack_joined_values(*pair)
        if excess := self.left.sender.size_limits[str(self.pairs)].describe_excess(*record):
            subject = f"Table {written.codec.name}: the result of the join {self.name}"
            raise build_size_error(subject, key, excess)

    def _set_checked_writes(self, *, is_checking_all: bool) -> None:
        self._is_checking_all = is_checking_all
        for table in (self.left, self.right):
            limit = table.sender.size_limits[str(table.changelog_topic_name)]
            limit.set_shortcut(has_shortcut=not is_checking_all)

    def check_result_sizes(self, records: Mapping[bytes, bytes | None]) -> None:
        """Abort the transaction if a result is too large, and a write may have caused that."""
        limit = self.left.sender.size_limits[str(self.pairs)]
        if not self._is_checking_all and find_size_errors(limit, [*records], [*records.values()]):
            self._set_checked_writes(is_checking_all=True)
            error = StaleAttempt(
                f"A result of the join {self.name} is too large for Kafka. The transaction is "
                "repeated to find the record that causes it; no data is lost."
            )
            mark_attempt_uncommittable(self.left.gate, error)
            raise error

    def on_commit(self) -> None:
        super().on_commit()
        if self._is_checking_all:
            self._set_checked_writes(is_checking_all=False)

    def check_tables(self) -> None:
        """Also validate the key types and partition counts."""
        left, right = self.left.materialized_key_type, self.right.materialized_key_type
        if {left, right} <= PLAIN_KEYS and (left is str) != (right is str):
            raise ConfigError(
                f"Join {self.name}: the keys of {self.left.name} are {left.__name__}, but the keys "
                f"of {self.right.name} are {right.__name__}, so they would never match. No records "
                "were processed. Set the same key_type on the topics that the tables follow."
            )
        check_copartitioned(self.name, self.left, self.right)
        super().check_tables()

    async def emit_changes(self, out: JoinResultProducer, watermarks: TaskWatermarks) -> None:
        """Emit a result for each key whose joined pair changed in this epoch."""
        for number in self.left.parts.keys() & self.right.parts.keys() & self.state.parts.keys():
            left = cast("JoinedTablePartition", self.left.parts[number])
            right = cast("JoinedTablePartition", self.right.parts[number])
            state: JoinStatePartition = self.state.parts[number]
            changed = {cell.store_key for cell in (*left.dirty, *right.dirty)}
            touched, unsure = state.find_affected_keys(changed, [left, right])
            keys, results = list(touched), list[TimedResult]()
            times = StoredEntryTimes(state, keys)
            for key, of_left, of_right in zip(
                keys, left.read_changes(keys), right.read_changes(keys), strict=True
            ):
                left_ms, right_ms = times.get_times_ms(key, of_left.before, of_right.before)
                left_time = EntryTime(left_ms, left.change_times_ms.get(key), of_left.now)
                right_time = EntryTime(right_ms, right.change_times_ms.get(key), of_right.now)
                times.put(key, left_time, right_time)
                pair = join_values(self.kind, of_left.now, of_right.now)
                if key in unsure or pair != join_values(self.kind, of_left.before, of_right.before):
                    at_ms = compute_result_time_ms(self.kind, left_time, right_time)
                    state.add_result(results, (key, pair, at_ms), (*of_left, *of_right), unsure)
            if results:
                task = TaskId(self.left.partition_count, number)
                await self.send_joined_pairs(
                    out, number, results, self.compute_default_time_ms(watermarks, task)
                )


BACKFILL_KEY: Final = b"\x00begun"
"""The store key under which a table-table join saves the progress of its backfill.

A backfill joins the entries that the tables already contain. This key cannot collide with a table
key, because table keys are JSON, which has no zero byte.
"""

BACKFILL_PREFIX: Final = b"to "
_BACKFILL_DONE: Final = b"all"

_DEFINITION_KEY: Final = b"\x00terms"
"""The store key under which a join saves its ``how=`` and ``by=``, to detect changes."""

_SENT: Final = b"\x00sent "
_SENT_STOP: Final = b"\x00sent!"
"""The exclusive upper bound for scanning all store keys with the prefix ``_SENT``.

Each such key is ``_SENT`` followed by the key of an emitted join result. Its value is a hash of
that result.
"""

BACKFILL_ROWS_MAX: Final = 2_000
"""The maximum number of entries per table that a join backfills in one transaction.

A backfill joins the entries that the tables already contain. Joining 2,000 entries takes
about 50 ms.
"""


def prefix_key_with_type_hint(key: bytes, *rows: bytes | None) -> bytes:
    """Prefix an encoded key with a hint of its Python type, for `JoinKeyCodec` to decode.

    JSON does not preserve every key type. A table may therefore begin a stored row with a hint
    of the key's type. ``rows`` are the rows stored for ``key``. The hint is copied from the
    first row that is not None. If that row has no hint, the key is returned unchanged.
    """
    row = next((row for row in rows if row is not None), b"")
    return extract_type_hint(row) + key


def _digest_pair(pair: JoinedPair) -> bytes:
    return b'"%b"' % blake2b(pack_joined_values(*pair), digest_size=10).hexdigest().encode()


class BackfillingPartition(RawRowPartition):
    """A partition of a join's state that tracks the progress of a backfill.

    A backfill joins the table entries that already exist, a limited number per transaction.

    Args:
        first: the initial ``backfill_position``, used if the store has no position.

    Fields:
        backfill_position: the store key at which the backfill continues; None if the backfill is
            complete.
    """

    __slots__ = ("_committed_position", "backfill_position")

    def __init__(self, codec: Any, number: int, store: Any, first: bytes | None) -> None:
        super().__init__(codec, number, store)
        row = store.get(codec.name, BACKFILL_KEY)
        self.backfill_position = (
            first if row is None else None if row == _BACKFILL_DONE else row.partition(b" ")[2]
        )
        self._committed_position = self.backfill_position

    @property
    def is_dirty(self) -> bool:
        """Whether the epoch changed anything, or the backfill is incomplete."""
        return self.backfill_position is not None or super().is_dirty

    def on_commit(self) -> None:
        super().on_commit()
        self._committed_position = self.backfill_position

    def on_abort(self) -> None:
        super().on_abort()
        self.backfill_position = self._committed_position

    def restart_backfill(self) -> None:
        """Restart the backfill from the first key."""
        self.backfill_position = self._committed_position = b""

    def take_backfill_batch(self, rows: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
        """Return the first ``rows``, up to the backfill's limit for one transaction.

        The backfill position moves past the returned rows. If there are fewer rows than the
        limit, the backfill is marked as complete.
        """
        rows_max = BACKFILL_ROWS_MAX
        batch = list(islice(rows, rows_max))
        self.advance_backfill(batch[-1][0] if len(batch) == rows_max else None)
        return batch

    def advance_backfill(self, last: bytes | None) -> None:
        """Record that all rows up to ``last`` are backfilled. None completes the backfill."""
        self.backfill_position = None if last is None else last + b"\x00"
        self.put(
            BACKFILL_KEY,
            _BACKFILL_DONE
            if self.backfill_position is None
            else BACKFILL_PREFIX + self.backfill_position,
        )


class JoinStatePartition(BackfillingPartition):
    """One partition of the internal table in which a table-table join keeps its state.

    The table stores a hash of each key's last result, so that an unchanged result is not sent
    again. It also stores the join's definition and the progress of its backfill.
    """

    __slots__ = ("_terms",)

    def __init__(self, codec: Any, number: int, store: Any, terms: bytes) -> None:
        super().__init__(codec, number, store, b"")
        self._terms = terms
        former = store.get(codec.name, _DEFINITION_KEY)
        if former not in {None, terms}:
            raise ConfigError(
                f"Join {codec.name} was created with {former.decode()}, but now has "
                f"{terms.decode()}. Results that were already emitted would not be corrected. No "
                "records were processed. Give the join a new name= to compute it from scratch, or "
                "deploy the previous code again."
            )

    def find_affected_keys(
        self, changed: set[bytes], tables: Iterable[TablePartition]
    ) -> tuple[Iterable[bytes], Mapping[bytes, bytes | None]]:
        """Return the keys whose join result must be recomputed, and advance the backfill.

        A backfill joins the entries that the tables already contain, one batch per transaction.

        The join sends a key's result only if it differs from the last result. Normally, the
        last result can be derived from the tables. But until the backfill has passed a key, the
        tables may hold changes that the join has never seen. For such a key, the join compares
        against a stored hash of the last result.

        Returns:
            A pair (keys, hashes). ``keys`` is ``changed`` plus the backfill's next batch.
            ``hashes`` covers the keys in ``keys`` that the backfill had not passed before this
            call. It maps each to the hash of its last result, or to None if there is none.
        """
        start = self.backfill_position
        if start is None:
            return changed, {}
        name, rows_max = self.codec.name, BACKFILL_ROWS_MAX
        stored = [
            list(islice(part.store.scan_keys(part.codec.name, start or None), rows_max))
            for part in tables
        ]
        digest_keys = islice(self.store.scan_keys(name, _SENT + start, _SENT_STOP), rows_max)
        stored.append([each.removeprefix(_SENT) for each in digest_keys])
        # A scan that reached the limit may have more keys after its last one.
        last = min([keys[-1] for keys in stored if len(keys) == rows_max], default=None)
        found = changed.union(key for key in chain(*stored) if last is None or key <= last)
        self.advance_backfill(last)
        self.put(_DEFINITION_KEY, self._terms)
        # The last result of these keys cannot be derived from the tables.
        unsure = [key for key in found if key >= start]
        digests = self.store.get_many(name, [_SENT + key for key in unsure])
        return found, dict(zip(unsure, digests, strict=True))

    def add_result(
        self,
        results: list[TimedResult],
        result: TimedResult,
        rows: Iterable[bytes | None],
        unsure: Mapping[bytes, bytes | None],
    ) -> None:
        """Add a join result to ``results``, and store its hash as the key's last result.

        During a backfill, a key may be joined again although its result has not changed. For
        the keys in ``unsure``, a result that equals the last emitted result is therefore skipped.

        Args:
            results: the results to send.
            result: the new result. Its pair is None to retract the previous result.
            rows: the stored values of its key. They carry a hint of the key's Python type,
                which is copied to the result's key.
            unsure: the hash of the last emitted result for each key that is not yet
                backfilled, as returned by `find_affected_keys`.
        """
        key, pair, at_ms = result
        digest = None if pair is None else _digest_pair(pair)
        if key in unsure:
            former = unsure[key]
            if digest == (former and former.lstrip()):
                return
            rows = (*rows, former)
        self.put(_SENT + key, digest and prefix_key_with_type_hint(digest, *rows))
        results.append((prefix_key_with_type_hint(key, *rows), pair, at_ms))
