"""Implements ``onceflow try``: runs an application on lines of text, without Kafka.

The application runs in the real engine, but its topics are in memory (`onceflow.testing`). So
nothing outside the process changes. The results are the output records and the final table
contents.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from types import TracebackType
from typing import Any, Final, NamedTuple, Self

from onceflow.engine.context.run_mode import RunMode, build_try_mode
from onceflow.engine.event_time.ttl_cutoff import compute_ttl_cutoff_ms
from onceflow.engine.failures.dead_letters import ERROR, STACK, TOPIC, split_dead_letter_headers
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import TopicRole, describe_topology
from onceflow.engine.serde.schema_codec import use_json_for_schemas
from onceflow.engine.tables.row_decoders import create_row_decoder, decode_for_display
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.diagnostics import Diagnostic
from onceflow.observe.logs import strip_library_frames
from onceflow.operate.records.input_line_encoder import (
    EncodedLineRecord,
    LineFormat,
    LineToRecordEncoder,
)
from onceflow.operate.state.changelog_entries import (
    ChangelogBatch,
    StateRow,
    TableChangelogSource,
    materialize_entries_from_changelog,
)
from onceflow.testing import TopologyDriver
from onceflow.testing.memory_clients import PendingRecord, Record

_SETTLE_TIMEOUT_S: Final = 3_600.0
"""Timeout for processing one batch of lines. It is long because an application may be slow."""

_UNBATCHED_LINES: Final = 200
"""The number of initial input lines that are processed one by one instead of in batches.

