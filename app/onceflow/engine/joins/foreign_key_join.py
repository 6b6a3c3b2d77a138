"""Foreign-key joins: join each entry of one table with the entry it references in another.

For example, each order (the left entry) references a customer (the right entry). The two entries
may be on different workers, so they communicate through internal topics:

1. The left entry sends a *subscription* to the partition of the right entry.
2. That partition sends a *response* with the right entry's value.
3. It sends another response whenever the right entry changes, until the left entry subscribes to
   a different key.

Both sides send and process these messages within their Kafka transactions. See
`decisions.joins.table_join` for the rules.

The left side stores the last response. A changed left entry that still references the same key
therefore needs no new subscription.

The right side stores the *subscribers* of each entry. If a changed entry has many subscribers, one
transaction notifies only some of them. The remaining work is stored too, so later transactions can
continue it on any worker. Until then, it holds back the watermark of the subscriptions.

A subscription's timestamp is the time of its left entry. A response has that of the right entry, or
that of the subscription if the right entry has none.

`join_tables` implements ``table.join(other)``, for primary-key joins as well as foreign-key joins.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from itertools import islice
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from faust import Record
from faust.types import CollectionT
from faust.types.models import FieldDescriptorT

from onceflow.decisions.joins.result_time import (
    NO_TIME,
    EntryTime,
    build_match_time,
    compute_result_time_ms,
)
from onceflow.decisions.joins.stream_join import JoinKind
from onceflow.decisions.joins.table_join import (
    STALE,
    ForeignKeySubscription,
    KeyRange,
    SubscriptionResponseStatus,
    SubscriptionState,
    TableValueChange,
    last_emitted_result,
    plan_foreign_key_join_actions,
    plan_subscriber_ranges_to_notify,
)
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.context.faust_internals import model_fields
from onceflow.engine.execution.record_event import current_record
from onceflow.engine.intake.topic_registry import TopicRegistry
from onceflow.engine.joins.entry_times import StoredEntryTimes
from onceflow.engine.joins.table_join import (
    PLAIN_KEYS,
    BackfillingPartition,
    JoinResultProducer,
    JoinStatePartition,
    PrimaryKeyJoin,
    TableJoin,
    TimedRecord,
    TimedResult,
    check_copartitioned,
    check_tables_joinable,
)
from onceflow.engine.serde.table_codec import UnwindowedTableCodec
from onceflow.engine.serde.topic_codecs import TopicCodecs
from onceflow.engine.stores.cache_entry import TableCacheEntry
from onceflow.engine.stores.joined_partition import JoinedTablePartition
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.engine.stores.topic_materialization import build_misplaced_key_error
from onceflow.engine.topology.function_description import describe_locator
from onceflow.errors import ConfigError, ProcessingError, SerializationError
from onceflow.ids import TaskId
from onceflow.kafka.partitioner import partition_for
from onceflow.observe import metric_definitions
from onceflow.observe.health import format_task_name
from onceflow.state.foreign_key_join_codec import (
    PENDING_RANGE,
    SUBSCRIBER_RANGE,
    ForeignKeySubscriber,
    is_same_subscription,
    pack_key_ranges,
    pack_pending_notification_key,
    pack_subscriber,
    pack_subscription_state,
    subscriber_key_range,
    unpack_key_ranges,
    unpack_pending_notification_key,
    unpack_subscriber,
    unpack_subscription_state,
)
from onceflow.text_sanitizing import format_error

if TYPE_CHECKING:
    from onceflow.engine.watermarks.task_watermarks import TaskWatermarks

RESPONSE_BYTES_MAX: Final = 4_000_000
"""Limits the bytes that a foreign-key join sends to report changes of the right table.

When a right-table entry changes, the join sends a message (a *response*) to each left-table
entry that refers to the changed entry. The limit applies per right-table partition and
transaction, and allows about 10,000 responses. Sending them takes about 50 ms, during which
no record is processed.
"""

_RESPONSE_OVERHEAD_BYTES: Final = 200
"""The estimated size of a foreign-key join response, excluding the right table's value."""

