r"""Makes untrusted text, such as error messages and headers, safe to store and display.

Such text may have any length, and may contain characters that UTF-8 cannot encode. Even
``str(error)`` may raise. A bad text must not stop the worker, so the sanitizing functions never
raise.

Terminals execute some control characters. These characters are escaped as in JSON, such as
``\u001b`` for the escape character. The escaped text is therefore also valid inside JSON.

The module also formats timestamps and durations, and parses durations.
"""

from __future__ import annotations

import json
import re
import traceback
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from traceback import FrameSummary, StackSummary, TracebackException
from types import CodeType, TracebackType
from typing import Final, NamedTuple, cast

import msgspec
import orjson

from onceflow.public_names import get_public_name, get_public_path

REASON_BYTES_MAX: Final = 1_000
"""The maximum size of an error message in logs and dead-letter records.

The limit leaves room for several lines, because the actual cause is not always in the first line.
"""

_FRAMES_MAX: Final = 20
"""The number of frames that are kept at each end of a long traceback.

Looking up the source lines of a deep recursion would be slow.
"""

_WHOLE: Final = slice(None)

_UNSAFE_CHARACTERS: Final = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f"  # controls except tab and line feed
    "\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069"  # line separators, bidi controls
    "\ud800-\udfff]"  # surrogates, which UTF-8 cannot encode
)
"""Matches the characters that must be escaped before a text is displayed.

These are control characters, which terminals interpret, and surrogates, which UTF-8 cannot encode.
"""

_SURROGATES: Final = re.compile("[\ud800-\udfff]")

_LINE_ESCAPES: Final = str.maketrans({"\n": r"\n", "\t": r"\t"})


_SPAN: Final = re.compile(r"([0-9]{1,18})([smhd])")
_UNITS_MS: Final = {"s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}


def encode_utf8(text: str, part: slice = _WHOLE) -> bytes:
    """Encode text as UTF-8, with lone surrogates as backslash escapes.

    Only the slice ``part`` of the bytes is returned. If the slice cuts through a multi-byte
    character, that character is dropped.
    """
    whole = text.encode(errors="backslashreplace")
    return whole if part is _WHOLE else whole[part].decode(errors="ignore").encode()


def escape_controls(text: str) -> str:
    """Escape the characters that terminals would execute. Line feeds and tabs are kept."""
    return _UNSAFE_CHARACTERS.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def format_one_line(text: object) -> str:
    """Return ``str(text)`` with control characters, line feeds and tabs escaped."""
    return escape_controls(str(text)).translate(_LINE_ESCAPES)


def format_timestamp(unix_s: float) -> str:
    """Format a Unix time as a UTC date and time.

    A record's timestamp can be too large or too small for a date. Such a time is shown as a number
    of seconds, such as ``1e+15 s``.
    """
    try:
        return datetime.fromtimestamp(unix_s, UTC).strftime("%Y-%m-%d %H:%M:%S")
    except OSError, OverflowError, ValueError:
        return f"{unix_s:g} s"


def read_span_ms(text: str) -> int | None:
    """Convert a duration such as 30s, 15m, 2h or 3d to milliseconds.

    Return None if the text is not a valid duration.
    """
    span = _SPAN.fullmatch(text)
    return None if span is None else int(span[1]) * _UNITS_MS[span[2]]


def format_duration(seconds: float) -> str:
    """Format a duration with two or three significant digits."""
    for unit, length_s, below_s, digits in _UNITS:
        if seconds < below_s:
            return f"{seconds / length_s:.{digits}f} {unit}"
    minutes, rest_s = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days} d {hours} h"
    return f"{hours} h {minutes} min" if hours else f"{minutes} min {rest_s} s"


_UNITS: Final = (
    ("ms", 0.001, 0.00005, 0),
    ("ms", 0.001, 0.0095, 1),
    ("ms", 0.001, 0.9995, 0),
    ("s", 1.0, 59.95, 1),
)
"""The formats of durations below one minute, from the shortest to the longest.

Each entry is ``(unit, seconds per unit, upper limit in seconds, decimal places)``.
"""


def format_json(value: object) -> str:
    """Encode any value as one line of standard JSON that is safe to print on a terminal.

    Values of types that JSON does not support become strings.
    """
    try:
        written = orjson.dumps(value, default=str, option=orjson.OPT_NON_STR_KEYS).decode()
    except TypeError:
        written = _format_json_fallback(value)
    # JSON escapes all ASCII controls except DEL. Skip the regex if possible: it is the slow part.
    return written if written.isascii() and "\x7f" not in written else escape_controls(written)


def _format_json_fallback(value: object) -> str:
    """Encode a value as JSON after the faster orjson library has rejected it.

    orjson rejects large numbers, deep nesting and lone surrogates.
    """
    try:
        plain = msgspec.to_builtins(value, str_keys=True, enc_hook=str)
        plain = json.loads(json.dumps(plain), parse_constant=lambda _: None)
        written = json.dumps(plain, ensure_ascii=False, separators=(",", ":"))
        return _SURROGATES.sub(lambda found: f"\\\\u{ord(found[0]):04x}", written)
    except TypeError, ValueError, RecursionError:
        return '"<unprintable value>"'


class ErrorText(NamedTuple):
    """An error formatted as text: its message and its traceback.

    Both strings can be encoded as UTF-8.

    Fields:
        reason: the error's class and message, followed by its notes and by the members of an
            exception group. The text is truncated to `REASON_BYTES_MAX`. The first line has the
            class and the start of the message.
        stack: the Python traceback. The middle frames of a long traceback are omitted.
    """

    reason: str
    stack: str


