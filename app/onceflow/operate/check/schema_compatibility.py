"""Checks that an application's record classes are compatible with the Schema Registry."""

from __future__ import annotations

from onceflow.engine.intake.schema_prefetch import iter_schema_uses
from onceflow.engine.runtime.runtime import EngineRuntime
from onceflow.engine.serde.schema_codec import SchemaSerde
from onceflow.errors import ConfigError, OnceflowError
from onceflow.operate.check.rules import CheckFindingFactory, Finding
from onceflow.schemas.registered_schema import RegisteredSchema, SchemaAccessMode
from onceflow.schemas.schema_cache import SchemaCache, SchemaWriterSpec


def check_schema_compatibility(runtime: EngineRuntime) -> list[Finding]:
    """Check that the key and value classes of the app's topics fit the registered schemas.

    This call makes blocking requests to the schema registry.
    """
    codecs, placeholders = runtime.topic_registry.schema_topics, runtime.context.topology.patterns
    if not codecs:
        return []
    codecs = {name: each for name, each in codecs.items() if name not in placeholders}
    try:
        registry = runtime.context.schemas.registry
        registry.check_connection()
        return [
            CheckFindingFactory("schemas", registry.address).ok("the schema registry is reachable"),
            *(
                _check_subject_schema(runtime.context.schemas, *serde)
                for serde in iter_schema_uses(runtime.app, runtime.graph, codecs)
            ),
        ]
    except OnceflowError as error:
        return [CheckFindingFactory("schemas").from_error(error)]
    finally:
        runtime.context.schemas.close()


def _get_schema_text(
    schemas: SchemaCache, request: SchemaWriterSpec, latest: RegisteredSchema | None
) -> str | None:
    """Generate a schema from a topic's record class, and return the schema's text.

    Return None if workers will write with the latest registered schema instead.
    """
    try:
        return request.generate_schema(None if latest is None else latest.schema)
    except ConfigError:
        if schemas.registration == "allow":
            raise
        return None


def _check_subject_schema(
    schemas: SchemaCache, serde: SchemaSerde, uses: frozenset[SchemaAccessMode]
) -> Finding:
    request = serde.build_writer_spec()
    try:
        schemas.check_no_required_data_rules(request, uses)
        subject = request.resolve_subject(schemas.subjects)
        latest = schemas.registry.fetch_latest(subject)
        text = _get_schema_text(schemas, request, latest)
    except ConfigError as error:
        return CheckFindingFactory("schemas", request.topic).from_error(error)
    report = CheckFindingFactory("schemas", subject)
    if latest is None:
        return report.warning(
            "the registry has no schema for this subject: the topic can be read, but a worker "
            "that writes to it stops",
            "Register a schema before you start workers that write to the topic.",
        )
    if text is None:
        return report.ok(f"{latest.schema.kind}, written with the latest schema")
    if not schemas.registry.is_compatible(subject, request.kind, text):
        return report.warning(
            "the schema of the topic's class is not compatible with the latest registered schema: "
            "a field that exists in only one of them needs a default, and field types must be "
            "compatible",
            "Change the class, or register a schema that is compatible with both.",
        )
    return report.ok("the topic's class is compatible with the latest schema")