This makes their results appear in input order.
"""


class DecodedOutputRecord(NamedTuple):
    """A record that the application has sent, decoded as JSON or text if possible."""

    topic: str
    key: Any
    value: Any
    timestamp_ms: int


class DecodedDeadLetter(NamedTuple):
    """A record that the application dead-lettered, decoded for display.

    Fields:
        error: the stack trace and error message, without library frames.
    """

    topic: str
    value: Any
    error: str


def decode_produced_record(
    topic: str, record: PendingRecord | Record, dead_letters: str
) -> DecodedOutputRecord | DecodedDeadLetter:
    """Decode a produced record for display. ``dead_letters`` names the dead-letter topic."""
    value = decode_for_display(record.value, is_json=True)
    if topic == dead_letters:
        headers, _ = split_dead_letter_headers(record.headers or [])
        return DecodedDeadLetter(
            headers[TOPIC], value, strip_library_frames(headers.get(STACK, headers[ERROR]))
        )
    at_ms = (
        record.timestamp_ms or 0 if isinstance(record, PendingRecord) else record.timestamp * 1000
    )
    return DecodedOutputRecord(
        topic, decode_for_display(record.key, is_json=True), value, round(at_ms)
    )


class _TryDriver(TopologyDriver):
    def _build_mode(self) -> RunMode:
        return build_try_mode(super()._build_mode())


class InMemoryAppRun:
    """Runs an application with in-memory topics instead of Kafka, for ``onceflow try``.

    Use it as an asynchronous context manager.
    """

    def __init__(self, app: Any, directory: Path, line_format: LineFormat) -> None:
        topology = describe_topology(get_runtime(app))
        self.inputs = [
            topic.name
            for topic in topology.topics
            if not topic.is_own and topic.roles == (TopicRole.SOURCE,)
        ]
        self.patterns = [each.pattern for each in topology.patterns]
        self.is_strict = get_runtime(app).context.settings.strict
        """Whether the app is strict. The run is not, so that it finds all diagnostics."""
        self._app = app
        self._line_format = line_format
        self._hidden_topics = {
            e.name for e in topology.topics if e.is_own and TopicRole.LATE not in e.roles
        }
        self._driver = _TryDriver(app, directory, settle_s=_SETTLE_TIMEOUT_S)
        self._exit_stack = AsyncExitStack()
        self._fed: set[str] = set()
        self._is_key_unknown = not (line_format.fields.has_key or line_format.separator)
        self._seen = 0
        self._unbatched_left = _UNBATCHED_LINES

    async def __aenter__(self) -> Self:
        self._exit_stack.enter_context(use_json_for_schemas())
        await self._exit_stack.enter_async_context(self._driver)
        return self

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._exit_stack.__aexit__(error_type, error, traceback)

    def _accept_any_table_key(self) -> None:
        """The input does not say which keys its records have, and is in one partition."""
        self._is_key_unknown = False
        context = get_runtime(self._app).context
        kinds = DiagnosticKind.TABLE_KEY_SPLIT, DiagnosticKind.GLOBAL_TABLE_CONFLICT
        ignored = *context.settings.ignore_diagnostics, *kinds
        context.settings = context.settings.model_copy(update={"ignore_diagnostics": ignored})

    def create_encoder(self, topic: str) -> LineToRecordEncoder:
        """Return an encoder for one input of ``topic``."""
        return LineToRecordEncoder(self._app, topic, self._line_format)

    async def process_records(self, topic: str, records: Sequence[EncodedLineRecord]) -> None:
        """Feed records of ``topic`` to the application, and wait for their processing.

        Raises:
            WorkerFailed: an error occurred that would have stopped a real worker.
        """
        self._hidden_topics.add(topic)
        self._fed.add(topic)
        for key, value, time_s, headers in records:
            number = 0 if key is None else None  # else keyless input would split the state
            if key is None and self._is_key_unknown:
                self._accept_any_table_key()
            await self._driver.feed(
                topic,
                value,
                key=key,
                partition=number,
                timestamp=time_s,
                headers=headers or None,
            )
            if self._unbatched_left:
                self._unbatched_left -= 1
                await self._driver.settle()
        await self._driver.settle()

    async def finish(self) -> None:
        """Advance time at the end of the input, to close open windows and fire pending timers."""
        await self._driver.finish()

    @property
    def diagnostics(self) -> list[Diagnostic]:
        """All diagnostics, with the advice last."""
        return [*self._driver.diagnostics, *self._driver.advice]

    def list_unread_topics(self) -> list[str]:
        """Return the topics that were fed, and that the application does not read."""
        runtime = get_runtime(self._app)
        read = {*describe_topology(runtime).read_topics, *runtime.context.topology.partition_counts}
        return sorted(self._fed - read)

    def take_new_results(self) -> Iterator[DecodedOutputRecord | DecodedDeadLetter]:
        """Yield the records that were sent or dead-lettered since the last call, in order."""
        dead_letters = get_runtime(self._app).context.dead_letter_topic
        arrived = self._driver.arrived(self._seen)
        self._seen += len(arrived)
        for topic, record in arrived:
            if topic not in self._hidden_topics or topic == dead_letters:
                yield decode_produced_record(topic, record, dead_letters)

    def read_tables(self, limit: int) -> Iterator[tuple[str, list[StateRow]]]:
        """Yield each table's name and its entries, at most ``limit`` per partition.

        The internal tables of joins are skipped.
        """
        runtime = get_runtime(self._app)
        join_tables = {part for join in runtime.context.topology.joins for part in join.parts}
        for source in runtime.state_registry.list_state_sources():
            if f"table:{source.name}" in join_tables:
                continue
            changes: dict[int, list[ChangelogBatch]] = {}
            for record in self._driver.outputs(source.changelog_topic_name):
                changes.setdefault(record.partition, []).append(([record.key], [record.value]))
            watermarks = runtime.tasks.watermarks
            cutoffs_ms = {n: compute_ttl_cutoff_ms(watermarks, source, n) for n in changes}
            state_source = TableChangelogSource(
                source.name, source.changelog_topic_name, create_row_decoder(source), (), cutoffs_ms
            )
            rows: list[StateRow] = []
            for number, each in sorted(changes.items()):
                rows += materialize_entries_from_changelog(state_source, number, each, limit)
            if rows:
                yield source.name, rows
