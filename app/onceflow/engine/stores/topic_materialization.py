"""Materializes a table from a topic of changes: ``table.follow(topic)``.

``follow`` registers an ordinary agent that reads the topic in batches, and writes the changes to
the table. The writes are committed together with the topic's offsets, so the two always match.

If a batch changes a key several times, only the last change is decoded and written. A versioned
table receives every change.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from copy import copy
from functools import cache, partial
from itertools import repeat
from typing import TYPE_CHECKING, Any, cast

from faust import Table as FaustTable
from faust.types import TopicT

from onceflow.decisions.topic_patterns import for_each_topic
from onceflow.engine.execution.record_event import current_record
from onceflow.engine.ordering.table_catch_up_wait import TableWaitTracker, get_table_wait_tracker
from onceflow.engine.output.oversized_records import RecordTooLarge, find_large_records
from onceflow.engine.serde.topic_codecs import TopicCodecs, build_topic_codecs
from onceflow.engine.serde.value_codec import create_declared_codec
from onceflow.engine.stores.cache_entry import TableCacheEntry
from onceflow.engine.stores.joined_partition import JoinedTablePartition
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.engine.topology.agent_inspection import find_agent_connections
from onceflow.errors import ConfigError, DeserializationError
from onceflow.ids import Partition
from onceflow.kafka.partitioner import partition_for
from onceflow.serialization.models.type_inspection import has_fields
from onceflow.serialization.topics.structured_type_codecs import needs_model_reader

if TYPE_CHECKING:
    from onceflow.columns.record_batch import RecordBatch
    from onceflow.engine.stores.table_base import StoredTable


def materialize_topic(
    table: StoredTable,
    topic: Any,
    write_batch: Callable[[StoredTable, Any, RecordBatch, TopicCodecs], None],
) -> None:
    """Register an agent that writes a topic's changes into a table.

    The agent calls ``write_batch(table, table partition, batch, codecs)`` for each batch of
    records.
    """
    if table.materialized_topics:
        raise ConfigError(
            f"Table {table.name} already follows {', '.join(sorted(table.materialized_topics))}. "
            "No records were processed. To follow several topics, pass them in one call: "
            "table.follow(app.topic('a', 'b'))."
        )
    channel: Any = table.app.topic(topic) if isinstance(topic, str) else topic
    if not isinstance(channel, TopicT):
        raise ConfigError(
            f"Table {table.name} cannot follow {topic!r}, which is not a topic. No records were "
            "processed. Pass app.topic(...) or a topic name."
        )
    if channel.pattern:
        raise ConfigError(
            f"Table {table.name} cannot follow the pattern {channel}, because it could not be "
            "rebuilt from topics that come and go. No records were processed. List the topics, or "
            "write the table in an agent. See 'onceflow docs topic-patterns'."
        )
    _require_declared_key_type(table, channel)
    if table.value_type is None and needs_model_reader(channel.value_type):
        table.value_type = channel.value_type
    table.materialized_topics = frozenset(map(str, channel.topics))
    table.get_source_codecs = cache(partial(_resolve_source_topic_codecs, table, channel))
    table.materialized_key_type = (
        channel.key_type if _declares_key_type(channel) else table.key_type
    )

    def apply_changes(part: TablePartition, batch: RecordBatch) -> None:
        _check_placement(table, batch, channel)
        write_batch(table, part, batch, table.get_source_codecs())

    table.apply_changes = apply_changes

    async def consume_changes(stream: Any) -> None:
        waits = get_table_wait_tracker(table.app)
        async for batch in stream.batches():
            apply_changes(table.part_for_write(), batch)
            if waits.waits:
                waits.on_table_updated(
                    follower, Partition(batch.topic, batch.partition), batch.timestamps
                )

    table.follower = follower = materializer_agent_name(table.name)
    table.app.agent(channel, name=table.follower)(consume_changes)


def materializer_agent_name(table: str) -> str:
    """Return the name of the agent that materializes a table."""
    return f"{table}-follow"


def _declares_key_type(channel: Any) -> bool:
    return channel.key_type is not None or channel.key_serializer is not None


def _require_declared_key_type(table: StoredTable, channel: Any) -> None:
    if not _declares_key_type(channel) and table.key_type is None:
        raise ConfigError(
            f"Table {table.name} follows {channel}, but neither declares a key type. The keys "
            "would be bytes, so lookups with a string would never match. No records were "
            "processed. Set key_type=str, or the actual key type, on the table or the topic."
        )


def _resolve_source_topic_codecs(table: StoredTable, channel: Any) -> TopicCodecs:
    """Return the codecs for reading the topic from which a table is materialized.

    If the topic declares no key or value type, the table's type is used.
    """
    codecs: TopicCodecs = channel.codecs
    if not _declares_key_type(channel):
        schema = copy(channel.schema)
        schema.update(key_type=table.key_type)
        codecs = build_topic_codecs(table.app, schema, channel)
    decode = codecs.decode_value
    declared = create_declared_codec(table)
    # The codec of a class converts the dicts that are assigned to it.
    if declared is None or channel.value_type is not None or has_fields(table.value_type):
        return codecs

    def decode_and_convert(row: bytes | None) -> Any:
        return declared.convert_to_declared_type(decode(row))

    return codecs._replace(decode_value=decode_and_convert)


def _check_placement(table: StoredTable, batch: RecordBatch, channel: TopicT) -> None:
    if table.is_foreign_key_target and None not in batch.keys:
        _check_key_partitioning(table, batch)
    if table.placement is not None and current_record() is not None:
        table.placement.check_changes(batch, channel, table.get_source_codecs().decode_key)


def _check_key_partitioning(table: StoredTable, batch: RecordBatch) -> None:
    """Check that each key in a batch hashes to the batch's partition.

    A foreign-key join looks for a key only in that partition.
    """
    count = table.partition_count
    if {*map(partition_for, batch.keys, repeat(count))} == {batch.partition}:
        return
    key = next(key for key in batch.keys if partition_for(key, count) != batch.partition)
    raise build_misplaced_key_error(table, key, batch.partition)


def build_misplaced_key_error(table: StoredTable, key: Any, number: int) -> ConfigError:
    """Return the error for a key that is in partition ``number``, but hashes to another.

    A foreign-key join looks for a key only in the partition that it hashes to, and would
    miss this entry.
    """
    return ConfigError(
        f"Table {table.name}: the key {key!r:.200} is in partition {number} of the topic that the "
        "table follows, but Kafka's Java partitioner (murmur2) assigns it to a different "
        "partition. A foreign-key join would look there and not find the entry. The current "
        "transaction was not committed. Forward the changes to a topic of this application with an "
        "agent, then rename the table and have it follow that topic. See "
        "'onceflow docs repartitioning#partitioners'."
    )


def write_latest_values(
    table: StoredTable, part: TablePartition, batch: RecordBatch, codecs: TopicCodecs
) -> None:
    """Write each key's last value in a batch to the table. A tombstone deletes the key.

    Raises:
        Exception: a record has no key, or cannot be decoded or stored. The whole batch fails.
    """
    keys = batch.keys
    last = dict(zip(keys, range(len(keys)), strict=True))
    # An oversized change must fail even if a later change of its key is in the same batch.
    large = find_large_records(keys, batch.values, part.size_limit.safe_bytes)
    # The results of earlier records, which fill a new table, would be late with their own times.
    is_timed = isinstance(part, JoinedTablePartition) and current_record() is not None
    times = (
        _BatchChangeTimes(cast("JoinedTablePartition", part), batch, codecs) if is_timed else None
    )
    # Keep record order: one key may have several encodings, such as JSON with and without spaces.
    for index in sorted({*last.values(), *large} if large else last.values()):
        row = batch.values[index]
        cell = part.cell_to_write(decode_change_key(table, keys[index], codecs))
        value = None if row is None else codecs.decode_value(row)
        before = cell.row
        try:
            if value is not None:
                part.write(cell, value)
            else:
                if len(cell.store_key) > part.size_limit.safe_bytes:
                    part.check_entry_size(cell.store_key, None)
                part.delete(cell)
        except RecordTooLarge as error:
            source = batch.topic, batch.partition
            raise error.attribute_to(source, index, batch.offsets[index]) from None
        if times is not None:
            times.note_write(cell, before, index)


class _BatchChangeTimes:
    """Gives a joined table the times that its entries would have if every record were written."""

    def __init__(self, part: JoinedTablePartition, batch: RecordBatch, codecs: TopicCodecs) -> None:
        self._part, self._batch, self._decode = part, batch, codecs.decode_value
        self._previous: list[int | None] = []
        """The index of the previous record with the same key, for each record."""
        last: dict[bytes | None, int] = {}
        for index, key in enumerate(batch.keys):
            self._previous.append(last.get(key))
            last[key] = index

    def note_write(self, cell: TableCacheEntry, before: bytes | None, index: int) -> None:
        """Find since when an entry has had the value of record ``index``, instead of ``before``."""
        while (earlier := self._previous[index]) is not None and self._has_value(cell, earlier):
            index = earlier
        if earlier is not None or cell.row != before:
            self._part.change_times_ms[cell.store_key] = self._batch.timestamps[index]

    def _has_value(self, cell: TableCacheEntry, index: int) -> bool:
        row, encode = self._batch.values[index], self._part.codec.encode_value
        try:
            value = None if row is None else self._decode(row)
            return cell.row == (None if value is None else cell.mark + encode(value))
        except Exception:  # noqa: BLE001 - a replaced record fails no table, joined or not
            return False


def decode_change_key(table: StoredTable, key: bytes | None, codecs: TopicCodecs) -> Any:
    """Decode the key of a record from a materialized topic."""
    if key is None:
        raise DeserializationError(
            f"A record in the topic that table {table.name} follows has no key, so it cannot "
            "update the table. Send each change with the key of the entry that it updates."
        )
    return codecs.decode_key(key)


def make_agent_wait_for_tables(agent: Any, sources: Iterable[Any], waits: TableWaitTracker) -> None:
    """Make an agent wait for the tables in its ``after=`` option to catch up.

    Raise `ConfigError` if the agent's ``after=`` or ``wait=`` option is invalid.
    """
    if not isinstance(agent.wait_s, int | float) or not agent.wait_s >= 0:
        raise ConfigError(
            f"Agent {agent.name}: wait={agent.wait_s!r} is not a valid duration. No records were "
            "processed. Pass seconds or a timedelta, or float('inf') to wait indefinitely."
        )
    if not agent.after:
        return
    connections = find_agent_connections(agent, sources)
    followers: dict[str, frozenset[str]] = {}
    global_topics: set[str] = set()
    for table in agent.after:
        if not isinstance(table, FaustTable) or not cast("StoredTable", table).materialized_topics:
            raise ConfigError(
                f"Agent {agent.name}: after= accepts only tables that follow a topic, but got "
                f"{table!r}. No records were processed. Use app.Table(...).follow(topic). See "
                "'onceflow docs joins'."
            )
        materialized = cast("StoredTable", table).materialized_topics
        fed = materialized.intersection(connections.sends)
        if fed:
            raise ConfigError(
                f"Agent {agent.name} waits for the table {table.name} and also sends to "
                f"{', '.join(sorted(fed))}, which that table follows, so the agent would wait for "
                "itself. No records were processed. Remove the table from after=, or send from "
                "another agent."
            )
        global_topics.update(materialized if table.is_global else ())
        for topic in () if table.is_global else materialized:
            followers[topic] = followers.get(topic, frozenset()) | {
                materializer_agent_name(cast("StoredTable", table).name)
            }

    def add_waits(topic: str) -> None:
        waits.add_wait_rule(topic, followers, global_topics, agent.wait_s * 1000)

    for_each_topic(agent.channel.topics if connections.reads else (), add_waits, is_reader=True)
