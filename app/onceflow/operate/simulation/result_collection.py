"""Collects the output records, sink rows and table entries of a simulated run.

The results are stored so that runs can be compared regardless of order and Kafka timestamps.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator
from types import CodeType
from typing import Any, Final

from onceflow.engine.clients.standby_topic import standby_topic_name
from onceflow.engine.failures.dead_letters import ERROR, STACK, TOPIC, split_dead_letter_headers
from onceflow.engine.runtime.runtime import EngineRuntime
from onceflow.engine.runtime.topology_description import TopicRole, Topology, describe_topology
from onceflow.engine.tables.global_table import ReplicatedTable
from onceflow.engine.tables.row_decoders import create_row_decoder, decode_for_display
from onceflow.ids import EMPTY_TOPIC_SUFFIXES, Partition
from onceflow.observe.logs import strip_library_frames
from onceflow.operate.simulation.sandbox_messages import ObservedResult
from onceflow.operate.state.changelog_entries import (
    ChangelogBatch,
    TableChangelogSource,
    materialize_entries_from_changelog,
)
from onceflow.serialization.json_parsing import encode_plain_json
from onceflow.simulation.kafka import Cluster, StoredRecord
from onceflow.simulation.sinks import SimulatedDatabase

DEAD_LETTERS: Final = "the dead-letter queue"

_ENGINE_HEADERS: Final = ("onceflow-", "Faust-", "traceparent", "tracestate")
_ROWS_MAX: Final = 1_000_000

_TIMED_METHODS: Final = frozenset(
    {"take", "take_events", "take_with_timestamp", "noack_take", "noack", "batches"}
    | {"group_by", "through", "ask", "lookup", "wait_for", "timeout"}
)
"""The names of methods, such as ``take``, that make an application's results depend on timing.

Timing includes the order in which records from different partitions arrive.
"""


class RunResultCollector:
    """Collects the output records, sink rows and table entries of a simulated run.

    The input is fed in numbered groups, called steps. Each result is stored with the number of the
    step that produced it.

    Attributes:
        results: Maps each topic, sink and table to the results that were observed there.
        errors: The error text of each dead-letter record.
    """

    def __init__(self, kafka: Cluster, inputs: Container[tuple[str, int, int]]) -> None:
        self.results: dict[str, list[ObservedResult]] = defaultdict(list)
        self.errors: list[str] = []
        self._kafka = kafka
        self._inputs = inputs
        self._internal = set[str]()
        self._failed: dict[tuple[str, str], set[tuple[int, int]]] = defaultdict(set)
        self._seen: dict[str, int] = defaultdict(int)

    def exclude_own_topics(self, runtime: EngineRuntime) -> None:
        """Note a worker's internal topics. One that has just started may not know them all."""
        own = runtime.context.own_topics - {runtime.context.own_late_topic}
        self._internal |= {*own, standby_topic_name(runtime.app.conf.id)}
        for topic in self._internal:
            self.results.pop(f"topic {topic}", None)

    def collect(
        self, runtime: EngineRuntime, databases: Iterable[SimulatedDatabase], step: int
    ) -> None:
        """Collect the records and sink rows committed since the last call, tagged with ``step``."""
        self.exclude_own_topics(runtime)
        for topic in self._kafka.topics():
            records = self._kafka.records(topic)
            new, self._seen[topic] = records[self._seen[topic] :], len(records)
            if topic == runtime.context.dead_letter_topic:
                self.results[DEAD_LETTERS] += [self._record_dead_letter(each, step) for each in new]
            elif topic not in self._internal and not _is_internal_topic(runtime, topic):
                self.results[f"topic {topic}"] += [
                    ObservedResult(_decode_for_display(each.key), _format_record_value(each), step)
                    for each in new
                    if (topic, each.partition, each.offset) not in self._inputs
                ]
        for database in databases:
            seen = f"sink {id(database)}"
            new, self._seen[seen] = database.rows[self._seen[seen] :], len(database.rows)
            self.results[f"sink {database.name}"] += [
                ObservedResult("", repr(row), step) for row in new
            ]

    def record_failure(self, agent: str, partition: Partition, offset: int) -> None:
        """Note a record that an agent has given up, with or without a dead letter."""
        self._failed[partition.topic, agent].add((partition.number, offset))

    def list_failed_topics(self, runtime: EngineRuntime, inputs: set[str]) -> list[str]:
        """Return the topics whose records were all given up, or all inputs if none is read."""
        if inputs.isdisjoint(runtime.context.topology.partition_counts):
            return sorted(inputs)
        failed = self._failed.items()
        return sorted(
            {topic for (topic, _), each in failed if len(each) >= len(self._kafka.records(topic))}
        )

    def collect_tables(self, runtime: EngineRuntime) -> None:
        """Add the final entries of each table to ``results``, skipping internal join tables."""
        join_tables = {part for join in runtime.context.topology.joins for part in join.parts}
        for table in runtime.state_registry.list_state_sources():
            if f"table:{table.name}" in join_tables:
                continue
            changes: dict[int, list[ChangelogBatch]] = defaultdict(list)
            for record in self._kafka.records(table.changelog_topic_name):
                changes[record.partition].append(([record.key], [record.value]))
            source = TableChangelogSource(
                table.name, table.changelog_topic_name, create_row_decoder(table), ()
            )
            self.results[f"table {table.name}"] = [
                ObservedResult(_format_value(row.key), _format_value(row.value), -1)
                for number, each in sorted(changes.items())
                for row in materialize_entries_from_changelog(source, number, each, _ROWS_MAX)
            ]

    def _record_dead_letter(self, record: StoredRecord, step: int) -> ObservedResult:
        headers, _ = split_dead_letter_headers(record.headers or [])
        self.errors.append(strip_library_frames(headers.get(STACK) or headers.get(ERROR, "")))
        return ObservedResult(
            _decode_for_display(record.key),
            f"{_decode_for_display(record.value)} of {headers.get(TOPIC)}",
            step,
        )


