"""Checks and encodes the headers of output records."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from onceflow.errors import SerializationError


def normalize_headers(topic: str, headers: Any) -> list[tuple[str, bytes | None]] | None:
    """Convert record headers to Kafka's list of ``(name, bytes)`` pairs.

    ``headers`` is a dict or a sequence of pairs. Each value may be str, bytes or None.
    """
    pairs = headers.items() if isinstance(headers, Mapping) else headers
    listed: list[tuple[str, bytes | None]] = []
    for name, value in pairs:
        try:
            str(name).encode()
            plain = value.encode() if isinstance(value, str) else value
        except UnicodeEncodeError as error:
            raise SerializationError(
                f"Header {name!r} of a record for {topic} cannot be encoded as UTF-8 because it "
                f"contains an unpaired surrogate, such as half of an emoji: {error.object!r:.200}. "
                "Nothing was sent. Replace that character, or send the value as bytes."
            ) from error
        if plain is not None and not isinstance(plain, bytes):
            raise SerializationError(
                f"Header {name!r} of a record for {topic} has the type {type(value).__name__}; "
                "header values must be bytes, str or None. Nothing was sent. Encode the "
                "value first."
            )
        listed.append((str(name), plain))
    return listed or None
