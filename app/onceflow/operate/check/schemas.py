"""Checks the registered schemas against the classes that an application declares."""

from __future__ import annotations

from onceflow.engine.intake.schema_prefetch import parts_in_use
from onceflow.engine.runtime.runtime import Runtime
from onceflow.engine.serde.schema_codec import SchemaPart
from onceflow.errors import ConfigError, OnceflowError
from onceflow.operate.check.rules import About, Finding
from onceflow.schemas.registered_schema import Registered, Use
from onceflow.schemas.schema_cache import Schemas, Wish


def check_schemas(runtime: Runtime) -> list[Finding]:
    """Check the classes of an application's topics against the registry. Blocks."""
    if not runtime.topic_registry.naming:
        return []
    try:
        registry = runtime.context.schemas.registry
        registry.check()
        return [
            About("schemas", registry.where).ok("the schema registry is reachable"),
            *(
                _check_part(runtime.context.schemas, *part)
                for part in parts_in_use(runtime.app, runtime.graph, runtime.topic_registry.naming)
            ),
        ]
    except OnceflowError as error:
        return [About("schemas").of_error(error)]
    finally:
        runtime.context.schemas.close()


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
