"""The errors for table values whose structure JSON cannot hold."""

from __future__ import annotations

from collections.abc import Iterable

from onceflow.limits import TABLE_VALUE_DEPTH
from onceflow.serialization.topics.json_codec import format_json_key


class ValueTooDeepError(TypeError):
    """Python's stack ran out while a table value was encoded."""


class DictKeyCollisionError(ValueError):
    """Two keys of a dict are the same string in JSON, so one of the items would be lost."""

    @classmethod
    def from_keys(cls, keys: Iterable[object]) -> DictKeyCollisionError:
        by_name: dict[str, list[object]] = {}
        for key in keys:
            by_name.setdefault(format_json_key(key), []).append(key)
        first, second, *_ = max(by_name.values(), key=len)
        return cls(f"the keys {first!r:.80} and {second!r:.80} of a dict are the same in JSON")


def explain_encoding_error(table: str, error: RecursionError | DictKeyCollisionError) -> Exception:
    """Return the error that the application gets, with the table and a remedy."""
    if isinstance(error, DictKeyCollisionError):
        return ValueError(
            f"Table {table}: {error}, so one item would be lost. Nothing was written. Convert the "
            "dict's keys to one type, for example with str() or int(). Keys that come from a "
            "topic's JSON are strings."
        )
    return ValueTooDeepError(
        f"Table {table}: the value is nested too deeply, or contains itself. Nothing was written. "
        f"Keep values within {TABLE_VALUE_DEPTH} levels of lists, dicts and objects, or store the "
        "deep part as a JSON string. See 'onceflow docs size-limits#deeply-nested-values'."
    )
