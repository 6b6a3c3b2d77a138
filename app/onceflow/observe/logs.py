"""One logging pipeline for onceflow's events and for the messages of all libraries.

onceflow logs structured events through ``EventLogger``. Faust, mode, aiohttp and librdkafka
log plain messages through the standard library. Both kinds go to one handler. The handler
writes JSON lines, or a readable console format on a terminal.

The keys of a log line are a public interface:

- Every line has ``ts``, ``level``, ``event`` and ``logger``.
- Once the worker is known, lines have ``app``, ``worker_id`` and ``incarnation``.
- Where relevant, lines have ``task``, ``commit_epoch``, ``topic``, ``partition`` and
  ``offset``.
- The key of a duration ends in ``_s``.
- A program's own lines also have its fields; see `log_fields`.

Secrets are hidden in every line, whichever library wrote it. An event is always one line,
whatever text it contains.

The console format indents tracebacks, so every unindented line is an event. Unless the log
level is DEBUG, this format hides routine startup events and all librdkafka messages. It also
hides the messages of Faust and mode that are below WARNING.

A logging call never raises an exception.
"""

from __future__ import annotations

import logging
import logging.config
import sys
import sysconfig
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from textwrap import indent
from typing import Any, Final, NamedTuple, TextIO, cast
from weakref import WeakKeyDictionary

from onceflow.environment import env
from onceflow.ids import LogFormat
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.log_events import LogEvent
from onceflow.observe.log_fields import read_message_and_fields
from onceflow.observe.redaction import HIDDEN, is_secret_name, redact
from onceflow.text_sanitizing import escape_controls, format_json, format_one_line

EventName = LogEvent | DiagnosticKind


class StructuredLogMessage(NamedTuple):
    """The structured message of a log record: an event and its keys."""

    event: EventName
    keys: Mapping[str, object]

    def __str__(self) -> str:
        keys = (
            f"{key}={HIDDEN if is_secret_name(key) else _quote_if_needed(redact(value))}"
            for key, value in self.keys.items()
        )
        return format_one_line(" ".join([self.event.value, *keys]))


def _quote_if_needed(value: object) -> str:
    text = str(value)
    return repr(text) if " " in text or not text else text


LIBRARY_PATHS: Final = (
    *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")),
    str(Path(__file__).parents[2]),
)
"""The directories of the standard library, of third-party packages and of onceflow."""

LIBRDKAFKA_LOGGER: Final = "onceflow.kafka.librdkafka"
"""The name of the `logging` logger that receives librdkafka's log messages.

This logger is passed to Kafka clients as ``logger=``.
"""

_LIBRARIES: Final = frozenset({"aiokafka", "faust", "mode", "onceflow"})
"""The top-level logger names of libraries such as Faust.

By default, the console hides their plain (unstructured) log messages below WARNING. ``onceflow`` is
included because Faust writes plain messages to loggers under that name.
"""

_ROUTINE: Final = frozenset(
    {
        LogEvent.HTTP_LISTENING,
        LogEvent.OUTBOX_OPENED,
        LogEvent.PARTICIPANTS_OPENED,
        LogEvent.PARTITIONS_REVOKED,
        LogEvent.RECORD_RETRIED,
        LogEvent.TASK_CLOSED,
        LogEvent.TASK_RESTORED,
        LogEvent.TASK_RUNNING,
        LogEvent.TASK_TAKEN_OVER,
        LogEvent.WORKER_STARTED,
        LogEvent.WORKER_STOPPED,
    }
)
"""Routine log events, such as startup and shutdown, that the console hides by default."""

_CONSOLE_HIDDEN_KEYS: Final = frozenset(
    {
        "app",
        "event",
        "exception",
        "incarnation",
        "level",
        "logger",
        "message",
        "stack",
        "ts",
        "worker_id",
    }
)
"""The keys that the console leaves out when it prints the fields of a log line.

Their values either never change or appear elsewhere in the line.
"""

STACK_BEGINS: Final = "Traceback (most recent call last):"

_REPEAT_S: Final = 30.0
"""The minimum interval between identical log messages about a Kafka outage.

librdkafka uses the same interval.
"""

_LIST_ITEMS_MAX: Final = 4
"""The maximum number of items of a list that a console log line shows.

A longer list is cut off, and its length is shown at the end.
"""

_MARGIN: Final = " " * 4

_COLOURS: Final = {"warning": "\x1b[33m", "error": "\x1b[31m", "critical": "\x1b[31m"}


