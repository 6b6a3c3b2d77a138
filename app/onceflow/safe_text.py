r"""Texts from outside, made safe to store and show: errors, names, headers, parts of records.

They may contain characters that UTF-8 lacks, and have any length, and an error's own methods may
fail. A record with such a text must not stop the worker, so these functions never raise.

Logs, tables and pages show such texts, and terminals execute some control characters. These are
written as in JSON: ``\u001b`` for the escape character. So the texts are right within JSON as well.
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

REASON_BYTES_MAX: Final = 1_000
"""Longest reason in logs and dead letters: some lines, because libraries may begin with remarks."""

_CALLS_MAX: Final = 20
"""Number of calls that are shown from the start of a stack, and from its end: a recursion has a
thousand, and finding the line of one takes longer the longer its function is."""

_WHOLE: Final = slice(None)

_OBEYED: Final = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f"  # controls but for tab and line feed
    "\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069"  # ends of lines, and of writing directions
    "\ud800-\udfff]"  # halves of surrogate pairs, which UTF-8 does not have
)
"""Characters that terminals execute instead of showing them, or that cannot be written to them."""

_HALVES: Final = re.compile("[\ud800-\udfff]")

_ON_ONE_LINE: Final = str.maketrans({"\n": r"\n", "\t": r"\t"})


_NUMBER: Final = re.compile(r"[0-9]{1,18}")
"""Kafka's times have 64 bits."""

