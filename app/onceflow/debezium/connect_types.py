"""Converts Kafka Connect's values to Python values, by the type names in their schema.

Schemas have the form that Connect's JSON converter writes; Avro schemas are translated to it. Each
converter accepts a value from either format. They differ in that JSON has bytes as base64, and that
the Avro reader has already converted Avro's own logical types.

A time that Python cannot represent, such as infinity, becomes a string, and is never rounded.
`ValueForms.times` can then give all times of a column one type.
"""

from __future__ import annotations

import json
import re
from base64 import b64decode
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from struct import Struct
from typing import Any, Final, Literal, NamedTuple, cast
from uuid import UUID

from onceflow.debezium.overflowed_times import DAY_NS, OverflowedTimeError, recover_timestamp_ns
from onceflow.schemas.decimals import decode_decimal
from onceflow.sinks.row_conversion import (
    JsonText,
)

type ConnectSchema = dict[str, Any]
type Converter = Callable[[Any], Any]
type TimeForm = Literal["mixed", "objects", "text"]

_TYPES_OF_AVRO: Final = {"int": "int32", "long": "int64", "record": "struct", "enum": "string"}
_EPOCH: Final = datetime.fromisoformat("1970-01-01")
_MILLI_NS: Final = 1_000_000
_MICRO_NS: Final = 1_000
_NANO_TIMESTAMP: Final = "io.debezium.time.NanoTimestamp"
_SINGLE: Final = Struct("<f")
_UNREPRESENTABLE_TIME: Final = re.compile(r"^-?infinity$|^24:|\.\d{6}0*[1-9]")
_END_OF_DAY: Final = re.compile(r"^24:00:00(\.0+)?(?![.\d])")

_DECIMAL_TYPE: Final = re.compile(
    r"_?(NUMERIC|MONEY)|SMALLMONEY|"
    r"(DECIMAL|NUMERIC|DEC|FIXED)(\(\))?( (SIGNED|UNSIGNED|ZEROFILL|IDENTITY))*"
)
"""The names in PostgreSQL, whose arrays start with "_", in MySQL, MariaDB and SQL Server."""

_INFINITE_DECIMALS: Final = {"POSITIVE_INFINITY": "Infinity", "NEGATIVE_INFINITY": "-Infinity"}

_INFINITE_DATES: Final = {
    **dict.fromkeys((-622_191_234, -2_147_472_692), "infinity"),
    **dict.fromkeys((-625_821_272, -2_147_472_691), "-infinity"),
}
"""Debezium's day numbers overflow for these dates, and differ between snapshots and the log."""

_INFINITE_TIMESTAMPS: Final = {
    **dict.fromkeys((9_223_372_036_825_200_000, 2**63 - 1), "infinity"),
    **dict.fromkeys((-9_223_372_036_832_400_000, -(2**63)), "-infinity"),
}
"""Debezium sends the JDBC driver's constants or the limits of 64 bits, by version and by unit."""


class InexactTimeError(ValueError):
    """A time has no acceptable form under ``times="objects"``."""


class ValueForms(NamedTuple):
    """The options of `read_change` that choose Python types, and where the values come from."""

    json_as_text: bool
    times: TimeForm
    is_key: bool = False
    connector: str | None = None


def translate_avro_schema(avro: Any, named: Mapping[str, Any]) -> ConnectSchema:
    """Return the Connect schema from which a converter has made a parsed Avro schema."""
    if isinstance(avro, str):
        return translate_avro_schema(named.get(avro, {"type": avro}), named)
    if isinstance(avro, list):
        [branch] = [each for each in cast("list[Any]", avro) if each != "null"]
        return {**translate_avro_schema(branch, named), "optional": "null" in avro}
    kind: str = avro["type"]
    schema: ConnectSchema = {
        "type": avro.get("connect.type", _TYPES_OF_AVRO.get(kind, kind)),
        "name": avro.get("connect.name"),
        "parameters": avro.get("connect.parameters", {}),
    }
    for part in avro.keys() & {"items", "values"}:
        schema[part] = translate_avro_schema(avro[part], named)
    if kind == "record":
        schema["fields"] = [_translate_avro_field(each, named) for each in avro["fields"]]
    if kind == "array" and _is_map_entry(avro["items"], named):
        keys, values = schema.pop("items")["fields"]
        schema |= {"type": "map", "keys": keys, "values": values}
    return schema