def format_error(error: BaseException, clean: Callable[[str], str] = str) -> ErrorText:
    """Return the reason and traceback of an error, even if the error's own methods raise.

    ``clean`` removes secrets from the text.
    """
    reason = stack = ""
    for read in (_format_error_cached, _format_error_uncached):
        try:
            reason, stack = read(error)
            break
        except Exception:  # noqa: BLE001 - too deeply nested, or malformed
            reason = stack = f"{get_public_name(type(error))}: <unprintable exception>"
    # Clean before truncating, because a truncated secret would not be recognized.
    reason, stack = clean(reason), clean(stack)
    return ErrorText(
        encode_utf8(reason, slice(REASON_BYTES_MAX)).decode(), encode_utf8(stack).decode()
    )


def format_error_message(error: BaseException) -> str:
    """Return ``str(error)`` without lone surrogates, or a placeholder if ``str`` raises."""
    try:
        return encode_utf8(str(error)).decode()
    except Exception:  # noqa: BLE001 - as above
        return "<exception str() failed>"


def _format_error_uncached(error: BaseException) -> tuple[str, str]:
    read = TracebackException.from_exception(error, limit=0, compact=True)
    pending = [(read, error)]
    for each, raised in pending:
        each.stack = _extract_trimmed_stack(raised.__traceback__)
        chained = [(each.__cause__, raised.__cause__), (each.__context__, raised.__context__)]
        if isinstance(raised, BaseExceptionGroup):
            group = cast("BaseExceptionGroup[BaseException]", raised)
            chained += zip(each.exceptions or (), group.exceptions, strict=False)
        pending += [(text, of) for text, of in chained if text is not None and of is not None]
    return "".join(_format_reason_lines(read, error)).strip(), "".join(read.format())


def _extract_trimmed_stack(trace: TracebackType | None) -> StackSummary:
    """Return the first and last frames of a traceback, with a placeholder for the middle."""
    stack = traceback.extract_tb(trace, _FRAMES_MAX)
    calls: list[TracebackType] = []
    while trace is not None:
        calls.append(trace)
        trace = trace.tb_next
    if rest := calls[_FRAMES_MAX:]:
        last = rest[-_FRAMES_MAX:]
        if left_out := len(rest) - len(last):
            stack.append(FrameSummary("...", 0, f"{left_out} more calls", line=""))
        stack += traceback.extract_tb(last[0])
    return stack


_TRACEBACK_CACHE_MAX: Final = 256
"""The maximum number of formatted tracebacks in the cache.

Each traceback takes a few kilobytes. A program usually fails in only a few distinct places.
"""

_traceback_cache: Final[dict[tuple[tuple[CodeType, int], ...], str]] = {}


def _format_error_cached(error: BaseException) -> tuple[str, str]:
    """Return the reason and traceback of an error, using a cache of formatted tracebacks.

    With a cached traceback, this is 100 times faster than `_format_error_uncached`.
    """
    reason = _format_error_type_and_message(error)
    if error.__cause__ is not None:
        before = f"{_format_error_cached(error.__cause__)[1]}{_CAUSE}"
    elif error.__context__ is not None and not error.__suppress_context__:
        before = f"{_format_error_cached(error.__context__)[1]}{_CONTEXT}"
    else:
        before = ""
    return reason, f"{before}{_format_traceback(error.__traceback__)}{reason}\n"


_CAUSE: Final = "\nThe above exception was the direct cause of the following exception:\n\n"
_CONTEXT: Final = "\nDuring handling of the above exception, another exception occurred:\n\n"


def _format_error_type_and_message(error: BaseException) -> str:
    if isinstance(error, (BaseExceptionGroup, SyntaxError)) or hasattr(error, "__notes__"):
        raise ValueError
    name, message = get_public_path(type(error)), str(error)
    return f"{name}: {message}" if message else name


def _format_traceback(trace: TracebackType | None) -> str:
    places: list[tuple[CodeType, int]] = []
    each = trace
    while each is not None:
        places.append((each.tb_frame.f_code, each.tb_lineno))
        each = each.tb_next
    text = _traceback_cache.get(tuple(places))
    if text is None:
        if len(_traceback_cache) >= _TRACEBACK_CACHE_MAX:
            _traceback_cache.clear()
        lines = _extract_trimmed_stack(trace).format()
        text = "".join(["Traceback (most recent call last):\n", *lines]) if lines else ""
        _traceback_cache[tuple(places)] = text
    return text


def _format_reason_lines(
    read: TracebackException, error: BaseException, indent: str = ""
) -> Iterator[str]:
    lines = "".join(read.format_exception_only()).splitlines(keepends=True)
    # A SyntaxError begins with its source location.
    start = next((at for at, line in enumerate(lines) if not line.startswith(" ")), 0)
    kind = type(error)
    source_name = f"{kind.__module__}.{kind.__qualname__}"
    lines[start] = lines[start].replace(source_name, get_public_path(kind), 1)
    yield from (indent + line for line in (*lines[start:], *lines[:start]))
    if isinstance(error, BaseExceptionGroup):
        group = cast("BaseExceptionGroup[BaseException]", error)
        for each, raised in zip(read.exceptions or (), group.exceptions, strict=False):
            yield from _format_reason_lines(each, raised, f"{indent}  ")
