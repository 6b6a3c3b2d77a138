"""Fetches schemas from the Schema Registry before agents receive the records.

A record with an unknown schema waits in `RecordIntake`, and later records of its partition wait
behind it. Other partitions continue. Agents therefore never block on the registry, and no record
fails if the registry is unavailable. This module runs only on the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from faust.types import AppT, SchemaT

from onceflow.engine.clients.topic_creation import get_topic_plans
from onceflow.engine.context.worker_context import WorkerContext, get_context
from onceflow.engine.execution.commit_event_queue import CommitEventInbox
from onceflow.engine.execution.original_topics import find_original_topic, needs_topic_header
from onceflow.engine.serde.schema_codec import (
    SchemaAwareCodec,
    SchemaSerde,
    TopicSchemaSerdes,
    find_record_name,
    get_schema_aware_codec,
)
from onceflow.engine.topology.dataflow_graph import DataflowGraph, get_dataflow_graph
from onceflow.errors import OnceflowError
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.schemas.reader_schemas import SchemaRequest, SchemaSource
from onceflow.schemas.registered_schema import (
    KEY_HEADER,
    VALUE_HEADER,
    SchemaAccessMode,
    prepend_header_schema_ids,
)
from onceflow.schemas.registry import RETRY_S

log = EventLogger(__name__)

_CONCURRENT_REQUESTS: Final = 4
"""The maximum number of concurrent Schema Registry requests.

With several requests, one slow schema does not delay the other schemas.
"""


class RegistryCodecs(NamedTuple):
    """The Schema Registry codecs of a topic's keys and values.

    A codec is None if the keys or values do not use the Schema Registry.

    Fields:
        described: the Faust schema (types and serializers) from the topic's first declaration.
    """

    keys: SchemaAwareCodec | None
    values: SchemaAwareCodec | None
    described: SchemaT


def register_registry_codecs(
    codecs: dict[str, RegistryCodecs], topics: Iterable[str], described: SchemaT
) -> None:
    """Add the Schema Registry codecs that ``topics`` use to the dict ``codecs``.

    ``described`` gives the key and value serializers of the topics. If neither serializer uses
    the registry, nothing is added. A codec that is already in the dict is kept.
    """
    keys = get_schema_aware_codec(described.key_serializer)
    values = get_schema_aware_codec(described.value_serializer)
    if keys is None and values is None:
        return
    for topic in topics:
        # Two agents may describe a topic differently.
        known = codecs.get(topic, RegistryCodecs(None, None, described))
        codecs[topic] = RegistryCodecs(known.keys or keys, known.values or values, known.described)


def iter_schema_uses(
    app: AppT, graph: DataflowGraph, codecs: Mapping[str, RegistryCodecs]
) -> Iterator[tuple[SchemaSerde, frozenset[SchemaAccessMode]]]:
    """Yield ``(serde, modes)`` for each Schema Registry serde of the app's topics.

    ``modes`` says whether the app reads the topic, writes it, or both. A topic counts as
    written only if an agent is known to send to it. All other topics count as read. If the
    app does send to one of those, the first send checks that topic's schemas again.
    """
    plans = get_topic_plans(app)
    found = [graph.get_agent_topics_and_tables(agent) for agent in app.agents.values()]
    read = {name for each in found for name in each.reads}
    written = {name for each in found for name in each.sends}
    for topic, naming in sorted(codecs.items()):
        if topic in plans and plans[topic].is_internal:
            continue  # Records are sent there unchanged.
        uses = frozenset({SchemaAccessMode.WRITE} if topic in written else {SchemaAccessMode.READ})
        if topic in read:
            uses |= {SchemaAccessMode.READ}
        for part in TopicSchemaSerdes.from_faust_schema(app, naming.described, topic) or ():
            if part is not None:
                yield part, uses


def describe_schema_source(
    app: AppT, topics: Iterable[str], part: str, kind: Any, original: str | None = None
) -> SchemaSource:
    """Describe where the keys or values of ``topics`` come from.

    ``kind`` is their declared class, and ``original`` the topic from which the application first
    read them, if the records name it.
    """
    context = get_context(app)
    names = tuple(topics)
    origins = get_dataflow_graph(app).find_origin_topics([original] if original else names)
    # No producer registers a schema for a repartition topic.
    produced = sorted(origins - context.topology.repartition_topics or origins)
    record_name = None if context.schemas.subjects == "topic" else find_record_name(kind)
    return SchemaSource(names, part, tuple(produced), record_name)


def _split_by_original_topic(
    app: AppT, run: RecordRun, column: Sequence[bytes | None]
) -> Iterable[tuple[str | None, Sequence[bytes | None]]]:
    """Group a run's keys or values by the original topic in their headers; None if it has none."""
    if not needs_topic_header(app, run.topic):
        return [(None, column)]
    groups: dict[str | None, list[bytes | None]] = {}
    for index, each in enumerate(column):
        groups.setdefault(find_original_topic(app, run, index), []).append(each)
    return groups.items()


