"""Gives the copy that ``onceflow dlq replay`` sends the idempotency keys of its original.

A dead letter has its record's `KeyOrigin` in a header, which the copy keeps. Programs may copy
headers to other records, so the header names the topic and the content for which it is valid. The
engine does not pass it on to outputs: each record that an agent sends has keys of its own.
"""

from __future__ import annotations

from typing import Final

import msgspec

from onceflow.kafka.records import Headers, hash_content

KEY_ORIGIN_HEADER: Final = "onceflow-key-origin"
"""Its value is ``<topic> <hash of the key and value> <KeyOrigin as JSON>``."""


class KeyOrigin(msgspec.Struct, frozen=True, omit_defaults=True):
    """What all idempotency keys of a record have in common, whichever agent requests them.

    Attributes:
        topic: The topic in which the record got its keys, or the changelog of a callback.
        prefix: What stands for that topic; see `record_id_prefixes`.
        position: The rest of the record's id, such as ``-0-17``.
        is_shared: Whether the keys lack the hash of the agent; see `key_ranges`.
        is_assumed: Whether the dead letter had no such header. The origin then holds only while the
            topic has never been replaced.
        caller: For a callback, what stands for the agent. Another one reads the copies of its rows.
    """

    topic: str
    prefix: str
    position: str
    is_shared: bool = False
    is_assumed: bool = False
    caller: str | None = None

    def add_to(
        self, headers: Headers, topic: str, key: bytes | None, value: bytes | None
    ) -> Headers:
        """Return the headers of a record of ``topic``, with this origin in place of any other."""
        text = _format_validity(topic, key, value) + msgspec.json.encode(self)
        return [*[e for e in headers if e[0] != KEY_ORIGIN_HEADER], (KEY_ORIGIN_HEADER, text)]


def read_key_origin(
    headers: Headers | None, topic: str, key: bytes | None, value: bytes | None
) -> KeyOrigin | None:
    """Return the origin in the headers of a record of ``topic``, if it is valid for that record."""
    text = dict(headers or ()).get(KEY_ORIGIN_HEADER)
    if not text or not text.startswith(validity := _format_validity(topic, key, value)):
        return None
    try:
        return msgspec.json.decode(text.removeprefix(validity), type=KeyOrigin)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None


def _format_validity(topic: str, key: bytes | None, value: bytes | None) -> bytes:
    return f"{topic} {hash_content(key, value)} ".encode()
