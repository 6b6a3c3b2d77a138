"""Converts the cells of one column to numbers, text, times and other scalars.

A conversion either is exact or raises ValueError. Where a cell has two readings, as ``1,234`` and
``01/02/2026`` do, the error names the option that decides.
"""

from __future__ import annotations

import base64
import math
import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from decimal import Decimal
from typing import Any, Final, Literal, NoReturn
from uuid import UUID

from onceflow.columns.time_reading import parse_unambiguous_text
from onceflow.columns.timestamp_parsing import (
    is_long_numeric_string,
    parse_event_time,
    parse_timestamp_ms,
)
from onceflow.serialization.json_parsing import parse_iso_time

BytesFormat = Literal["text", "hex", "escaped", "base64"]

DATABASE_NULLS: Final = frozenset({"\\N", "NULL"})
QUOTED_EMPTY: Final = '""'
"""The value of ``--null`` for a file in which an empty cell is missing even if it is quoted."""

_NULLS: Final = frozenset({"", "\\n", "null", "none", "na", "n/a", "#n/a", "nan", "nat"})
_BOOLEANS: Final = {
    **dict.fromkeys(("true", "t", "yes", "y", "1"), True),
    **dict.fromkeys(("false", "f", "no", "n", "0"), False),
}
_NUMBERS: Final = {
    point: re.compile(
        rf"(?P<whole>[+-]?(?:[0-9]*|[1-9][0-9]{{0,2}}([{group}'\u2019 \xa0\u202f])"
        rf"(?:[0-9]{{3}}\2)*[0-9]{{3}}))(?:[{point}](?P<fraction>[0-9]*))?"
        r"(?P<exponent>[eE][+-]?[0-9]{1,3})?"
    )
    for point, group in (".,", ",.")
}
_ISO_DAY: Final = re.compile(r"\d{4}-\d\d?-\d\d?(?:$|[Tt ])|\d{8}T")
_YEAR_LAST: Final = re.compile(r"(\d\d?)([-/.])(\d\d?)\2([1-9]\d{3}),?( .*)?", re.ASCII)
_MONTHS: Final = 12
_BYTEA: Final = re.compile(r"\\x(?:[0-9a-f]{2})*")
_ENCODED_BYTES: Final[dict[BytesFormat, re.Pattern[str]]] = {
    "hex": re.compile(r"0x(?=.*[A-F])(?:[0-9A-F]{2})+|\[(?!\d\d\])(?:[0-9A-F]{2} ?)+\]"),
    "escaped": re.compile(r"""b'.*'|b".*"|(?>.*?\\(?:x[0-9A-F]{2}|[0-3][0-7]{2})).*"""),
}
"""Bytes as MySQL and Spark write them, and as pandas, DuckDB and an old PostgreSQL do."""

_BYTE_ESCAPE: Final = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|([0-3][0-7]{2})|(.?))", re.DOTALL)
_ESCAPED_BYTES: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"\\": b"\\", b"'": b"'"}
_EXACT_FLOAT_END: Final = 2**53
_INTEGER_CHARACTERS_MAX: Final = 4300
"""Python's own limit, because the time of the conversion grows with the square."""

_UNIX_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class CellFormat:
    """The user's answers for cells that are ambiguous; None where there is no answer."""

    decimal_separator: Literal[".", ","] | None = None
    date_format: str | None = None
    zone: tzinfo | None = None
    null: str | None = None
    spaces: Literal["trim", "keep"] | None = None
    bytes_format: BytesFormat | None = None


class OptionNeededError(ValueError):
    """A cell may be valid, but only an option can decide what it means."""


def reject(cell: object, cause: str, kind: type[ValueError] = ValueError) -> NoReturn:
    """Raise the ValueError that says what is wrong with a cell."""
    message = f"{cell!r:.80} {cause}"
    raise kind(message)


