"""Joins of tables with equal keys, and what all joins of tables have in common.

The changes of an epoch are known when it is sealed. So at most one result per key and commit goes
to a topic of the application, in the same transaction. Agents read the join from that topic. If a
result stays as it was, nothing is sent.

A join may be added to tables that have rows already, or come back after a program without it has
changed them. It goes through all rows in the order of their keys, a bounded number per epoch. It
keeps a digest of each result, so that it sends only results that have changed.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cached_property
from hashlib import blake2b
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from faust.serializers.codecs import Codec

from onceflow.decisions.commit.events import Start
from onceflow.decisions.joins.stream_join import JoinKind
from onceflow.decisions.joins.table_join import Pair, pair_of
from onceflow.engine.clients.components import components_of
from onceflow.engine.clients.context import DeclaredJoin
from onceflow.engine.clients.topic_creation import REPARTITION_CONFIG, plan_partitions
from onceflow.engine.output.sender import Sender
from onceflow.engine.serde.typed_json import note_before
from onceflow.engine.stores.epoch_seal import produce_results
from onceflow.engine.stores.stored_table import StoredTable, TableKind
from onceflow.engine.stores.table_codec import PlainCodec
from onceflow.engine.stores.table_partition import Cell, TablePartition
from onceflow.engine.topology.dataflow_graph import graph_of
from onceflow.environment import env
from onceflow.errors import ConfigError
from onceflow.ids import Incarnation, Partition, TaskId
from onceflow.observe import catalogue
from onceflow.state.join_buffer_rows import pack_pair, unpack_pair
from onceflow.state.restore import KeyLayout

if TYPE_CHECKING:
    from onceflow.engine.event_time.task_watermarks import TaskClocks
    from onceflow.kafka.producer import TransactionalProducer


class _OfTables(Codec):
    """Decodes the stored form of tables; only the join itself sends it."""

    def __init__(self, children: Any = None, *, tables: tuple[StoredTable, ...]) -> None:
        super().__init__(children, tables=tables)
        self._tables = tables

    @cached_property
    def _codecs(self) -> list[PlainCodec]:
        return [table.codec() for table in self._tables]


class KeyCodec(_OfTables):
    """Codec of the keys of pairs: the left table's keys, behind the notes that its rows have."""

    def _loads(self, s: bytes) -> Any:
        of_left = self._codecs[0]
        if note_before(s) is None:
            return of_left.key_of(s)
        key = s.lstrip()
        return of_left.key_of(key, s[: len(s) - len(key)])


class RowsCodec(_OfTables):
    """Codec of pairs of rows."""

    def _loads(self, s: bytes) -> tuple[Any, ...]:
        rows = zip(self._codecs, unpack_pair(s), strict=True)
        return tuple([None if row is None else codec.decode_value(row) for codec, row in rows])


PLAIN_KEYS: Final = frozenset({str, int, bytes})
"""Classes of keys that topics have as a rule. Text is stored in quotes, the others without."""


class Outgoing:
    """What a join sends in an epoch."""

    def __init__(self, transaction: TransactionalProducer, sender: Sender) -> None:
        self._rules = sender.timestamps
        self.produced: Counter[str] = Counter()
        self.pairs = self.alone = 0
        self._transaction = transaction

    async def send(
        self, topic: Any, number: int, records: Mapping[bytes, bytes | None], at_ms: int | None
    ) -> None:
        """Send records by their keys to a partition, all with the same time."""
        keys, values = list(records), list(records.values())
        times_ms = None if at_ms is None else [at_ms] * len(keys)
        await produce_results(
            self._transaction, self._rules, str(topic), number, keys, values, times_ms
        )
        self.produced[str(topic)] += len(keys)


