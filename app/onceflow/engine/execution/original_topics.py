"""Keeps a record's topic across ``group_by()``, ``deduplicate()`` and key order.

The application sees the original topic in ``event.message.topic``. The engine never reads that
attribute, so offsets, dead letters and idempotency keys belong to the internal topic.

If an internal topic has one source, the topology knows it. Only the records of a pattern or of
several topics need a header. One that lacks it has the name of the internal topic.
"""

from __future__ import annotations

from typing import Any, Final

from faust.types import AppT

from onceflow.engine.context.worker_context import get_context
from onceflow.kafka.records import RecordRun

TOPIC_HEADER: Final = "onceflow-first-topic"


def declare_original_topic(source: Any, target: str) -> None:
    """Note that the internal topic ``target`` gets the records of the `Topic` ``source``."""
    originals = get_context(source.app).topology.original_topics
    name = None if source.pattern or len(source.topics) != 1 else str(source.topics[0])
    original = name and originals.get(name, name)
    originals[target] = original if originals.get(target, original) == original else None


def needs_topic_header(app: AppT, target: str) -> bool:
    return get_context(app).topology.original_topics.get(target, target) is None


def build_topic_header(original: str) -> tuple[str, bytes]:
    return TOPIC_HEADER, original.encode()


def find_original_topic(app: AppT, run: RecordRun, index: int) -> str:
    """Return the topic from which the application first read a record."""
    original = get_context(app).topology.original_topics.get(run.topic, run.topic)
    if original is not None:
        return original
    headers = run.headers[index] if run.headers else None
    named = dict(headers or ()).get(TOPIC_HEADER)
    return named.decode(errors="replace") if named else run.topic