_CACHED_LOCATIONS_MAX: Final = 10_000
"""The number of foreign keys whose partitions are cached."""

_ROWS_CHECKED: Final = 100
"""How many entries of each right-table partition are sampled to verify the partitioning.

A small sample is enough, because a different partitioner puts most keys in the wrong partition.
"""

_PENDING_KEYS_MAX: Final = 1_000
"""Maximum right-table keys for which one transaction sends pending notifications.

When a right-table key changes, a foreign-key join notifies every left-table entry that
references the key. If there are too many entries, some notifications stay pending, and
later transactions send them.
"""


class ForeignKeyLeftTablePartition(JoinedTablePartition):
    """A partition of the left table of a foreign-key join.

    Whenever a value is written, the partition extracts and remembers that value's foreign key.
    """

    __slots__ = ("subscriptions",)

    def __init__(
        self, joins: Iterable[ForeignKeyJoin], codec: Any, number: int, store: Any
    ) -> None:
        super().__init__(codec, number, store)
        self.subscriptions: dict[ForeignKeyJoin, dict[bytes, ForeignKeySubscription | None]] = {
            join: {} for join in joins
        }

    def write(self, cell: TableCacheEntry, value: Any) -> None:
        """Set the value of a table entry, and remember the foreign key in that value.

        If the foreign key is invalid, this method raises, and the record being processed fails.
        """
        extracted = [
            (subscriptions, join.build_subscription(value))
            for join, subscriptions in self.subscriptions.items()
        ]
        super().write(cell, value)  # may fail as well; then the entry keeps its subscription
        for subscriptions, subscription in extracted:
            subscriptions[cell.store_key] = subscription

    def clear_epoch_state(self) -> None:
        """Forget the foreign keys that `write` extracted in the transaction that just ended."""
        super().clear_epoch_state()
        for subscriptions in self.subscriptions.values():
            subscriptions.clear()