def check_plain(name: str, *tables: Any) -> None:
    """Check that a join can follow the changes of tables."""
    for table in tables:
        if table.is_global or table.layout is not KeyLayout.PLAIN:
            raise ConfigError(
                f"Join {name}: {table.name} is not a plain table. Windowed, set, versioned and "
                "global tables cannot be joined. No records were processed. Use a plain table. A "
                "GlobalTable needs no join: look up its keys in the agent. See app/docs/joins.md."
            )


def check_counts(name: str, left: StoredTable, right: StoredTable) -> None:
    """Check that rows with equal keys are on the same worker."""
    if left.partition_count != right.partition_count:
        raise ConfigError(
            f"Join {name}: the tables are not co-partitioned. {left.name} has "
            f"{left.partition_count} partitions and {right.name} has {right.partition_count}, so "
            "entries with the same key are on different workers. No records were processed. Give "
            "both the same partition count, or use a foreign-key join (by=). See app/docs/joins.md."
        )


class Note(NamedTuple):
    """A record for the changelog of a join's table."""

    topic: str
    value: bytes
    key: bytes
    partition: int


def look_back(
    joins: Sequence[TableJoin], counts: Mapping[str, int], starts: Mapping[Partition, Start]
) -> None:
    """Let joins begin again in tasks whose tables a program without them may have changed.

    A program with this join commits to all topics of a task together. If the other topics name
    another owner than the join's topic, a program without the join has run since. This claim makes
    the owners equal again, so it commits a note into the join's changelog. The first epoch writes
    the same row, so that the store gets it too.
    """
    of_joins = {str(topic) for join in joins for topic in join.topics}
    owners: dict[TaskId, set[Incarnation | None]] = defaultdict(set)
    for partition, start in starts.items():
        if partition.topic not in of_joins and not start.is_new:
            task = TaskId(counts[partition.topic], partition.number)
            owners[task].add(start.last_owner)
    for join in joins:
        join.overdue = []
        for topic, table in join.witnesses:
            for number, part in table.parts.items():
                own = starts.get(Partition(str(topic), number))
                others = owners[TaskId(table.partition_count, number)]
                is_known = part.store.first_key(table.name) is not None
                if own is not None and is_known and others - {own.last_owner}:
                    part.begin_again()
                    note = Note(table.changelog_topic_name, FROM_THE_START, BEGUN, number)
                    join.overdue.append(note)


