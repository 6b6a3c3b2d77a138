"""Implements ``Stream.deduplicate``: declares its state, and builds its stream processors.

``deduplicate`` drops records whose id has occurred before. It keeps the ids in a table. The user
calls it inside an agent, but the table must exist before the worker starts. So
`topology.agent_inspection` finds the call in the agent's source code, and `declare_state` then
declares the table. ``App.deduplicate`` declares an agent and its table directly.

If duplicates always have the same record key, they are in the same partition. The check then runs
directly in the agent's stream. The id is stored in the same transaction as the agent's other
writes. So if the agent fails on the record, the id is removed again.

If duplicates can have different keys, each record passes through two repartition topics. The first
topic is partitioned by id, and the check runs there. The second topic returns the record to its
original key and partition. Both are sorted by the same keys, which restores the order.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from inspect import isawaitable
from typing import Any, Final, NamedTuple, cast

from faust.agents.models import ReqRepRequest
from faust.exceptions import Skip

from onceflow.decisions.upgrade.table_manifest import Locator
from onceflow.engine.adapter.repartition import (
    build_key_function,
    forward_unchanged,
    readdress_key_header,
)
from onceflow.engine.adapter.topic import Topic
from onceflow.engine.clients.topic_creation import (
    BY_ID_SUFFIX,
    DEDUPLICATED_SUFFIX,
    REPARTITION_CONFIG,
    clear_declared_partition_counts,
)
from onceflow.engine.execution.original_topics import declare_original_topic
from onceflow.engine.execution.record_event import RecordEvent, current_record
from onceflow.engine.stores.table_base import parse_duration_ms, resolve_late_topic
from onceflow.engine.tables.deduplication_table import (
    DeduplicationTable,
    DeduplicationTopics,
    Verdict,
)
from onceflow.engine.tables.id_retention import DeduplicationInterval
from onceflow.engine.topology.agent_inspection import DeduplicateCall
from onceflow.engine.topology.dataflow_graph import get_dataflow_graph
from onceflow.engine.topology.function_description import describe_locator
from onceflow.errors import ConfigError, SerializationError
from onceflow.serialization.tables.key_equality import (
    check_key_lossless,
    encode_canonical_key,
    get_full_key_structure,
)

ORIGIN_HEADER: Final = "onceflow-origin"
"""The header that stores a record's original partition and key during ``deduplicate``.