class ForeignKeySubscriberPartition(BackfillingPartition):
    """Stores which left-table entries reference each entry of a right-table partition.

    These left-table entries are called subscribers. They are notified when the right-table entry
    changes.

    Fields:
        is_behind: whether notifications from earlier transactions may still be unsent.
        resume_key: the store key at which the next transaction continues with the unsent
            notifications.
        is_checked: whether the partitioning of the right table's existing entries has been
            verified.
    """

    __slots__ = ("_limit_ms", "_limit_uses", "is_behind", "is_checked", "resume_key")

    def __init__(self, codec: Any, number: int, store: Any) -> None:
        super().__init__(codec, number, store, None)
        self.is_behind = next(store.scan_keys(codec.name, *PENDING_RANGE), None) is not None
        self.resume_key = PENDING_RANGE[0]
        self.is_checked = False
        self._limit_ms = self._limit_uses = 0

    @property
    def is_dirty(self) -> bool:
        """Whether this partition has work for the current transaction.

        That work is uncommitted changes, or subscribers that may still have to be notified of an
        earlier change to the right table.
        """
        return self.is_behind or super().is_dirty

    def limit_watermark_ms(self, watermark_ms: int) -> int:
        """Lower a new watermark to the time of the oldest change with unsent notifications.

        Later changes are not older than ``watermark_ms``, so the result stays valid. It is reused
        for as many transactions as these notifications need at least.
        """
        if not self._limit_uses:
            pending = self.store.scan_keys(self.codec.name, *PENDING_RANGE)
            self._limit_ms = watermark_ms
            while keys := [
                *map(unpack_pending_notification_key, islice(pending, _PENDING_KEYS_MAX))
            ]:
                times_ms = StoredEntryTimes(self, keys).list_right_times_ms()
                self._limit_ms = min([self._limit_ms, *times_ms])
                self._limit_uses += 1
        self._limit_uses = max(0, self._limit_uses - 1)
        return max(0, min(watermark_ms, self._limit_ms))

    def next_backfill_subscribers(self) -> list[tuple[bytes, bytes]]:
        """Advance the backfill, and return the next subscribers to notify.

        A subscriber is a left-table entry that refers to a right-table entry, and receives its
        updates. If the application ran without the join for a while, the subscribers have missed
        updates. The backfill therefore sends every subscriber the current value.

        The result is a list of (store key, stored value) pairs. It omits the subscribers that
        changed in this transaction, because the caller handles them anyway.
        """
        if self.backfill_position is None:
            return []
        changed = {cell.store_key for cell in self.dirty}
        rows = self.store.scan(
            self.codec.name, max(self.backfill_position, SUBSCRIBER_RANGE[0]), SUBSCRIBER_RANGE[1]
        )
        return [(key, row) for key, row in self.take_backfill_batch(rows) if key not in changed]

    def read_pending_subscriber_ranges(self) -> dict[bytes, tuple[KeyRange, ...]]:
        """Return the subscribers that have yet to be notified of a change in the right table.

        A subscriber is a left-table entry that references a right-table key. The result maps each
        changed right-table key to its remaining subscribers, as ranges of store keys. One call
        returns at most `_PENDING_KEYS_MAX` right-table keys.
        """
        if not self.is_behind:
            return {}
        for start in (self.resume_key, PENDING_RANGE[0]):
            rows = list(
                islice(self.store.scan(self.codec.name, start, PENDING_RANGE[1]), _PENDING_KEYS_MAX)
            )
            if rows:
                return {
                    unpack_pending_notification_key(key): unpack_key_ranges(row)
                    for key, row in rows
                }
        return {}

    def get_pending_subscriber_ranges(self, right_key: bytes) -> tuple[KeyRange, ...]:
        """Return which subscribers have not yet been notified of a change to ``right_key``.

        A subscriber is a left-table entry that references ``right_key``. The subscribers are
        returned as ranges of store keys.
        """
        if not self.is_behind:
            return ()
        row = self.store.get(self.codec.name, pack_pending_notification_key(right_key))
        return () if row is None else unpack_key_ranges(row)

    def has_subscribers(self, right_key: bytes) -> bool:
        """Return whether any left-table entry referenced ``right_key`` at the last commit."""
        return (
            next(self.store.scan_keys(self.codec.name, *subscriber_key_range(right_key)), None)
            is not None
        )


class _SubscriptionResponseBatch:
    """The foreign-key join responses that a right-table partition sends in one transaction.

    Each response carries a right-table value to a left-table entry that references it.
    """

    def __init__(self, number: int) -> None:
        self.by_partition: dict[int, dict[bytes, TimedRecord]] = defaultdict(dict)
        self.size_bytes = 0
        self._number = number

    def add(
        self, subscriber: ForeignKeySubscriber, version: bytes, right: bytes | None, at_ms: int
    ) -> None:
        """Add a response to a subscription: the right-table value for one left-table entry.

        Args:
            subscriber: The entry of the left table.
            version: The version of that entry's subscription. It is the offset of the record
                that caused the subscription, or 0 if no record did, as in a backfill.
            right: The encoded value in the right table, or None if the key is missing there.
            at_ms: The timestamp of the response.
        """
        subscription = ForeignKeySubscription(subscriber.wanted, self._number, int(version))
        status = (
            SubscriptionResponseStatus.MISSING
            if right is None
            else SubscriptionResponseStatus.FOUND
        )
        response = pack_subscription_state(SubscriptionState(subscription, status, right))
        self.by_partition[subscriber.number][subscriber.key] = subscriber.key, response, at_ms
        self.size_bytes += _RESPONSE_OVERHEAD_BYTES + len(right or b"")

    def notify_subscribers(
        self,
        subscribers: ForeignKeySubscriberPartition,
        key_ranges: tuple[KeyRange, ...],
        right: EntryTime,
    ) -> tuple[KeyRange, ...]:
        """Add responses to this batch that notify subscribers of a changed right-table entry.

        A subscriber is a left-table entry that references the right-table entry. Each subscriber
        in ``key_ranges`` gets a response with the new value, ``right``.

        Stop when the batch reaches the size limit for one transaction. Return the key ranges that
        still have to be notified.
        """
        for place, (start, stop) in enumerate(key_ranges, 1):
            for row_key, version in subscribers.store.scan(subscribers.codec.name, start, stop):
                if self.size_bytes >= RESPONSE_BYTES_MAX:
                    return ((row_key, stop), *key_ranges[place:])
                cell = subscribers.by_store_key.get(row_key)
                if cell is None or not cell.dirty:
                    self.add(unpack_subscriber(row_key), version, right.row, right.now_ms)
        return ()


