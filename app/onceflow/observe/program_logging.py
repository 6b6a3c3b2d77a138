"""Adds a worker's log handler to the logging that the program has set up.

The program's handlers stay where they are, and get the records that they would get without the
worker. The exception is the console: a record that reaches the worker's handler is printed only by
that handler, so that every line appears once, in one format. The rules of the program's handlers
still decide what the line shows; see `program_log_rules`.

Nothing here calls ``dictConfig``, which closes every handler of the process.
"""

from __future__ import annotations

import inspect
import logging
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from logging.handlers import MemoryHandler, QueueHandler
from typing import Any, Final, TextIO

from onceflow.environment import env
from onceflow.observe.log_fields import route_structlog_to_logging
from onceflow.observe.logs import QUIET_LIBRARIES, find_event
from onceflow.observe.program_log_rules import (
    LevelFilter,
    LogRules,
    apply_rules,
    find_console_formatter,
    find_masking_formatter,
    find_queue_rules,
    list_pending_filters,
    run_filters,
    watch_filters,
)

FLUSH_S: Final = 2.0
"""How long a failed worker waits for the program's handlers, as long as Sentry does at an exit."""

_STANDARD_DESCRIPTORS: Final = (1, 2)

_HANDLE_CODE: Final = logging.Handler.handle.__code__


class RedirectedStream:
    """The base of a replacement for standard output or error that logs what is printed."""

    original: TextIO

    def divert_handler_output(self, text: str) -> bool:
        """Write ``text`` to the original stream if a log handler wrote it, and return True if so.

        To log a handler's output would repeat the record, or lose it in a loop.
        """
        frame, is_error_report = inspect.currentframe(), False
        while frame is not None and frame.f_code is not _HANDLE_CODE:
            is_error_report |= frame.f_code.co_name == "handleError"
            frame = frame.f_back
        if frame is None and not is_error_report:
            return False
        # A handler that was added a moment ago has no filter yet.
        is_repeated = (
            frame is not None
            and not is_error_report
            and _writes_to_console(frame.f_locals["self"])
            and not _is_left_to_program(frame.f_locals["record"])
        )
        if not is_repeated:
            self.original.write(text)
            self.original.flush()
        return True


class _ConsoleOwner(logging.Filter):
    """A filter of the worker's handler, which prints in place of the program's console handlers."""

    def __init__(self) -> None:
        super().__init__()
        self._newest: object = None
        self._behind_queues: list[logging.Handler] = []

    def mute_new_handlers(self) -> None:
        newest = vars(logging)["_handlerList"][-1:]
        if newest != self._newest:
            self._newest = newest
            consoles = [*filter(_is_program_console, _list_handlers())]
            attached = [handler for logger in _list_loggers() for handler in logger.handlers]
            self._behind_queues = [each for each in consoles if each not in attached]
            watch_filters(attached)
            for handler in consoles:
                if _is_left_to_program not in handler.filters:
                    # As the first filter, so that the program's filters see each record once.
                    handler.filters.insert(0, _is_left_to_program)

    def filter(self, record: logging.LogRecord) -> logging.LogRecord | bool:
        """Return the record as the first console handler that accepts it would show it."""
        self.mute_new_handlers()
        routes = [*self._iter_console_routes(record)]
        if not routes:
            return _apply_masks_of_other_handlers(record)
        for route in routes:
            if (
                record.levelno >= max(each.level for each in route)
                or find_event(record) is not None
            ):
                *queues, console = route
                filters = [each for each in console.filters if each is not _is_left_to_program]
                rules = [find_queue_rules(each, record) for each in queues]
                rules.append(LogRules(filters, find_console_formatter(console)))
                if shown := apply_rules(record, rules):
                    return shown
        return False

    def _iter_console_routes(self, record: logging.LogRecord) -> Iterator[list[logging.Handler]]:
        """Yield each console handler that a record can reach, after the queue that leads to it."""
        for handler in _iter_handlers(record):
            if _is_program_console(handler):
                yield [handler]
            elif isinstance(handler, QueueHandler | MemoryHandler):
                yield from ([handler, each] for each in self._behind_queues)


def _apply_masks_of_other_handlers(record: logging.LogRecord) -> logging.LogRecord | bool:
    """Return the record as masked by a handler that prints for itself, such as to a file.

    What such a handler drops is still the worker's to print.
    """
    handlers = [each for each in _iter_handlers(record) if not _is_workers_handler(each)]
    pending = (list_pending_filters(each, record) for each in handlers)
    masks = [partial(_mask_without_dropping, filters) for filters in pending if filters]
    formatter = next(filter(None, map(find_masking_formatter, handlers)), None)
    if not masks and formatter is None and find_event(record) in (None, record.msg):
        return record
    return apply_rules(record, [LogRules(masks, formatter)]) or False


def _mask_without_dropping(filters: list[Any], record: logging.LogRecord) -> logging.LogRecord:
    return run_filters(filters, record) or record


class _RootLevelFilter(LevelFilter):
    """Gives a handler the records that it would get if the root logger had ``level``.

    The root logger has the lower of the program's and the worker's level, ``shared_level``.
    The filter ends when the program sets another level.
    """

    def __init__(self, level: int, shared_level: int) -> None:
        super().__init__()
        self._level = level
        self._shared_level = shared_level

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno >= self._level or logging.root.level != self._shared_level:
            return True
        return any(
            logger.level and logger is not logging.root and logger.name not in QUIET_LIBRARIES
            for logger in _iter_loggers(record)
        )


