"""Decodes values by the schemas that they name, and checks schemas against an app's classes."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import closing, contextmanager
from typing import Any

from onceflow.engine.records.json_codec import write_json
from onceflow.engine.records.row_codec import bytes_shown
from onceflow.engine.records.schema_codec import SchemaPart
from onceflow.engine.records.schema_wait import parts_in_use
from onceflow.engine.runtime.runtime import Runtime, runtime_of
from onceflow.engine.tables.shapes import plain
from onceflow.errors import ConfigError, OnceflowError
from onceflow.operate.check_rules import About, Finding
from onceflow.operate.target import Target
from onceflow.schemas.known import UNREADABLE, Schemas, Wish
from onceflow.schemas.schema_text import Registered, Use, prefix_of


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
    if runtime is None or topic not in runtime.naming or runtime.settings.schema_registry is None:
        yield None
        return
    with closing(runtime.schemas) as schemas:
        yield schemas


def decoded_parts(app: Any, key: bytes | None, value: bytes | None) -> dict[str, Any]:
    """Return ``key_decoded`` and ``value_decoded``, without those that `decoded` cannot decode."""
    runtime = runtime_of(app)
    if runtime.settings.schema_registry is None:
        return {}
    with closing(runtime.schemas) as schemas:
        found = {"key_decoded": decoded(schemas, key), "value_decoded": decoded(schemas, value)}
    return {name: part for name, part in found.items() if part is not None}


def check_schemas(runtime: Runtime) -> list[Finding]:
    """Check the classes of an application's topics against the registry. Blocks."""
    if not runtime.naming:
        return []
    try:
        registry = runtime.schemas.registry
        registry.check()
        return [
            About("schemas", registry.where).ok("the schema registry is reachable"),
            *(_check_part(runtime.schemas, *part) for part in parts_in_use(runtime)),
        ]
    except OnceflowError as error:
        return [About("schemas").of_error(error)]
    finally:
        runtime.schemas.close()


def _text(schemas: Schemas, wish: Wish, latest: Registered | None) -> str | None:
    """Return the schema of a class; None if a worker needs none, as for types without a schema."""
    try:
        return wish.text(None if latest is None else latest.schema)
    except ConfigError:
        if schemas.registration == "allow":
            raise
        return None


def _check_part(schemas: Schemas, part: SchemaPart, uses: frozenset[Use]) -> Finding:
    wish = part.wish()
    try:
        schemas.check_rules(wish, uses)
        subject = wish.subject(schemas.subjects)
        latest = schemas.registry.latest(subject)
        text = _text(schemas, wish, latest)
    except ConfigError as error:
        return About("schemas", wish.topic).of_error(error)
    about = About("schemas", subject)
    if latest is None:
        return about.warning(
            "the registry has no schema for this subject: the topic can be read, but a worker "
            "that writes to it stops",
            "Register a schema before you start workers that write to the topic.",
        )
    if text is None:
        return about.ok(f"{latest.schema.kind}, written with the latest schema")
    if not schemas.registry.is_compatible(subject, wish.kind, text):
        return about.warning(
            "the schema of the topic's class is not compatible with the latest registered schema: "
            "a field that exists in only one of them needs a default, and field types must be "
            "compatible",
            "Change the class, or register a schema that is compatible with both.",
        )
    return about.ok("the topic's class is compatible with the latest schema")