def _find_changed_subscribed_keys(
    right: JoinedTablePartition, subscribers: ForeignKeySubscriberPartition
) -> list[bytes]:
    """Return the right-table keys that changed in this transaction and have subscribers.

    A subscriber is a left-table entry whose foreign key refers to the right-table key. Only
    the subscribers as of the last commit count. The caller responds to newer subscribers
    separately.
    """
    stored = (
        subscribers.store.scan_keys(subscribers.codec.name, *SUBSCRIBER_RANGE)
        if right.change_times_ms
        else ()
    )
    return [*filter(subscribers.has_subscribers, right.change_times_ms)] if any(stored) else []


def _read_right_entries(
    right: JoinedTablePartition, times: StoredEntryTimes, keys: list[bytes]
) -> dict[bytes, EntryTime]:
    return {
        key: EntryTime(
            times.get_times_ms(key, None, before)[1], right.change_times_ms.get(key), now
        )
        for key, (before, now) in zip(keys, right.read_changes(keys), strict=True)
    }


def _decode_subscription_states(
    row: TableValueChange,
) -> tuple[SubscriptionState | None, SubscriptionState | None]:
    """Decode a left-table entry's subscription state into (last committed, current)."""
    before = None if row.before is None else unpack_subscription_state(row.before)
    if row.now is row.before:
        return before, before
    return before, None if row.now is None else unpack_subscription_state(row.now)


