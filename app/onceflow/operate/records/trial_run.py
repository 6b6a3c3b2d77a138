"""Runs an application on lines of text instead of Kafka, and returns its results and tables.

The application runs in the real engine, on a log in memory (`onceflow.testing`), so that nothing
outside the process changes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from types import TracebackType
from typing import Any, Final, NamedTuple, Self

from onceflow.engine.failures.dead_letters import ERROR, STACK, TOPIC
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.engine.runtime.topology_description import TopicRole, topology_of
from onceflow.engine.serde.schema_codec import json_for_schemas
from onceflow.engine.tables.row_layouts import plain, shape_of
from onceflow.observe.logs import without_libraries
from onceflow.operate.dlq.dead_letters import split_headers
from onceflow.operate.records.line_encoder import LineForm, LineWriter
from onceflow.operate.records.line_parser import Line
from onceflow.operate.state.table_reader import Changes, StateRow, StateSource, rows_of
from onceflow.testing import TopologyDriver
from onceflow.testing.memory_clients import Entry, Record

_SETTLE_S: Final = 3_600.0
"""An application may need long for the records of one arrival."""

_SINGLE: Final = 200
"""This many lines are processed one by one, so that results are in the order of the input."""


class Sent(NamedTuple):
    """A record that the application has sent, decoded as JSON or text if possible."""

    topic: str
    key: Any
    value: Any
    timestamp_ms: int


class Failed(NamedTuple):
    """A record that the application gave up.

    Fields:
        error: lines of text: the place in the application that raised the error, and its message.
    """

    topic: str
    value: Any
    error: str


def result_of(topic: str, record: Entry | Record, dead_letters: str) -> Sent | Failed:
    """Return a record that an application has sent as people read it."""
    value = plain(record.value, is_json=True)
    if topic == dead_letters:
        about, _ = split_headers(record.headers or [])
        return Failed(about[TOPIC], value, without_libraries(about.get(STACK, about[ERROR])))
    at_ms = record.timestamp_ms or 0 if isinstance(record, Entry) else record.timestamp * 1000
    return Sent(topic, plain(record.key, is_json=True), value, round(at_ms))


class Trial:
    """An application that runs on a log in memory; an asynchronous context manager."""

    def __init__(self, app: Any, directory: Path, form: LineForm) -> None:
        topology = topology_of(runtime_of(app))
        self.inputs = [
            topic.name
            for topic in topology.topics
            if not topic.is_own and topic.roles == (TopicRole.SOURCE,)
        ]
        self._app = app
        self._form = form
        self._hidden = {topic.name for topic in topology.topics if topic.is_own}
        self._driver = TopologyDriver(app, directory, settle_s=_SETTLE_S)
        self._life = AsyncExitStack()
        self._seen = 0
        self._single = _SINGLE

    async def __aenter__(self) -> Self:
        runtime = runtime_of(self._app)
        runtime.context.settings = runtime.context.settings.model_copy(update={"retries_max": 0})
        self._life.enter_context(json_for_schemas())
        await self._life.enter_async_context(self._driver)
        return self

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._life.__aexit__(error_type, error, traceback)

    async def process(self, topic: str, lines: Sequence[Line]) -> None:
        """Process lines as records of a topic.

        Raises:
            WorkerFailed: a worker would have stopped.
        """
        self._hidden.add(topic)
        writer = LineWriter(self._app, topic, self._form)
        for line in lines:
            key, value, time_s, headers = await writer.record(line)
            number = 0 if key is None else None  # else one customer would be in many partitions
            await self._driver.feed(
                topic,
                value,
                key=key,
                partition=number,
                timestamp=time_s,
                headers=headers or None,
            )
            if self._single:
                self._single -= 1
                await self._driver.settle()
        await self._driver.settle()

    async def finish(self) -> None:
        """Close windows and fire timers that wait for time to pass."""
        await self._driver.finish()

    def news(self) -> Iterator[Sent | Failed]:
        """Yield the records sent since the last call, in their order, and records that failed."""
        dead_letters = runtime_of(self._app).context.dead_letter_topic
        arrived = self._driver.arrived(self._seen)
        self._seen += len(arrived)
        for topic, record in arrived:
            if topic not in self._hidden or topic == dead_letters:
                yield result_of(topic, record, dead_letters)

    def tables(self, limit: int) -> Iterator[tuple[str, list[StateRow]]]:
        """Yield each table's name and the first rows of its partitions; omit tables of joins."""
        runtime = runtime_of(self._app)
        of_joins = {part for join in runtime.context.joins for part in join.parts}
        for source in runtime.state_registry.sources():
            if f"table:{source.name}" in of_joins:
                continue
            changes: dict[int, list[Changes]] = {}
            for record in self._driver.outputs(source.changelog_topic_name):
                changes.setdefault(record.partition, []).append(([record.key], [record.value]))
            found = StateSource(source.name, source.changelog_topic_name, shape_of(source), ())
            rows: list[StateRow] = []
            for number, each in sorted(changes.items()):
                rows += rows_of(found, number, each, limit)
            if rows:
                yield source.name, rows