def should_show_on_console(record: logging.LogRecord) -> bool:
    """Return whether a line is important enough to be shown on a terminal."""
    message = cast("object", record.msg)
    event = message.event if isinstance(message, StructuredLogMessage) else None
    if record.levelno >= logging.WARNING:
        if record.name == LIBRDKAFKA_LOGGER:
            return False  # it reports each attempt; our events report persistent failures
        return event is not LogEvent.HTTP_PORT_TAKEN  # the startup message shows the address
    if event is None:
        return record.name.partition(".")[0] not in _LIBRARIES
    return event not in _ROUTINE


class RepeatedOutageLogFilter(logging.Filter):
    """Suppresses repeats of a "broker unreachable" log message for `_REPEAT_S` seconds.

    Without the filter, every retry and every new client would log the message again.
    """

    def __init__(self) -> None:
        super().__init__()
        self._passed_s: dict[str, float] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        message = cast("object", record.msg)
        if (
            isinstance(message, StructuredLogMessage)
            and message.event is LogEvent.KAFKA_UNREACHABLE
        ):
            report = str(message.keys.get("error"))
        elif record.name == LIBRDKAFKA_LOGGER and record.getMessage().startswith("FAIL "):
            report = record.getMessage().rpartition("]: ")[2].partition(" (after ")[0]
        else:
            return True
        now_s = record.created
        recent = {each: s for each, s in self._passed_s.items() if 0 <= now_s - s < _REPEAT_S}
        self._passed_s = {report: now_s, **recent}
        return report not in recent


def format_local_time(timestamp: datetime) -> str:
    """Format a timestamp as the local time of day."""
    return timestamp.astimezone().strftime("%H:%M:%S")


class ConsoleRenderer:
    """Formats a log line for a terminal."""

    def __init__(self, *, is_coloured: bool) -> None:
        self._is_coloured = is_coloured

    def __call__(self, line: dict[str, object]) -> str:
        level = str(line["level"])
        message = format_one_line(line.get("message") or str(line["event"]).replace("_", " "))
        if level in _COLOURS:
            message = f"{level}: {message}"
            if self._is_coloured:
                message = f"{_COLOURS[level]}{message}\x1b[0m"
        about = [
            f"{key}={_format_console_value(line[key])}"
            for key in line
            if key not in _CONSOLE_HIDDEN_KEYS
        ]
        time = format_local_time(datetime.fromisoformat(str(line["ts"])))
        text = "  ".join([time, message, format_one_line(" ".join(about))]).rstrip()
        trace = line.get("exception") or line.get("stack")
        if not trace:
            return text
        return f"{text}\n{indent(escape_controls(strip_library_frames(str(trace))), _MARGIN)}"


def _format_console_value(value: object) -> str:
    if isinstance(value, (list, tuple)):
        each = [str(one) for one in cast("list[object]", value)]
        first = ",".join(each[:_LIST_ITEMS_MAX]) or "none"
        return first if len(each) <= _LIST_ITEMS_MAX else f"{first},… ({len(each)})"
    if isinstance(value, float):
        return f"{value:.3g}"
    return _quote_if_needed(value)


def strip_library_frames(error: str) -> str:
    """Remove the standard library, third-party and onceflow frames from a traceback."""
    lines, is_own = list[str](), True
    for line in error.rstrip().split("\n"):
        if line.startswith('  File "'):
            is_own = not line.removeprefix('  File "').startswith(LIBRARY_PATHS)
        elif not line.startswith("    "):
            is_own = True
        if is_own:
            lines.append(line)
    if not any(line.startswith('  File "') for line in lines):
        # No frame belongs to the application, so keep only the last error's message.
        while STACK_BEGINS in lines[:-1]:
            del lines[: lines.index(STACK_BEGINS) + 1]
    return "\n".join(lines)


QUIET_LIBRARIES: Final = ("aiohttp.access", "asyncio", "aiokafka")
"""Loggers that are limited to warnings and errors, because they log routine work."""

_process_keys: dict[str, str] = {}
"""The fields, such as ``app`` and ``worker_id``, that every log line gets by default.

They are stored globally because threads do not inherit context variables.
"""

_successors: dict[object, str] = {}
"""Maps each old id of a worker instance (incarnation) to the new id that replaced it.

Log lines need this because running asyncio tasks and threads still hold the old id.
"""

_screen: TextIO | None = None
"""The stream for console output; None if logs are JSON."""


