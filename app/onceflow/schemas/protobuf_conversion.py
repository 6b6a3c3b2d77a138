"""Converts between Protobuf messages and plain Python values such as dicts.

For writing, plain values are converted to arguments for a message's constructor.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import UTC, date, datetime, time, timedelta
from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal, Inexact
from functools import partial
from struct import Struct
from typing import Any, Final, cast

from google.protobuf import descriptor_pool, json_format, message_factory
from google.protobuf.message import DecodeError

from onceflow.columns.timestamp_parsing import build_missing_zone_error
from onceflow.limits import AVRO_DECIMAL_BYTES_MAX
from onceflow.public_names import get_public_name
from onceflow.schemas.decimals import decode_decimal
from onceflow.schemas.proto_parser import load_decimal_scale_extension

type FieldEncoder = Callable[[Any], Any]
"""A function that converts a plain Python value for use in a Protobuf field.

It may raise any exception if the value does not fit the field.
"""

_GOOGLE_PREFIX: Final = "google.protobuf."
_WRAPPERS: Final = {
    f"{_GOOGLE_PREFIX}{kind}Value": fits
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
"""Maps Protobuf wrapper message names, such as ``StringValue``, to Python types.

This is used to choose a wrapper for a plain value. A wrapper that maps to None is never chosen
automatically.
"""
_FLOAT: Final = Struct("<f")
_DIGITS_MAX: Final = int(AVRO_DECIMAL_BYTES_MAX * 2.4)
"""The maximum number of digits that a decimal may have when it is written to Protobuf.

A longer decimal could not be read back, because reading has a size limit.
"""
_EXACT: Final = Context(prec=MAX_PREC, Emax=MAX_EMAX, Emin=MIN_EMIN, traps=[Inexact])


_DECIMAL: Final = "confluent.type.Decimal"
_STRUCT: Final = f"{_GOOGLE_PREFIX}Struct"
_NUMBERS: Final = {_STRUCT, f"{_GOOGLE_PREFIX}Value", f"{_GOOGLE_PREFIX}ListValue"}

type FieldDecoder = Callable[[Any, "FieldBudget"], Any]
"""A function that converts the value of a Protobuf field to a plain Python value."""

_CONVERSION_ERRORS: Final = (ValueError, TypeError, ArithmeticError, json_format.Error)


def find_wrapper_message_name(value: Any) -> str | None:
    """Return the full name of the Protobuf message type that wraps a scalar value.

    For example, a ``str`` gives ``google.protobuf.StringValue``. Return None if the value's
    type has no wrapper.
    """
    return next((name for name, fits in _WRAPPERS.items() if fits is value.__class__), None)


def is_wrapper_message(kind: Any) -> bool:
    """Return whether a message type is one of Google's wrappers, such as ``Int64Value``."""
    return kind.full_name in _WRAPPERS


def get_well_known_decoder(kind: Any) -> Callable[[Any], Any] | None:
    """Return a function that converts a well-known Protobuf type to a Python value.

    For example, a ``Timestamp`` message becomes a ``datetime``. Return None for an ordinary message
    type.
    """
    name = kind.full_name
    if name in _WRAPPERS:
        return lambda message: message.value
    return _DECODERS.get(name, _message_to_json if name.startswith(_GOOGLE_PREFIX) else None)


def get_field_encoder(field: Any) -> FieldEncoder | None:
    """Return a function that converts a plain Python value for a Protobuf field.

    Return None for scalars that need no conversion, and for messages that are not well-known types.
    """
    kind = field.message_type
    if kind is None:
        return _SCALARS.get(field.type)
    name = kind.full_name
    if name in _WRAPPERS:
        make = _SCALARS.get(kind.fields[0].type, lambda value: value)
        return lambda value: value if _is_message_like(value) else {"value": make(value)}
    if name == _DECIMAL:
        scale = _get_decimal_scale(field)
        return lambda value: _encode_decimal(value, scale)
    return _ENCODERS.get(
        name, partial(_json_to_message, kind) if name.startswith(_GOOGLE_PREFIX) else None
    )


def _check_float32(value: Any) -> Any:
    try:
        _FLOAT.pack(float(value))
    except OverflowError as error:
        raise ValueError(f"{value!r} is too large for a 32-bit float") from error
    return value


def _check_double(value: Any) -> Any:
    if value.__class__ is int and int(float(value)) != value:
        raise ValueError(f"{value} cannot be represented exactly as a double")
    return value