class ForeignKeyJoin(TableJoin):
    """A table-table join on a foreign key in the left table's values.

    Each left entry subscribes to the right entry that it references, and receives that entry's
    value in a response.

    Args:
        extract_foreign_key: returns the foreign key of a left value, or None if the value has no
            foreign key.

    Fields:
        state: the join's internal table, which also stores each left entry's subscription and last
            response.
        subscribers: an internal table that lists the left entries subscribed to each right entry.
    """

    def __init__(
        self,
        left: StoredTable,
        right: StoredTable,
        kind: JoinKind,
        name: str,
        extract_foreign_key: Callable[[Any], Any],
    ) -> None:
        super().__init__(left, right, kind, name)
        self._extract_foreign_key = extract_foreign_key
        self._locations: dict[str, tuple[bytes, int]] = {}
        self.subscription_topic = self.add_internal_topic("questions", right)
        self.response_topic = self.add_internal_topic("answers", left)
        self.subscribers = self.add_internal_table(
            f"{name}-askers", right, ForeignKeySubscriberPartition
        )
        self.witnesses.append((self.subscription_topic, self.subscribers))
        left.set_kind(left.kind._replace(part=self._create_left_partition))
        right.is_foreign_key_target = True
        self._register_agents()

    def _create_left_partition(
        self, codec: Any, number: int, store: Any
    ) -> ForeignKeyLeftTablePartition:
        """Create a partition of the left table.

        A table can be the left side of several foreign-key joins. The partition serves all of
        those joins, not only this one.
        """
        joins = [
            join
            for join in self.registry
            if isinstance(join, ForeignKeyJoin) and join.left is self.left
        ]
        return ForeignKeyLeftTablePartition(joins, codec, number, store)

    def _register_agents(self) -> None:
        """Register the join's two internal agents.

        One stores the left table's subscriptions to right-table entries. The other stores the right
        table's responses.
        """
        state, subscribers = self.state, self.subscribers

        async def store_subscriptions(stream: Any) -> None:
            async for batch in stream.batches():
                part = subscribers.part_for_write()
                for row_key, version in zip(batch.keys, batch.values, strict=True):
                    part.put(row_key, version)
                part.message_times_ms.update(zip(batch.keys, batch.timestamps, strict=True))

        async def store_responses(stream: Any) -> None:
            async for batch in stream.batches():
                part = state.part_for_write()
                known = part.read_changes(batch.keys)
                responses = zip(batch.keys, known, batch.values, batch.timestamps, strict=True)
                for key, row, status, at_ms in responses:
                    if row.now is not None and is_same_subscription(row.now, status):
                        part.put(key, status)
                        part.message_times_ms[key] = at_ms

        for topic, purpose, agent in (
            (self.subscription_topic, "questions", store_subscriptions),
            (self.response_topic, "answers", store_responses),
        ):
            self.left.app.agent(topic, name=f"{self.name}-{purpose}")(agent)
            self.parts.append(f"agent:{self.name}-{purpose}")

    def check_tables(self) -> None:
        """Check that the join can locate the right table's keys.

        The join computes a key's partition from the key alone. The right table must therefore be
        materialized from a topic that is partitioned by that key.
        """
        if not self.right.materialized_topics:
            raise ConfigError(
                f"Join {self.name}: table {self.right.name} does not follow a topic. A foreign-key "
                "join needs that topic's partitioning to locate a key. No records were processed. "
                "Materialize the table from a topic: "
                f'app.Table("{self.right.name}").follow(changes). '
                "See 'onceflow docs joins'."
            )
        naming = get_component_registry(self.right.app)[TopicRegistry].schema_topics
        named = {
            topic
            for topic in self.right.materialized_topics
            if topic in naming and naming[topic].keys
        }
        if named:
            raise ConfigError(
                f"Join {self.name}: the keys of {', '.join(sorted(named))} contain a Schema "
                "Registry id, which affects the partition that producers choose, so the join "
                f"cannot locate an entry of table {self.right.name}. No records were processed. "
                "Forward the changes to a topic with key_type=str, and have the table follow that "
                "topic."
            )
        if self.right.materialized_topics & {str(join.pairs) for join in self.registry}:
            raise ConfigError(
                f"Join {self.name}: table {self.right.name} follows another table-table join, "
                "whose results are not partitioned by their key. No records were processed. "
                "Forward the results to a topic with send() in an agent, and have the table follow "
                "that topic."
            )
        super().check_tables()

    def has_pending_output(self) -> bool:
        return super().has_pending_output() or self.subscribers.is_dirty()

    def build_subscription(self, value: Any) -> ForeignKeySubscription | None:
        """Return a subscription to the right-table entry that a left-table value references.

        Return None if the value has no foreign key.

        Raises:
            SerializationError: the foreign key is not a valid key for the right table.
        """
        key = self._extract_foreign_key(value)
        if key is None:
            return None
        record = current_record()
        version = 0 if record is None else record.offset
        location = self._locations.get(key) if key.__class__ is str else None
        if location is None:
            location = self._locate_right_key(key)
            if key.__class__ is str:
                if len(self._locations) > _CACHED_LOCATIONS_MAX:
                    self._locations.clear()
                self._locations[key] = location
        return ForeignKeySubscription(*location, version)

    def _locate_right_key(self, key: Any) -> tuple[bytes, int]:
        """Return the stored form of a key of the right table, and its partition."""
        encoded, keys = self._topic_codecs.encode_key(key), self.right.materialized_key_type
        found = self._topic_codecs.decode_key(encoded) if isinstance(encoded, bytes) else None
        if found is None or (keys in PLAIN_KEYS and found.__class__ is not keys):
            raise SerializationError(
                f"Join {self.name}: the foreign key {key!r} is not a valid key for the topic that "
                f"table {self.right.name} follows. The entry was not stored. Make by= return the "
                "topic's key type, as in by=lambda row: str(row.number)."
            )
        # "7" and 7.0 may stand for the key 7, whose row is in the partition that 7 chooses.
        again = self._topic_codecs.encode_key(found)
        placed = again if isinstance(again, bytes) else encoded
        number = cast("int", partition_for(placed, self.right.partition_count))
        return self._right_codec.store_key(found), number

    def _check_right_key_partitioning(self, right: TablePartition) -> None:
        """Check that the join would look for the right table's keys where they are really stored.

        The join computes the partition of a right-table entry from its key. This method repeats
        that computation for a sample of the entries in the partition ``right``. It raises an
        error if the result is a different partition.
        """
        keys = self.right.materialized_key_type
        if keys not in PLAIN_KEYS:
            return
        for store_key, row in islice(right.store.scan(right.codec.name), _ROWS_CHECKED):
            key = self._right_codec.decode_key(store_key, row)
            # A topic with integer keys encodes them from strings.
            if self._locate_right_key(str(key) if keys is int else key)[1] != right.number:
                raise build_misplaced_key_error(self.right, key, right.number)

    def _get_stored_subscription(
        self, row: bytes, state: SubscriptionState | None
    ) -> ForeignKeySubscription | None:
        """Return the subscription of a left-table entry that this transaction did not write.

        Each left-table entry references a right-table key, and requests that key's value. The
        request is called a *subscription*.

        Args:
            row: The entry's stored value.
            state: The join's state for the entry, which holds the subscription. It can be
                None, for example if the entry is older than the join. The subscription is then
                built by applying the join's ``by=`` function to ``row``.
        """
        if state is not None:
            return state.subscription
        try:
            return self.build_subscription(self._left_codec.decode_value(row))
        except Exception as error:
            raise ProcessingError(
                f"Join {self.name}: by= failed for {row!r:.200}, an entry that was in table "
                f"{self.left.name} before the join was added: {format_error(error).reason}. The "
                "current transaction was not committed. Make by= return None for such entries."
            ) from error

    @cached_property
    def _left_codec(self) -> UnwindowedTableCodec:
        return self.left.create_codec()

    @cached_property
    def _topic_codecs(self) -> TopicCodecs:
        return self.right.get_source_codecs()

    @cached_property
    def _right_codec(self) -> UnwindowedTableCodec:
        return self.right.create_codec()

    async def emit_changes(self, out: JoinResultProducer, watermarks: TaskWatermarks) -> None:
        """Send the subscriptions, responses and results for this transaction's table changes."""
        for number in self.left.parts.keys() & self.state.parts.keys():
            task = TaskId(self.left.partition_count, number)
            await self._emit_left_changes(
                out, number, self.compute_default_time_ms(watermarks, task)
            )
        for number in self.right.parts.keys() & self.subscribers.parts.keys():
            task = TaskId(self.right.partition_count, number)
            responses = self._collect_responses(number)
            for to, records in responses.by_partition.items():
                default_ms = self.compute_default_time_ms(watermarks, task)
                await out.send(self.response_topic, to, [*records.values()], default_ms)

    async def _emit_left_changes(
        self, out: JoinResultProducer, number: int, default_ms: int
    ) -> None:
        """Send the records that result from the changes in one partition of the left table.

        These records are the join results, and the new or cancelled subscriptions to right-table
        keys. ``number`` is the partition number.
        """
        left = cast("ForeignKeyLeftTablePartition", self.left.parts[number])
        state = cast("JoinStatePartition", self.state.parts[number])
        changed = {cell.store_key for cell in (*left.dirty, *state.dirty)}
        touched, unsure = state.find_affected_keys(changed, [left])
        keys, written = list(touched), left.subscriptions[self]
        results, times = list[TimedResult](), StoredEntryTimes(state, keys)
        subscriptions = defaultdict[int, list[TimedRecord]](list)
        for key, row, state_change in zip(
            keys, left.read_changes(keys), state.read_changes(keys), strict=True
        ):
            before, now = _decode_subscription_states(state_change)
            subscription = None
            if row.now is not None:
                known = None if key in unsure else now
                subscription = (
                    written[key]
                    if key in written
                    else self._get_stored_subscription(row.now, known)
                )
            if key in unsure:
                last_result = None if unsure[key] is None else STALE
            else:
                last_result = last_emitted_result(self.kind, row.before, before)
            after = plan_foreign_key_join_actions(
                self.kind, row.now, subscription, before, now, last_result
            )
            if after.state != now:
                state.put(key, after.state and pack_subscription_state(after.state))
            left_ms, right_ms = times.get_times_ms(key, row.before, before and before.right)
            left_time = EntryTime(left_ms, left.change_times_ms.get(key), row.now)
            right_time = build_match_time(
                left_time, right_ms, state.message_times_ms.get(key), before, after
            )
            times.put(key, left_time, right_time)
            if (old := after.cancelled) is not None:
                subscriber = pack_subscriber(ForeignKeySubscriber(old.key, number, key))
                subscriptions[old.partition_number].append((subscriber, None, left_time.now_ms))
            if after.is_new and subscription is not None:
                subscriber = pack_subscriber(ForeignKeySubscriber(subscription.key, number, key))
                record = subscriber, b"%d" % subscription.version, left_time.now_ms
                subscriptions[subscription.partition_number].append(record)
            if after.is_sent:
                at_ms = compute_result_time_ms(self.kind, left_time, right_time)
                state.add_result(results, (key, after.pair, at_ms), row, unsure)
        for to, records in subscriptions.items():
            await out.send(self.subscription_topic, to, records, default_ms)
        if results:
            await self.send_joined_pairs(out, number, results, default_ms)

    def _collect_responses(self, number: int) -> _SubscriptionResponseBatch:
        """Return the responses that partition ``number`` of the right table must send now.

        A left-table entry subscribes to the right-table key that it references. The subscriber
        gets a response with that key's value when it subscribes, and whenever the value changes.

        One transaction sends only a limited amount of responses about changes. The subscribers
        that are left over are stored, and are notified in later transactions.
        """
        right = cast("JoinedTablePartition", self.right.parts[number])
        subscribers = cast("ForeignKeySubscriberPartition", self.subscribers.parts[number])
        is_first = not subscribers.is_checked
        if is_first:
            self._check_right_key_partitioning(right)
            subscribers.is_checked = True
        responses = _SubscriptionResponseBatch(number)
        subscribing = [(cell.store_key, cell.row) for cell in subscribers.dirty if cell.row]
        subscribing += subscribers.next_backfill_subscribers()
        new = [(unpack_subscriber(row_key), row_key, version) for row_key, version in subscribing]
        pending = subscribers.read_pending_subscriber_ranges()
        before, unfinished = dict(pending), 0
        for right_key in _find_changed_subscribed_keys(right, subscribers):
            before[right_key] = pending.pop(
                right_key, ()
            ) or subscribers.get_pending_subscriber_ranges(right_key)
            pending[right_key] = plan_subscriber_ranges_to_notify(
                before[right_key], subscriber_key_range(right_key)
            )
        updated = dict.fromkeys([*right.change_times_ms, *pending])
        keys = [*updated | {subscriber.wanted: None for subscriber, _, _ in new}]
        times = StoredEntryTimes(subscribers, keys)
        entries = _read_right_entries(right, times, keys)
        for subscriber, row_key, version in new:
            entry = entries[subscriber.wanted]
            asked_ms = subscribers.message_times_ms.get(row_key, NO_TIME)
            at_ms = asked_ms if entry.now_ms == NO_TIME else entry.now_ms
            responses.add(subscriber, version, entry.row, at_ms)
        for right_key, key_ranges in pending.items():
            entry = entries[right_key]
            remaining = responses.notify_subscribers(subscribers, key_ranges, entry)
            if remaining:  # Even a deletion keeps its time until all subscribers know of it.
                entries[right_key] = entry._replace(row=entry.row or b"")
            if remaining != before[right_key]:
                subscribers.put(
                    pack_pending_notification_key(right_key),
                    pack_key_ranges(remaining) if remaining else None,
                )
            if remaining and not unfinished:
                subscribers.resume_key = pack_pending_notification_key(right_key) + b"\x00"
            unfinished += bool(remaining)
        for right_key in updated:
            times.put(right_key, None, entries[right_key])
        if is_first or subscribers.is_behind or unfinished:
            label = format_task_name(TaskId(self.right.partition_count, number))
            self.context.metrics.update(
                metric_definitions.JOIN_UPDATES_PENDING, unfinished, label, self.name
            )
        subscribers.is_behind = unfinished > 0 or any(before.values())
        return responses


