"""Asks the registry for the schemas that queued records name; see `Intake` for the queues.

So agents never wait for the registry, and no record is blamed if it is away: the records that need
a schema wait, in their order, and all others go on. Event loop only.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from faust.types import AppT, SchemaT

from onceflow.engine.clients.context import Context
from onceflow.engine.clients.topic_creation import plans_of
from onceflow.engine.execution.epoch_inbox import Inbox
from onceflow.engine.serde.schema_codec import NamingCodec, SchemaPart, TopicSchemas, naming_codec
from onceflow.engine.topology.dataflow_graph import Graph
from onceflow.errors import OnceflowError
from onceflow.ids import Partition
from onceflow.kafka.records import Run
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.schemas.registered_schema import KEY_HEADER, VALUE_HEADER, Use, take_from_headers
from onceflow.schemas.registry import RETRY_S

log = EventLogger(__name__)

_QUESTIONS_AT_ONCE: Final = 4
"""Requests to the registry at a time. Several, so that one without an answer does not block the
rest."""


class Naming(NamedTuple):
    """The codecs of a topic's keys and values that name schemas; None for the others.

    Fields:
        described: the topic's types and serializers, by its first declaration.
    """

    keys: NamingCodec | None
    values: NamingCodec | None
    described: SchemaT


def note_naming(naming: dict[str, Naming], topics: Iterable[str], described: SchemaT) -> None:
    """Record how topics are described, if their keys or values name schemas."""
    keys = naming_codec(described.key_serializer)
    values = naming_codec(described.value_serializer)
    if keys is None and values is None:
        return
    for topic in topics:
        # Two agents may describe a topic differently.
        known = naming.get(topic, Naming(None, None, described))
        naming[topic] = Naming(known.keys or keys, known.values or values, known.described)


def parts_in_use(
    app: AppT, graph: Graph, codecs: Mapping[str, Naming]
) -> Iterator[tuple[SchemaPart, frozenset[Use]]]:
    """Yield the keys and values in the topics of an app that name schemas, and how they are used.

    Topics that no agent is known to write to count as only read: a first send checks again.
    """
    plans = plans_of(app)
    found = [graph.connections(agent) for agent in app.agents.values()]
    read = {name for each in found for name in each.reads}
    written = {name for each in found for name in each.sends}
    for topic, naming in sorted(codecs.items()):
        if topic in plans and plans[topic].is_internal:
            continue  # Records are sent there unchanged.
        uses = frozenset({Use.WRITE} if topic in written else {Use.READ})
        if topic in read:
            uses |= {Use.READ}
        for part in TopicSchemas.of(app, naming.described, topic) or ():
            if part is not None:
                yield part, uses


class SchemaWait:
    """The schemas that queued records lack."""

    def __init__(
        self,
        context: Context,
        graph: Graph,
        naming: dict[str, Naming],
        inbox: Inbox,
        lacking: Callable[[bytes], list[Partition]],
        learnt: Callable[[bytes], None],
    ) -> None:
        """Each schema is named by the prefix of its values.

        Args:
            context: of the app.
            graph: tells which topics the app reads and writes.
            naming: `TopicRegistry.naming`.
            inbox: runs the requests.
            lacking: returns the partitions whose queued records lack a schema.
            learnt: called when a schema is known.
        """
        self._context = context
        self._graph = graph
        self._naming = naming
        self._inbox = inbox
        self._partitions_lacking = lacking
        self._learnt = learnt
        self._asking: set[bytes] = set()
        self._turns = asyncio.Semaphore(_QUESTIONS_AT_ONCE)
        self._troubles: dict[bytes, str] = {}
        """Per schema that could not be fetched yet the reason."""

    @property
    def why(self) -> str:
        """Why records wait, for the worker's health; empty while the registry answers."""
        trouble = next(iter(self._troubles.values()), "")
        return trouble and f"records are waiting for their schemas: {trouble}"

    async def start(self) -> None:
        """Return when the registry has answered, if a topic needs it."""
        naming = self._naming
        for topic, (_, _, described) in list(naming.items()):
            # The application may have registered codecs of its own with these names since.
            if not any(map(naming_codec, (described.key_serializer, described.value_serializer))):
                del naming[topic]
        if naming:
            # In a thread, because making the client alone takes a third of a second.
            await asyncio.to_thread(self._ask_first)

    def _ask_first(self) -> None:
        """Check that the registry answers and no schema has rules; raises as `start`. Blocks."""
        schemas = self._context.schemas
        schemas.registry.check()
        for part, uses in parts_in_use(self._context.app, self._graph, self._naming):
            schemas.check_rules(part.wish(), uses)

    def lacking(self, run: Run) -> set[bytes]:
        """Return the schemas of a run that are not known, and begin to request them."""
        naming = self._naming.get(run.topic)
        if naming is None:
            return set()
        lacking: set[bytes] = set()
        columns = ((naming.keys, run.keys, KEY_HEADER), (naming.values, run.values, VALUE_HEADER))
        for codec, column, header in columns:
            if codec is None:
                continue
            if run.headers is not None:
                take_from_headers(column, run.headers, header)
            lacking |= self._context.schemas.lacking(codec.naming(column))
        for prefix in lacking - self._asking:
            self._asking.add(prefix)
            self._inbox.spawn(self._ask(prefix))
        return lacking

    async def _ask(self, prefix: bytes) -> None:
        """Request a schema until no record waits for it."""
        try:
            while self._partitions_lacking(prefix):
                try:
                    async with self._turns:
                        await asyncio.to_thread(self._context.schemas.learn, prefix)
                except OnceflowError as error:
                    self._tell(prefix, error)
                    await asyncio.sleep(RETRY_S)
                else:
                    self._learnt(prefix)
        finally:
            # Deleted at once, so that the next run that lacks the schema requests it again.
            self._asking.remove(prefix)
            self._troubles.pop(prefix, None)

    def _tell(self, prefix: bytes, error: OnceflowError) -> None:
        self._context.trouble.note(error)
        if str(error) not in self._troubles.values():
            held = self._partitions_lacking(prefix)
            log.error(
                LogEvent.PARTITIONS_HELD_BACK,
                partitions=sorted(f"{each.topic}-{each.number}" for each in held),
                error=str(error),
                meaning="these partitions are paused until a schema that their records need has "
                "been fetched; other partitions continue",
            )
        self._troubles[prefix] = str(error)