def _is_map_entry(avro: Any, named: Mapping[str, Any]) -> bool:
    """Return whether an array's items stand for the entries of a map, whose keys Avro lacks."""
    record = named.get(avro) if isinstance(avro, str) else avro
    if not isinstance(record, dict):
        return False
    attributes = cast("dict[str, str]", record)
    name = attributes.get("connect.internal.type") or attributes.get("name", "")
    return name.rpartition(".")[2] == "MapEntry"


def _translate_avro_field(field: Mapping[str, Any], named: Mapping[str, Any]) -> ConnectSchema:
    schema = translate_avro_schema(field["type"], named)
    default = _read_avro_default(schema, field.get("default"))
    return {**schema, "field": field["name"], "default": default}


def _read_avro_default(schema: ConnectSchema, default: Any) -> Any:
    if default is None:
        return None
    if schema["type"] == "array":
        return [_read_avro_default(schema["items"], each) for each in default]
    if schema["type"] == "struct":
        fields = {each["field"]: each for each in schema["fields"]}
        return {name: _read_avro_default(each, default.get(name)) for name, each in fields.items()}
    return default.encode("latin-1") if schema["type"] == "bytes" else default


def create_converter(schema: ConnectSchema, forms: ValueForms) -> Converter:
    """Return the function that converts a value of this schema, or None, to a Python value."""
    convert = _create_value_converter(schema, forms)
    return lambda value: None if value is None else convert(value)


def _create_value_converter(schema: ConnectSchema, forms: ValueForms) -> Converter:
    kind: str = schema["type"]
    if convert := _create_named_converter(schema, forms):
        return convert
    if kind == "array":
        items = schema["items"]
        if items["type"] == "string" and _is_numeric(schema):
            items = {**items, "parameters": schema["parameters"]}
        item = create_converter(items, forms)
        return lambda value: list(map(item, value))
    if kind == "map":
        key = create_converter(schema.get("keys", {"type": "string"}), forms._replace(is_key=True))
        member = create_converter(schema["values"], forms)
        return lambda value: {key(name): member(each) for name, each in _list_entries(value)}
    if kind == "struct":
        fields = {each["field"]: create_converter(each, forms) for each in schema["fields"]}
        return lambda value: {field: convert(value[field]) for field, convert in fields.items()}
    is_decimal = kind == "string" and _is_numeric(schema)
    return _parse_decimal if is_decimal else _CONVERTERS_BY_TYPE.get(kind, _keep)


def _list_entries(value: dict[str, Any] | list[Any]) -> Iterable[Any]:
    """Return a map's entries. Unless its keys are strings, JSON has pairs, and Avro records."""
    if isinstance(value, dict):
        return value.items()
    return ((each["key"], each["value"]) if isinstance(each, dict) else each for each in value)


def _create_named_converter(schema: ConnectSchema, forms: ValueForms) -> Converter | None:
    name: str = schema.get("name") or ""
    if name == "org.apache.kafka.connect.data.Decimal":
        return partial(_to_decimal, int(schema["parameters"]["scale"]))
    if name == "io.debezium.data.Json":
        return str if forms.json_as_text else parse_document
    if name in _TIME_CONVERTERS:
        kind, convert = _TIME_CONVERTERS[name]
        if name == _NANO_TIMESTAMP:
            convert = partial(_convert_recovered, convert, forms)
        if forms.times == "text":
            return lambda value: _format_time(convert(value))
        if forms.times == "objects":
            is_zoned = name.endswith("ZonedTimestamp")
            to_object = partial(_to_time_object, kind=kind, is_zoned=is_zoned, is_key=forms.is_key)
            return lambda value: to_object(convert(value))
        return convert
    if name.startswith("io.debezium.time.") and name not in _CONVERTERS_BY_NAME:
        raise ValueError(f"{name} is not supported; use the default time.precision.mode")
    return _CONVERTERS_BY_NAME.get(name)