_context_keys: ContextVar[dict[str, object]] = ContextVar("log_keys")
"""The fields, such as ``task``, that are added to log lines in the current context."""


_events: WeakKeyDictionary[logging.LogRecord, StructuredLogMessage] = WeakKeyDictionary()
"""The event of each log record. A program's filter may replace the record's own ``msg``."""


_TRACEBACK_IN_MESSAGE: Final = "(the message has the traceback)"
"""The ``exc_text`` of an event. Without it, formatters would append an unfiltered traceback."""


def _prepare_event(record: logging.LogRecord) -> bool:
    """Remember a record's event, and move its traceback into the text that filters mask."""
    if isinstance(message := cast("object", record.msg), StructuredLogMessage):
        if record.exc_info and record.exc_info[0] is not None:
            trace = logging.Formatter().formatException(record.exc_info)
            message = StructuredLogMessage(message.event, {**message.keys, "exception": trace})
            record.msg = message
            record.exc_text = _TRACEBACK_IN_MESSAGE
        _events[record] = message
    return True


def find_event(record: logging.LogRecord) -> StructuredLogMessage | None:
    """Return the event with which an `EventLogger` has created a record, or None."""
    return _events.get(record)


def replace_event_keys(event: StructuredLogMessage, text: str) -> StructuredLogMessage:
    """Return the event with ``text`` as its ``message``, instead of its own keys."""
    return StructuredLogMessage(event.event, {"message": text, **_get_current_log_keys()})


class EventLogger:
    """A structured logger that logs `LogEvent` members with keyword fields.

    ``EventLogger(__name__)`` writes to the standard library logger of that name. The field
    ``exc_info`` adds an exception with its traceback.
    """

    def __init__(self, name: str) -> None:
        self._logger = logging.getLogger(name)
        self._logger.addFilter(_prepare_event)

    def debug(self, event: EventName, /, **keys: object) -> None:
        """Log an event at DEBUG level, for troubleshooting."""
        self._log(logging.DEBUG, event, keys)

    def info(self, event: EventName, /, **keys: object) -> None:
        self._log(logging.INFO, event, keys)

    def warning(self, event: EventName, /, **keys: object) -> None:
        """Log an event that needs attention."""
        self._log(logging.WARNING, event, keys)

    def error(self, event: EventName, /, **keys: object) -> None:
        self._log(logging.ERROR, event, keys)

    def critical(self, event: EventName, /, **keys: object) -> None:
        """Log an event that ends the worker."""
        self._log(logging.CRITICAL, event, keys)

    def _log(self, level: int, event: EventName, keys: dict[str, Any]) -> None:
        if self._logger.isEnabledFor(level):
            error = keys.pop("exc_info", None)
            # The event's own keys come first, and override those of the context.
            line = StructuredLogMessage(event, {**keys, **_get_current_log_keys(), **keys})
            self._logger.log(level, line, exc_info=error, stacklevel=3)


def get_librdkafka_logger() -> logging.Logger:
    """Return the standard logger to pass to Kafka clients as ``logger=``."""
    return logging.getLogger(LIBRDKAFKA_LOGGER)


def bind_process_log_keys(*, app: str, worker_id: str, incarnation: str) -> None:
    """Add the application, worker id and worker instance id to the log lines of all threads.

    If the process runs several applications, no single set of values fits all threads. The
    values then apply only to the current ``contextvars`` context, and a context without values
    logs "-". Call this function again whenever a context switches to another application.
    """
    keys = {"app": app, "worker_id": worker_id, "incarnation": incarnation}
    _context_keys.set({**_context_keys.get({}), **keys})
    is_alone = _get_latest_incarnation(_process_keys.get("incarnation", incarnation)) == incarnation
    # With several applications, a context that has bound no values logs "-".
    _process_keys.update(keys if is_alone else dict.fromkeys(keys, "-"))


def replace_logged_incarnation_id(previous: str, incarnation: str) -> None:
    """Make log lines show a worker's new instance id instead of the previous id."""
    _successors[previous] = incarnation


def with_current_log_keys(main: Callable[[], None]) -> Callable[[], None]:
    """Wrap a thread's ``main`` function so that it inherits the caller's log context fields."""
    keys = _context_keys.get({})

    def run_with_log_keys() -> None:
        _context_keys.set(keys)
        main()

    return run_with_log_keys