class TableJoin(ABC):
    """A join of two tables.

    Fields:
        name: of the join.
        left, right: the tables.
        kind: which rows are sent without a partner.
        pairs: the topic that the results go through.
        topics: ``pairs``, and the other topics of the join.
        state: table of the rows that the join keeps beside the left rows.
        parts: agents and tables of the join, as ``agent:name`` and ``table:name``.
        witnesses: topics of the join, each with the table whose tasks read it.
        overdue: the notes that the claim of tasks is to commit, see `look_back`.
        sources: the topics whose records change the tables, as far as they are known.
    """

    def __init__(self, left: StoredTable, right: StoredTable, kind: JoinKind, name: str) -> None:
        self.name = name
        self.left, self.right, self.kind = left, right, kind
        self.context, self.graph = left.context, graph_of(left.app)
        self.registry = components_of(left.app)[JoinRegistry]
        self.topics: list[Any] = []
        self.parts: list[str] = []
        tables = left, right
        self.pairs = self.topic(
            "pairs",
            left,
            key_serializer=KeyCodec(tables=tables),
            value_serializer=RowsCodec(tables=tables),
        )
        self.sources: Collection[str] = ()
        self._has_unknown_sources = False
        self.state = self.table(name, left, self._begun)
        self.witnesses = [(self.pairs, self.state)]
        self.overdue: list[Note] = []
        self._terms = b""
        self._sent: Outgoing | None = None
        self.registry.append(self)

    def show(self, by: str) -> None:
        """Let the join be shown as one; ``by`` says what partners have in common."""
        left, right = ((f"table:{each.name}",) for each in (self.left, self.right))
        parts = *(f"topic:{topic}" for topic in self.topics), *self.parts
        self.context.joins.append(DeclaredJoin(self.name, left, right, self.kind.value, by, parts))
        self._terms = f"how={self.kind.value}, by {by}".encode()

    def _begun(self, codec: Any, number: int, store: Any) -> JoinState:
        return JoinState(codec, number, store, self._terms)

    def topic(self, purpose: str, like: StoredTable, **options: Any) -> Any:
        """Name a topic of the join; its records are deleted once they are processed.

        It has the partitions of the table ``like``.
        """
        app = self.left.app
        topic: Any = app.topic(
            f"{app.conf.id}-{self.name}-{purpose}",
            internal=True,
            config=REPARTITION_CONFIG,
            **options,
        )
        plan_partitions(app, topic.topics, like.changelog_topic_name)
        self.context.repartition_topics.update(topic.topics)
        self.topics.append(topic)
        return topic

    def table(self, name: str, like: StoredTable, make_part: Any) -> Any:
        """Make a table of the join, with the partitions of the table ``like``."""
        table: Any = self.left.app.Table(name, value_type=bytes)
        plan_partitions(self.left.app, [table.changelog_topic_name], like.changelog_topic_name)
        table.become(TableKind(make_part))
        table.split_keys = None  # each partition has its own rows
        self.parts.append(f"table:{name}")
        return table

    async def declare(self, sources: Mapping[str, Collection[str]]) -> None:
        """Make the topics, and let their event time follow that of the tables."""
        check_plain(self.name, self.left, self.right)  # they may have got windows since
        self.sources = {*sources.get(self.left.name, ()), *sources.get(self.right.name, ())}
        self._has_unknown_sources = not {self.left.name, self.right.name} <= sources.keys()
        names = [str(topic) for topic in self.topics]
        self.graph.add_origins(names, self.sources)
        for topic in self.topics:
            await topic.declare()
        await self.left.sender.declarations.require(names)

    async def emit(self, transaction: TransactionalProducer, clocks: TaskClocks) -> Counter[str]:
        """Send what the epoch has changed; returns how many records went to which topic."""
        out = Outgoing(transaction, self.left.sender)
        await self.collect(out, clocks)
        self._sent = out
        return out.produced

    @abstractmethod
    async def collect(self, out: Outgoing, clocks: TaskClocks) -> None:
        """Find what the epoch has changed, and send it."""

    def is_busy(self) -> bool:
        """Return whether something is to be sent although nothing is left to read."""
        return self.state.is_dirty()

    def settle(self) -> None:
        """Count what was sent, because the epoch is committed."""
        if self._sent is not None:
            self.context.metrics.update(catalogue.PAIRS_JOINED, self._sent.pairs, self.name)
            self.context.metrics.update(catalogue.JOINED_ALONE, self._sent.alone, self.name)
            self._sent = None

    async def send_pairs(
        self, out: Outgoing, number: int, results: Mapping[bytes, Pair | None], at_ms: int | None
    ) -> None:
        """Send the results of a partition by their keys; None takes the last one back."""
        records = {key: pair and pack_pair(*pair) for key, pair in results.items()}
        alone = sum([None in pair for pair in results.values() if pair is not None])
        out.alone += alone
        out.pairs += len(records) - list(records.values()).count(None) - alone
        await out.send(self.pairs, number, records, at_ms)

    def reached_ms(self, clocks: TaskClocks, task: TaskId) -> int | None:
        """Return the event time of what a task sends; None if it is unknown.

        It is that of the newest record, so it is never late for tables that follow the same topics.
        """
        last_s = clocks.progress.last_timestamp_s
        # Perhaps only questions or answers of other workers were read since the start.
        topics = {*self.sources, *map(str, self.topics)}
        if self._has_unknown_sources:
            counts = self.context.partition_counts
            topics.update(topic for topic in counts if counts[topic] == task.partition_count)
        topics.discard(str(self.pairs))
        read = [last_s(Partition(topic, task.number)) for topic in topics]
        times_ms = [round(each * 1000) for each in read if each is not None]
        at = clocks.tasks.get(task)
        if at is not None and at.pending is not None:
            times_ms += [each.clock_ms or 0 for each in at.pending.inputs.values()]
        return max(times_ms, default=None)


