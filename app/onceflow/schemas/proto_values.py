"""Converts messages of Protobuf to plain values, and plain values to the arguments of messages."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import UTC, date, datetime, time, timedelta
from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal, Inexact
from functools import partial
from struct import Struct
from typing import Any, Final, TypeAlias, cast

from google.protobuf import descriptor_pool, json_format, message_factory
from google.protobuf.message import DecodeError

from onceflow.limits import AVRO_DECIMAL_BYTES_MAX
from onceflow.schemas.avro_reader import decimal_of
from onceflow.schemas.proto_parser import decimals_option

Maker: TypeAlias = Callable[[Any], Any]
"""Converts a plain value for a field; raises all kinds of errors if it does not fit."""

_GOOGLES: Final = "google.protobuf."
_WRAPPERS: Final = {
    f"{_GOOGLES}{kind}Value": fits
    for kind, fits in {
        "String": str,
        "Bytes": bytes,
        "Bool": bool,
        "Int64": int,
        "Double": float,
        "Int32": None,
        "UInt32": None,
        "UInt64": None,
        "Float": None,
    }.items()
}
"""Messages that only wrap a value, with the type of values that need such a message when alone."""
_FLOAT: Final = Struct("<f")
_DIGITS_MAX: Final = int(AVRO_DECIMAL_BYTES_MAX * 2.4)
"""Most digits of a decimal that is written, so that it has no more bytes than may be read."""
_EXACT: Final = Context(prec=MAX_PREC, Emax=MAX_EMAX, Emin=MIN_EMIN, traps=[Inexact])


_DECIMAL: Final = "confluent.type.Decimal"
_STRUCT: Final = f"{_GOOGLES}Struct"
_NUMBERS: Final = {_STRUCT, f"{_GOOGLES}Value", f"{_GOOGLES}ListValue"}

Reader: TypeAlias = Callable[[Any, "Room"], Any]
"""Converts the value of a field to a plain value."""

_UNFIT: Final = (ValueError, TypeError, ArithmeticError, json_format.Error)


def wrapper_for(value: Any) -> str | None:
    """Return the name of the message that wraps a value of this type; None if there is none."""
    return next((name for name, fits in _WRAPPERS.items() if fits is value.__class__), None)


def is_wrapper(kind: Any) -> bool:
    """Return whether a message only wraps a value."""
    return kind.full_name in _WRAPPERS


def plain_reader(kind: Any) -> Callable[[Any], Any] | None:
    """Return a function that converts a message to a plain value; None for a mapping of fields."""
    name = kind.full_name
    if name in _WRAPPERS:
        return lambda message: message.value
    return _READ.get(name, _json_of if name.startswith(_GOOGLES) else None)


def plain_maker(field: Any) -> Maker | None:
    """Return a function that converts a plain value for a field; None if it needs no change.

    `plain_reader` says which messages have no plain value.
    """
    kind = field.message_type
    if kind is None:
        return _SCALARS.get(field.type)
    name = kind.full_name
    if name in _WRAPPERS:
        make = _SCALARS.get(kind.fields[0].type, lambda value: value)
        return lambda value: value if _is_given(value) else {"value": make(value)}
    if name == _DECIMAL:
        places = _places(field)
        return lambda value: _of_decimal(value, places)
    return _MAKE.get(name, partial(_of_json, kind) if name.startswith(_GOOGLES) else None)


def _float(value: Any) -> Any:
    try:
        _FLOAT.pack(float(value))
    except OverflowError as error:
        raise ValueError(f"{value!r} is too large for a 32-bit float") from error
    return value


def _double(value: Any) -> Any:
    if value.__class__ is int and int(float(value)) != value:
        raise ValueError(f"{value} cannot be represented exactly as a double")
    return value


def _bool(value: Any) -> Any:
    if value not in (0, 1):
        raise ValueError(f"{value!r} is not a boolean")
    return value


_SCALARS: Final[Mapping[int, Maker]] = {1: _double, 2: _float, 8: _bool}
"""Checks for values that Protobuf would change silently, by the number of their type."""


def _is_given(value: Any) -> bool:
    """Return whether a value is a message, or has the form that a message's class takes."""
    return isinstance(value, dict) or hasattr(value, "DESCRIPTOR")


def _places(field: Any) -> int | None:
    """Return how many decimal places the schema gives a field; None: any number."""
    options = field.GetOptions()
    found = options.Extensions[decimals_option()].params.get("scale", "")
    return int(found) if found.lstrip("-").isdecimal() else None


def _of_decimal(value: Any, places: int | None) -> Any:
    if _is_given(value):
        return value
    number = Decimal(value) if value.__class__ is int else value
    if not isinstance(number, Decimal) or not number.is_finite():
        raise TypeError(f"{value!r} is not a finite decimal")
    if places is not None:
        if number.adjusted() + places > _DIGITS_MAX:
            raise ValueError(f"{value} has more than {_DIGITS_MAX:,} digits")
        try:
            number = number.quantize(Decimal((0, (1,), -places)), context=_EXACT)
        except Inexact as error:
            raise ValueError(f"{value} has more than {places} decimal places") from error
    sign, digits, exponent = number.as_tuple()
    unscaled = int(Decimal((sign, digits, 0)))
    length = (unscaled if unscaled >= 0 else ~unscaled).bit_length() // 8 + 1
    return {
        "value": unscaled.to_bytes(length, "big", signed=True),
        "precision": len(digits),
        "scale": -cast("int", exponent),
    }


