"""Tables that follow a topic of changes: ``table.follow(topic)``.

An agent of the application reads the topic in batches, so that the table is exactly as far as the
topic's committed offsets, as with any agent. Of several changes of a key in a batch only the last
one is decoded and written.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from copy import copy
from functools import cache, partial
from itertools import repeat
from typing import TYPE_CHECKING, Any, cast

from faust import Table as FaustTable
from faust.types import TopicT

from onceflow.columns.type_inspection import has_fields
from onceflow.engine.intake.table_waits import TableWaits, table_waits_of
from onceflow.engine.serde.topic_codecs import Codecs, codecs_of
from onceflow.engine.serde.typed_codecs import is_model_type
from onceflow.engine.stores.typed_values import declared_values
from onceflow.engine.topology.agent_inspection import connections_of
from onceflow.errors import ConfigError, DeserializationError
from onceflow.ids import Partition
from onceflow.kafka.partitioner import partition_for

if TYPE_CHECKING:
    from onceflow.columns.batch import RecordBatch
    from onceflow.engine.stores.stored_table import StoredTable


def follow_topic(
    table: StoredTable, topic: Any, keep: Callable[[StoredTable, Any, RecordBatch, Codecs], None]
) -> None:
    """Let an agent write the changes of a topic into a table."""
    if table.followed:
        raise ConfigError(
            f"Table {table.name} already follows {', '.join(sorted(table.followed))}. No records "
            "were processed. To follow several topics, pass them in one call: "
            "table.follow(app.topic('a', 'b'))."
        )
    channel: Any = table.app.topic(topic) if isinstance(topic, str) else topic
    if not isinstance(channel, TopicT):
        raise ConfigError(
            f"Table {table.name} cannot follow {topic!r}, which is not a topic. No records were "
            "processed. Pass app.topic(...) or a topic name."
        )
    _check_keys(table, channel)
    if table.value_type is None and is_model_type(channel.value_type):
        table.value_type = channel.value_type
    table.followed = frozenset(map(str, channel.topics))
    table.codecs_of_changes = cache(partial(_codecs, table, channel))
    table.followed_keys = channel.key_type if _says_keys(channel) else table.key_type

    def bring(part: Any, batch: RecordBatch) -> None:
        keep(table, part, batch, table.codecs_of_changes())
        if table.is_sought:
            _check_places(table, batch)

    table.bring = bring

    async def follow(stream: Any) -> None:
        waits = table_waits_of(table.app)
        async for batch in stream.batches():
            bring(table.part_for_write(), batch)
            if waits.waits:
                waits.followed(Partition(batch.topic, batch.partition), batch.timestamps)

    table.follower = follower_of(table.name)
    table.app.agent(channel, name=table.follower)(follow)


def follower_of(table: str) -> str:
    """Return the name of the agent that writes changes into a table of this name."""
    return f"{table}-follow"


def _says_keys(channel: Any) -> bool:
    return channel.key_type is not None or channel.key_serializer is not None


def _check_keys(table: StoredTable, channel: Any) -> None:
    if not _says_keys(channel) and table.key_type is None:
        raise ConfigError(
            f"Table {table.name} follows {channel}, but neither declares a key type. The keys "
            "would be bytes, so lookups with a string would never match. No records were "
            "processed. Set key_type=str, or the actual key type, on the table or the topic."
        )


def _codecs(table: StoredTable, channel: Any) -> Codecs:
    """Return the codecs of a topic; the table's types apply where the topic declares none."""
    codecs: Codecs = channel.codecs
    if not _says_keys(channel):
        schema = copy(channel.schema)
        schema.update(key_type=table.key_type)
        codecs = codecs_of(table.app, schema, str(channel))
    declared = declared_values(table.name, table.value_type)
    # The codec of a class converts the dicts that are assigned to it.
    if declared is None or channel.value_type is not None or has_fields(table.value_type):
        return codecs
    decode = codecs.decode_value
    return codecs._replace(decode_value=lambda row: declared.converted(decode(row)))


def _check_places(table: StoredTable, batch: RecordBatch) -> None:
    """Check that joins will find the rows of a batch."""
    count = table.partition_count
    if {*map(partition_for, batch.keys, repeat(count))} == {batch.partition}:
        return
    key = next(key for key in batch.keys if partition_for(key, count) != batch.partition)
    raise misplaced(table, key, batch.partition)


def misplaced(table: StoredTable, key: Any, number: int) -> ConfigError:
    """Return the error for a row that a join by a foreign key would not find."""
    return ConfigError(
        f"Table {table.name}: the key {key!r:.200} is in partition {number} of the topic that the "
        "table follows, but Kafka's Java partitioner (murmur2) assigns it to a different "
        "partition. A foreign-key join would look there and not find the entry. The current "
        "transaction was not committed. Forward the changes to a topic of this application with an "
        "agent, then rename the table and have it follow that topic. (Producers based on "
        "librdkafka need partitioner=murmur2_random.) See app/docs/joins.md."
    )


def keep_latest(table: StoredTable, part: Any, batch: RecordBatch, codecs: Codecs) -> None:
    """Write the last value of each key; a key without a value is deleted.

    Raises:
        Exception: a record has no key, or cannot be decoded or stored; its batch is to blame.
    """
    keys = batch.keys
    last = dict(zip(keys, range(len(keys)), strict=True))
    # In their order: a key may come in several forms, as JSON with and without blanks.
    for index in sorted(last.values()):
        row = batch.values[index]
        cell = part.cell(key_of(table, keys[index], codecs))
        value = None if row is None else codecs.decode_value(row)
        if value is None:
            part.delete(cell)
        else:
            part.write(cell, value)


def key_of(table: StoredTable, key: bytes | None, codecs: Codecs) -> Any:
    """Decode the key of a change."""
    if key is None:
        raise DeserializationError(
            f"A record in the topic that table {table.name} follows has no key, so it cannot "
            "update the table. Send each change with the key of the entry that it updates."
        )
    return codecs.decode_key(key)


def let_wait(agent: Any, sources: Iterable[Any], waits: TableWaits) -> None:
    """Let the records of an agent wait for the tables that it names as ``after=``."""
    if not isinstance(agent.wait_s, int | float) or not agent.wait_s >= 0:
        raise ConfigError(
            f"Agent {agent.name}: wait={agent.wait_s!r} is not a valid duration. No records were "
            "processed. Pass seconds or a timedelta, or float('inf') to wait indefinitely."
        )
    connections = connections_of(agent, sources)
    followers: dict[str, frozenset[str]] = {}
    for table in agent.after:
        if (
            not isinstance(table, FaustTable)
            or table.is_global
            or not cast("StoredTable", table).followed
        ):
            raise ConfigError(
                f"Agent {agent.name}: after= accepts only tables that follow a topic, but got "
                f"{table!r}. A GlobalTable is not accepted either, because other workers own some "
                "of its partitions. No records were processed. Use app.Table(...).follow(topic). "
                "See app/docs/joins.md."
            )
        followed = cast("StoredTable", table).followed
        fed = followed.intersection(connections.sends)
        if fed:
            raise ConfigError(
                f"Agent {agent.name} waits for the table {table.name} and also sends to "
                f"{', '.join(sorted(fed))}, which that table follows, so the agent would wait for "
                "itself. No records were processed. Remove the table from after=, or send from "
                "another agent."
            )
        for topic in followed:
            followers[topic] = followers.get(topic, frozenset()) | {
                follower_of(cast("StoredTable", table).name)
            }
    for topic in connections.reads:
        waits.declare(topic, followers, agent.wait_s * 1000)