class JoinRegistry(list[TableJoin]):
    """The table-table joins of one application; each adds itself when it is declared."""


class EqualKeys(TableJoin):
    """A join of tables whose rows meet by their own keys, in the same task."""

    async def declare(self, sources: Mapping[str, Collection[str]]) -> None:
        """Make the topic; see `TableJoin.declare`."""
        left, right = self.left.followed_keys, self.right.followed_keys
        if {left, right} <= PLAIN_KEYS and (left is str) != (right is str):
            raise ConfigError(
                f"Join {self.name}: the keys of {self.left.name} are {left.__name__}, but the keys "
                f"of {self.right.name} are {right.__name__}, so they would never match. No records "
                "were processed. Set the same key_type on the topics that the tables follow."
            )
        check_counts(self.name, self.left, self.right)
        await super().declare(sources)

    async def collect(self, out: Outgoing, clocks: TaskClocks) -> None:
        """Find what the epoch has changed, and send it."""
        for number in self.left.parts.keys() & self.right.parts.keys() & self.state.parts.keys():
            left, right = self.left.parts[number], self.right.parts[number]
            state: JoinState = self.state.parts[number]
            changed = {cell.store_key for cell in (*left.dirty, *right.dirty)}
            touched, unsure = state.touched(changed, [left, right])
            keys, results = list(touched), dict[bytes, "Pair | None"]()
            for key, of_left, of_right in zip(
                keys, left.changes(keys), right.changes(keys), strict=True
            ):
                pair = pair_of(self.kind, of_left.now, of_right.now)
                if key in unsure or pair != pair_of(self.kind, of_left.before, of_right.before):
                    state.give(results, pair, key, (*of_left, *of_right), unsure)
            if results:
                task = TaskId(self.left.partition_count, number)
                await self.send_pairs(out, number, results, self.reached_ms(clocks, task))


BEGUN: Final = b"\x00begun"
"""Key of the row that says how far a join has come. No key is spelled so: JSON has no such byte."""

FROM_THE_START: Final = b"to "
_ALL: Final = b"all"

_TERMS: Final = b"\x00terms"
"""Key of the row that says how the rows are joined."""

_SENT: Final = b"\x00sent "
_SENT_STOP: Final = b"\x00sent!"
"""The prefix of the keys of digests, before the key of the result, and a key behind them all."""

BEGUN_ROWS_MAX: Final = 2_000
"""Rows of a table that a join begins with in an epoch: some 50 ms of work."""


def noted(key: bytes, *rows: bytes | None) -> bytes:
    """Return a key with the note that its rows have, by which `KeyCodec` reads it."""
    row = next((row for row in rows if row is not None), b"")
    return key if note_before(row) is None else row[: len(row) - len(row.lstrip())] + key


def _digest(pair: Pair) -> bytes:
    return b'"%b"' % blake2b(pack_pair(*pair), digest_size=10).hexdigest().encode()


class RowPartition(TablePartition):
    """A partition of rows that are written as they are stored."""

    __slots__ = ()

    def put(self, store_key: bytes, row: bytes | None) -> None:
        """Write a row, or delete it."""
        cell = self.by_store_key.get(store_key)
        if cell is None:
            cell = self.by_store_key[store_key] = Cell(store_key, None)
        self.delete(cell)
        if row is not None:
            cell.row, cell.value, cell.fresh = row, None, False
            self.changed_bytes += len(row)