def has_times(schema: ConnectSchema) -> bool:
    """Return whether the values of a schema are or contain dates or times."""
    parts = [*schema.get("fields", ()), *(schema[e] for e in ("items", "values") if e in schema)]
    return schema.get("name") in _TIME_CONVERTERS or any(map(has_times, parts))


def _is_numeric(schema: ConnectSchema) -> bool:
    """Return whether ``datatype.propagate.source.type`` names a decimal type, or its array."""
    source_type: str = schema.get("parameters", {}).get("__debezium.source.column.type", "")
    # An enum, whose type can have any name, is a named string.
    return not schema.get("name") and _DECIMAL_TYPE.fullmatch(source_type.upper()) is not None


def parse_document(text: str) -> object:
    """Return a JSON document as a dict or list if that is equal to it, and else as `JsonText`.

    As plain values, JSON's null could not be told from NULL, nor a string from JSON text.
    """
    try:
        return _parse_exactly(text) if text.lstrip().startswith(("{", "[")) else JsonText(text)
    except ValueError, ArithmeticError, RecursionError:
        return JsonText(text)


def _to_exact_float(digits: str) -> float:
    if Decimal(repr(number := float(digits))) != Decimal(digits):
        raise ValueError(digits)
    return number


def _to_exact_dict(members: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(found := dict(members)) < len(members):
        raise ValueError("a name is repeated")
    return found


_parse_exactly: Final = json.JSONDecoder(
    parse_float=_to_exact_float, object_pairs_hook=_to_exact_dict
).decode


def _keep(value: object) -> object:
    return value


def _to_bytes(value: str | bytes) -> bytes:
    return value if isinstance(value, bytes) else b64decode(value, validate=True)


def _to_decimal(scale: int, value: str | bytes | int | Decimal) -> Decimal:
    if isinstance(value, int | Decimal):
        return Decimal(value)
    return decode_decimal(_to_bytes(value), scale)


def _parse_decimal(text: str) -> Decimal:
    return Decimal(_INFINITE_DECIMALS.get(text, text))


def _to_date(value: int | date) -> date | str:
    if isinstance(value, date):
        return value
    return _INFINITE_DATES.get(value) or _EPOCH.date() + timedelta(days=value)


def _to_datetime(unit_ns: int, value: int | datetime) -> datetime | str:
    if isinstance(value, datetime):
        return value.replace(tzinfo=None)
    micros, nanos = divmod(value * unit_ns, _MICRO_NS)
    if infinite := _INFINITE_TIMESTAMPS.get(value) or _INFINITE_TIMESTAMPS.get(micros):
        return infinite
    found = _EPOCH + timedelta(microseconds=micros)
    return f"{found.isoformat(timespec='microseconds')}{nanos:03}" if nanos else found


def _convert_recovered(convert: Converter, forms: ValueForms, sent_ns: int) -> Any:
    if sent_ns in _INFINITE_TIMESTAMPS:
        return convert(sent_ns)
    real_ns = recover_timestamp_ns(sent_ns, forms.connector)
    if forms.is_key and real_ns != sent_ns:
        raise OverflowedTimeError  # A tombstone names no connector, so it would get another key.
    return convert(real_ns)


def _to_time(unit_ns: int, value: int | time) -> time | str:
    if isinstance(value, time):
        return value
    total_ns = value * unit_ns
    seconds, nanos = divmod(abs(total_ns), 10**9)
    hour, minute, second = seconds // 3600, seconds // 60 % 60, seconds % 60
    if 0 <= total_ns < DAY_NS and not nanos % _MICRO_NS:
        return time(hour, minute, second, nanos // _MICRO_NS)
    fraction = f".{nanos:09}".rstrip("0") if nanos else ""
    return f"{'-' if value < 0 else ''}{hour:02}:{minute:02}:{second:02}{fraction}"


def _parse_zoned(kind: type[date | time], text: str) -> date | time | str:
    return text if _UNREPRESENTABLE_TIME.search(text) else kind.fromisoformat(text)


def _parse_local(kind: type[date | time], text: str) -> date | time | str:
    return _parse_zoned(kind, text.removesuffix("Z"))


def _format_time(value: date | time | str) -> str:
    return value.replace("Z", "+00:00") if isinstance(value, str) else value.isoformat()


def _to_time_object(
    value: date | time | str, kind: type[date | time], *, is_zoned: bool, is_key: bool
) -> date | time:
    """Return a converted time as an instance of its column's class, at a loss if it is a string."""
    if not isinstance(value, str):
        return value
    if is_key:
        raise InexactTimeError(
            f"a {kind.__name__} cannot hold {value} exactly, so two rows could get the same key"
        )
    if value.endswith("infinity"):
        limit = kind.min if value.startswith("-") else kind.max
        return limit.replace(tzinfo=UTC) if is_zoned and isinstance(limit, datetime) else limit
    try:
        return kind.fromisoformat(_END_OF_DAY.sub("23:59:59.999999", value))
    except ValueError:
        raise InexactTimeError(f"a {kind.__name__} cannot hold {value}") from None


_CONVERTERS_BY_TYPE: Final[Mapping[str, Converter]] = {
    "bytes": _to_bytes,
    "double": float,  # JSON has NaN and infinity as strings.
    "float": lambda value: _SINGLE.unpack(_SINGLE.pack(float(value)))[0],
}

_CONVERTERS_BY_NAME: Final[Mapping[str, Converter]] = {
    "io.debezium.data.Bits": lambda value: int.from_bytes(_to_bytes(value), "little"),
    "io.debezium.data.Uuid": lambda value: UUID(str(value)),
    "io.debezium.data.VariableScaleDecimal": lambda each: _to_decimal(each["scale"], each["value"]),
    "io.debezium.time.MicroDuration": lambda value: timedelta(microseconds=value),
    "io.debezium.time.Interval": _keep,
    "io.debezium.time.Year": _keep,
}

_TIME_CONVERTERS: Final[Mapping[str, tuple[type[date | time], Converter]]] = {
    "io.debezium.time.Date": (date, _to_date),
    "io.debezium.time.Time": (time, partial(_to_time, _MILLI_NS)),
    "io.debezium.time.MicroTime": (time, partial(_to_time, _MICRO_NS)),
    "io.debezium.time.NanoTime": (time, partial(_to_time, 1)),
    "io.debezium.time.Timestamp": (datetime, partial(_to_datetime, _MILLI_NS)),
    "io.debezium.time.MicroTimestamp": (datetime, partial(_to_datetime, _MICRO_NS)),
    _NANO_TIMESTAMP: (datetime, partial(_to_datetime, 1)),
    "io.debezium.time.ZonedTime": (time, partial(_parse_zoned, time)),
    "io.debezium.time.ZonedTimestamp": (datetime, partial(_parse_zoned, datetime)),
    "io.debezium.time.IsoDate": (date, partial(_parse_local, date)),
    "io.debezium.time.IsoTime": (time, partial(_parse_local, time)),
    "io.debezium.time.IsoTimestamp": (datetime, partial(_parse_local, datetime)),
    "org.apache.kafka.connect.data.Date": (date, _to_date),
    "org.apache.kafka.connect.data.Time": (time, partial(_to_time, _MILLI_NS)),
    "org.apache.kafka.connect.data.Timestamp": (datetime, partial(_to_datetime, _MILLI_NS)),
}
"""Each converter returns an instance of its class, or a string if that cannot hold the value."""