def list_input_topics(topology: Topology) -> list[str]:
    """Return the topics that the application reads, and that only other programs write."""
    return [each.name for each in topology.topics if each.roles == (TopicRole.SOURCE,)]


def is_order_independent(runtime: EngineRuntime) -> bool:
    """Return whether the application's results are certain not to depend on timing.

    The results then depend only on the order of records within each partition.
    """
    app: Any = runtime.app
    topology = describe_topology(runtime)
    if len(app.agents) != 1 or len(topology.read_topics) != 1 or not list_input_topics(topology):
        return False
    (agent,) = app.agents.values()
    has_tasks = bool(app._app_tasks or app._extra_services)  # noqa: SLF001 - Faust has no accessor
    has_shared_state = any(
        isinstance(table, ReplicatedTable)
        or table.windows is not None
        or table.kind.ttl_ms is not None
        for table in runtime.state_registry.list_tables()
    )
    return not (
        has_tasks
        or has_shared_state
        or runtime.context.topology.has_event_time
        or runtime.state_registry.aggregates
        or agent.concurrency > 1
        or not hasattr(agent.fun, "__code__")
        or _TIMED_METHODS.intersection(_iter_referenced_names(agent.fun.__code__))
    )


def _iter_referenced_names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _iter_referenced_names(constant)


def _is_internal_topic(runtime: EngineRuntime, topic: str) -> bool:
    conf: Any = runtime.app.conf
    is_own = topic.startswith(f"{conf.id}-") and topic.endswith(("-outbox", *EMPTY_TOPIC_SUFFIXES))
    return is_own or topic.startswith((conf.reply_to_prefix, "__"))


def _format_record_value(record: StoredRecord) -> str:
    headers = {
        name: _decode_for_display(value)
        for name, value in record.headers or ()
        if not name.startswith(_ENGINE_HEADERS)
    }
    return _decode_for_display(record.value) + (f" with headers {headers}" if headers else "")


def _decode_for_display(raw: bytes | None) -> str:
    return _format_value(decode_for_display(raw, is_json=True)) if raw is not None else ""


def _format_value(value: object) -> str:
    return value if isinstance(value, str) else encode_plain_json(value).decode()