The value is the partition number, a space, and the original key. Without a key, it is only the
number.
"""

_WHOLE_ID_HEADER: Final = "onceflow-whole-id"
"""Holds the id of a record that is repartitioned by its short id, to meet the entries of that."""

type _EncodedId = tuple[bytes, bytes | None]
"""An id, and its *short id* if entries may be stored under that: the id without private fields."""

_TOMBSTONE_ID: Final = b'"onceflow tombstone '
"""The start of the unique id under which a tombstone without an id is repartitioned."""

_GUIDE: Final = "See 'onceflow docs deduplication'."


class DeduplicateOptions(NamedTuple):
    """The arguments of `Stream.deduplicate`, as the user passed them."""

    key: Any
    within: Any
    grace: Any
    scope: str
    late: Any
    name: str | None


# -- declaration --


def _get_table_name(agent: Any, name: str | None) -> str:
    return f"{name or agent.name}-deduplicate"


def declare_state(agent: Any, call: DeduplicateCall | None) -> None:
    """Declare the table and any repartition topics for an agent's ``deduplicate`` call.

    Do nothing if they are already declared, or if ``call`` is None.

    Raises:
        ConfigError: the table's name is taken, for example because another agent uses the
            same ``name=``.
    """
    if call is None or agent.deduplication is not None:
        return
    app, source, name = agent.app, agent.channel, _get_table_name(agent, call.name)
    if not isinstance(source, Topic) or source.join_tables:
        return  # The call itself reports this.
    _reject_pattern(agent.name, source)
    if name in app.tables:
        raise _build_error(
            agent.name, f"needs the table {name}, which already exists", "Pass another name="
        )
    table = agent.deduplication = DeduplicationTable(app, name, call.late)
    app.tables.add(table)
    table.fed_by = frozenset(source.topics)
    table.record_id = (
        call.key or Locator("the record key"),
        "topic" if call.is_repartitioned else "key",
    )
    table.result_options |= call.options
    if call.is_repartitioned:
        table.topics = _declare_topics(table, source)
        table.fed_by = frozenset(table.topics.by_id.topics)


def _reject_pattern(agent: str, source: Topic) -> None:
    if source.pattern:
        raise _build_error(
            agent,
            f"cannot read the pattern {source}, because it returns records to their partitions",
            "Give it app.group_by(topic, key, name=...), which is one topic",
        )


def _declare_topics(table: DeduplicationTable, source: Any) -> DeduplicationTopics:
    """Declare the two repartition topics of a ``deduplicate`` call.

    Both topics get the same partition count as the topic ``source``.
    """
    app, prefix = source.app, f"{source.app.conf.id}-{table.name.removesuffix('-deduplicate')}"
    internal = {"internal": True, "config": REPARTITION_CONFIG}
    by_id = app.topic(
        f"{prefix}{BY_ID_SUFFIX}",
        key_type=bytes,
        value_type=bytes,
        key_serializer="raw",
        value_serializer="raw",
        allow_empty=True,
        **internal,
    )
    clear_declared_partition_counts(app, by_id.topics, like=source.topics[:1])
    table.context.topology.repartition_topics.update(by_id.topics)
    get_dataflow_graph(app).sortable.update(by_id.topics)
    return DeduplicationTopics(by_id, _declare_unique_topic(table, source))


def _declare_unique_topic(table: DeduplicationTable, source: Any) -> Any:
    """Declare the topic that gets the records of ``source`` without duplicates."""
    name = f"{source.app.conf.id}-{table.name.removesuffix('-deduplicate')}{DEDUPLICATED_SUFFIX}"
    unique = source.derive(topics=[name], internal=True, config=REPARTITION_CONFIG)
    clear_declared_partition_counts(source.app, [name], like=source.topics)
    table.context.topology.repartition_topics.add(name)
    declare_original_topic(source, name)
    get_dataflow_graph(source.app).sortable.add(name)
    table.retention.outputs.append(name)
    return unique


def declare_deduplication(
    app: Any, source: Any, options: DeduplicateOptions, order: str | None
) -> Any:
    """Declare the state, topics and agent of `App.deduplicate`, and return its result."""
    topic, name = (
        app.topic(source) if isinstance(source, str) else source,
        f"{options.name}-deduplicate",
    )
    if not isinstance(topic, Topic) or len(topic.topics) != 1 or topic.join_tables:
        raise _build_error(name, f"got {source!r}", "Pass exactly one topic, or its name")
    _reject_pattern(name, topic)
    if not options.name or name in app.agents:
        raise _build_error(name, "needs a unique name", "Pass another name=")

    async def deduplicate(stream: Any) -> None:
        if table.topics is None:
            stream.add_processor(steps.check_in_place)
            stream.add_processor(partial(steps.send_to_same_partition, str(unique)))
        else:
            stream.pin_processors()
            stream, forward = stream.chain_through_topic(table.topics.by_id, "deduplicate")
            forward(steps.send_to_id)
            stream.add_processor(steps.check_and_send_to_origin)
        async for _ in stream:
            pass

    agent = app.agent(topic, name=name, order=order)(deduplicate)
    is_repartitioned = options.key is not None and options.scope == "topic"
    key = None if options.key is None else describe_locator(options.key)
    shown = {
        "within": options.within,
        "grace": options.grace,
        "key": key and (key.field or options.key),
    }
    declare_state(agent, DeduplicateCall(options.name, is_repartitioned, options.late, key, shown))
    table, interval = _find_table(agent, options), _parse_interval(name, options)
    get_id = None if options.key is None else build_key_function(options.key, "deduplicate")
    steps = _DeduplicationSteps(table, interval, get_id)
    unique = _declare_unique_topic(table, topic) if table.topics is None else table.topics.unique
    graph = get_dataflow_graph(app)
    if table.topics is not None:
        graph.add_forwarding_edges(table.topics.by_id.topics, topic.topics, name)
    graph.add_forwarding_edges(unique.topics, table.fed_by or ())
    return unique


# -- the call --


def deduplicate_stream(stream: Any, options: DeduplicateOptions) -> Any:
    """Return the stream without duplicates; see `Stream.deduplicate`."""
    agent = _find_agent(stream)
    table, interval = _find_table(agent, options), _parse_interval(agent.name, options)
    if options.late is not None:
        table.late = resolve_late_topic(agent.app, options.late, table.name)
    get_id = None if options.key is None else build_key_function(options.key, "deduplicate")
    if get_id is not None and stream.is_paired:
        get_id = partial(_get_id_from_pair, get_id)
    steps = _DeduplicationSteps(table, interval, get_id)
    if table.topics is None:
        stream.add_processor(steps.check_in_place)
        stream.pin_processors()
        return stream
    if stream.concurrency_index is not None or stream.is_paired or agent.isolated_partitions:
        raise _build_error(
            agent.name,
            "repartitions by key=, which cannot be combined with concurrency=, ahead= or "
            "isolated_partitions=",
            "Pass scope='key' if duplicates share their record key, or deduplicate in a separate "
            "agent that sends the records on",
        )
    stream.pin_processors()
    by_id, forward_to_id = stream.chain_through_topic(table.topics.by_id, "deduplicate")
    unique, forward_to_origin = by_id.chain_through_topic(table.topics.unique, "deduplicate")
    unique.named_after = stream
    unique.enable_acks, stream.enable_acks = stream.enable_acks, True
    forward_to_id(steps.send_to_id)
    forward_to_origin(steps.check_and_send_to_origin)
    return unique


def _find_agent(stream: Any) -> Any:
    """Return the agent that owns ``stream``, checking that ``deduplicate`` is allowed there.

    Raise `ConfigError` unless the stream reads the agent's Kafka input topic directly, and is not
    deduplicated yet.
    """
    agent, channel = stream.app.agents.get(stream.reader.agent), stream.channel
    if agent is None or not isinstance(channel, Topic) or channel.join_tables:
        raise _build_error(
            stream.reader.agent or "(none)",
            "needs the stream of an agent that reads a Kafka topic, not a join or a channel",
            "Call it on the agent's argument. In tests, use TopologyDriver, not test_context()",
        )
    if stream.pinned_processors or stream.named_after is not None:
        raise _build_error(
            agent.name, "was called twice", "Send the records to a second agent for the second call"
        )
    if channel.topics != agent.channel.topics:
        raise _build_error(
            agent.name,
            "was called after group_by() or through()",
            "Call deduplicate() first, or have the agent read app.group_by(topic, key, name=...)",
        )
    return agent


def _find_table(agent: Any, options: DeduplicateOptions) -> DeduplicationTable:
    """Return the table in which an agent's ``deduplicate`` call keeps its state.

    The table is declared before the worker starts, by finding the call in the agent's source
    code. Raise `ConfigError` if no table was declared, or if it does not match ``options``.
    """
    if options.scope not in ("topic", "key"):
        raise _build_error(agent.name, f"got scope={options.scope!r}", "Use 'topic' or 'key'")
    table: DeduplicationTable | None = agent.deduplication
    is_repartitioned = options.key is not None and options.scope == "topic"
    if (
        table is None
        or table.name != _get_table_name(agent, options.name)
        or is_repartitioned != (table.topics is not None)
    ):
        raise _build_error(
            agent.name,
            "has no state, because this call was not found in the agent's source code before the "
            "worker started",
            "Have the agent read app.deduplicate(topic, ..., name=...), which needs no source code",
        )
    return table


def _parse_interval(agent: str, options: DeduplicateOptions) -> DeduplicationInterval:
    label = f"of deduplicate() in agent {agent}"
    within_ms = parse_duration_ms(label, within=options.within)
    grace_ms = within_ms if options.grace is None else parse_duration_ms(label, grace=options.grace)
    if within_ms <= 0 or grace_ms < 0:
        raise _build_error(
            agent,
            f"got within={options.within!r} and grace={options.grace!r}",
            "Pass at least a millisecond for within=, and 0 or more for grace=",
        )
    return DeduplicationInterval(within_ms, grace_ms)


def _get_id_from_pair(get_id: Callable[[Any], Any], pair: tuple[Any, Any]) -> Any:
    """Apply ``get_id`` to the value in a ``(value, result)`` pair.

    An agent with an ``ahead=`` (async I/O) function receives such pairs instead of plain values.
    """
    return get_id(pair[0])


def _build_error(agent: str, problem: str, remedy: str) -> ConfigError:
    return ConfigError(
        f"Agent {agent}: deduplicate() {problem}. No records were processed. {remedy}. {_GUIDE}"
    )


# -- processing --


@dataclass(frozen=True, slots=True)
class _DeduplicationSteps:
    """The stream processors that implement one ``deduplicate`` call.

    Fields:
        get_id: The function that extracts the deduplication id from a record's value. None if the
            record key is the id.
    """

    table: DeduplicationTable
    interval: DeduplicationInterval
    get_id: Callable[[Any], Any] | None

    async def _encode_id(self, get_id: Any, value: Any) -> _EncodedId:
        """Extract the deduplication id from ``value``, and encode it as canonical JSON.

        Equal ids always give the same bytes.
        """
        found = get_id(value)
        if found.__class__ is not str and isawaitable(found):
            found = await found
        if found is None:
            raise _build_record_error(
                "has the id None", "Return an id for every value, or filter() the stream first"
            )
        order = self.table.field_orders.get_order
        if not check_key_lossless(found):
            return encode_canonical_key(found, order), None
        whole = encode_canonical_key(get_full_key_structure(found), order)
        has_short_ids = self.table.context.facts.has_ids_without_private_fields
        return whole, encode_canonical_key(found, order) if has_short_ids else None

    async def _encode_tombstone_id(self, value: Any) -> _EncodedId | None:
        """Return the id that ``key=`` gives a tombstone, or None if it gives none."""
        with suppress(AttributeError, TypeError, SerializationError):
            return self.get_id and await self._encode_id(self.get_id, value)
        return None

    async def check_in_place(self, value: Any) -> Any:
        """Return ``value``, or raise `Skip` if the current record is a duplicate or late."""
        event = _get_current_record()
        key = event.batch.run.keys[event.index]
        if _is_tombstone(event) and await self._encode_tombstone_id(value) is None:
            return value
        if key is None:
            raise _build_record_error(
                "has no key",
                "Give every record a key, or pass key= without scope='key' to find duplicates in "
                "all partitions",
            )
        id_json, short_json = (
            (b"", None) if self.get_id is None else await self._encode_id(self.get_id, value)
        )
        verdict = self.table.check_record(event, id_json, self.interval, short_json)
        if verdict is Verdict.FIRST:
            return value
        if verdict is Verdict.LATE:
            self.table.divert_late_record(event, key, _get_headers(event))
        raise Skip

    async def send_to_same_partition(self, topic: str, value: Any) -> Any:
        """Forward the current record to the partition of ``topic`` that has its number."""
        event = _get_current_record()
        key, headers = event.batch.run.keys[event.index], readdress_key_header(event, topic)
        await forward_unchanged(event, topic, key, event.batch.number, headers or None)
        return value

    async def send_to_id(self, value: Any) -> Any:
        """Repartition the current record by its deduplication id, through the ``by_id`` topic.

        Duplicates then meet in one partition. A header holds the record's original partition
        and key, so that both can be restored after the check for duplicates.
        """
        event, topics = _get_current_record(), self._get_topics()
        if _is_tombstone(event):  # It takes the same way, so as not to overtake others.
            own_id = b'%b%b"' % (_TOMBSTONE_ID, event.take_call_id().encode())
            id_json, short_json = await self._encode_tombstone_id(value) or (own_id, None)
        else:
            id_json, short_json = await self._encode_id(self.get_id, value)
        key, number = event.batch.run.keys[event.index], event.batch.number
        origin = b"%d" % number if key is None else b"%d %b" % (number, key)
        headers = [*readdress_key_header(event, str(topics.unique)), (ORIGIN_HEADER, origin)]
        if short_json is not None:
            headers.append((_WHOLE_ID_HEADER, id_json))
        await forward_unchanged(event, str(topics.by_id), short_json or id_json, None, headers)
        return value

    async def check_and_send_to_origin(self, value: Any) -> Any:
        """Check a record for duplicates, and send it back to its original key and partition.

        The record was repartitioned by its deduplication id for this check. A duplicate is
        not sent. A late record goes to the late topic instead.
        """
        event = _get_current_record()
        headers = _get_headers(event)
        by_name = dict(headers)
        verdict, id_json = Verdict.FIRST, event.batch.run.keys[event.index] or b""
        if not (_is_tombstone(event) and id_json.startswith(_TOMBSTONE_ID)):
            whole_json = by_name.get(_WHOLE_ID_HEADER, b"")
            short_json = b"" if whole_json else None  # The record key is the short id.
            verdict = self.table.check_record(event, whole_json, self.interval, short_json)
        if verdict is Verdict.DUPLICATE:
            return value
        number, has_key, raw_key = by_name[ORIGIN_HEADER].partition(b" ")
        key = raw_key if has_key else None
        headers = [each for each in headers if each[0] not in (ORIGIN_HEADER, _WHOLE_ID_HEADER)]
        if verdict is Verdict.LATE:
            self.table.divert_late_record(event, key, headers)
        else:
            unique = str(self._get_topics().unique)
            await forward_unchanged(event, unique, key, int(number), headers or None)
        return value

    def _get_topics(self) -> DeduplicationTopics:
        return cast("DeduplicationTopics", self.table.topics)


def check_value_unchanged(value: Any) -> Any:
    """Return ``value``, after checking that no stream processor has replaced it.

    ``deduplicate()`` repartitions records with their original values. If a processor before
    ``deduplicate()`` returned a different value, that value would be lost. This function raises
    `ConfigError` in that case.
    """
    event = _get_current_record()
    if value is not event.value and not isinstance(event.value, ReqRepRequest):
        raise ConfigError(
            f"Agent {event.channel.cursor.owner}: a stream processor replaces the values before "
            "deduplicate(), but the records are then repartitioned with their original values. "
            f"The current transaction was not committed. Add the processor afterwards. {_GUIDE}"
        )
    return value


def _get_current_record() -> RecordEvent:
    return cast("RecordEvent", current_record())


def _is_tombstone(event: RecordEvent) -> bool:
    return event.batch.run.values[event.index] is None


def _get_headers(event: RecordEvent) -> list[Any]:
    headers = event.batch.run.headers
    return [] if headers is None else [*(headers[event.index] or ())]


def _build_record_error(problem: str, remedy: str) -> SerializationError:
    error = SerializationError(
        f"deduplicate() cannot check a record that {problem}. The agent did not get the record. "
        f"{remedy}. {_GUIDE}"
    )
    error.is_lasting = True
    return error