class ScalarParser:
    """Parses one column, whose numbers, dates and bytes must all be written in the same way.

    ``delimiter`` is that of the CSV file, or "" if the cells have types.
    """

    def __init__(self, form: CellFormat, delimiter: str) -> None:
        self._form = form
        self._delimiter = delimiter
        self._point: str | None = form.decimal_separator
        self._null = "" if form.null in (None, QUOTED_EMPTY) else form.null
        self._is_day_first: bool | None = None
        self._is_bytea: bool | None = None
        self.by_type: dict[Any, Callable[[Any], Any]] = {
            str: self._parse_text,
            bytes: self._parse_bytes,
            int: self._parse_integer,
            float: self._parse_float,
            Decimal: self._parse_decimal,
            bool: _parse_boolean,
            UUID: _parse_uuid,
            date: self._parse_date,
            datetime: self._parse_datetime,
        }

    def is_null(self, cell: Any, kind: Any) -> bool:
        """Return whether a cell that should have the type ``kind`` stands for a missing value."""
        if cell.__class__ is not str or not self._delimiter:
            return cell is None
        if kind in self.by_type and kind not in (str, bytes):
            return cell == self._form.null or cell.strip().lower() in _NULLS
        return cell == self._null

    def _parse_text(self, cell: Any) -> str:
        if cell.__class__ in (int, UUID):
            return str(cell)
        if cell.__class__ is bytes:
            return cell.decode()
        if cell.__class__ is not str:
            reject(cell, "is not text")
        if not self._delimiter:
            return cell
        if cell in DATABASE_NULLS and self._form.null is None:
            advice = f"add --null '{cell}', or --null ''"
            reject(cell, f"may be text or a missing value; {advice}", OptionNeededError)
        if cell and cell == self._null:
            reject(cell, "is a missing value, which the type does not allow")
        if (trimmed := cell.strip(" \t\xa0\u200b")) != cell and self._form.spaces != "keep":
            if self._form.spaces is None:
                advice = "add --spaces trim or --spaces keep"
                reject(cell, f"has spaces around it; {advice}", OptionNeededError)
            if trimmed[:1] == '"' != cell[0]:
                reject(cell, "has a space before its opening quote; remove the space")
            cell = trimmed
        # This formula keeps a spreadsheet from dropping leading zeros.
        return cell[2:-1] if cell[:2] == '="' and re.fullmatch(r'="[^"]*"', cell) else cell

    def _parse_bytes(self, cell: Any) -> bytes:
        if cell.__class__ is bytes:
            return cell
        text = self._parse_text(cell)
        name = self._form.bytes_format or self._recognize_bytes(text)
        try:
            return _decode_bytes(text, name)
        except ValueError:
            reject(cell, f"does not match --bytes {name}")

    def _recognize_bytes(self, text: str) -> BytesFormat:
        is_bytea = _BYTEA.fullmatch(text) is not None
        if text and self._is_bytea is None:
            self._is_bytea = is_bytea
        name = next((n for n, each in _ENCODED_BYTES.items() if each.fullmatch(text)), None)
        if (name and not is_bytea) or (text and is_bytea != self._is_bytea):
            advice = f"add --bytes {name or 'hex, --bytes escaped'} or --bytes text"
            reject(text, f"may be text or encoded bytes; {advice}", OptionNeededError)
        return "hex" if self._is_bytea else "text"

    def _parse_integer(self, cell: Any) -> int:
        if cell.__class__ is str and len(cell) > _INTEGER_CHARACTERS_MAX:
            reject(cell, f"is too long for an integer ({_INTEGER_CHARACTERS_MAX:,} characters)")
        if cell.__class__ is int or (cell.__class__ is str and cell.isdecimal()):
            return int(cell)
        number = self._parse_decimal(cell, is_whole=True)
        if number != number.to_integral_value():
            reject(cell, "is not a whole number")
        is_short = cell.__class__ is str and int(number.as_tuple().exponent) > 0
        if is_short or (isinstance(cell, float) and abs(cell) >= _EXACT_FLOAT_END):
            reject(cell, "may have been rounded; export the column with all its digits")
        return int(number)

    def _parse_float(self, cell: Any) -> float:
        if isinstance(cell, float):
            return float(cell)
        number = float(self._parse_decimal(cell))
        return number if math.isfinite(number) else reject(cell, "is too large for a float")

    def _parse_decimal(self, cell: Any, *, is_whole: bool = False) -> Decimal:
        if cell.__class__ is str:
            return self._read_number(cell.strip().replace("\u2212", "-"), is_whole=is_whole)
        if isinstance(cell, float) and math.isfinite(cell):
            return Decimal(getattr(cell, "digits", None) or repr(cell))
        if cell.__class__ not in (int, Decimal):
            reject(cell, "is not a number")
        return Decimal(cell)

    def _read_number(self, text: str, *, is_whole: bool) -> Decimal:
        points = self._point or ".,"
        found = {each: n for each in points if (n := _match_number(text, each)) is not None}
        if not found:
            rule = f" with the decimal separator {points!r}" if self._point else ""
            reject(text, f"is not a plain number{rule}")
        if len({*found.values()}) > 1:
            # Programs that write decimal commas separate cells with something else.
            if is_whole or "," in text or self._delimiter not in ("", ","):
                reject(
                    text,
                    f"is {found['.']} with --decimal-separator '.', and {found[',']} with "
                    "--decimal-separator ','; add one of them",
                )
            del found[","]
        if len(found) == 1:
            [self._point] = found
        return next(iter(found.values()))

    def _read_time(self, cell: Any) -> datetime:
        if isinstance(cell, date):
            return cell if isinstance(cell, datetime) else datetime.combine(cell, time())
        text, pattern = str(cell).strip(), self._form.date_format
        if not text:
            reject(cell, "is empty, which the type does not allow")
        for each in (pattern, f"{pattern} %H:%M:%S", f"{pattern} %H:%M") if pattern else ():
            try:
                return datetime.strptime(text, each)  # noqa: DTZ007 - as the file has it
            except ValueError:
                continue
        if is_long_numeric_string(text):
            zone = self._form.zone or UTC
            since = timedelta(milliseconds=parse_event_time(text, None, zone))
            return (_UNIX_EPOCH + since).astimezone(zone)
        try:
            found = self._parse_written_time(text)
        except ValueError as error:
            reject(cell, f"is not a valid time ({error}); correct it, or add --date-format")
        if isinstance(found, date):
            return self._read_time(found)
        advice = "add its format, such as --date-format %d.%m.%Y or --date-format %m/%d/%Y"
        reject(cell, f"does not match {pattern}" if pattern else f"is not ISO 8601; {advice}")

    def _parse_written_time(self, text: str) -> date | time | None:
        if _ISO_DAY.match(text):
            return parse_iso_time(text)
        if self._form.date_format:  # A row that contradicts it must not get another order.
            return (
                parse_unambiguous_text(text)
                if re.match("(?>.*?[A-Za-z]{3}).*[0-9]", text)
                else None
            )
        if parts := _YEAR_LAST.fullmatch(text):
            first, second = int(parts[1]), int(parts[3])
            if self._is_day_first is None and max(first, second) > _MONTHS:
                self._is_day_first = first > _MONTHS
            if self._is_day_first is None and first != second:
                return None
            day, month = (first, second) if self._is_day_first else (second, first)
            text = f"{parts[4]}-{month}-{day}{parts[5] or ''}"
        return parse_unambiguous_text(text)

    def _parse_datetime(self, cell: Any) -> datetime:
        found, zone = self._read_time(cell), self._form.zone
        if found.tzinfo is not None or zone is None:
            return found.replace(tzinfo=UTC) if str(found.tzinfo) == "UTC" else found
        parse_timestamp_ms(found, None, zone)  # It rejects a time within a change of the clocks.
        return found.replace(tzinfo=zone)

    def _parse_date(self, cell: Any) -> date:
        found = self._read_time(cell)
        return found.date() if found.time() == time() else reject(cell, "has a time of day")