def find_missing_schemas(
    context: WorkerContext, codecs: RegistryCodecs | None, run: RecordRun
) -> set[SchemaRequest]:
    """Return the schemas that a run needs and the cache lacks. Ids in headers move to the data."""
    lacking: set[SchemaRequest] = set()
    if codecs is None:
        return lacking
    app = context.app
    for codec, column, header, part, kind in (
        (codecs.keys, run.keys, KEY_HEADER, "key", codecs.described.key_type),
        (codecs.values, run.values, VALUE_HEADER, "value", codecs.described.value_type),
    ):
        if codec is None:
            continue
        if run.headers is not None:
            prepend_header_schema_ids(column, run.headers, header)
        for original, values in _split_by_original_topic(app, run, column):
            for side, payloads in codec.iter_schema_payloads(values):
                source = (
                    describe_schema_source(app, [run.topic], part, kind, original)
                    if side is None
                    else describe_schema_source(app, side.topics, part, side.value_type)
                )
                lacking |= context.schemas.find_unknown_schemas(source, payloads)
    return lacking


async def fetch_missing_schemas(
    context: WorkerContext, codecs: Mapping[str, RegistryCodecs], run: RecordRun
) -> None:
    """Fetch the unknown schemas of records that pass no queue. Wait out a registry's outage."""
    lacking = [*find_missing_schemas(context, codecs.get(run.topic), run)]
    while lacking:
        try:
            await asyncio.to_thread(context.schemas.fetch_schema, lacking[-1])
        except OnceflowError as error:
            context.transient_errors.record(error)
            await asyncio.sleep(RETRY_S)
        else:
            lacking.pop()


class SchemaPrefetcher:
    """Fetches schemas from the Schema Registry in the background, before records are decoded.

    A record whose schema is not cached yet waits in its queue until the schema has arrived.
    """

    def __init__(
        self,
        context: WorkerContext,
        graph: DataflowGraph,
        codecs: dict[str, RegistryCodecs],
        inbox: CommitEventInbox,
        lacking: Callable[[SchemaRequest], list[Partition]],
        on_fetched: Callable[[SchemaRequest], None],
    ) -> None:
        """Create the prefetcher.

        Args:
            context: the worker's context.
            graph: the graph that shows which topics the app reads and writes.
            codecs: the Schema Registry codecs by topic, from `TopicRegistry.schema_topics`.
            inbox: runs the Schema Registry requests as background jobs.
            lacking: returns the partitions whose queued records are waiting for a schema.
            on_fetched: is called when a schema has been fetched.
        """
        self._context = context
        self._graph = graph
        self._codecs = codecs
        self._inbox = inbox
        self._partitions_lacking = lacking
        self._on_fetched = on_fetched
        self._fetching: set[SchemaRequest] = set()
        self._semaphore = asyncio.Semaphore(_CONCURRENT_REQUESTS)
        self._errors: dict[SchemaRequest, str] = {}
        """The last error of each schema that could not be fetched yet."""

    @property
    def wait_reason(self) -> str:
        """A health check message about a failed schema fetch, or "" if no fetch is failing."""
        error = next(iter(self._errors.values()), "")
        return error and f"records are waiting for their schemas: {error}"

    async def start(self) -> None:
        """Check that the Schema Registry responds, if any topic needs it."""
        codecs = self._codecs
        for topic, (_, _, described) in list(codecs.items()):
            # The application may have registered codecs of its own with these names since.
            if not any(
                map(get_schema_aware_codec, (described.key_serializer, described.value_serializer))
            ):
                del codecs[topic]
        if codecs:
            # In a thread, because creating the client alone takes a third of a second.
            await asyncio.to_thread(self._check_registry)

    def _check_registry(self) -> None:
        """Check that the Schema Registry responds, and that no schema requires data rules.

        A schema can carry *data rules*, which the client is expected to execute on each record.
        onceflow does not execute them. This method blocks.
        """
        schemas = self._context.schemas
        schemas.registry.check_connection()
        for part, uses in iter_schema_uses(self._context.app, self._graph, self._codecs):
            schemas.check_no_required_data_rules(part.build_writer_spec(), uses)

    def request_missing_schemas(self, run: RecordRun) -> set[SchemaRequest]:
        """Start fetching the unknown schemas that these records need, and return them."""
        lacking = find_missing_schemas(self._context, self._codecs.get(run.topic), run)
        for request in lacking - self._fetching:
            self._fetching.add(request)
            self._inbox.spawn(self._fetch_schema(request))
        return lacking

    async def _fetch_schema(self, request: SchemaRequest) -> None:
        """Fetch a schema, and retry as long as any records are waiting for it."""
        try:
            while self._partitions_lacking(request):
                try:
                    async with self._semaphore:
                        await asyncio.to_thread(self._context.schemas.fetch_schema, request)
                except OnceflowError as error:
                    self._report_error(request, error)
                    await asyncio.sleep(RETRY_S)
                else:
                    self._on_fetched(request)
        finally:
            # Deleted at once, so that the next run that lacks the schema requests it again.
            self._fetching.remove(request)
            self._errors.pop(request, None)

    def _report_error(self, request: SchemaRequest, error: OnceflowError) -> None:
        self._context.transient_errors.record(error)
        if str(error) not in self._errors.values():
            held = self._partitions_lacking(request)
            log.error(
                LogEvent.PARTITIONS_HELD_BACK,
                partitions=sorted(f"{each.topic}-{each.number}" for each in held),
                error=str(error),
                meaning="these partitions are paused until a schema that their records need has "
                "been fetched; other partitions continue",
            )
        self._errors[request] = str(error)
