"""Applies the filters and the formatting of a program's log handlers to the worker's output.

The worker prints in its own format, but shows nothing that the handlers would have left out.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from io import StringIO
from logging.handlers import QueueHandler
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from onceflow.observe.log_fields import list_extra_fields
from onceflow.observe.logs import LogLineFormatter, find_event, replace_event_keys
from onceflow.public_names import get_public_name

_PLAIN: Final = logging.Formatter()

_outcomes: WeakKeyDictionary[logging.LogRecord, dict[int, logging.LogRecord | bool]] = (
    WeakKeyDictionary()
)
"""What the filters of each handler have made of a record, by the handler's id.

The outcome is True if they have passed the record itself, False, or its replacement.
"""


class LogRules(NamedTuple):
    """One step on a record's way: filters, and then a formatter."""

    filters: Sequence[Any] = ()
    formatter: logging.Formatter | None = None


class LevelFilter(logging.Filter):
    """A filter that the worker adds in place of a level. It is not one of the program's rules."""


class _HandlerFormatter(logging.Formatter):
    """Stands for a handler whose class has code that decides about the text."""

    def __init__(self, render: Callable[[logging.LogRecord], str]) -> None:
        super().__init__()
        self._render = render

    def format(self, record: logging.LogRecord) -> str:
        return self._render(record)


def watch_filters(handlers: Iterable[logging.Handler]) -> None:
    """Remember the outcomes of the handlers' filters, so that they see each record only once."""
    for handler in handlers:
        vars(handler).setdefault("filter", partial(_filter_once, handler))


def _filter_once(handler: logging.Handler, record: logging.LogRecord) -> logging.LogRecord | bool:
    if not _passes_level_filters(handler, record):
        return False
    outcomes = _outcomes.setdefault(record, {})
    if id(handler) not in outcomes:
        passed = type(handler).filter(handler, record)
        is_replaced = passed is not record and isinstance(passed, logging.LogRecord)
        outcomes[id(handler)] = passed if is_replaced else bool(passed)
    return record if outcomes[id(handler)] is True else outcomes[id(handler)]


def _passes_level_filters(handler: logging.Handler, record: logging.LogRecord) -> bool:
    return all(each.filter(record) for each in handler.filters if isinstance(each, LevelFilter))


def list_pending_filters(handler: logging.Handler, record: logging.LogRecord) -> list[Any]:
    """Return filters for the effects of a handler's filters that the record does not show."""
    filters = [each for each in handler.filters if not isinstance(each, LevelFilter)]
    if filters and record.levelno >= handler.level and _passes_level_filters(handler, record):
        with suppress(Exception):  # `apply_rules` runs them again, and reports their error.
            outcome = _filter_once(handler, record)

            def repeat_outcome(_: logging.LogRecord) -> logging.LogRecord | bool:
                return copy(outcome)

            return [] if outcome is record else [repeat_outcome]
    return filters


def find_queue_rules(handler: logging.Handler, record: logging.LogRecord) -> LogRules:
    """Return the rules of a queue or a buffer, which precede those of the handlers behind it."""
    filters = list_pending_filters(handler, record)
    if not isinstance(handler, QueueHandler):
        return LogRules(filters)
    if type(handler).prepare is not QueueHandler.prepare:
        return LogRules([*filters, handler.prepare])
    return LogRules(filters, find_masking_formatter(handler))


def find_masking_formatter(handler: logging.Handler) -> logging.Formatter | None:
    """Return a handler's formatting, if that is the program's code and not just a format string."""
    if type(handler).format is not logging.Handler.format:
        return _HandlerFormatter(handler.format)
    formatter = handler.formatter
    is_programs = _has_own_code(formatter) and not isinstance(formatter, LogLineFormatter)
    return formatter if is_programs else None


def find_console_formatter(handler: logging.Handler) -> logging.Formatter | None:
    """Return a formatter for the text that a console handler would write."""
    if "stream" not in vars(handler) or type(handler).emit is logging.StreamHandler.emit:  # pyright: ignore[reportUnknownMemberType]
        return find_masking_formatter(handler) or handler.formatter

    def capture_output(record: logging.LogRecord) -> str:
        twin = copy(handler)
        output = StringIO()
        vars(twin).update(stream=output, filter=bool)  # The filters have already run.
        logging.Handler.handle(twin, record)
        return output.getvalue().removesuffix("\n")

    return _HandlerFormatter(capture_output)


def run_filters(filters: Sequence[Any], record: logging.LogRecord) -> logging.LogRecord | None:
    """Return what filters make of a record, or None if they drop it."""
    chain = logging.Filterer()
    chain.filters = [*filters]
    passed = chain.filter(record)
    return passed if isinstance(passed, logging.LogRecord) else None


def apply_rules(record: logging.LogRecord, rules: Iterable[LogRules]) -> logging.LogRecord | None:
    """Return a copy of a record with only what the rules let through; None if they drop it.

    One of onceflow's events keeps its name, and also its keys unless the rules change its text.
    """
    event = find_event(record)
    shown = copy(record)
    if event is not None:
        shown.msg = str(record.msg)  # Filters expect text.
    try:
        for filters, formatter in rules:
            if (passed := run_filters(filters, shown)) is None:
                return None
            shown = passed
            if formatter and not _try_format(shown, formatter, is_event=event is not None):
                return None
        text = "" if event is None else shown.getMessage()
    except Exception as error:  # noqa: BLE001 - a logging call never raises
        text = f"(withheld: a log filter or formatter raised {get_public_name(type(error))})"
        _replace_contents(shown, text)
    if event is not None:
        shown.msg = event if text == str(event) else replace_event_keys(event, text)
        shown.args = ()
    return shown


def _has_own_code(formatter: logging.Formatter | None) -> bool:
    """Return whether a formatter can do more than fill in a format string."""
    return formatter is not None and type(formatter) is not logging.Formatter


def _try_format(record: logging.LogRecord, formatter: logging.Formatter, *, is_event: bool) -> bool:
    """Remove from a record what a formatter leaves out; return False if that is everything."""
    fields = [] if is_event else list_extra_fields(record)
    if not _has_own_code(formatter):
        named = re.findall(r"\w+", vars(formatter)["_fmt"])
        for name in fields:
            if name not in named:
                del vars(record)[name]
        return True
    trace = _PLAIN.formatException(record.exc_info) if record.exc_info else ""
    if record.exc_text == trace:
        record.exc_text = None  # With another handler's cached text, the formatter is not asked.
    parts = (record.getMessage(), record.exc_text or trace, record.stack_info or "")
    text = formatter.format(copy(record))
    if fields or not all(part in text for part in parts):
        _replace_contents(record, text)
    return bool(text)


def _replace_contents(record: logging.LogRecord, text: str) -> None:
    for name in list_extra_fields(record):
        del vars(record)[name]
    record.msg = text
    record.args = ()
    record.exc_info = None
    record.exc_text = None
    record.stack_info = None