def _check_bool(value: Any) -> Any:
    if value not in (0, 1):
        raise ValueError(f"{value!r} is not a boolean")
    return value


_SCALARS: Final[Mapping[int, FieldEncoder]] = {1: _check_double, 2: _check_float32, 8: _check_bool}
"""Maps the numbers of Protobuf's double, float and bool types to validation functions.

The functions reject values that Protobuf would silently change, but allow rounding to 32 bits.
"""


def _is_message_like(value: Any) -> bool:
    """Return whether a value is a Protobuf message, or a dict that can describe a message."""
    return isinstance(value, dict) or hasattr(value, "DESCRIPTOR")


def _get_decimal_scale(field: Any) -> int | None:
    """Return the scale of a decimal field, or None if the schema does not set one."""
    options = field.GetOptions()
    found = options.Extensions[load_decimal_scale_extension()].params.get("scale", "")
    return int(found) if found.lstrip("-").isdecimal() else None


def _encode_decimal(value: Any, scale: int | None) -> Any:
    if _is_message_like(value):
        return value
    number = Decimal(value) if value.__class__ is int else value
    if not isinstance(number, Decimal) or not number.is_finite():
        raise TypeError(f"{value!r} is not a finite decimal")
    written_scale = -cast("int", number.as_tuple().exponent) if scale is None else scale
    if number.adjusted() + written_scale > _DIGITS_MAX:
        raise ValueError(f"the decimal has more than {_DIGITS_MAX:,} digits")
    if scale is not None:
        try:
            number = number.quantize(Decimal((0, (1,), -scale)), context=_EXACT)
        except Inexact as error:
            raise ValueError(f"{value} has more than {scale} decimal places") from error
    sign, digits, _ = number.as_tuple()
    unscaled = int(Decimal((sign, digits, 0)))
    length = (unscaled if unscaled >= 0 else ~unscaled).bit_length() // 8 + 1
    return {
        "value": unscaled.to_bytes(length, "big", signed=True),
        "precision": len(digits),
        "scale": written_scale,
    }


def _decode_date(message: Any) -> Any:
    """Convert a ``google.type.Date`` message to a ``date``.

    If the date is incomplete, for example without a year, return a dict of the message's fields.
    """
    parts = {name: getattr(message, name) for name in ("year", "month", "day")}
    try:
        return date(**parts)
    except ValueError:
        return parts


def _encode_date(value: Any) -> Any:
    if isinstance(value, date) and not isinstance(value, datetime):
        return {"year": value.year, "month": value.month, "day": value.day}
    return value