@contextmanager
def bind_log_keys(*, task: str | None = None, commit_epoch: int | None = None) -> Generator[None]:
    """Add a task name or a commit epoch to the lines logged within a ``with`` block.

    Only the current ``contextvars`` context is affected.
    """
    keys = {"task": task, "commit_epoch": commit_epoch}
    given = {key: value for key, value in keys.items() if value is not None}
    token = _context_keys.set({**_context_keys.get({}), **given})
    try:
        yield
    finally:
        _context_keys.reset(token)


def print_to_console(sentence: str) -> None:
    """Print a message in console format, at any log level; do nothing if logs are JSON."""
    if _screen is not None:
        print(
            f"{format_local_time(datetime.fromtimestamp(env.time(), UTC))}  "
            f"{format_one_line(sentence)}",
            file=_screen,
            flush=True,
        )


def configure_logging(
    *,
    level: str = "INFO",
    log_format: LogFormat = LogFormat.AUTO,
    stream: TextIO | None = None,
) -> None:
    """Configure logging for the whole process. A second call replaces the configuration.

    ``stream`` defaults to standard output.
    """
    target = sys.stdout if stream is None else stream
    logging.config.dictConfig(
        build_logging_config(level=level, log_format=log_format, stream=target)
    )


def build_logging_config(
    *, level: str = "INFO", log_format: LogFormat = LogFormat.AUTO, stream: TextIO | None = None
) -> dict[str, object]:
    """Return a configuration for ``dictConfig`` in which onceflow has the only root handler."""
    handler = partial(create_log_handler, level=level, log_format=log_format, stream=stream)
    return {
        "version": 1,
        "disable_existing_loggers": False,
        "handlers": {"onceflow": {"()": handler}},
        "loggers": {name: {"level": "WARNING"} for name in QUIET_LIBRARIES},
        "root": {"level": level.upper(), "handlers": ["onceflow"]},
    }


def create_log_handler(
    *, level: str, log_format: LogFormat, stream: TextIO | None
) -> logging.Handler:
    """Return the handler that writes onceflow's log lines, by default to standard output."""
    target = sys.stdout if stream is None else stream
    for_people = log_format is LogFormat.CONSOLE or (
        log_format is LogFormat.AUTO and target.isatty()
    )
    global _screen  # noqa: PLW0603 - a process has one
    _screen = target if for_people else None
    render = ConsoleRenderer(is_coloured=target.isatty()) if for_people else format_json
    handler = logging.StreamHandler(target)
    handler.setFormatter(LogLineFormatter(render))
    if level.upper() != "DEBUG":
        if for_people:
            handler.addFilter(should_show_on_console)
        handler.addFilter(RepeatedOutageLogFilter())
    return handler


class LogLineFormatter(logging.Formatter):
    """Formats an event, or a library's message, as one redacted log line."""

    def __init__(self, render: Callable[[dict[str, object]], str]) -> None:
        super().__init__()
        self._render = render

    def format(self, record: logging.LogRecord) -> str:
        """Return the text of a record, without secrets."""
        message = cast("object", record.msg)
        if not isinstance(
            message, StructuredLogMessage
        ):  # a sentence is no event, because those are constants
            keys = {**read_message_and_fields(record), **_get_current_log_keys()}
            message = StructuredLogMessage(LogEvent.LIBRARY_LOG, keys)
        line = {
            "ts": f"{datetime.fromtimestamp(record.created, UTC):%Y-%m-%dT%H:%M:%S.%fZ}",
            "level": record.levelname.lower(),
            "event": message.event.value,
            "logger": record.name,
            **message.keys,
        }
        if record.exc_text:  # A program's filter may have masked it.
            if record.exc_text != _TRACEBACK_IN_MESSAGE:
                line["exception"] = record.exc_text
        elif record.exc_info and record.exc_info[0] is not None:
            line["exception"] = self.formatException(record.exc_info)
        if record.stack_info:
            line["stack"] = record.stack_info
        return self._render(
            {key: HIDDEN if is_secret_name(key) else redact(value) for key, value in line.items()}
        )


def _get_current_log_keys() -> dict[str, object]:
    """Return the process-wide log keys merged with the log keys of the current context."""
    keys = {**_process_keys, **_context_keys.get({})}
    if "incarnation" in keys:
        keys["incarnation"] = _get_latest_incarnation(keys["incarnation"])
    return keys


def _get_latest_incarnation(incarnation: object) -> object:
    while incarnation in _successors:
        incarnation = _successors[incarnation]
    return incarnation
