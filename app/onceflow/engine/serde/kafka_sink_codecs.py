"""Gives a Kafka sink the codecs that a topic with the same arguments would have."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, closing
from functools import partial
from typing import Any, cast

from faust.types import AppT

from onceflow.engine.context.worker_context import get_context
from onceflow.engine.serde.topic_codecs import build_topic_codecs
from onceflow.schemas.registry import RegistryClient
from onceflow.schemas.schema_cache import SchemaCache
from onceflow.sinks.kafka.messages import RecordEncoders
from onceflow.sinks.kafka.sink import Kafka


async def install_sink_codecs(app: AppT, sink: Kafka) -> None:
    """Set the sink's encoders. Schemas are fetched now, because encoding must not block."""
    schema = cast("Any", app.conf).Schema(**sink.schema_options)
    # With the plain name, the declaration of a local topic of that name would apply.
    codecs = build_topic_codecs(app, schema, sink.where)
    with ExitStack() as stack:
        cache = get_context(app).schemas
        if sink.schema_registry is not None:
            connect = partial(RegistryClient, sink.schema_registry)
            cache = SchemaCache(connect, cache.subjects, cache.registration)
            stack.enter_context(closing(cache))
        for serde in filter(None, codecs.schemas or ()):
            spec = serde.build_writer_spec()._replace(topic=sink.label)
            serde.write = await asyncio.to_thread(cache.create_writer, spec)
    sink.encoders = RecordEncoders(codecs.encode_key, codecs.encode_value)
