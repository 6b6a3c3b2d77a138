"""Decodes keys and values with the registered schemas that they refer to."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import closing, contextmanager
from typing import Any

from onceflow.engine.runtime.runtime import runtime_of
from onceflow.engine.serde.json_codec import write_json
from onceflow.engine.serde.sink_row_codec import bytes_shown
from onceflow.engine.tables.row_layouts import plain
from onceflow.operate.target import Target
from onceflow.schemas.registered_schema import prefix_of
from onceflow.schemas.schema_cache import UNREADABLE, Schemas


def decoded(schemas: Schemas, raw: bytes | None) -> Any:
    """Decode a key or value of any topic by the schema that it names, into JSON as `plain` has it.

    Returns None if it names no schema that the registry knows, or does not fit the schema. Blocks.
    """
    if raw is None or prefix_of(raw) is None:
        return None
    for prefix in schemas.lacking([raw]):
        schemas.learn(prefix)
    try:
        return plain(write_json(bytes_shown(schemas.read(raw))), is_json=True)
    except UNREADABLE:
        return None


@contextmanager
def schemas_of(target: Target, topic: str) -> Generator[Schemas | None]:
    """Yield the schemas for a topic's records; None if no application says that they name any."""
    runtime = target.runtime
    if (
        runtime is None
        or topic not in runtime.topic_registry.naming
        or runtime.context.settings.schema_registry is None
    ):
        yield None
        return
    with closing(runtime.context.schemas) as schemas:
        yield schemas


def decoded_parts(app: Any, key: bytes | None, value: bytes | None) -> dict[str, Any]:
    """Return ``key_decoded`` and ``value_decoded``, without those that `decoded` cannot decode."""
    runtime = runtime_of(app)
    if runtime.context.settings.schema_registry is None:
        return {}
    with closing(runtime.context.schemas) as schemas:
        found = {"key_decoded": decoded(schemas, key), "value_decoded": decoded(schemas, value)}
    return {name: part for name, part in found.items() if part is not None}
