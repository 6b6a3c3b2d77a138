"""Keeps the headers that name their topic valid when a command moves a record to another topic."""

from __future__ import annotations

import orjson

from onceflow.engine.execution.key_origins import KEY_ORIGIN_HEADER
from onceflow.engine.execution.output_timestamp_policy import EVENT_TIME
from onceflow.engine.failures.dead_letters import READERS
from onceflow.engine.serde.key_codecs import KEY_HEADER


def readdress_header(name: str, value: bytes, topic: str, target: str) -> bytes:
    """Return a header's value for the topic ``target``. Workers ignore one for another topic."""
    if name in (KEY_HEADER, KEY_ORIGIN_HEADER) and value.startswith(f"{topic} ".encode()):
        return target.encode() + value[len(topic) :]
    if name in (EVENT_TIME, READERS) and value.startswith(named := b"[" + orjson.dumps(topic)):
        return b"[" + orjson.dumps(target) + value[len(named) :]
    return value
