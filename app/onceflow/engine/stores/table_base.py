"""The base class of all tables. Table writes are committed in Kafka transactions.

A table can be written only while a record is being processed. That record determines
which partition of the table is written. If the record's transaction was already aborted,
the write is dropped. When no record is being processed, reads return only committed
state.

Changelogs use Faust's format for topic names, keys and values. Programs can therefore
move from Faust to onceflow and back, and keep their state.

A `TableKindBehavior` defines what each kind of table stores, and when its entries expire
or trigger a callback. Each kind has a separate module, which imports this module. Users
choose a kind with the methods of `table.Table`.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from copy import copy
from dataclasses import replace
from functools import cached_property, partial, update_wrapper
from inspect import isasyncgenfunction, isgeneratorfunction
from threading import get_ident
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, cast

from faust.types import AppT, TopicT
from mode.utils.times import want_seconds

from onceflow.decisions.dataflow import Access
from onceflow.decisions.event_time.calendar_grid import UNITS
from onceflow.decisions.event_time.old_partition_times import infer_stream_time_ms
from onceflow.decisions.event_time.time_guesses import GuessTally
from onceflow.engine.api_types import K, V
from onceflow.engine.context.worker_context import WorkerContext, get_context
from onceflow.engine.execution.cross_thread_calls import WrongThreadError
from onceflow.engine.execution.detached_event import DetachedEvent
from onceflow.engine.execution.gate import get_delivery_gate
from onceflow.engine.execution.record_event import (
    AheadEvent,
    RecordEvent,
    check_send_or_write_allowed,
    current_record,
    get_current_ref,
)
from onceflow.engine.execution.side_effect_guard import TABLE_WRITE, admit_send_or_write
from onceflow.engine.output.sender import get_sender
from onceflow.engine.serde.schema_codec import get_schema_aware_codec
from onceflow.engine.serde.table_codec import UnwindowedTableCodec
from onceflow.engine.serde.topic_codecs import TopicCodecs
from onceflow.engine.stores.access_conflicts import ALL_KEYS, ConflictDetector
from onceflow.engine.stores.appended_values import AppendedValues
from onceflow.engine.stores.cache_entry import ABSENT
from onceflow.engine.stores.changelog_flush import PartitionRowChanges
from onceflow.engine.stores.detached_partition import get_detached_part
from onceflow.engine.stores.held_values import ValueTracker
from onceflow.engine.stores.joined_partition import JoinedTablePartition
from onceflow.engine.stores.key_mismatch_warnings import (
    check_bytes_miss,
    report_partition_counts,
    warn_if_key_type_changed,
)
from onceflow.engine.stores.key_placement import KeyPlacement, create_key_placement
from onceflow.engine.stores.stale_read_guard import AsyncCallTableReadGuard
from onceflow.engine.stores.store_manager import get_store_manager
from onceflow.engine.stores.table_kind_check import is_written_by_other_table_kind
from onceflow.engine.stores.table_mapping import TableMapping
from onceflow.engine.stores.table_partition import (
    ResultSizeCheck,
    TablePartition,
    create_rollback_point,
)
from onceflow.engine.stores.window_expiry import ExpiryTimeSource
from onceflow.engine.stores.window_type import WindowRowFormat, WindowType
from onceflow.engine.topology.agent_inspection import ObjectsUsedByCode, find_objects_used_by
from onceflow.engine.topology.expected_edges import parse_uses
from onceflow.environment import env
from onceflow.errors import ConfigError, OutsideRecord, TopologyError
from onceflow.serialization.tables.key_prefixes import KeyPrefix
from onceflow.serialization.tables.unknown_fields import UnknownFieldKeeper
from onceflow.serialization.tables.value_snapshots import SCALARS
from onceflow.serialization.topics.json_codec import is_json_serializer
from onceflow.state.restore import StoreKeyLayout
from onceflow.state.ttl_index import TtlIndexLayout
from onceflow.state.window_key_codec import BOUNDS_BYTES

if TYPE_CHECKING:
    from onceflow.columns.record_batch import RecordBatch
    from onceflow.decisions.event_time.fixed_windows import TableWindows
    from onceflow.decisions.upgrade.table_manifest import Locator


def parse_duration_ms(table: str, **argument: Any) -> int:
    """Convert a duration to milliseconds, as in ``parse_duration_ms(table, grace=10)``.

    The keyword and the table name appear in the `ConfigError` for an invalid duration.
    """
    [(name, value)] = argument.items()
    try:
        return round(want_seconds(value) * 1000)
    except (TypeError, ValueError, OverflowError, KeyError) as error:
        hint = " Only the size of tumbling windows can be a calendar unit." * (value in [*UNITS])
        raise ConfigError(
            f"Table {table}: {name}={value!r} is not a valid duration. No records were processed. "
            f"Pass seconds or a timedelta.{hint}"
        ) from error


def check_merge_is_callable(table: str, merge: Any) -> None:
    """Raise `ConfigError` unless ``merge=`` is callable."""
    if not callable(merge):
        raise ConfigError(
            f"Table {table}: merge={merge!r} is not a function. No records were processed. Pass a "
            "function that combines two values into one, such as operator.add."
        )


def resolve_late_topic(app: AppT, late: Any, table: str) -> str | None:
    """Return the topic for a ``late=`` argument: the default for None, and no topic for False."""
    if late is False:
        return None
    if late is None:
        get_context(app).topology.uses_default_late_topic = True
        return get_context(app).default_late_topic
    try:
        name: str = (app.topic(late) if isinstance(late, str) else late).get_topic_name()
    except (AttributeError, NotImplementedError, TypeError, ValueError) as error:
        raise ConfigError(
            f"Table {table}: late={late!r} is not a single topic. No records were processed. Pass "
            "a topic name, app.topic(...) with one name, or False to drop late records."
        ) from error
    get_context(app).topology.late_topics.add(name)
    return name


def check_topic_subscribed_at_start(context: WorkerContext, name: str, topic: str) -> None:
    """Stop with a `ConfigError` if the worker subscribed to ``topic`` only after processing began.

    Records of ``topic`` update the table ``name``, which has a grace period. By the time of a
    delayed subscription, other topics may have advanced the table's watermark. The older
    records of ``topic`` would then be treated as late.
    """
    if topic in context.topology.joined_topics:
        error = ConfigError(
            f"{name} has a grace period and is written for records of {topic}, but the worker "
            "subscribed to that topic after it had started reading others. This happens with a "
            "stream in @app.task, or with a group_by() in an agent that loads data first. After "
            "each start, the topic's older records would be treated as late. The current "
            "transaction was not committed. Read the topic with an agent that loads its data "
            "before the worker starts or on its first record, or use expires= instead of grace=."
        )
        context.fail(error)  # The agent may catch the error, but its record is not to blame.
        raise error


_KEYS_FROM = {StoreKeyLayout.PLAIN: 0, StoreKeyLayout.WINDOWED: BOUNDS_BYTES}
"""Maps each key layout to the byte offset of the record key within a store key."""


class WindowClosingPolicy(Protocol):
    """The rule for when a table's windows close permanently.

    See `decisions.event_time.window_closing_rules`.
    """

    @property
    def grace_ms(self) -> int:
        """The grace period: how long a window still accepts records after it has ended.

        The period is measured in event time.
        """
        ...


class TableKindBehavior(NamedTuple):
    """The parts that differ between kinds of table, such as plain, windowed and set tables.

    The defaults describe a plain table.

    Fields:
        part: creates a table partition from the table's codec, a partition number and a store.
        codec: takes the codec of a plain table, and returns the codec for this kind.
        layout: the mapping from changelog keys to store keys.
        time_source: the clock by which entries expire or fire; None if they never do.
        grace: decides which windows are closed at a watermark; None if windows never close.
        due: the `DueEntryCollector` subclass that finds the entries to expire or fire.
        window_type: describes the windows to queries and operational tools.
        ttl_ms: the lifetime of an entry after its last write; None if the table has no TTL.
    """

    part: Callable[[Any, int, Any], TablePartition] = TablePartition
    codec: Callable[[UnwindowedTableCodec], Any] | None = None
    layout: StoreKeyLayout = StoreKeyLayout.PLAIN
    time_source: ExpiryTimeSource | None = None
    grace: WindowClosingPolicy | None = None
    due: Callable[[Any, Any, int], Any] | None = None
    window_type: WindowType = WindowType()
    ttl_ms: int | None = None


class StoredTable(TableMapping[K, V]):
    """A Faust table whose writes are committed in the same transaction as their input.

    Attributes:
        kind: the kind of table. It defines what is stored, and when entries expire or fire.
        windows: the table's tumbling, hopping or calendar windows; None if it has none.
        key_index_table: the key index of a windowed table with ``key_index=True``.
        time_guesses: counts the times that the program gives the table; see `time_arguments`.
        test_partition: the partition that is used under `agent.test_context`, where records have no
            offset.
        per_partition: whether the program means each partition to have entries of its own.
        is_internal: whether the table belongs to an operator, such as a join, not to the program.
        is_replicated: whether a read finds the entries of all partitions. Faust's ``is_global`` is
            False for a global set table.
        placement: checks that keys belong to their records; None if any key is right.
        indexed_table: the windowed table whose key index this is, if any.
        late: the topic that receives late records; None with ``late=False``, or if none can occur.
        callback: the name of the window or timer callback, for error messages.
        alike: the topics that are created with the same partition count as the table.
        rows: the callback may yield rows for sinks. They reach the sinks through this
            topic. None if there are no sinks.
        firing_rank: orders callbacks that are due at the same time. Lower ranks fire first.
        materialized_topics: the topics from which the table is materialized.
        follower: the name of the agent that materializes the table. No other agent may write the
            table.
        get_source_codecs: returns the codecs of the materialized topics.
        apply_changes: writes a batch of records from a materialized topic into a partition.
        materialized_key_type: the key type of the materialized topics; None if it is unknown.
        has_window_time_function: whether a function or a field gives the time of a window, as with
            ``relative_to()``, instead of the record's timestamp or the clock.
        window_time_function: that function, or the clock's; None for the record's timestamp.
        record_id: the id by which a deduplication or a join stores records, and its scope.
        result_options: arguments that decide its results, and that only its partitions keep.
        uses_record_time: whether the record's timestamp always gives the time of a window.
        gets_results: whether the table has timers that the results of an earlier stage reach.
        is_joined: whether the table is a side of a table-table join.
        is_foreign_key_target: whether a foreign-key join looks up keys in this table. Each entry
            must then be in the partition that its key hashes to.
        fed_by: the topics whose records change the table. With None, the topics come from
            the dataflow graph.
        pairs_topics: the topic of a stream-stream join's results, if this table is its buffer.
        unmatched_join: the buffer table of an outer join. It is set only on the table that
            holds the join's timers.
    """

    kind = TableKindBehavior()
    test_partition: TablePartition | None = None
    callback = "on_window_close"
    alike: frozenset[str] = frozenset()
    rows: TopicT | None = None
    firing_rank = 0
    materialized_topics: frozenset[str] = frozenset()
    get_source_codecs: Callable[[], TopicCodecs]
    apply_changes: Callable[[Any, RecordBatch], None]
    materialized_key_type: Any = None
    has_window_time_function: bool = False
    window_time_function: Any = None
    record_id: tuple[Locator, str] | None = None
    uses_record_time: bool = True
    gets_results = is_joined = is_foreign_key_target = False
    follower: str | None = None
    fed_by: frozenset[str] | None = None
    pairs_topics: frozenset[str] = frozenset()
    unmatched_join: StoredTable | None = None
    is_internal = False
    is_replicated = False
    placement: KeyPlacement | None = None
    indexed_table: StoredTable | None = None

    def __init__(
        self,
        app: AppT,
        *,
        late: Any = None,
        uses: Any = None,
        per_partition: bool = False,
        **options: Any,
    ) -> None:
        name = options.get("name")
        if options.get("use_partitioner"):
            raise ConfigError(
                f"Table {name}: use_partitioner=True is not supported, because it writes to "
                "partitions that another worker may own, which breaks exactly-once processing. No "
                "records were processed. Repartition the stream with group_by() on the table's key "
                "instead. See 'onceflow docs repartitioning'."
            )
        if options.get("on_changelog_event") is not None:
            raise ConfigError(
                f"Table {name}: on_changelog_event is not supported, because onceflow restores "
                "state in bulk rather than record by record. No records were processed. Use "
                "on_recover, or read the changelog topic with a separate application. See "
                "'onceflow docs faust'."
            )
        super().__init__(app, **options)
        self.parts = {}
        self.uses = parse_uses(uses, f"Table {name}")
        self.result_size_checks: list[ResultSizeCheck] = []
        self.context, self.gate = get_context(app), get_delivery_gate(app)
        self.sender, self._stores = get_sender(app), get_store_manager(app)
        self._verified_topics: set[str] = set()
        self._unchecked_partitions: set[int] = set()
        """The partitions that have not yet been checked for a change of key type."""
        self.windows: TableWindows | None = None
        self.key_index_table: StoredTable | None = None
        diagnostics = self.context.diagnostics
        diagnostics.record_declaration(self.name)
        self.appends = AppendedValues()
        self.held = ValueTracker(self, self.appends)
        self.conflicts = ConflictDetector(
            self.name, lambda: self.layout is not StoreKeyLayout.PLAIN
        )
        self.unknown_fields = UnknownFieldKeeper(
            self.name, diagnostics, partial(get_current_ref, None)
        )
        self.per_partition = per_partition
        self.result_options: dict[str, object] = {}
        self.time_guesses = GuessTally()
        self._async_read_guard = AsyncCallTableReadGuard(self.name, diagnostics)
        self._has_default_late = late is None
        self.late = None if late is None else resolve_late_topic(app, late, str(name))

    def set_kind(self, kind: TableKindBehavior) -> None:
        """Change the kind of this table, for example from plain to windowed."""
        if self.kind.ttl_ms is not None:
            raise ConfigError(
                f"Table {self.name}: ttl= applies only to plain tables, not to windowed or "
                "versioned tables. No records were processed. Remove ttl=. Windows expire through "
                "grace= or expires=. See 'onceflow docs state-ttl'."
            )
        self.kind = kind
        self.context.topology.has_event_time |= self.follows_clock
        self._resolve_default_late_topic()

    @property
    def can_have_late_records(self) -> bool:
        """Whether the table refuses the writes of records that are too old."""
        return self.kind.grace is not None

    def _resolve_default_late_topic(self) -> None:
        if self._has_default_late and self.can_have_late_records:
            self.late = resolve_late_topic(self.app, None, self.name)

    def validate_declaration(self) -> None:
        """Validate the options that can be checked only after the whole application is declared."""
        callback = self.callback_function
        if self.rows is None and (isgeneratorfunction(callback) or isasyncgenfunction(callback)):
            raise ConfigError(
                f"Table {self.name}: {self.callback} yields values, but the table has no sink. No "
                "records were processed. Set sink=, or send the values from the callback."
            )
        described = self if self.schema is None else self.schema
        serializers = described.key_serializer, described.value_serializer, self.value_serializer
        if any(map(get_schema_aware_codec, serializers)):
            raise ConfigError(
                f"Table {self.name}: its schema= or its value class specifies a Schema Registry "
                "serializer. Tables do not support these serializers, because a new schema must "
                "not change the stored keys. No records were processed. Set the serializer on "
                "topics only. See 'onceflow docs schema-registry'."
            )
        if self.materialized_topics and self.layout is not StoreKeyLayout.PLAIN:
            raise ConfigError(
                f"Table {self.name} follows {', '.join(sorted(self.materialized_topics))}, but a "
                "windowed table or set table cannot be materialized from a topic. No records were "
                "processed. Follow the topic with a plain table, or write this table from an agent."
            )
        if self.materialized_topics and self.kind.ttl_ms is not None:
            raise ConfigError(
                f"Table {self.name} follows {', '.join(sorted(self.materialized_topics))}, but a "
                "table with ttl= cannot be materialized from a topic. No records were processed. "
                "Write the table from an agent instead. See 'onceflow docs state-ttl'."
            )
        self._resolve_default_late_topic()  # The application's id may have been configured since.
        if self.late is not None and not (self.follows_clock or self.can_have_late_records):
            raise ConfigError(
                f"Table {self.name}: late= requires windows that close, and this table has none. "
                "No records were processed. Add windows with grace=, or remove late=."
            )

    def reset_state(self) -> None:
        """Delete the local stores of all tables (``faust reset``).

        The next start restores the stores from the changelogs.

        Raises:
            ConfigError: a running worker has the stores open.
        """
        self._stores.delete_all_stores()

    # -- life cycle: the engine opens, restores and closes; Faust's own hooks have nothing to do --

    @property
    def data(self) -> Any:  # pyright: ignore[reportIncompatibleVariableOverride]
        """The table itself. Unlike a Faust table, it does not wrap a separate dict."""
        return self

    async def on_start(self) -> None:
        """Create the changelog topic."""
        await self.changelog_topic.maybe_declare()

    def _should_expire_keys(self) -> bool:
        """Return False, to disable Faust's window cleanup. onceflow expires windows itself."""
        return False

    @property
    def layout(self) -> StoreKeyLayout:
        """The mapping from changelog keys to store keys."""
        return self.kind.layout

    @property
    def ttl_index_layout(self) -> TtlIndexLayout | None:
        """The layout of the table's TTL index; None if it has no TTL."""
        if self.kind.ttl_ms is None:
            return None
        return TtlIndexLayout.SINGLE_KEYS if self.closes_windows() else TtlIndexLayout.BLOCKS

    @property
    def partition_count(self) -> int:
        """Number of partitions of the changelog."""
        return self.sender.topic_creator.planned_partition_count(str(self.changelog_topic_name))

    def check_scan(self, prefix: KeyPrefix | None = None) -> None:
        """Refuse a record's use of all entries, or of all with a prefix, if it would miss some."""
        placement = (self if self.indexed_table is None else self.indexed_table).placement
        if placement is not None and (prefix is None or not placement.check_prefix(prefix)):
            placement.check_scan(self.name, prefix)

    def clear(self) -> None:
        """Delete all keys. The table must have one partition, or `per_partition=True`."""
        if current_record() is not None:
            StoredTable.check_scan(self)  # A global table clears only one partition too.
        super().clear()

    def create_codec(self) -> Any:
        """Return the codec of this table's keys and values."""
        if self.kind.codec is None:
            return UnwindowedTableCodec(self)
        if not is_json_serializer(self.key_serializer):
            raise ConfigError(
                f"Table {self.name}: windowed keys are stored as JSON in Faust's changelog format, "
                f"but the key serializer is {self.key_serializer!r}. No records were processed. "
                "Use a key type that is encoded as JSON, such as str."
            )
        return self.kind.codec(UnwindowedTableCodec(self))

    def _new_changelog_topic(self, **options: Any) -> TopicT:
        """Declare the changelog topic, with compaction and log append timestamps.

        Expired windows are deleted by tombstones. Time-based retention stays off, because it could
        delete entries that are still in use.
        """
        del options
        return self._declare_changelog_topic({}, compacting=True, deleting=False)

    def _declare_changelog_topic(self, config: dict[str, Any], **cleanup: Any) -> TopicT:
        """Declare the changelog topic.

        ``config`` holds default Kafka settings for the topic. Settings that the user gave in
        ``extra_topic_configs`` take precedence.
        """
        return self.app.topic(
            self._changelog_topic_name(),
            # Settings of the changelog are written into the schema, which a topic may share.
            schema=copy(self.schema),
            key_type=self.key_type,
            value_type=self.value_type,
            key_serializer=self.key_serializer,
            value_serializer=self.value_serializer,
            partitions=self.partitions,
            acks=False,
            internal=True,
            config={
                "message.timestamp.type": "LogAppendTime",
                **config,
                **self.extra_topic_configs,
            },
            allow_empty=True,
            **cleanup,
        )

    # -- partition selection --

    def part_for_write(self, key: Any = ALL_KEYS) -> TablePartition:
        """Return the table partition for the record being processed, in order to write it.

        Raise an error if writing is not allowed now, for example outside an agent.
        """
        reference = get_current_ref(None)
        record: Any = reference and reference()
        if record.__class__ is RecordEvent:
            batch, gate = record.batch, self.gate
            if (  # The first two conditions are the grant; see `side_effect_guard`.
                self.name in record.channel.written_tables
                and batch.partition.topic in self._verified_topics
                and record.live
                and (batch.run.keys[record.index] is not None or self.placement is None)
                and batch.attempt_id is gate.attempt_id
                and not (gate.is_committing or gate.is_read_only or gate.undo)
                and get_ident() == gate.loop.thread_id
            ):
                record.has_effects = True
                part: Any = self.parts.get(batch.number)
                if self.conflicts.is_watching:
                    self.conflicts.on_access(record, key, is_write=True)
                return part
        return self._admit_write(record, key)

    def _admit_write(self, record: Any, key: Any) -> TablePartition:
        """Return the partition for a write that no grant covers, after all checks."""
        if record.__class__ is not RecordEvent:
            if record.__class__ is DetachedEvent:
                return get_detached_part(self, record, is_write=True)
            check_send_or_write_allowed(record, f"writes table {self.name}")
            if record is not None and self.test_partition is not None:
                return self.test_partition
            raise OutsideRecord(
                f"Table {self.name} was written outside of a record's processing. A write must be "
                "committed together with an input record, so nothing was written. From an "
                "@app.timer, @app.task or web view, send a record to a topic, and write the table "
                "in the agent that reads that topic."
            )
        batch, gate = record.batch, self.gate
        if batch.attempt_id is not gate.attempt_id and record.app is not self.app:
            raise OutsideRecord(
                f"Table {self.name} belongs to the application {self.app.conf.id}, but was written "
                f"while processing a record of {record.app.conf.id}, whose transactions do not "
                "include it. Nothing was written. Send a record to a topic of the table's "
                "application, and write the table in an agent there."
            )
        if (
            batch.partition.topic not in self._verified_topics
            and batch.attempt_id is gate.attempt_id
        ):
            self._check_topic_may_write(record)
        # The partition is missing only if it was revoked, and then the write is rejected.
        part: Any = self.parts.get(batch.number)
        admit_send_or_write(gate, record, TABLE_WRITE, self.name, part, create_rollback_point)
        if self.placement is not None and batch.run.keys[record.index] is None:
            part.clear_key_indexes()  # The write must fail whether its key is cached or not.
        if self.conflicts.is_watching:
            self.conflicts.on_access(record, key, is_write=True)
        return part

    def check_copartitioned(self, topic: str) -> int:
        """Return the partition count of ``topic``, which must be that of the table."""
        source_count = self.context.topology.partition_counts[topic]
        if source_count != self.partition_count:
            regroup = f"a new group_by(..., partitions={self.partition_count})"
            if topic in self.context.topology.repartition_topics:
                regroup += " after the present one, which must stay because its topic has records"
            raise TopologyError(
                f"The source topic {topic!r} for table {self.name!r} has {source_count} "
                f"partitions, but the changelog topic {self.changelog_topic_name!r} has "
                f"{self.partition_count}, so a key's state and its records would be on different "
                "workers. The current transaction was not committed. Repartition the stream with "
                f"{regroup}. Or start with an empty table by giving it a new name and "
                f"partitions={source_count}. A table that has never had an entry can keep its "
                "name. See 'onceflow docs repartitioning'."
            )
        return source_count

    def _check_topic_may_write(self, record: RecordEvent) -> None:
        """Check that a record's topic may write this table.

        The topic must be co-partitioned with the table. A materialized table accepts writes only
        from its own agent.
        """
        context, topic = self.context, record.batch.partition.topic
        self.check_copartitioned(topic)
        self._async_read_guard.check_write(topic)
        if self.follows_clock:
            check_topic_subscribed_at_start(context, self.name, topic)
        if not self.materialized_topics:
            self._verified_topics.add(topic)
        elif not record.channel.is_read or record.channel.cursor.owner != self.follower:
            raise ConfigError(
                f"Table {self.name} follows {', '.join(sorted(self.materialized_topics))} and is "
                "read-only for other code, but it was written while processing a record of "
                f"{topic}. The current transaction was not committed. Send the change to the topic "
                "that the table follows, or store it in another table."
            )

    def part_for_read(self, key: Any = ALL_KEYS) -> TablePartition | None:
        """Return the table partition for the record being processed; None without a record.

        Raises:
            ConfigError: the caller is an async I/O (``ahead=``) or timestamp (``time=``)
                function that is not allowed to read this table.
            WrongThreadError: a record is being processed, but the caller is not on the event
                loop's thread.
        """
        reference = get_current_ref(None)
        record: Any = reference() if reference is not None else None
        if record.__class__ is RecordEvent:
            loop = self.gate.loop
            if get_ident() != loop.thread_id and loop.is_other_thread:
                raise WrongThreadError(f"A read of table {self.name}", loop)
            if self.name not in record.channel.used_tables:
                self.on_first_read(record)
            if self.conflicts.is_watching:
                self.conflicts.on_access(record, key, is_write=False)
            return self.parts.get(record.batch.number)
        if record.__class__ is DetachedEvent:
            return get_detached_part(self, record, is_write=False)
        if isinstance(record, AheadEvent):
            self._async_read_guard.check_read(record)
        return self.test_partition

    @property
    def writing_topics(self) -> set[str]:
        """The topics whose records have written this table. The set is updated in place."""
        return self._async_read_guard.writing_topics

    def on_first_read(self, record: RecordEvent) -> None:
        """Note that the agent or callback of ``record`` reads this table."""
        self.gate.hooks.on_first_access(record, Access.USES, self.name)
        topic, own = record.batch.partition.topic, self.partition_count
        topology = self.context.topology
        count = topology.partition_counts.get(topic, own)
        has_grown = own in topology.earlier_counts.get(topic, ())  # See `partition_growth`.
        if count != own and not (self.is_replicated or self.is_internal or has_grown):
            report_partition_counts(self.context.diagnostics, self.name, own, topic, count)
            self.context.diagnostics.raise_if_refused()

    def found(self, key: Any) -> Any:
        """Return the value of ``key``, including uncommitted writes; ABSENT if it is missing."""
        # Fast path: tables have many attributes, so Python finds methods slowly.
        reference = get_current_ref(None)
        record: Any = reference() if reference is not None else None
        if (
            key.__class__ is str
            and record.__class__ is RecordEvent
            and self.name in record.channel.used_tables
        ):
            part = self.parts.get(record.batch.number)
            if part is not None and part.is_plain and get_ident() == self.gate.loop.thread_id:
                if self.conflicts.is_watching:
                    self.conflicts.on_access(record, key, is_write=False)
                cell = part.cells.get(key) or part.cell_to_read(key)
                if part.__class__ is not TablePartition and cell.row:  # It may have expired.
                    value = part.get_value(key)
                else:
                    value = cell.value if cell.fresh else part.decode_cell(cell)
                if value is ABSENT and self.gate.has_merges:
                    self.note_missed_lookup(key)
                return value
        return super().found(key)

    def __getitem__(self, key: K) -> V:
        # Fast path that skips `found`, for a cached entry.
        reference = get_current_ref(None)
        record: Any = reference() if reference is not None else None
        found = ABSENT
        if record.__class__ is RecordEvent and key.__class__ is str:
            part = self.parts.get(record.batch.number)
            if (
                type(part) is TablePartition
                and (cell := part.cells.get(key)) is not None
                and cell.value is not ABSENT
                and not self.conflicts.is_watching
                and self.name in record.channel.used_tables
            ):
                if cell.fresh:
                    return cell.value
                if not self.appends.is_active and get_ident() == self.gate.loop.thread_id:
                    found = part.decode_cell(cell)
        if found is ABSENT:
            found = self._find_for_caller(key) if self.appends.is_active else self.found(key)
        value = self.__missing__(key) if found is ABSENT else found
        return value if value.__class__ in SCALARS else self.held.hold(key, value)

    def _relative_event(self, event: Any = None) -> float:
        if event is None:
            reference = get_current_ref(None)
            event = reference() if reference is not None else None
        if event.__class__ is RecordEvent:
            return cast("RecordEvent", event).timestamp
        return super()._relative_event(event)

    get_event_time_s = _relative_event

    def _relative_now(self, event: Any = None) -> float:
        """Return the wall-clock time in seconds, which a windowed table uses for ``now()``."""
        del event
        return env.time()

    def _windowed_now(self, key: Any) -> Any:
        return self._windowed_timestamp(key, self._relative_now())

    def open_part(self, number: int, store: Any) -> TablePartition:
        """Open a table partition on a restored state store.

        Raise `ConfigError` if a different kind of table wrote the stored entries.
        """
        is_timed = self.is_joined and self.kind.part is TablePartition
        create = JoinedTablePartition if is_timed else self.kind.part
        part = create(self.create_codec(), number, store)
        if is_written_by_other_table_kind(part, self.layout):
            raise ConfigError(
                f"Table {self.name} has incompatible stored state, written by a different kind of "
                "table: plain, windowed, session and versioned tables and timers are not "
                "interchangeable. No records were processed. Give the table a new name, or deploy "
                "the previous code again. See 'onceflow docs deploying-changes'."
            )
        shuffles = self.context.old_partition_times
        part.resume_expiry_at(infer_stream_time_ms(shuffles, self.name, part.newest_ms))
        part.size_limit = self.sender.size_limits[str(self.changelog_topic_name)]
        part.oversized = None if self.materialized_topics else self.gate.oversized
        part.result_size_checks = self.result_size_checks
        self.held.is_enabled = not self.materialized_topics and self.layout in _KEYS_FROM
        self._attach_key_checks(part)
        self.parts[number] = part
        self._unchecked_partitions.add(number)
        return part

    def _attach_key_checks(self, part: TablePartition) -> None:
        if self.is_internal:
            return
        if not self.parts:
            self.placement = create_key_placement(self)
        part.placement = None if self.is_replicated else self.placement
        part.write_placement = self.placement if self.is_replicated else None
        part.on_bytes_miss = partial(check_bytes_miss, self)

    def close_part(self, number: int) -> None:
        """Remove a partition from the table's open partitions on this worker."""
        self.parts.pop(number, None)

    @property
    def expires(self) -> float:
        """How many seconds of event time a window is kept after its end; 0 means forever."""
        return 0.0 if self.windows is None else self.windows.expires_s

    @property
    def grace(self) -> WindowClosingPolicy | None:
        """The rule for when a window closes permanently, which includes its grace period.

        It is None if nothing in this table expires by event time.
        """
        return self.kind.grace

    @property
    def callback_delay_ms(self) -> int:
        """The delay between a window's end and its callback, in milliseconds of event time.

        This is the grace period, or 0 if the table has none.
        """
        return 0 if self.grace is None else self.grace.grace_ms

    @property
    def is_merged_if_shared(self) -> bool:
        """Whether the inputs of the agents that use this table are merged by event time."""
        return not self.is_global and self.fed_by is None

    @property
    def is_order_sensitive(self) -> bool:
        """Whether the table has event-time timers, an event-time TTL or sliding windows."""
        is_sliding = self.kind.window_type.row_format is WindowRowFormat.BLOCK
        return self.follows_clock and (
            is_sliding or self.callback == "on_due" or self.kind.ttl_ms is not None
        )

    @property
    def follows_clock(self) -> bool:
        """Whether the table uses the task's watermark as its clock.

        A table's clock decides when entries expire and when timers fire. The other possible
        clocks are the wall clock, and the highest event time written to the table partition.
        """
        return self.kind.time_source is ExpiryTimeSource.TASK

    @cached_property
    def declared_window_time(self) -> tuple[Any, bool]:
        """`window_time_function` and `has_window_time_function`, as the worker's start found them.

        An agent or a web view changes both if it calls ``relative_to()`` for one access.
        """
        return self.window_time_function, self.has_window_time_function

    @cached_property
    def callback_references(self) -> ObjectsUsedByCode:
        """The objects, such as topics and tables, that the window or timer callback uses."""
        callback = self._on_window_close
        found = ObjectsUsedByCode() if callback is None else find_objects_used_by(callback)
        return found if self.rows is None else replace(found, objects=[*found.objects, self.rows])

    def set_callback(self, name: str, function: Any) -> None:
        """Set the function that is called when an entry expires or fires.

        ``name`` is the callback's name in error messages.
        """
        self.callback, self._on_window_close = name, function

    def route_callback_rows(self, rows: TopicT, send: Any) -> None:
        """Call ``send`` in place of the table's callback, which yields rows for sinks.

        ``send`` runs the callback, and passes the rows to the sinks. ``rows`` is the topic through
        which dead-lettered rows are replayed.
        """
        self.rows = rows
        update_wrapper(send, self.callback_function)
        self._on_window_close = send

    @property
    def callback_function(self) -> Any:
        """The function called when a window closes or a timer fires; None if there is none."""
        return self._on_window_close

    def closes_windows(self) -> bool:
        """Return whether the table has an ``on_window_close`` callback."""
        return self._on_window_close is not None

    def seal(self) -> dict[int, PartitionRowChanges]:
        """Return the entries that the current transaction changed, by partition number.

        Also report the diagnostics that the transaction's reads and writes show.
        """
        if self.held.is_used:
            self.held.check_kept_values()
        self.conflicts.clear()
        numbers = self.context.visited_numbers
        parts = self.select_parts(numbers)
        if self.placement is not None:
            self.placement.load_rules()
        changed = {n: part for n, part in parts.items() if part.has_rows}
        sealed = {number: rows for number, part in changed.items() if (rows := part.seal())}
        if self._unchecked_partitions and self.has_comparable_keys:
            new, start = self._unchecked_partitions & sealed.keys(), _KEYS_FROM[self.layout]
            self._unchecked_partitions -= new
            if any(
                warn_if_key_type_changed(
                    self.parts[each], sealed[each], start, self.context.diagnostics
                )
                for each in new
            ):
                self._unchecked_partitions.clear()
        for number, part in parts.items():
            has_new_close_time = part.closed is not None and part.closed.is_new
            if has_new_close_time and number not in changed and len(rows := part.seal()):
                sealed[number] = rows
        return sealed

    @property
    def has_comparable_keys(self) -> bool:
        """Whether the store keys show the type of the program's keys."""
        return self.layout in _KEYS_FROM and not (self.is_internal or self.is_replicated)

    def select_parts(self, numbers: Container[int] | None) -> Mapping[int, TablePartition]:
        """Return the partitions with these numbers or with changes; all of them for None."""
        if numbers is None:
            return self.parts
        return {
            n: part
            for n, part in self.parts.items()
            if n in numbers or part.dirty or part.changed_bytes or part.expiry.backlog
        }

    def is_dirty(self) -> bool:
        """Return whether the table has changes to commit."""
        return any(part.is_dirty for part in self.parts.values())

    def on_commit(self) -> None:
        """Mark the table's pending changes as committed, after the transaction commits."""
        self.unknown_fields.forget_finished_records()
        if self.appends.is_active:
            self.appends.clear()
        for part in self.select_parts(self.context.visited_numbers).values():
            part.on_commit()

    def on_abort(self) -> None:
        """Discard the table's uncommitted changes, after the transaction aborts."""
        self.held.forget_kept_values()
        self.appends.clear()
        self.conflicts.clear()
        self.unknown_fields.forget_finished_records()
        for part in self.parts.values():
            part.on_abort()
