"""Reads the fields that a program gives to a log line, with ``extra=`` or through structlog."""

from __future__ import annotations

import logging
import sys
from collections.abc import Container, Mapping
from typing import Any, Final, cast

import msgspec

from onceflow.observe.redaction import redact

_RECORD_ATTRIBUTES: Final = frozenset({*vars(logging.makeLogRecord({})), "message", "asctime"})
"""The attributes that `logging` itself gives to a log record."""

_RENAMED_PREFIX: Final = "extra_"
"""The prefix of a program's field whose name is already taken."""

_LINE_KEYS: Final = frozenset(
    {"ts", "level", "event", "logger", "message"}
    | {"app", "worker_id", "incarnation", "task", "commit_epoch"}
)
"""The keys whose meaning is the same in every line, so that a program's field cannot have them."""


def list_extra_fields(record: logging.LogRecord) -> list[str]:
    """Return the names of a record's ``extra=`` fields, which a formatter may leave out.

    The fields of an unconfigured structlog are not among them, since structlog would print them.
    """
    printed = getattr(record, "_structlog_fields", ())
    return [
        name
        for name in vars(record)
        if name not in _RECORD_ATTRIBUTES and name not in printed and not str(name).startswith("_")
    ]


def read_message_and_fields(record: logging.LogRecord) -> dict[str, object]:
    """Return the text of a plain log record as ``message``, followed by the program's fields."""
    fields: dict[str, object] = {
        str(name): value
        for name, value in cast("dict[object, object]", vars(record)).items()
        if name not in _RECORD_ATTRIBUTES and not str(name).startswith("_")
    }
    content = cast("object", record.msg)
    if isinstance(content, dict) and hasattr(record, "_logger"):
        # structlog has left the rendering to its ProcessorFormatter.
        fields |= cast("dict[str, object]", content)
        message = str(fields.pop("event", ""))
        if error := _resolve_exception(fields.pop("exc_info", None)):
            fields["exception"] = logging.Formatter().formatException(error)
    else:
        message = record.getMessage()
        fields |= _parse_rendered_event(message)
    for name, value in (("level", record.levelname.lower()), ("logger", record.name)):
        if isinstance(given := fields.get(name), str) and given == value:
            del fields[name]
    readable = {name: _redact_field(value) for name, value in fields.items()}
    return {"message": message, **_rename_taken(readable, _LINE_KEYS)}


def _parse_rendered_event(message: str) -> dict[str, object]:
    """Return the fields of a line that structlog has rendered as JSON; other text has none."""
    if not message.startswith('{"'):
        return {}
    try:
        fields = msgspec.json.decode(message, type=dict[str, object])
    except ValueError, msgspec.DecodeError, RecursionError:
        return {}
    return fields if "event" in fields else {}


def _resolve_exception(exc_info: object) -> Any:
    """Return the triple that an ``exc_info`` argument stands for, or None if there is no error."""
    if isinstance(exc_info, BaseException):
        return type(exc_info), exc_info, exc_info.__traceback__
    if exc_info is True:
        exc_info = sys.exc_info()
    triple = cast("tuple[object, ...]", exc_info) if isinstance(exc_info, tuple) else ()
    return triple if any(triple) else None


def _redact_field(value: object) -> object:
    try:
        return redact(value)
    except Exception:  # noqa: BLE001 - a field whose __str__ fails must not cost the line
        return object.__repr__(value)


def _rename_taken(fields: Mapping[str, object], taken: Container[str]) -> dict[str, object]:
    return {
        f"{_RENAMED_PREFIX}{name}" if name in taken else name: value
        for name, value in fields.items()
    }


def route_structlog_to_logging() -> None:
    """Make structlog log through `logging`, if the program uses it without configuring it.

    By default structlog prints text, in which the level and the fields are lost.
    """
    structlog: Any = sys.modules.get("structlog")
    if structlog is not None and not structlog.is_configured():
        structlog.configure(
            processors=[structlog.contextvars.merge_contextvars, _build_log_call],
            logger_factory=structlog.stdlib.LoggerFactory(),
        )


def _build_log_call(_logger: object, _method: str, event: dict[str, object]) -> dict[str, object]:
    """Convert a structlog event to the arguments of a `logging` call."""
    options = {name: event.pop(name) for name in ("exc_info", "stack_info") if name in event}
    message = event.pop("event", "")
    fields = _rename_taken(event, _RECORD_ATTRIBUTES)
    return {"msg": message, "extra": {**fields, "_structlog_fields": (*fields,)}, **options}