class JoinOptions(NamedTuple):
    """The unvalidated ``by``, ``how`` and ``name`` arguments of ``table.join``."""

    by: Any
    how: str
    name: str | None


def join_tables(left: StoredTable, right: Any, options: JoinOptions) -> Any:
    """Declare a table-table join, and return the topic of its results."""
    if not isinstance(cast("object", right), CollectionT):
        raise ConfigError(
            f"table.join() takes a table, but got {right!r}. No records were processed. For a "
            "stream-stream join of two topics, use app.join(orders, payments, within=(0, 900)). "
            "See 'onceflow docs joins'."
        )
    name = options.name or f"{left.name}-{right.name}"
    _validate_join_tables(left, right, name)
    kind = _parse_join_kind(name, options)
    if options.by is not None:
        join = ForeignKeyJoin(left, right, kind, name, _build_key_extractor(left, name, options.by))
        by = options.by.field if isinstance(options.by, FieldDescriptorT) else options.by
        join.state.record_id = (locator := describe_locator(options.by)), ""
        join.state.result_options["by"] = locator.field or options.by
        join.register_description(by if isinstance(by, str) else "a function of the left row")
        return join.pairs
    if left.partitions and right.partitions:  # else their topics decide, once they are known
        check_copartitioned(name, left, right)
    join = PrimaryKeyJoin(left, right, kind, name)
    join.register_description("key")
    return join.pairs