def install_worker_handler(
    own: logging.Handler, level: int, added: Iterable[logging.Handler] = ()
) -> None:
    """Add the worker's handler to the root logger, next to the program's handlers.

    ``level`` applies to ``own`` and to the ``added`` handlers, which are Faust's ``loghandlers``.
    """
    root, ours = logging.root, [own, *added]
    is_on_console = _writes_to_console(own)
    others = [each for each in root.handlers if each not in ours and not _is_console_owner(each)]
    kept = [each for each in others if not (is_on_console and _writes_to_console(each))]
    shared_level = min(level, root.level) if kept else level
    for handlers, wanted in ((kept, root.level), (ours, level)):
        for handler in handlers if wanted > shared_level else ():
            handler.addFilter(_RootLevelFilter(wanted, shared_level))
    for handler in kept:
        _contain_errors(handler)
    if is_on_console:
        owner = _ConsoleOwner()
        own.filters.insert(0, owner)
        owner.mute_new_handlers()
    else:
        own.filters.insert(0, _apply_masks_of_other_handlers)
    # The worker's handlers come last, so that they see what the filters of the others have masked.
    root.handlers[:] = [*others, *ours]
    watch_filters(handler for logger in _list_loggers() for handler in logger.handlers)
    root.setLevel(shared_level)
    for name in QUIET_LIBRARIES:
        logging.getLogger(name).setLevel(logging.WARNING)
    # By default, the program's dictConfig() has disabled the loggers of all earlier imports.
    for logger in _list_loggers():
        logger.disabled = False
    route_structlog_to_logging()


def flush_program_handlers() -> None:
    """Wait at most `FLUSH_S` for the handlers that buffer records or send them in the background.

    A failed worker exits without Python's exit handlers, which would lose its last error.
    """

    def flush() -> None:
        handlers = _list_handlers()
        queues: list[Any] = [each.queue for each in handlers if isinstance(each, QueueHandler)]
        steps = [queue.join for queue in queues if hasattr(queue, "join")]
        steps += [handler.flush for handler in handlers]
        if (sentry := sys.modules.get("sentry_sdk")) is not None:
            steps.append(sentry.flush)
        for step in steps:
            with suppress(Exception):  # The others must still get their turn.
                step()

    with suppress(RuntimeError):  # The worker must exit even if no thread can be started.
        env.start_thread(flush, "log flush").join(FLUSH_S)


def _list_loggers() -> list[logging.Logger]:
    named = [*logging.root.manager.loggerDict.values()]
    return [logging.root, *(each for each in named if isinstance(each, logging.Logger))]


def _list_handlers() -> list[logging.Handler]:
    """Return the handlers of all loggers, and then those behind a queue or a buffer."""
    attached = [handler for logger in _list_loggers() for handler in logger.handlers]
    # This list has only the handlers that were created since the last dictConfig().
    created: list[logging.Handler | None] = [
        reference() for reference in vars(logging)["_handlerList"][::-1]
    ]
    return [*{id(each): each for each in (*attached, *created) if each is not None}.values()]


def _contain_errors(handler: logging.Handler) -> None:
    """Make a handler report its exceptions as the standard handlers do, instead of raising them.

    Otherwise an outage of a paging service would fail the code that logs, and stop the worker.
    """
    handle = handler.handle

    def handle_or_report(record: logging.LogRecord) -> Any:
        try:
            return handle(record)
        except Exception:  # noqa: BLE001 - handleError prints it
            return handler.handleError(record)

    vars(handler)["handle"] = handle_or_report


def _iter_loggers(record: logging.LogRecord) -> Iterator[logging.Logger]:
    """Yield the logger of a record, and then its ancestors."""
    root = logging.root
    logger = root if record.name == root.name else root.manager.loggerDict.get(record.name)
    while isinstance(logger, logging.Logger):
        yield logger
        logger = logger.parent


def _iter_handlers(record: logging.LogRecord) -> Iterator[logging.Handler]:
    return (handler for logger in _iter_loggers(record) for handler in logger.handlers)


def _is_workers_handler(handler: logging.Handler) -> bool:
    return _is_console_owner(handler) or _apply_masks_of_other_handlers in handler.filters


def _is_program_console(handler: logging.Handler) -> bool:
    return _writes_to_console(handler) and not _is_console_owner(handler)


def _is_left_to_program(record: logging.LogRecord) -> bool:
    """Return whether a record does not reach the worker's handler on the console."""
    for logger in _iter_loggers(record):
        if logger is logging.root:
            return not any(map(_is_console_owner, logger.handlers))
        if not logger.propagate:
            break
    return True


def _is_console_owner(handler: logging.Handler) -> bool:
    return any(isinstance(each, _ConsoleOwner) for each in handler.filters)


def _writes_to_console(handler: object) -> bool:
    """Return whether a handler writes to standard output or standard error."""
    if isinstance(handler, logging.StreamHandler):
        stream: Any = getattr(handler, "stream", None)  # pyright: ignore[reportUnknownArgumentType]
    else:  # Rich's handler is no StreamHandler.
        stream = getattr(getattr(handler, "console", None), "file", None)
    if stream is sys.stdout or stream is sys.stderr or isinstance(stream, RedirectedStream):
        return stream is not None
    with suppress(AttributeError, OSError, ValueError):  # The stream is no open file.
        return stream.fileno() in _STANDARD_DESCRIPTORS
    return False
