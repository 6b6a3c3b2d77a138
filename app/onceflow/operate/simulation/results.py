"""Collects the results of a run in a form that does not depend on order or on Kafka timestamps."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator
from types import CodeType
from typing import Any, Final

from onceflow.columns.json_parsing import plain_json
from onceflow.engine.failures.dead_letters import ERROR, STACK, TOPIC
from onceflow.engine.runtime.runtime import Runtime
from onceflow.engine.runtime.topology_description import TopicRole, Topology, topology_of
from onceflow.engine.tables.global_table import GlobalReads
from onceflow.engine.tables.row_layouts import plain, shape_of
from onceflow.ids import LEADER_SUFFIX
from onceflow.observe.logs import without_libraries
from onceflow.operate.dlq.dead_letters import split_headers
from onceflow.operate.simulation.protocol import Result
from onceflow.operate.state.table_reader import Changes, StateSource, rows_of
from onceflow.simulation.kafka import Cluster, StoredRecord
from onceflow.simulation.sinks import Database

DEAD_LETTERS: Final = "the dead-letter queue"

_ENGINE_HEADERS: Final = ("onceflow-", "Faust-", "traceparent", "tracestate")
_ROWS_MAX: Final = 1_000_000

_TIMED_METHODS: Final = frozenset(
    {"take", "take_events", "take_with_timestamp", "noack_take", "noack", "batches"}
    | {"group_by", "through", "ask", "lookup", "wait_for", "timeout"}
)
"""Calls whose results depend on timing, or on the order of several partitions."""


class ResultLog:
    """The results of a run, each with the step after which it was first seen.

    Attributes:
        results: By destination.
        errors: The errors of the dead-letter records.
    """

    def __init__(self, kafka: Cluster, inputs: Container[tuple[str, int, int]]) -> None:
        self.results: dict[str, list[Result]] = defaultdict(list)
        self.errors: list[str] = []
        self._kafka = kafka
        self._inputs = inputs
        self._internal = set[str]()
        self._seen: dict[str, int] = defaultdict(int)

    def collect(self, runtime: Runtime, databases: Iterable[Database], step: int) -> None:
        """Add the records and sink rows that have been committed since the last call."""
        self._internal |= runtime.context.own_topics
        for topic in self._kafka.topics():
            records = self._kafka.records(topic)
            new, self._seen[topic] = records[self._seen[topic] :], len(records)
            if topic == runtime.context.dead_letter_topic:
                self.results[DEAD_LETTERS] += [self._dead_letter(each, step) for each in new]
            elif topic not in self._internal and not _is_internal(runtime, topic):
                self.results[f"topic {topic}"] += [
                    Result(_text(each.key), _value_of(each), step)
                    for each in new
                    if (topic, each.partition, each.offset) not in self._inputs
                ]
        for database in databases:
            seen = f"sink {id(database)}"
            new, self._seen[seen] = database.rows[self._seen[seen] :], len(database.rows)
            self.results[f"sink {database.name}"] += [Result("", repr(row), step) for row in new]

    def collect_tables(self, runtime: Runtime) -> None:
        """Add the final entries of all tables, apart from the internal ones of joins."""
        of_joins = {part for join in runtime.context.joins for part in join.parts}
        for table in runtime.state_registry.sources():
            if f"table:{table.name}" in of_joins:
                continue
            changes: dict[int, list[Changes]] = defaultdict(list)
            for record in self._kafka.records(table.changelog_topic_name):
                changes[record.partition].append(([record.key], [record.value]))
            source = StateSource(table.name, table.changelog_topic_name, shape_of(table), ())
            self.results[f"table {table.name}"] = [
                Result(_shown(row.key), _shown(row.value), -1)
                for number, each in sorted(changes.items())
                for row in rows_of(source, number, each, _ROWS_MAX)
            ]

    def _dead_letter(self, record: StoredRecord, step: int) -> Result:
        about, _ = split_headers(record.headers or [])
        self.errors.append(without_libraries(about.get(STACK) or about.get(ERROR, "")))
        return Result(_text(record.key), f"{_text(record.value)} of {about.get(TOPIC)}", step)


def input_topics(topology: Topology) -> list[str]:
    """Return the topics that the application reads, and that only other programs write."""
    return [each.name for each in topology.topics if each.roles == (TopicRole.SOURCE,)]


def is_order_independent(runtime: Runtime) -> bool:
    """Return whether the results follow from the order of the records within each partition.

    That is certain only for a single agent that processes one topic record by record, without event
    time, background tasks or global tables.
    """
    app: Any = runtime.app
    topology = topology_of(runtime)
    if len(app.agents) != 1 or len(topology.read_topics) != 1 or not input_topics(topology):
        return False
    (agent,) = app.agents.values()
    has_tasks = bool(app._app_tasks or app._extra_services)  # noqa: SLF001 - Faust has no accessor
    has_shared_state = any(
        isinstance(table, GlobalReads) or table.windows is not None
        for table in runtime.state_registry.tables()
    )
    return not (
        has_tasks
        or has_shared_state
        or runtime.context.has_event_time
        or runtime.state_registry.aggregates
        or agent.concurrency > 1
        or not hasattr(agent.fun, "__code__")
        or _TIMED_METHODS.intersection(_names_in(agent.fun.__code__))
    )


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


def _is_internal(runtime: Runtime, topic: str) -> bool:
    conf: Any = runtime.app.conf
    is_own = topic.startswith(f"{conf.id}-") and topic.endswith(("-outbox", LEADER_SUFFIX))
    return is_own or topic.startswith((conf.reply_to_prefix, "__"))


def _value_of(record: StoredRecord) -> str:
    headers = {
        name: _text(value)
        for name, value in record.headers or ()
        if not name.startswith(_ENGINE_HEADERS)
    }
    return _text(record.value) + (f" with headers {headers}" if headers else "")


def _text(raw: bytes | None) -> str:
    return _shown(plain(raw, is_json=True)) if raw is not None else ""


def _shown(value: object) -> str:
    return value if isinstance(value, str) else plain_json(value).decode()