def _validate_join_tables(left: StoredTable, right: Any, name: str) -> None:
    check_tables_joinable(name, left, right)
    if left.app is not right.app:
        raise ConfigError(
            f"Join {name}: the two tables belong to different applications. No records were "
            "processed. Join tables of the same application."
        )
    if name in left.app.tables:
        raise ConfigError(
            f"A table or join named {name} already exists. No records were processed. Give this "
            "join a different name=."
        )


def _parse_join_kind(name: str, options: JoinOptions) -> JoinKind:
    kinds = list(JoinKind) if options.by is None else [JoinKind.INNER, JoinKind.LEFT]
    if options.how not in kinds:
        why = (
            ""
            if options.by is None
            else " with by=, because the results have the left table's keys"
        )
        raise ConfigError(
            f"Join {name}: how={options.how!r} is not supported{why}. No records were processed. "
            f"Use one of {', '.join(kinds)}."
        )
    return JoinKind(options.how)


def _build_key_extractor(left: StoredTable, name: str, by: Any) -> Callable[[Any], Any]:
    """Return the function that finds the foreign key in a value of the left table."""
    if isinstance(by, FieldDescriptorT):
        return by.getattr
    if not isinstance(by, str):
        if callable(by):
            return by
        raise ConfigError(
            f"Join {name}: by={by!r} is neither a field nor a function. No records were processed. "
            f"Specify the field of {left.name} that holds the foreign key."
        )
    model: Any = left.value_type
    if isinstance(model, type) and issubclass(model, Record):
        fields = model_fields(model)
        if by not in fields:
            raise ConfigError(
                f"Join {name}: {model.__name__} has no field {by!r}. No records were processed. "
                f"Use one of its fields: {', '.join(fields)}."
            )
    field, path = attrgetter(by), by.split(".")

    def extract_key(value: Any) -> Any:
        if not isinstance(value, Mapping):
            return field(value)
        for step in [by] if by in value else path:
            value = value.get(step) if isinstance(value, Mapping) else getattr(value, step, None)
        return value

    return extract_key
