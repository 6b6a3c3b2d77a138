"""Applies the level, filters and formatter of a program's log handler to the worker's output.

The worker prints in its own format, but shows nothing that the handler would have left out.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from copy import copy
from typing import Any, Final

from onceflow.observe.log_fields import list_extra_fields
from onceflow.observe.logs import find_event, replace_event_keys
from onceflow.public_names import get_public_name

_PLAIN: Final = logging.Formatter()


def apply_handler_rules(
    record: logging.LogRecord, filters: Sequence[Any], formatter: logging.Formatter | None
) -> logging.LogRecord | None:
    """Return a copy of a record with only what the rules let through; None if a filter drops it.

    One of onceflow's events keeps its name, and also its keys unless the rules change its text.
    """
    event = find_event(record)
    shown = copy(record)
    if event is not None:
        shown.msg = str(record.msg)  # Filters expect text.
    chain = logging.Filterer()
    chain.filters = [*filters]
    try:
        passed = chain.filter(shown)
        if not isinstance(passed, logging.LogRecord):
            return None
        shown = passed
        if formatter is not None:
            _apply_formatter(shown, formatter, is_event=event is not None)
        text = "" if event is None else shown.getMessage()
    except Exception as error:  # noqa: BLE001 - a logging call never raises
        text = f"(withheld: a log filter or formatter raised {get_public_name(type(error))})"
        _replace_contents(shown, text)
    if event is not None:
        shown.msg = event if text == str(event) else replace_event_keys(event, text)
        shown.args = ()
    return shown


def has_own_code(formatter: logging.Formatter | None) -> bool:
    """Return whether a formatter can do more than fill in a format string."""
    return formatter is not None and type(formatter) is not logging.Formatter


def _apply_formatter(
    record: logging.LogRecord, formatter: logging.Formatter, *, is_event: bool
) -> None:
    fields = [] if is_event else list_extra_fields(record)
    if not has_own_code(formatter):
        named = re.findall(r"\w+", vars(formatter)["_fmt"])
        for name in fields:
            if name not in named:
                del vars(record)[name]
        return
    trace = _PLAIN.formatException(record.exc_info) if record.exc_info else ""
    if record.exc_text == trace:
        record.exc_text = None  # With another handler's cached text, the formatter is not asked.
    parts = (record.getMessage(), record.exc_text or trace, record.stack_info or "")
    text = formatter.format(copy(record))
    if fields or not all(part in text for part in parts):
        _replace_contents(record, text)


def _replace_contents(record: logging.LogRecord, text: str) -> None:
    for name in list_extra_fields(record):
        del vars(record)[name]
    record.msg = text
    record.args = ()
    record.exc_info = None
    record.exc_text = None
    record.stack_info = None
