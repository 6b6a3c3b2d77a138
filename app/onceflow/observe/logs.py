"""Logging: one pipeline for our events and for the lines of every library.

Our rooms log events with keys through ``EventLogger``; Faust, mode, aiohttp and librdkafka log
sentences through the standard library. Both end in one handler: a JSON line each, or the same for
people on a terminal. Keys are an interface: ``ts level event logger`` on every line, ``app
worker_id incarnation`` once the worker is known, ``task commit_epoch topic partition offset`` where
they matter, durations end in ``_s``.

Secrets are hidden in every line, whichever library wrote it. An event is one line, whatever text it
contains. For people, only an event begins at the margin; the lines of a stack are indented. People
see the events of every start, and lines of libraries below a warning, only with the level DEBUG.

Logging never raises into the code that logs.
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
from pathlib import Path
from textwrap import indent
from typing import Any, Final, NamedTuple, TextIO, cast

from onceflow.environment import env
from onceflow.ids import LogFormat
from onceflow.observe.log_events import LogEvent
from onceflow.observe.redaction import HIDDEN, is_secret, redact
from onceflow.safe_text import json_of, on_one_line, readable


class EventLine(NamedTuple):
    """The message of a log record. As a text, for other formatters, it begins with the event."""

    event: LogEvent
    keys: Mapping[str, object]

    def __str__(self) -> str:
        keys = (
            f"{key}={HIDDEN if is_secret(key) else _quoted(redact(value))}"
            for key, value in self.keys.items()
        )
        return on_one_line(" ".join([self.event.value, *keys]))


def _quoted(value: object) -> str:
    text = str(value)
    return repr(text) if " " in text or not text else text


INSTALLED: Final = (
    *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")),
    str(Path(__file__).parents[2]),
)
"""Where the code of Python, of libraries and of this package lies."""

LIBRDKAFKA_LOGGER: Final = "onceflow.kafka.librdkafka"
"""Name of the standard logger that Kafka clients get as ``logger=``."""

_LIBRARIES: Final = frozenset({"aiokafka", "faust", "mode", "onceflow"})
"""Names of their loggers; under ours, sentences come only from Faust's classes."""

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
"""Events of every start and stop."""

