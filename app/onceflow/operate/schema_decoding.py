"""Decodes record keys and values for display, using their Schema Registry schemas."""

from __future__ import annotations

from collections.abc import Generator, Iterable
from contextlib import closing, contextmanager
from typing import Any

from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX
from onceflow.engine.intake.schema_prefetch import describe_schema_source
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.serde.sink_row_codec import format_nested_bytes
from onceflow.engine.tables.row_decoders import decode_for_display
from onceflow.engine.topology.agent_inspection import get_topic_names
from onceflow.operate.target_app import CommandTarget
from onceflow.schemas.registered_schema import get_schema_prefix
from onceflow.schemas.schema_cache import SCHEMA_READ_ERRORS
from onceflow.serialization.topics.json_codec import write_json


class TopicSchemas:
    """Decodes the keys and values of one topic for display, as the application's agents would."""

    def __init__(self, app: Any, topic: str) -> None:
        self._app = app
        self._topic = topic

    def decode(self, part: str, raw: bytes | None) -> Any:
        """Decode a "key" or "value" into JSON-compatible data, using its Schema Registry schema.

        Return None if no registered schema decodes it. This call does blocking I/O.
        """
        if raw is None or get_schema_prefix(raw) is None:
            return None
        runtime = get_runtime(self._app)
        schemas = runtime.context.schemas
        codecs: Any = runtime.topic_registry.schema_topics.get(self._topic)
        kind = None if codecs is None else getattr(codecs.described, f"{part}_type")
        source = describe_schema_source(self._app, [self._topic], part, kind)
        for request in schemas.find_unknown_schemas(source, [raw]):
            schemas.fetch_schema(request)
        try:
            plain = schemas.fetched.get_reader(self._topic, part).read(raw)
            return decode_for_display(write_json(format_nested_bytes(plain)), is_json=True)
        except SCHEMA_READ_ERRORS:
            return None


@contextmanager
def open_topic_schemas(target: CommandTarget, topic: str) -> Generator[TopicSchemas | None]:
    """Yield a topic's schemas if the application uses the registry for it, else None."""
    runtime = target.runtime
    if (
        runtime is None
        or topic not in runtime.topic_registry.schema_topics
        or runtime.context.settings.schema_registry is None
    ):
        yield None
        return
    with closing(runtime.context.schemas):
        yield TopicSchemas(runtime.app, topic)


def decode_key_and_value(
    app: Any, topic: str, key: bytes | None, value: bytes | None, agents: Iterable[str] = ()
) -> dict[str, Any]:
    """Decode the key and value of a record that ``agents`` have read from ``topic``.

    Return a dict with ``key_decoded`` and ``value_decoded``. An item is omitted if no registered
    schema can decode it.
    """
    runtime = get_runtime(app)
    if runtime.context.settings.schema_registry is None:
        return {}
    for agent in filter(None, map(app.agents.get, agents)):
        inputs = get_topic_names(agent.channel)
        # The stream's group_by() or through() declares this edge only when the agent runs.
        if topic not in runtime.graph.find_origin_topics(inputs):
            runtime.graph.add_forwarding_edges([topic], inputs)
            if topic.endswith(REPARTITION_SUFFIX):
                runtime.context.topology.repartition_topics.add(topic)
    schemas = TopicSchemas(app, topic)
    with closing(runtime.context.schemas):
        found = {
            "key_decoded": schemas.decode("key", key),
            "value_decoded": schemas.decode("value", value),
        }
    return {name: part for name, part in found.items() if part is not None}