class PassingPartition(RowPartition):
    """Rows of a join that goes through stored rows, some of them in each epoch.

    Args:
        first: where ``reached`` begins if the store has no such note.

    Fields:
        reached: the key up to which rows are done; None: all are.
    """

    __slots__ = ("_settled", "reached")

    def __init__(self, codec: Any, number: int, store: Any, first: bytes | None) -> None:
        super().__init__(codec, number, store)
        row = store.get(codec.name, BEGUN)
        self.reached = first if row is None else None if row == _ALL else row.partition(b" ")[2]
        self._settled = self.reached

    @property
    def is_dirty(self) -> bool:
        """Whether the epoch changed anything, or rows are still to be gone through."""
        return self.reached is not None or super().is_dirty

    def settle(self) -> None:
        super().settle()
        self._settled = self.reached

    def drop(self) -> None:
        super().drop()
        self.reached = self._settled

    def begin_again(self) -> None:
        """Go through all rows once more."""
        self.reached = self._settled = b""

    def pass_by(self, rows: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
        """Return as many rows as an epoch takes, and record the key that they reach."""
        rows_max = env.limit("backfilled_rows", BEGUN_ROWS_MAX)
        some = list(islice(rows, rows_max))
        self.reach(some[-1][0] if len(some) == rows_max else None)
        return some

    def reach(self, last: bytes | None) -> None:
        """Record that all rows up to a key are done; None: all rows are."""
        self.reached = None if last is None else last + b"\x00"
        self.put(BEGUN, _ALL if self.reached is None else FROM_THE_START + self.reached)


class JoinState(PassingPartition):
    """One partition of what a join keeps."""

    __slots__ = ("_terms",)

    def __init__(self, codec: Any, number: int, store: Any, terms: bytes) -> None:
        super().__init__(codec, number, store, b"")
        self._terms = terms
        former = store.get(codec.name, _TERMS)
        if former not in {None, terms}:
            raise ConfigError(
                f"Join {codec.name} was created with {former.decode()}, but now has "
                f"{terms.decode()}. Results that were already emitted would not be corrected. No "
                "records were processed. Give the join a new name= to compute it from scratch, or "
                "deploy the previous code again."
            )

    def touched(
        self, changed: set[bytes], tables: Iterable[TablePartition]
    ) -> tuple[Iterable[bytes], Mapping[bytes, bytes | None]]:
        """Return the keys for which the epoch may have results.

        Returns:
            The keys; and those of them whose last result does not follow from the stored rows, with
            the digest of that result, or None if nothing was sent.
        """
        start = self.reached
        if start is None:
            return changed, {}
        name, most = self.codec.name, env.limit("backfilled_rows", BEGUN_ROWS_MAX)
        stored = [
            list(islice(part.store.scan_keys(part.codec.name, start or None), most))
            for part in tables
        ]
        told = islice(self.store.scan_keys(name, _SENT + start, _SENT_STOP), most)
        stored.append([each.removeprefix(_SENT) for each in told])
        # Behind the last key of a scan that was cut there may be more.
        last = min([keys[-1] for keys in stored if len(keys) == most], default=None)
        found = changed.union(key for key in chain(*stored) if last is None or key <= last)
        self.reach(last)
        self.put(_TERMS, self._terms)
        unsure = [key for key in found if key >= start]
        digests = self.store.get_many(name, [_SENT + key for key in unsure])
        return found, dict(zip(unsure, digests, strict=True))

    def give(
        self,
        results: dict[bytes, Pair | None],
        pair: Pair | None,
        key: bytes,
        rows: Iterable[bytes | None],
        unsure: Mapping[bytes, bytes | None],
    ) -> None:
        """Add a result to those that are sent, unless the same one was sent last."""
        digest = None if pair is None else _digest(pair)
        if key in unsure:
            former = unsure[key]
            if digest == (former and former.lstrip()):
                return
            rows = (*rows, former)
        self.put(_SENT + key, digest and noted(digest, *rows))
        results[noted(key, *rows)] = pair
