"""Rows for sinks as records of a topic.

What the callbacks of windows and timers yield goes through a topic to the agent that gives it to
the sinks. There it comes out as it went in, times, decimals and deletions included, so that the
sinks take it as they take it from any agent: `RowCodec`. Earlier versions wrote plain JSON, which
is read as such.

In tests and `onceflow try`, records take the place of sinks: `ShownRows`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, cast

from faust.serializers.codecs import Codec

from onceflow.columns.external_form import ExternalForm, Fields, has_objects
from onceflow.columns.json_parsing import text_or_digits
from onceflow.columns.type_inspection import has_fields
from onceflow.engine.serde.json_codec import write_json
from onceflow.engine.serde.typed_json import read_value, write_value
from onceflow.errors import SerializationError
from onceflow.sinks.rows import Delete, has_several, items_of

_AS_IN_SINKS = ExternalForm(Fields.ALL)

_DELETE = "delete"
"""A deletion is ``["delete", key]``, which no row is."""


def rows_in(value: Any) -> Sequence[Any]:
    """Return the rows and deletions of a yield; what is none is left to the sinks to refuse."""
    try:
        return items_of(value)
    except SerializationError:
        return [value]


def _as_list(item: Any) -> Any:
    return [_DELETE, item.key] if isinstance(item, Delete) else item


def _column(value: Any) -> Any:
    """Return the value of a column, with objects in the form in which sinks write them."""
    is_nested = isinstance(value, dict | list | tuple) or has_fields(value.__class__)
    return _AS_IN_SINKS(value) if is_nested and has_objects(value) else value


class RowCodec(Codec):
    """Writes a row or a deletion so that it is read as it was."""

    def _dumps(self, s: Any) -> bytes:
        if isinstance(s, Mapping):
            s = {name: _column(each) for name, each in cast("Mapping[Any, Any]", s).items()}
        return write_value(_as_list(s))[0]

    def _loads(self, s: bytes) -> Any:
        found = read_value(s)
        if isinstance(found, list) and cast("list[Any]", found)[:1] == [_DELETE]:
            return Delete(found[1])
        return found


class ShownRows(Codec):
    """Writes what an agent yields to a sink as the JSON of its rows: one, or a list."""

    def _dumps(self, s: Any) -> bytes:
        rows = [bytes_shown(_as_list(each)) for each in rows_in(s)]
        return write_json(rows if has_several(s) else rows[0])

    def _loads(self, s: bytes) -> Any:
        return read_value(s)


def bytes_shown(value: Any) -> Any:
    """Return a value with text, or digits, in the place of bytes."""
    if isinstance(value, bytes | bytearray | memoryview):
        return text_or_digits(bytes(value))
    if isinstance(value, dict):
        members = cast("dict[Any, Any]", value).items()
        return {name: bytes_shown(each) for name, each in members}
    if isinstance(value, list | tuple):
        return [bytes_shown(each) for each in cast("list[Any]", value)]
    return value