_OF_THE_PROCESS: Final = frozenset(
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
"""Keys that say the same on every line, or stand elsewhere in it."""

STACK_BEGINS: Final = "Traceback (most recent call last):"

_REPEAT_S: Final = 30.0
"""How often the same failure to reach Kafka is logged; one librdkafka client does the same."""

_LISTED: Final = 4
"""Longer lists end with their length."""

_MARGIN: Final = " " * 4

_COLOURS: Final = {"warning": "\x1b[33m", "error": "\x1b[31m", "critical": "\x1b[31m"}


def is_for_people(record: logging.LogRecord) -> bool:
    """Return whether a line is important enough to be shown on a terminal."""
    said = cast("object", record.msg)
    event = said.event if isinstance(said, EventLine) else None
    if record.levelno >= logging.WARNING:
        if record.name == LIBRDKAFKA_LOGGER:
            return False  # it reports each attempt; our events report lasting failures
        return event is not LogEvent.HTTP_PORT_TAKEN  # the address stands in the line of the start
    if event is None:
        return record.name.partition(".")[0] not in _LIBRARIES
    return event not in _ROUTINE


class OutageFilter(logging.Filter):
    """Passes each report of an unreachable broker at most once in `_REPEAT_S`.

    Every retry and every new client would otherwise report it again.
    """

    def __init__(self) -> None:
        super().__init__()
        self._passed_s: dict[str, float] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        said = cast("object", record.msg)
        if isinstance(said, EventLine) and said.event is LogEvent.KAFKA_UNREACHABLE:
            report = str(said.keys.get("error"))
        elif record.name == LIBRDKAFKA_LOGGER and record.getMessage().startswith("FAIL "):
            report = record.getMessage().rpartition("]: ")[2].partition(" (after ")[0]
        else:
            return True
        now_s = record.created
        recent = {each: s for each, s in self._passed_s.items() if 0 <= now_s - s < _REPEAT_S}
        self._passed_s = {report: now_s, **recent}
        return report not in recent


def clock(moment: datetime) -> str:
    """Return the time of day where the reader is."""
    return moment.astimezone().strftime("%H:%M:%S")


class Screen:
    """Writes a line; the last step of its way."""

    def __init__(self, *, is_coloured: bool) -> None:
        self._is_coloured = is_coloured

    def __call__(self, line: dict[str, object]) -> str:
        level = str(line["level"])
        said = on_one_line(line.get("message") or str(line["event"]).replace("_", " "))
        if level in _COLOURS:
            said = f"{level}: {said}"
            if self._is_coloured:
                said = f"{_COLOURS[level]}{said}\x1b[0m"
        about = [f"{key}={_word(line[key])}" for key in line if key not in _OF_THE_PROCESS]
        time = clock(datetime.fromisoformat(str(line["ts"])))
        text = "  ".join([time, said, on_one_line(" ".join(about))]).rstrip()
        trace = line.get("exception") or line.get("stack")
        if not trace:
            return text
        return f"{text}\n{indent(readable(without_libraries(str(trace))), _MARGIN)}"


def _word(value: object) -> str:
    if isinstance(value, (list, tuple)):
        each = [str(one) for one in cast("list[object]", value)]
        first = ",".join(each[:_LISTED]) or "none"
        return first if len(each) <= _LISTED else f"{first},… ({len(each)})"
    if isinstance(value, float):
        return f"{value:.3g}"
    return _quoted(value)


def without_libraries(error: str) -> str:
    """Return the text of an error without the frames of Python, libraries and this package."""
    kept, is_own = list[str](), True
    for line in error.rstrip().split("\n"):
        if line.startswith('  File "'):
            is_own = not line.removeprefix('  File "').startswith(INSTALLED)
        elif not line.startswith("    "):
            is_own = True
        if is_own:
            kept.append(line)
    if not any(line.startswith('  File "') for line in kept):
        # No line of the application has raised it, so that what the last error says is all.
        while STACK_BEGINS in kept[:-1]:
            del kept[: kept.index(STACK_BEGINS) + 1]
    return "\n".join(kept)


_QUIET_LIBRARIES = ("aiohttp.access", "asyncio", "aiokafka")
"""Libraries that log routine work at INFO or below; their warnings stay."""

_process_keys: dict[str, str] = {}
"""Keys of all lines whose context has none, because threads do not inherit context variables."""

_successors: dict[object, str] = {}
"""The incarnation that has replaced each former one, which tasks and threads keep as a key."""

_screen: TextIO | None = None
"""Where lines for people go; None if they are for machines."""


_context_keys: ContextVar[dict[str, object]] = ContextVar("log_keys")
"""Keys of the lines of what runs in this context."""


class EventLogger:
    """Logs the events of a module; pass ``__name__``.

    Everything that varies goes into keys; ``exc_info`` adds an exception with its traceback. It
    writes to the standard library's logger of that name, so that it needs no set-up of its own.
    """

    def __init__(self, name: str) -> None:
        self._logger = logging.getLogger(name)

    def debug(self, event: LogEvent, /, **keys: object) -> None:
        """Log an event that only helps to find a fault."""
        self._log(logging.DEBUG, event, keys)

    def info(self, event: LogEvent, /, **keys: object) -> None:
        self._log(logging.INFO, event, keys)

    def warning(self, event: LogEvent, /, **keys: object) -> None:
        """Log an event that needs attention."""
        self._log(logging.WARNING, event, keys)

    def error(self, event: LogEvent, /, **keys: object) -> None:
        self._log(logging.ERROR, event, keys)

    def critical(self, event: LogEvent, /, **keys: object) -> None:
        """Log an event that ends the worker."""
        self._log(logging.CRITICAL, event, keys)

    def _log(self, level: int, event: LogEvent, keys: dict[str, Any]) -> None:
        if self._logger.isEnabledFor(level):
            error = keys.pop("exc_info", None)
            # Its own keys come first, and count more.
            line = EventLine(event, {**keys, **_surrounding(), **keys})
            self._logger.log(level, line, exc_info=error, stacklevel=3)


def librdkafka_logger() -> logging.Logger:
    """Return the standard logger to pass to Kafka clients as ``logger=``."""
    return logging.getLogger(LIBRDKAFKA_LOGGER)


def bind_process(*, app: str, worker_id: str, incarnation: str) -> None:
    """Put application, worker and incarnation on every line of the process, from any thread.

    With several applications in a process, lines have the keys of that in whose context they are
    written, or ``-``: call it wherever one begins to act in a context that others have used.
    """
    keys = {"app": app, "worker_id": worker_id, "incarnation": incarnation}
    _context_keys.set({**_context_keys.get({}), **keys})
    is_alone = _latest(_process_keys.get("incarnation", incarnation)) == incarnation
    _process_keys.update(keys if is_alone else dict.fromkeys(keys, "-"))


def rename_incarnation(previous: str, incarnation: str) -> None:
    """Put a worker's new incarnation on all lines that would have the previous one."""
    _successors[previous] = incarnation


def keeping_keys(main: Callable[[], None]) -> Callable[[], None]:
    """Return a function that runs ``main`` on a new thread with the log keys of this context."""
    keys = _context_keys.get({})

    def run() -> None:
        _context_keys.set(keys)
        main()

    return run


@contextmanager
def bound(*, task: str | None = None, commit_epoch: int | None = None) -> Generator[None]:
    """Put a task's name or a commit epoch on the lines of this context, not on other threads'."""
    keys = {"task": task, "commit_epoch": commit_epoch}
    given = {key: value for key, value in keys.items() if value is not None}
    token = _context_keys.set({**_context_keys.get({}), **given})
    try:
        yield
    finally:
        _context_keys.reset(token)


def announce(sentence: str) -> None:
    """Show people a sentence, whatever the level; if lines are JSON, events say the same."""
    if _screen is not None:
        print(
            f"{clock(datetime.fromtimestamp(env.time(), UTC))}  {on_one_line(sentence)}",
            file=_screen,
            flush=True,
        )


def configure(
    *,
    level: str = "INFO",
    log_format: LogFormat = LogFormat.AUTO,
    stream: TextIO | None = None,
) -> None:
    """Set up logging of the process; a second call replaces the first.

    ``level`` is the least level of a line. Without a ``stream`` lines go to standard output.
    """
    target = sys.stdout if stream is None else stream
    logging.config.dictConfig(logging_config(level=level, log_format=log_format, stream=target))


def logging_config(
    *, level: str = "INFO", log_format: LogFormat = LogFormat.AUTO, stream: TextIO | None = None
) -> dict[str, object]:
    """Return the same set-up as a ``dictConfig``.

    Faust configures logging itself when a worker starts and drops every handler it finds; its
    setting ``logging_config`` takes this, so that its lines and ours stay in one pipeline.
    """
    target = sys.stdout if stream is None else stream
    for_people = log_format is LogFormat.CONSOLE or (
        log_format is LogFormat.AUTO and target.isatty()
    )
    global _screen  # noqa: PLW0603 - a process has one
    _screen = target if for_people else None
    render = Screen(is_coloured=target.isatty()) if for_people else json_of
    filters: list[Any] = [is_for_people] if for_people and level.upper() != "DEBUG" else []
    if level.upper() != "DEBUG":
        filters.append(OutageFilter())
    quiet = {name: {"level": "WARNING"} for name in _QUIET_LIBRARIES}
    return {
        "version": 1,
        "disable_existing_loggers": False,
        "formatters": {
            "onceflow": {"()": _Formatter, "render": render},
        },
        "handlers": {
            "onceflow": {
                "class": "logging.StreamHandler",
                "formatter": "onceflow",
                "filters": filters,
                "stream": target,
            }
        },
        "loggers": quiet,
        "root": {"level": level.upper(), "handlers": ["onceflow"]},
    }


class _Formatter(logging.Formatter):
    """Makes the line of an event, or of a library's sentence."""

    def __init__(self, render: Callable[[dict[str, object]], str]) -> None:
        super().__init__()
        self._render = render

    def format(self, record: logging.LogRecord) -> str:
        """Return the text of a record, without secrets."""
        said = cast("object", record.msg)
        if not isinstance(said, EventLine):  # a sentence is no event, because those are constants
            keys = {"message": record.getMessage(), **_surrounding()}
            said = EventLine(LogEvent.LIBRARY_LOG, keys)
        line = {
            "ts": f"{datetime.fromtimestamp(record.created, UTC):%Y-%m-%dT%H:%M:%S.%fZ}",
            "level": record.levelname.lower(),
            "event": said.event.value,
            "logger": record.name,
            **said.keys,
        }
        if record.exc_info and record.exc_info[0] is not None:
            line["exception"] = self.formatException(record.exc_info)
        if record.stack_info:
            line["stack"] = record.stack_info
        return self._render(
            {key: HIDDEN if is_secret(key) else redact(value) for key, value in line.items()}
        )


def _surrounding() -> dict[str, object]:
    """Return the keys of the process and of the present context."""
    keys = {**_process_keys, **_context_keys.get({})}
    if "incarnation" in keys:
        keys["incarnation"] = _latest(keys["incarnation"])
    return keys


def _latest(incarnation: object) -> object:
    while incarnation in _successors:
        incarnation = _successors[incarnation]
    return incarnation