def _match_number(text: str, point: str) -> Decimal | None:
    match = _NUMBERS[point].fullmatch(text)
    if match is None or not (match["whole"].strip("+-") or match["fraction"]):
        return None
    whole = match["whole"].replace(match[2], "") if match[2] else match["whole"]
    return Decimal(f"{whole}.{match['fraction'] or ''}{match['exponent'] or ''}")


def _decode_bytes(text: str, name: BytesFormat) -> bytes:
    if name == "hex":
        return bytes.fromhex(re.sub(r"^(?:\\x|0x)|^\[(.*)\]$", r"\1", text))
    if name == "base64":
        return base64.b64decode("".join(text.split()), validate=True)
    if name == "escaped":
        content = re.sub(r"""^b(['"])(.*)\1$""", r"\2", text)
        return _BYTE_ESCAPE.sub(_decode_byte_escape, content.encode("ascii"))
    return text.encode()


def _decode_byte_escape(found: re.Match[bytes]) -> bytes:
    if found[3] is None:
        return bytes([int(found[1], 16) if found[1] else int(found[2], 8)])
    return _ESCAPED_BYTES.get(found[3]) or reject(found[0], "is no escape")


def _parse_boolean(cell: Any) -> bool:
    found = _BOOLEANS.get(str(cell).strip().lower())
    return reject(cell, "is neither true nor false") if found is None else found


def _parse_uuid(cell: Any) -> UUID:
    try:
        return UUID(bytes=cell) if isinstance(cell, bytes) else UUID(str(cell).strip())
    except ValueError:
        reject(cell, "is not a UUID")
