"""Rejects table entries and output records that are too large for Kafka, before they are sent.

Kafka would reject such a record only at the commit, where its cause is no longer known.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from onceflow.errors import ColumnDecodeError, SerializationError
from onceflow.kafka.record_size import RecordContents, RecordSizeLimit
from onceflow.kafka.records import Headers

_SHOWN_KEY_BYTES_MAX: Final = 120
"""How much of a key an error shows. The key itself may be what is too large."""


class RecordTooLarge(SerializationError):  # noqa: N818 - named like the other errors
    """A table entry or an output record is too large for Kafka. It was not written or sent."""

    record: RecordContents | None = None
    """The output record, with the headers that the engine has added."""

    def attribute_to(self, partition: tuple[str, int], index: int, offset: int) -> RecordTooLarge:
        """Return this error for one record of a batch, so that the batch need not be bisected."""
        return BatchRecordTooLarge(str(self), index=index, offset=offset, partition=partition)


class BatchRecordTooLarge(RecordTooLarge, ColumnDecodeError):  # noqa: N818 - as above
    """A `RecordTooLarge` that identifies the input record of a batch that caused it."""


def build_size_error(subject: str, key: bytes | None, excess: str) -> RecordTooLarge:
    """Return the error for ``subject``, such as "Table visits: the entry".

    ``excess`` comes from `RecordSizeLimit.describe_excess`.
    """
    shown = "None" if key is None else key[:_SHOWN_KEY_BYTES_MAX].decode(errors="replace")
    cut = "..." if len(key or b"") > _SHOWN_KEY_BYTES_MAX else ""
    return RecordTooLarge(
        f"{subject} with the key {shown}{cut} is too large for Kafka (MSG_SIZE_TOO_LARGE): it has "
        f"{excess}. It was not written. Make it smaller, or raise the limit. See "
        "'onceflow docs size-limits'."
    )


def find_size_error(
    limit: RecordSizeLimit,
    key: bytes | str | None,
    value: bytes | str | None,
    headers: Headers | None = None,
) -> RecordTooLarge | None:
    """Return the error for an output record that is too large; None if it may fit."""
    key, value = (each.encode() if isinstance(each, str) else each for each in (key, value))
    if not (excess := limit.describe_excess(key, value, headers)):
        return None
    error = build_size_error(f"Topic {limit.topic}: the record", key, excess)
    error.record = key, value, headers or []
    return error


def find_large_records(
    keys: Sequence[bytes | None], values: Sequence[bytes | None], safe_bytes: int
) -> list[int]:
    """Return the indexes of the records whose key and value together exceed ``safe_bytes``."""
    longest = [max(map(len, filter(None, column)), default=0) for column in (keys, values)]
    if sum(longest) <= safe_bytes:
        return []
    return [
        index
        for index, (key, value) in enumerate(zip(keys, values, strict=True))
        if len(key or b"") + len(value or b"") > safe_bytes
    ]


def find_size_errors(
    limit: RecordSizeLimit, keys: Sequence[bytes | None], values: Sequence[bytes | None]
) -> dict[int, RecordTooLarge]:
    """Return the errors for the output records that are too large, by index."""
    return {
        index: error
        for index in find_large_records(keys, values, limit.safe_bytes)
        if (error := find_size_error(limit, keys[index], values[index])) is not None
    }