def _decode_time(message: Any) -> Any:
    """Convert a ``google.type.TimeOfDay`` message to a ``time``.

    A ``time`` cannot hold 24:00 or nanoseconds. For such values, return a dict of the message's
    fields.
    """
    parts = {name: getattr(message, name) for name in ("hours", "minutes", "seconds", "nanos")}
    hour, minute, second, nanos = parts.values()
    try:
        return parts if nanos % 1_000 else time(hour, minute, second, nanos // 1_000)
    except ValueError:
        return parts


def _encode_time(value: Any) -> Any:
    if not isinstance(value, time):
        return value
    if value.tzinfo is not None:
        raise ValueError(f"{value} has a time zone, which this field cannot store")
    parts = {"hours": value.hour, "minutes": value.minute, "seconds": value.second}
    return parts | {"nanos": value.microsecond * 1_000}


def _decode_any(message: Any) -> Any:
    """Convert a Protobuf ``Any`` message to a dict in Protobuf's JSON form.

    If the type of the contained message is unknown, the dict has its type URL and its raw bytes.
    """
    for pool in (message.DESCRIPTOR.file.pool, None):
        try:
            return json_format.MessageToDict(message, descriptor_pool=pool)
        except TypeError:
            continue
        except (json_format.Error, DecodeError) as error:
            raise ValueError(str(error)) from error
    return {"type_url": message.type_url, "value": message.value}


def _message_to_json(message: Any) -> Any:
    try:
        return json_format.MessageToDict(message)
    except json_format.Error as error:
        raise ValueError(str(error)) from error


def _json_to_message(kind: Any, value: Any) -> Any:
    """Build one of Google's well-known messages from its JSON form.

    This is the inverse of `_message_to_json`.
    """
    if _is_message_or_dict_of_its_fields(kind, value):
        return value
    message: Any = message_factory.GetMessageClass(kind)()
    if isinstance(value, datetime):
        if value.tzinfo is None:
            raise build_missing_zone_error(value)
        message.FromDatetime(value)
        return message
    if isinstance(value, timedelta):
        message.FromTimedelta(value)
        return message
    if kind.full_name in _NUMBERS:
        _check_integers_fit_double(value)
    pool = kind.file.pool
    if isinstance(value, dict) and "@type" in value:
        try:
            pool.FindMessageTypeByName(
                str(cast("dict[str, Any]", value)["@type"]).rpartition("/")[2]
            )
        except KeyError:
            pool = descriptor_pool.Default()
    return json_format.ParseDict(cast("dict[str, Any]", value), message, descriptor_pool=pool)


def _is_message_or_dict_of_its_fields(kind: Any, value: Any) -> bool:
    """Return whether ``value`` needs no conversion to be used as a message of type ``kind``.

    That is true of a Protobuf message, and of a non-empty dict whose keys are all field names
    of ``kind``. The exception is ``google.protobuf.Struct``: a dict for that type is always
    JSON data, and must be converted.
    """
    if isinstance(value, dict) and value and kind.full_name != _STRUCT:
        return cast("dict[object, object]", value).keys() <= set(kind.fields_by_name)
    return hasattr(cast("object", value), "DESCRIPTOR")


def _check_integers_fit_double(value: Any) -> None:
    """Check that a double can exactly represent every integer in a JSON-like value."""
    if isinstance(value, dict | list):
        inner = cast("dict[object, object] | list[object]", value)
        for each in inner.values() if isinstance(inner, dict) else inner:
            _check_integers_fit_double(each)
    _check_double(value)


_DECODERS: Final[Mapping[str, Callable[[Any], Any]]] = {
    _DECIMAL: lambda message: decode_decimal(message.value, message.scale),
    "google.type.Date": _decode_date,
    "google.type.TimeOfDay": _decode_time,
    f"{_GOOGLE_PREFIX}Timestamp": lambda message: message.ToDatetime(tzinfo=UTC),
    f"{_GOOGLE_PREFIX}Any": _decode_any,
}
"""Maps the names of well-known Protobuf types to decoder functions.

Each function converts a message of that type to a Python value, such as a ``date``.
"""

_ENCODERS: Final[Mapping[str, FieldEncoder]] = {
    "google.type.Date": _encode_date,
    "google.type.TimeOfDay": _encode_time,
}
"""Maps the names of well-known Protobuf types to functions that encode Python values.

Each function returns the constructor arguments for a message of that type.
"""


class FieldBudget:
    """Limits the total number of fields that are decoded from one Protobuf message.

    An unset field takes no bytes in the message, but takes memory once decoded. Without a
    limit, a small message could use a lot of memory. Unset fields therefore count too, as do
    the fields of nested messages.
    """

    def __init__(self, limit: int) -> None:
        self._left = self._limit = limit

    def take(self, fields: int) -> None:
        self._left -= fields
        if self._left < 0:
            raise ValueError(
                f"the message expands to too many fields: more than {self._limit:,}, including "
                "unset fields"
            )


class MessageReaderCache(dict[Any, FieldDecoder]):
    """Maps each Protobuf message type to a function that converts its messages to dicts.

    An absent field gets its declared default, or None. An ordinary proto3 field gets its type's
    default instead, such as 0, because its absence cannot be detected.
    """

    def __missing__(self, kind: Any) -> FieldDecoder:
        found = self[kind] = self._create_message_reader(kind)
        return found

    def _create_message_reader(self, kind: Any) -> FieldDecoder:
        if is_wrapper_message(kind):
            return lambda message, _: message.value
        fields = [
            (
                each.name,
                each.has_presence and not _has_schema_default(each),
                self._create_field_reader(each),
            )
            for each in kind.fields
        ]

        def read_message(message: Any, budget: FieldBudget) -> dict[str, Any]:
            budget.take(len(fields))
            found: dict[str, Any] = {}
            for name, has_presence, read_field in fields:
                if has_presence and not message.HasField(name):
                    found[name] = None
                else:
                    value = getattr(message, name)
                    found[name] = value if read_field is None else read_field(value, budget)
            return found

        return read_message

    def _create_field_reader(self, field: Any) -> FieldDecoder | None:
        if is_map(field):
            read = self._create_element_reader(field.message_type.fields_by_name["value"])
            if read is None:
                return lambda value, _: dict(value)
            return lambda value, budget: {key: read(value[key], budget) for key in value}
        read = self._create_element_reader(field)
        if not field.is_repeated:
            return read
        if read is None:
            return lambda value, _: list(value)
        return lambda value, budget: [read(each, budget) for each in value]

    def _create_element_reader(self, field: Any) -> FieldDecoder | None:
        if field.enum_type is not None:
            by_number = field.enum_type.values_by_number
            names = {number: by_number[number].name for number in by_number}
            return lambda value, _: names.get(value, value)
        kind = field.message_type
        if kind is None:
            return None
        if (read := get_well_known_decoder(kind)) is not None:
            return lambda value, _: read(value)
        return partial(self._read_nested_message, kind)

    def _read_nested_message(self, kind: Any, value: Any, budget: FieldBudget) -> Any:
        """Convert the nested Protobuf message ``value``, of type ``kind``, to Python values."""
        # The reader is created on first use, because a message type may contain itself.
        return self[kind](value, budget)


class MessageEncoderCache(dict[Any, FieldEncoder]):
    """Caches one encoder function for each Protobuf message type.

    An encoder converts a dict to the arguments for the message's constructor.
    """

    def __init__(self, root: Any) -> None:
        super().__init__()
        self._needing_conversion = _find_messages_to_convert(root)

    def __missing__(self, kind: Any) -> FieldEncoder:
        found = self[kind] = self._create_message_encoder(kind)
        return found

    def _create_message_encoder(self, kind: Any) -> FieldEncoder:
        fields = [
            (each.name, own) for each in kind.fields if (own := self._create_field_encoder(each))
        ]
        unions = [[own.name for own in each.fields] for each in kind.oneofs if len(each.fields) > 1]

        def encode_message(members: Any) -> Any:
            if members.__class__ is not dict:
                return members
            for union in unions:
                _check_oneof_exclusive(members, union)
            changed: dict[str, Any] = {}
            for name, make_field in fields:
                part = members.get(name)
                if part is None:
                    continue
                try:
                    made = make_field(part)
                except _CONVERSION_ERRORS as error:
                    raise ValueError(f"{name}: {error or get_public_name(type(error))}") from error
                if made is not part:
                    changed[name] = made
            return members | changed if changed else members

        return encode_message

    def _create_field_encoder(self, field: Any) -> FieldEncoder | None:
        if is_map(field):
            make = self._create_element_encoder(field.message_type.fields_by_name["value"])
            return None if make is None else partial(_encode_map, make)
        make = self._create_element_encoder(field)
        return partial(_encode_list, make) if field.is_repeated else make

    def _create_element_encoder(self, field: Any) -> FieldEncoder | None:
        if (make := get_field_encoder(field)) is not None or field.message_type is None:
            return make
        kind = field.message_type
        return (
            partial(self._encode_nested_message, kind) if kind in self._needing_conversion else None
        )

    def _encode_nested_message(self, kind: Any, value: Any) -> Any:
        return self[kind](value)


def _find_messages_to_convert(root: Any) -> set[Any]:
    """Return the Protobuf message types whose fields must be converted or checked on write.

    The search covers ``root`` and all message types that ``root`` contains.
    """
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
            if get_field_encoder(value) is not None or (field.is_repeated and not has_map):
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


def _has_schema_default(field: Any) -> bool:
    """Return whether the schema declares a default to use when this field is absent."""
    return field.has_default_value and field.containing_oneof is None


def is_map(field: Any) -> bool:
    """Return whether a field is a map, which is encoded as repeated entry messages."""
    kind = field.message_type
    return kind is not None and kind.GetOptions().map_entry


def _encode_map(make: FieldEncoder, value: Mapping[Any, Any]) -> Any:
    return {key: make(each) for key, each in value.items()}


def _encode_list(make: FieldEncoder | None, value: Any) -> Any:
    if value.__class__ is not list and isinstance(value, str | bytes | Mapping):
        raise TypeError(f"{value!r:.100} is not a list")
    return value if make is None else [make(each) for each in value]


def _check_oneof_exclusive(members: Mapping[str, Any], union: list[str]) -> None:
    set_ = [name for name in union if members.get(name) is not None]
    if len(set_) > 1:
        raise ValueError(
            f"{' and '.join(set_)} are mutually exclusive (oneof): set all but one to None"
        )