def _date(message: Any) -> Any:
    """Return a date, or its parts if they are no full date, such as a birthday without a year."""
    parts = {name: getattr(message, name) for name in ("year", "month", "day")}
    try:
        return date(**parts)
    except ValueError:
        return parts


def _of_date(value: Any) -> Any:
    if isinstance(value, date) and not isinstance(value, datetime):
        return {"year": value.year, "month": value.month, "day": value.day}
    return value


def _time(message: Any) -> Any:
    """Return a time, or its parts if Python has no such time: 24:00, or with nanoseconds."""
    parts = {name: getattr(message, name) for name in ("hours", "minutes", "seconds", "nanos")}
    hour, minute, second, nanos = parts.values()
    try:
        return parts if nanos % 1_000 else time(hour, minute, second, nanos // 1_000)
    except ValueError:
        return parts


def _of_time(value: Any) -> Any:
    if not isinstance(value, time):
        return value
    if value.tzinfo is not None:
        raise ValueError(f"{value} has a time zone, which this field cannot store")
    parts = {"hours": value.hour, "minutes": value.minute, "seconds": value.second}
    return parts | {"nanos": value.microsecond * 1_000}


def _any(message: Any) -> Any:
    """Return the message inside as JSON, or its bytes if its type is not known here."""
    for pool in (message.DESCRIPTOR.file.pool, None):
        try:
            return json_format.MessageToDict(message, descriptor_pool=pool)
        except TypeError:
            continue
        except (json_format.Error, DecodeError) as error:
            raise ValueError(str(error)) from error
    return {"type_url": message.type_url, "value": message.value}


def _json_of(message: Any) -> Any:
    try:
        return json_format.MessageToDict(message)
    except json_format.Error as error:
        raise ValueError(str(error)) from error


def _of_json(kind: Any, value: Any) -> Any:
    """Return a message of Google's from a value that `_json_of` returns."""
    if _is_ready(kind, value):
        return value
    made: Any = message_factory.GetMessageClass(kind)()
    if isinstance(value, datetime):
        made.FromDatetime(value)
        return made
    if isinstance(value, timedelta):
        made.FromTimedelta(value)
        return made
    if kind.full_name in _NUMBERS:
        _check_numbers(value)
    pool = kind.file.pool
    if isinstance(value, dict) and "@type" in value:
        try:
            pool.FindMessageTypeByName(
                str(cast("dict[str, Any]", value)["@type"]).rpartition("/")[2]
            )
        except KeyError:
            pool = descriptor_pool.Default()
    return json_format.ParseDict(cast("dict[str, Any]", value), made, descriptor_pool=pool)


def _is_ready(kind: Any, value: Any) -> bool:
    """Return whether the class of a message takes a value: a message, or its fields by name."""
    if isinstance(value, dict) and value and kind.full_name != _STRUCT:
        return cast("dict[object, object]", value).keys() <= set(kind.fields_by_name)
    return hasattr(cast("object", value), "DESCRIPTOR")


def _check_numbers(value: Any) -> None:
    """Check numbers in a document, which Protobuf keeps as doubles."""
    if isinstance(value, dict | list):
        inner = cast("dict[object, object] | list[object]", value)
        for each in inner.values() if isinstance(inner, dict) else inner:
            _check_numbers(each)
    _double(value)


_READ: Final[Mapping[str, Callable[[Any], Any]]] = {
    _DECIMAL: lambda message: decimal_of(message.value, message.scale),
    "google.type.Date": _date,
    "google.type.TimeOfDay": _time,
    f"{_GOOGLES}Timestamp": lambda message: message.ToDatetime(tzinfo=UTC),
    f"{_GOOGLES}Any": _any,
}
"""Functions that convert a message to a plain value, by its name."""

_MAKE: Final[Mapping[str, Maker]] = {
    "google.type.Date": _of_date,
    "google.type.TimeOfDay": _of_time,
}
"""Functions that convert a plain value to the arguments of a message's class, by its name."""


class Room:
    """How many fields a value may still get when it is read; most of them may be absent."""

    def __init__(self, most: int) -> None:
        self._left = self._most = most

    def take(self, fields: int) -> None:
        self._left -= fields
        if self._left < 0:
            raise ValueError(
                f"the message expands to too many fields: more than {self._most:,}, including "
                "unset fields"
            )


class MessageReaders(dict[Any, Reader]):
    """Functions that convert a message to a mapping, or to its wrapped value, by its descriptor.

    An absent field has the default of the schema, else None. A field without presence has its
    default value, as in proto3.
    """

    def __missing__(self, kind: Any) -> Reader:
        found = self[kind] = self._reader(kind)
        return found

    def _reader(self, kind: Any) -> Reader:
        if is_wrapper(kind):
            return lambda message, _: message.value
        fields = [
            (each.name, each.has_presence and not _is_always_there(each), self._field(each))
            for each in kind.fields
        ]

        def read(message: Any, room: Room) -> dict[str, Any]:
            room.take(len(fields))
            found: dict[str, Any] = {}
            for name, has_presence, read_field in fields:
                if has_presence and not message.HasField(name):
                    found[name] = None
                else:
                    value = getattr(message, name)
                    found[name] = value if read_field is None else read_field(value, room)
            return found

        return read

    def _field(self, field: Any) -> Reader | None:
        if is_map(field):
            read = self._single(field.message_type.fields_by_name["value"])
            if read is None:
                return lambda value, _: dict(value)
            return lambda value, room: {key: read(value[key], room) for key in value}
        read = self._single(field)
        if not field.is_repeated:
            return read
        if read is None:
            return lambda value, _: list(value)
        return lambda value, room: [read(each, room) for each in value]

    def _single(self, field: Any) -> Reader | None:
        if field.enum_type is not None:
            by_number = field.enum_type.values_by_number
            names = {number: by_number[number].name for number in by_number}
            return lambda value, _: names.get(value, value)
        kind = field.message_type
        if kind is None:
            return None
        if (read := plain_reader(kind)) is not None:
            return lambda value, _: read(value)
        return partial(self._later, kind)

    def _later(self, kind: Any, value: Any, room: Room) -> Any:
        """Read a message with a reader that is made at the first one: it may contain itself."""
        return self[kind](value, room)


class MessageMakers(dict[Any, Maker]):
    """Functions that convert a mapping to the arguments of a message's class, by its descriptor."""

    def __init__(self, root: Any) -> None:
        super().__init__()
        self._changing = _changing(root)

    def __missing__(self, kind: Any) -> Maker:
        found = self[kind] = self._maker(kind)
        return found

    def _maker(self, kind: Any) -> Maker:
        fields = [(each.name, own) for each in kind.fields if (own := self._field(each))]
        unions = [[own.name for own in each.fields] for each in kind.oneofs if len(each.fields) > 1]

        def make(given: Any) -> Any:
            if given.__class__ is not dict:
                return given
            for union in unions:
                _check_union(given, union)
            changed: dict[str, Any] = {}
            for name, make_field in fields:
                part = given.get(name)
                if part is None:
                    continue
                try:
                    made = make_field(part)
                except _UNFIT as error:
                    raise ValueError(f"{name}: {error or type(error).__name__}") from error
                if made is not part:
                    changed[name] = made
            return given | changed if changed else given

        return make

    def _field(self, field: Any) -> Maker | None:
        if is_map(field):
            make = self._single(field.message_type.fields_by_name["value"])
            return None if make is None else partial(_mapped, make)
        make = self._single(field)
        return partial(_listed, make) if field.is_repeated else make

    def _single(self, field: Any) -> Maker | None:
        if (make := plain_maker(field)) is not None or field.message_type is None:
            return make
        kind = field.message_type
        return partial(self._later, kind) if kind in self._changing else None

    def _later(self, kind: Any, value: Any) -> Any:
        return self[kind](value)


def _changing(root: Any) -> set[Any]:
    """Return the messages within a message that need a conversion or check of plain values."""
    found: set[Any] = set()
    users: dict[Any, list[Any]] = {root: []}
    rest = [root]
    while rest:
        kind = rest.pop()
        if any(len(each.fields) > 1 for each in kind.oneofs):
            found.add(kind)
        for field in kind.fields:
            has_map = is_map(field)
            value = field.message_type.fields_by_name["value"] if has_map else field
            inner = value.message_type
            if plain_maker(value) is not None or (field.is_repeated and not has_map):
                found.add(kind)
            elif inner is not None:
                if inner not in users:
                    rest.append(inner)
                users.setdefault(inner, []).append(kind)
    rest = [*found]
    while rest:
        for each in users[rest.pop()]:
            if each not in found:
                found.add(each)
                rest.append(each)
    return found


def _is_always_there(field: Any) -> bool:
    """Return whether other readers return a schema's default for the field if it is absent."""
    return field.has_default_value and field.containing_oneof is None


def is_map(field: Any) -> bool:
    """Return whether a field is a map, which is a list of messages in the data."""
    kind = field.message_type
    return kind is not None and kind.GetOptions().map_entry


def _mapped(make: Maker, value: Mapping[Any, Any]) -> Any:
    return {key: make(each) for key, each in value.items()}


def _listed(make: Maker | None, value: Any) -> Any:
    if value.__class__ is not list and isinstance(value, str | bytes | Mapping):
        raise TypeError(f"{value!r:.100} is not a list")
    return value if make is None else [make(each) for each in value]


def _check_union(given: Mapping[str, Any], union: list[str]) -> None:
    set_ = [name for name in union if given.get(name) is not None]
    if len(set_) > 1:
        raise ValueError(
            f"{' and '.join(set_)} are mutually exclusive (oneof): set all but one to None"
        )