_SPAN: Final = re.compile(r"([0-9]{1,18})([smhd])")
_UNITS_MS: Final = {"s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}


def utf8(text: str, part: slice = _WHOLE) -> bytes:
    r"""Return a text as UTF-8, or a part of these bytes, which is cut between two characters.

    Half of a surrogate pair, as JavaScript cuts an emoji, becomes what Python shows: ``\ud83c``.
    """
    whole = text.encode(errors="backslashreplace")
    return whole if part is _WHOLE else whole[part].decode(errors="ignore").encode()


def readable(text: str) -> str:
    """Return a text of any number of lines, in which terminals execute no control characters."""
    return _OBEYED.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def on_one_line(text: object) -> str:
    """Return the text of a value in the same way, with escapes for line feeds and tabs too."""
    return readable(str(text)).translate(_ON_ONE_LINE)


def moment(unix_s: float) -> str:
    """Return a moment of Unix time in UTC, for people.

    A record may have any number for its time; without a year of four digits it is shown in seconds.
    """
    try:
        return datetime.fromtimestamp(unix_s, UTC).strftime("%Y-%m-%d %H:%M:%S")
    except (OSError, OverflowError, ValueError):
        return f"{unix_s:g} s"


def read_moment_ms(text: str) -> int:
    """Parse ms since 1970, or a time in ISO 8601 with its zone."""
    if _NUMBER.fullmatch(text):
        return int(text)
    found = datetime.fromisoformat(text)
    if found.tzinfo is None:
        raise ValueError("the time has no time zone")
    return round(found.timestamp() * 1000)


def read_span_ms(text: str) -> int | None:
    """Return a time like 30s, 15m, 2h or 3d in ms; None if the text has another form."""
    span = _SPAN.fullmatch(text)
    return None if span is None else int(span[1]) * _UNITS_MS[span[2]]


def duration(seconds: float) -> str:
    """Return a duration for people, with two or three digits that matter."""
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
"""How a duration is written below a bound: unit, its length and the bound in seconds, digits."""


def json_of(value: object) -> str:
    """Return any value as one line of JSON that every program reads and no terminal executes.

    Values that JSON does not have become text.
    """
    try:
        written = orjson.dumps(value, default=str, option=orjson.OPT_NON_STR_KEYS).decode()
    except TypeError:
        written = _json_by_python(value)
    # JSON escapes the controls that ASCII has, but for one; the search takes longer than the rest.
    return written if written.isascii() and "\x7f" not in written else readable(written)


def _json_by_python(value: object) -> str:
    """Encode values that orjson refuses: large numbers, deep nesting, halves of surrogate pairs."""
    try:
        plain = msgspec.to_builtins(value, str_keys=True, enc_hook=str)
        plain = json.loads(json.dumps(plain), parse_constant=lambda _: None)
        written = json.dumps(plain, ensure_ascii=False, separators=(",", ":"))
        return _HALVES.sub(lambda found: f"\\\\u{ord(found[0]):04x}", written)
    except (TypeError, ValueError, RecursionError):
        return '"<unprintable value>"'


class ErrorText(NamedTuple):
    """The text of an error; both parts can be encoded.

    Fields:
        reason: class and message, then notes and the errors of a group, at most
            `REASON_BYTES_MAX`. Its first line has the class and the first line of the message.
        stack: Python's traceback, which ends with the same; long ones without their middle.
    """

    reason: str
    stack: str


def text_of(error: BaseException, clean: Callable[[str], str] = str) -> ErrorText:
    """Return the text of an error, also if its own methods fail.

    ``clean`` removes secrets. It gets whole texts, since it cannot recognise half a secret.
    """
    reason = stack = ""
    for read in (_read_plain, _read):
        try:
            reason, stack = read(error)
            break
        except Exception:  # noqa: BLE001 - it is nested too deep, or has odd parts
            reason = stack = f"{type(error).__qualname__}: <unprintable exception>"
    reason, stack = clean(reason), clean(stack)
    return ErrorText(utf8(reason, slice(REASON_BYTES_MAX)).decode(), utf8(stack).decode())


def message_of(error: BaseException) -> str:
    """Return ``str(error)`` as a text that can be encoded, also if the error's method fails."""
    try:
        return utf8(str(error)).decode()
    except Exception:  # noqa: BLE001 - as above
        return "<exception str() failed>"


def _read(error: BaseException) -> tuple[str, str]:
    read = TracebackException.from_exception(error, limit=0, compact=True)
    shown = [(read, error)]
    for each, raised in shown:
        each.stack = _ends(raised.__traceback__)
        behind = [(each.__cause__, raised.__cause__), (each.__context__, raised.__context__)]
        if isinstance(raised, BaseExceptionGroup):
            group = cast("BaseExceptionGroup[BaseException]", raised)
            behind += zip(each.exceptions or (), group.exceptions, strict=False)
        shown += [(text, of) for text, of in behind if text is not None and of is not None]
    return "".join(_reason(read)).strip(), "".join(read.format())


def _ends(trace: TracebackType | None) -> StackSummary:
    """Return the first and the last calls of a stack."""
    stack = traceback.extract_tb(trace, _CALLS_MAX)
    calls: list[TracebackType] = []
    while trace is not None:
        calls.append(trace)
        trace = trace.tb_next
    if rest := calls[_CALLS_MAX:]:
        last = rest[-_CALLS_MAX:]
        if left_out := len(rest) - len(last):
            stack.append(FrameSummary("...", 0, f"{left_out} more calls", line=""))
        stack += traceback.extract_tb(last[0])
    return stack


_PLACES_MAX: Final = 256
"""Places whose stack is remembered as text, some kilobytes each; programs fail in few places."""

_frames: Final[dict[tuple[tuple[CodeType, int], ...], str]] = {}


def _read_plain(error: BaseException) -> tuple[str, str]:
    """As `_read`, in a hundredth of the time if errors were raised in the same places before."""
    reason = _line(error)
    if error.__cause__ is not None:
        before = f"{_read_plain(error.__cause__)[1]}{_CAUSE}"
    elif error.__context__ is not None and not error.__suppress_context__:
        before = f"{_read_plain(error.__context__)[1]}{_CONTEXT}"
    else:
        before = ""
    return reason, f"{before}{_frames_of(error.__traceback__)}{reason}\n"


_CAUSE: Final = "\nThe above exception was the direct cause of the following exception:\n\n"
_CONTEXT: Final = "\nDuring handling of the above exception, another exception occurred:\n\n"


def _line(error: BaseException) -> str:
    if isinstance(error, (BaseExceptionGroup, SyntaxError)) or hasattr(error, "__notes__"):
        raise ValueError
    kind, message = type(error), str(error)
    name = kind.__qualname__
    if kind.__module__ not in {"__main__", "builtins"}:
        name = f"{kind.__module__}.{name}"
    return f"{name}: {message}" if message else name


def _frames_of(trace: TracebackType | None) -> str:
    places: list[tuple[CodeType, int]] = []
    each = trace
    while each is not None:
        places.append((each.tb_frame.f_code, each.tb_lineno))
        each = each.tb_next
    text = _frames.get(tuple(places))
    if text is None:
        if len(_frames) >= _PLACES_MAX:
            _frames.clear()
        lines = _ends(trace).format()
        text = "".join(["Traceback (most recent call last):\n", *lines]) if lines else ""
        _frames[tuple(places)] = text
    return text


def _reason(read: TracebackException, indent: str = "") -> Iterator[str]:
    lines = "".join(read.format_exception_only()).splitlines(keepends=True)
    # A SyntaxError begins with its place.
    start = next((at for at, line in enumerate(lines) if not line.startswith(" ")), 0)
    yield from (indent + line for line in (*lines[start:], *lines[:start]))
    for each in read.exceptions or ():
        yield from _reason(each, f"{indent}  ")
