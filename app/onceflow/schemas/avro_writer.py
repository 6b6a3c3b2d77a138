"""Writes Avro with fastavro, and first rejects values that fastavro would silently alter.

For example, fastavro writes 5.7 as 5 if the schema has a long. It writes any string as true if the
schema has a boolean. This module rejects such values. It also rejects schemas that would crash the
process. It does not check values that fastavro rejects itself. It does not check values in unions
either, because fastavro validates them when it selects a type.

This module also speeds up nested unions of records. For each type of an outer union, fastavro tries
every type of the inner unions, so the time doubles with each nesting level. This module therefore
selects the union types itself, and remembers the result of each attempt. It passes the selected
type to fastavro as ``(name, value)``.
"""

from __future__ import annotations

import io
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta, tzinfo
from math import inf
from numbers import Number
from struct import Struct
from typing import Any, Final, NoReturn, SupportsInt, cast

import fastavro
from fastavro.validation import validate

from onceflow.columns.timestamp_parsing import build_missing_zone_error
from onceflow.limits import AVRO_DEFAULTS_MAX
from onceflow.schemas.avro_reader import (
    RECORD_TYPES,
    WRAPPER_NAME,
    find_union_record_names,
    is_avro_bytes_type,
    parse_avro_schema_as_record,
)
from onceflow.schemas.registered_schema import UNION_TYPE, SchemaDefinition, SerializerInputTypes
from onceflow.schemas.schema_generation import ModelDescription

type ValueCheck = Callable[[Any], object]
"""A function that checks a value before fastavro writes it.

If fastavro would silently alter the value, the function raises ValueError, TypeError,
OverflowError or struct.error.
"""


_EMPTY_RECORD: Final[Mapping[str, Any]] = {}

type UnionResolver = Callable[[Any], Any]
"""A function that chooses the matching type for each Avro union within a value.

It returns the value with each choice marked for fastavro as ``(type name, value)``. It raises
ValueError if no type of a union fits.
"""

_NAMED: Final = (*RECORD_TYPES, "enum", "fixed")


def create_data_loss_check(schema: Any, named: Mapping[str, Any]) -> ValueCheck | None:
    """Return a function that rejects the values that fastavro would silently change.

    Return None if the schema needs no such check.
    """
    return _DataLossCheckFactory(named).create_check(schema)


def _check_integer(value: Any) -> None:
    if value.__class__ is int or not isinstance(value, Number):
        return
    number = cast("SupportsInt", value)
    if number != int(number):
        raise ValueError(f"{number!r} is not an integer")


def _check_int32(value: Any) -> None:
    _check_integer(value)
    if value.__class__ is int and not -(2**31) <= value < 2**31:
        raise ValueError(f"{value} does not fit in a 32-bit Avro int")


def _check_boolean(value: Any) -> None:
    if value not in (False, True):
        raise ValueError(f"{value!r} is not a boolean")


def _check_null(value: Any) -> None:
    if value is not None:
        raise ValueError(f"the schema requires null; got {value!r}")


def _create_float_check(code: str) -> ValueCheck:
    """Return a function that raises if a number cannot be written as an Avro float or double.

    ``code`` is the `struct` format of that type. The function rejects a number that is too large,
    and an integer that would be rounded.
    """
    number = Struct(code)

    def check_float(value: Any) -> None:
        packed = number.pack(value)
        if value.__class__ is int and number.unpack(packed)[0] != value:
            raise ValueError(
                f"{value} cannot be represented exactly as a {8 * number.size}-bit float"
            )

    return check_float


_PRIMITIVE_CHECKS: Final[Mapping[str, ValueCheck]] = {
    "null": _check_null,
    "boolean": _check_boolean,
    "int": _check_int32,
    "long": _check_integer,
    "float": _create_float_check("<f"),
    "double": _create_float_check("<d"),
}


def check_default_value_sizes(named: Mapping[str, Any]) -> None:
    """Check that the field defaults of an Avro schema are small enough for fastavro to write.

    In a recursive schema, a default can contain itself, and so be infinitely large. Writing
    such a default would crash the process in fastavro's C code.

    Raises:
        ValueError: Filling one Avro record with its defaults would create more than
            `AVRO_DEFAULTS_MAX` values, including nested values.
    """
    defaults = _DefaultValueCounter(named)
    for name in named:
        defaults.count(name, _EMPTY_RECORD)


class _DefaultValueCounter:
    def __init__(self, named: Mapping[str, Any]) -> None:
        self._named = named
        self._counts: dict[tuple[str, int], float] = {}
        """Caches the size of each field's default: its number of values, nested ones included.

        The cache key is (Avro record name, ``id()`` of the default). While a default is being
        counted, its cached size is infinity. A default that contains itself thus gets an
        infinite size, and fails the `AVRO_DEFAULTS_MAX` check.
        """

    def count(self, schema: Any, value: Any) -> float:
        """Count the values in an Avro default, including nested values.

        ``value`` is the default, and ``schema`` is its Avro type. For example, the array ``[1, 2]``
        counts as three values: the array and its two items. For a union, the default is counted
        once for each type in the union, and the counts are added.
        """
        if isinstance(schema, list):
            return sum(self.count(branch, value) for branch in cast("list[Any]", schema))
        known = self._named.get(schema) if isinstance(schema, str) else schema
        if known is None:
            return 1
        kind = known["type"]
        if kind == "array" and isinstance(value, list):
            items = cast("list[Any]", value)
            return 1 + sum(self.count(known["items"], each) for each in items)
        if not isinstance(value, dict):
            return 1
        members = cast("dict[str, Any]", value)
        if kind == "map":
            return 1 + sum(self.count(known["values"], each) for each in members.values())
        return self._count_values_in_record(known, members) if kind in {"record", "error"} else 1

    def _count_values_in_record(self, schema: Any, members: Mapping[str, Any]) -> float:
        name: str = schema["name"]
        cache_key = name, id(members)
        if cache_key not in self._counts:
            self._counts[cache_key] = inf
            self._counts[cache_key] = 1 + sum(
                self.count(field["type"], members.get(field["name"], field.get("default")))
                for field in schema["fields"]
            )
        if self._counts[cache_key] > AVRO_DEFAULTS_MAX:
            raise ValueError(
                f"the defaults of {name} contain more than {AVRO_DEFAULTS_MAX:,} values"
            )
        return self._counts[cache_key]


class _DataLossCheckFactory:
    """Creates checks that prevent silent data loss when fastavro writes a value.

    Each check is a function that rejects a value if fastavro would alter it.
    """

    def __init__(self, named: Mapping[str, Any]) -> None:
        self._named = named
        self._records: dict[str, ValueCheck] = {}

    def create_check(self, schema: Any) -> ValueCheck | None:
        """Return a function that checks values of the Avro type ``schema``.

        The function rejects a value if fastavro would silently alter it. Return None if the
        type needs no such check.
        """
        if isinstance(schema, list):
            return None
        if isinstance(schema, str):
            found = self._named.get(schema)
            return _PRIMITIVE_CHECKS.get(schema) if found is None else self.create_check(found)
        kind = schema["type"]
        if not isinstance(kind, str) or kind in _PRIMITIVE_CHECKS or kind in self._named:
            return self.create_check(kind)
        if kind in {"record", "error"}:
            return self._records.get(schema["name"]) or self._create_record_check(schema)
        if kind == "map":
            return _create_map_check(self.create_check(schema["values"]))
        return _create_array_check(self.create_check(schema["items"])) if kind == "array" else None

    def _create_record_check(self, schema: Any) -> ValueCheck | None:
        fields: list[tuple[str, ValueCheck]] = []

        def check_record_fields(value: Any) -> None:
            for name, check_field in fields:
                # fastavro decides which fields may be missing.
                if name in value:
                    try:
                        check_field(value[name])
                    except (ValueError, TypeError) as error:
                        if name != WRAPPER_NAME:
                            error.args = (f"{error} on field {name}",)  # as fastavro words it
                        raise

        # A record may contain others of its type.
        self._records[schema["name"]] = check_record_fields
        found = ((field["name"], self.create_check(field["type"])) for field in schema["fields"])
        fields += [(name, each) for name, each in found if each is not None]
        return check_record_fields


def _create_map_check(check: ValueCheck | None) -> ValueCheck:
    def check_map_values(value: Any) -> None:
        if not isinstance(value, Mapping):
            raise TypeError(f"{value!r:.200} is not a dict")
        if check is not None:
            for each in cast("Mapping[str, Any]", value).values():
                check(each)

    return check_map_values


def _create_array_check(check: ValueCheck | None) -> ValueCheck:
    def check_items(value: Any) -> None:
        if isinstance(value, str | bytes | Mapping):
            raise TypeError(f"{value!r:.200} is not a list")
        if check is not None:
            for each in value:
                check(each)

    return check_items


def create_union_resolver(schema: Any, named: Mapping[str, Any]) -> UnionResolver | None:
    """Return a function that marks which branch of each Avro union a value belongs to.

    fastavro can usually choose the branches itself, and the result is then None. The function
    is returned only if an ambiguous union or a recursive record type is nested in a union. A
    union is ambiguous if several of its branches accept a dict.

    ``named`` holds the schema's named types.
    """
    search = _AmbiguousUnionScanner(named)
    search.has_ambiguous_union(schema)
    # fastavro is fast enough unless an ambiguous union is nested in another union.
    return (
        (lambda value: _UnionBranchSelector(named).resolve(schema, value))
        if search.is_nested
        else None
    )


def find_records_sharing_a_union(schema: Any, named: Mapping[str, Any]) -> dict[str, str]:
    """Find the Avro record types that appear in a union with other record types.

    The result is a lookup table from a type's name to its full name, for example
    ``{"shop.Order": "shop.Order", "Order": "shop.Order"}``. A short name is left out if several
    of these types share it.
    """
    search = _AmbiguousUnionScanner(named)
    search.has_ambiguous_union(schema)
    short = {name: name.rpartition(".")[2] for name in search.names}
    counts = Counter(short.values())
    found = {each: name for name, each in short.items() if counts[each] == 1}
    return found | {name: name for name in search.names}


def _resolve_named_type(schema: Any, named: Mapping[str, Any]) -> tuple[Any, str]:
    """Return the pair (definition, kind) for the Avro type ``schema``.

    The kind is a string such as ``"record"`` or ``"array"``. If ``schema`` is the name of a
    type, the definition is looked up in ``named``. Do not pass a union.
    """
    found: Any = named.get(schema, schema) if isinstance(schema, str) else schema
    kind: Any = found if isinstance(found, str) else found["type"]
    return found, kind if isinstance(kind, str) else ""


class _AmbiguousUnionScanner:
    """Finds the ambiguous unions of an Avro schema.

    A union is ambiguous if several of its types accept a dict, such as two record types, or a
    record and a map. The scanner sets ``is_nested`` if an ambiguous union lies inside another
    union. The choice of the type cannot be left to fastavro then.
    """

    def __init__(self, named: Mapping[str, Any]) -> None:
        self.is_nested = False
        self.names: set[str] = set()
        """The full names of the Avro record types that appear in a union with other records."""
        self._named = named
        self._records: dict[str, bool] = {}

    def has_ambiguous_union(self, schema: Any) -> bool:
        """Return whether an Avro type contains a union in which several types accept a dict.

        An example is a union of two record types, or of a record type and a map. A recursive
        record type also counts as ambiguous.

        As a side effect, the scan collects in ``names`` the record types that share a union. It
        also sets ``is_nested`` if an ambiguous type lies inside another union.
        """
        if isinstance(schema, list):
            branches = cast("list[Any]", schema)
            within = [self.has_ambiguous_union(branch) for branch in branches]
            kinds = [_resolve_named_type(branch, self._named)[1] for branch in branches]
            is_choice = sum(kind in {*RECORD_TYPES, "map"} for kind in kinds) > 1
            # fastavro does not find the type that a record names inside another union.
            self.is_nested |= any(within)
            names = find_union_record_names(branches, self._named)
            self.names |= {*names.values()} if len(names) > 1 else set()
            return is_choice or any(within)
        found, kind = _resolve_named_type(schema, self._named)
        if kind in RECORD_TYPES:
            name = found["name"]
            if name not in self._records:
                self._records[name] = True
                fields = [self.has_ambiguous_union(field["type"]) for field in found["fields"]]
                self._records[name] = any(fields)
            return self._records[name]
        inner = {"array": "items", "map": "values", "": "type"}.get(kind)
        return inner is not None and self.has_ambiguous_union(found[inner])


class _UnionBranchSelector:
    """Chooses the branch of each Avro union that occurs in one value.

    A choice is marked for fastavro by replacing the union's value with ``(type name,
    value)``. Each ``_match`` method returns ``(fits, marked)``: whether the value fits the
    schema, and the value with these marks and without the key `UNION_TYPE`.
    """

    def __init__(self, named: Mapping[str, Any]) -> None:
        self._named = named
        self._union_depth = 0
        """The number of Avro unions that enclose the nested value currently being matched."""
        self._matches: dict[tuple[int, int], tuple[bool, Any]] = {}
        """Caches the result of matching a value against a record type.

        The key is the ``id()`` of the type and the ``id()`` of the value. The ids stay valid,
        because the type and the value outlive this selector.
        """

    def resolve(self, schema: Any, value: Any) -> Any:
        """Return ``value`` in a form that specifies which branch of each union fastavro writes.

        Where ``schema`` has a union, a mapping or sequence at that place in the value is replaced
        with fastavro's notation for a chosen branch: the tuple ``(type name, part)``. Other
        parts, such as numbers and None, stay unchanged.
        """
        return self._match(schema, value)[1]

    def _match(self, schema: Any, value: Any) -> tuple[bool, Any]:
        if isinstance(schema, list):
            return self._match_union(cast("list[Any]", schema), value)
        found, kind = _resolve_named_type(schema, self._named)
        if not kind:
            return self._match(found["type"], value)
        if kind in RECORD_TYPES and self._union_depth:
            cache_key = id(found), id(value)
            if cache_key not in self._matches:
                self._matches[cache_key] = self._match_record(found, value)
            return self._matches[cache_key]
        within = {"array": self._match_array, "map": self._match_map}.get(kind)
        if within is not None or kind in RECORD_TYPES:
            return (within or self._match_record)(found, value)
        # Outside of unions fastavro itself rejects values that do not fit.
        return not self._union_depth or bool(validate(value, found, raise_errors=False)), value

    def _match_array(self, schema: Any, value: Any) -> tuple[bool, Any]:
        if not isinstance(value, Sequence) or isinstance(value, str):
            return False, value
        parts = [self._match(schema["items"], each) for each in cast("Sequence[Any]", value)]
        return all(fits for fits, _ in parts), [part for _, part in parts]

    def _match_map(self, schema: Any, value: Any) -> tuple[bool, Any]:
        if not isinstance(value, Mapping):
            return False, value
        members = cast("Mapping[Any, Any]", value)
        parts = {name: self._match(schema["values"], each) for name, each in members.items()}
        fits = all(isinstance(name, str) and fits for name, (fits, _) in parts.items())
        return fits, {name: part for name, (_, part) in parts.items()}

    def _match_record(self, schema: Any, value: Any) -> tuple[bool, Any]:
        if not isinstance(value, Mapping):
            return False, value
        chosen = dict(cast("Mapping[str, Any]", value))
        fits = chosen.pop(UNION_TYPE, schema["name"]) == schema["name"]
        for field in schema["fields"]:
            name = field["name"]
            if name in chosen:
                fits_field, chosen[name] = self._match(field["type"], chosen[name])
                fits = fits and fits_field
            elif "default" not in field:
                fits = fits and self._match(field["type"], None)[0]
        return fits, chosen

    def _match_union(self, branches: list[Any], value: Any) -> tuple[bool, Any]:
        self._union_depth += 1
        fits, chosen = self._select_branch(branches, value)
        self._union_depth -= 1
        if not fits and not self._union_depth:
            raise ValueError(
                f"{value!r:.200} matches no type of the union: "
                f"{', '.join(map(_get_branch_name, branches))}"
            )
        return fits, chosen

    def _select_branch(self, branches: list[Any], value: Any) -> tuple[bool, Any]:
        """Choose the branch of an Avro union that fits a value, by the same rules as fastavro.

        Return (whether any branch fits, the value to write). If a mapping or sequence fits, it is
        wrapped as ``(branch name, value)``, which instructs fastavro to use that branch. A tuple is
        taken to be in that form already.
        """
        if isinstance(value, tuple):
            name, part = cast("tuple[str, Any]", value)
            wanted = next(
                (branch for branch in branches if _get_branch_name(branch) == name), "null"
            )
            fits, part = self._match(wanted, part)
            return fits, (name, part)
        best = self._find_best_branch(branches, value)
        if best is None or not isinstance(value, Sequence | Mapping):
            return best is not None, value
        return True, best

    def _find_best_branch(self, branches: list[Any], value: Any) -> tuple[str, Any] | None:
        """Return the name of the branch that fits an unmarked value best, and the marked value.

        The first fitting non-record wins, or else the record with the most shared fields. But a map
        does not replace a record with exactly the value's fields, and bytes are an array only if no
        other type fits.
        """
        best = None
        fields_max = -1
        is_exact = False
        for branch in branches:
            fits, part = self._match(branch, value)
            found, kind = _resolve_named_type(branch, self._named)
            if not fits or (kind == "map" and is_exact):
                continue
            if kind == "record":
                fields = sum(field["name"] in value for field in found["fields"])
                if fields <= fields_max:
                    continue
                fields_max = fields
                is_exact = fields == len(part.keys() | {each["name"] for each in found["fields"]})
            best = _get_branch_name(branch), part
            if kind != "record" and not (kind == "array" and isinstance(value, bytes | bytearray)):
                break
        return best


def _get_branch_name(branch: Any) -> str:
    if isinstance(branch, str):
        return branch
    return str(branch["name"] if branch["type"] in _NAMED else branch["type"])


def _reject_unknown_symbols(
    schema: Any, named: Mapping[str, Any], value: Any, path: str = ""
) -> None:
    """Raise `ValueError` for a part that is no symbol of its enum. fastavro names neither."""
    if isinstance(schema, list):
        branches = [each for each in cast("list[Any]", schema) if each != "null"]
        # A tuple names its branch.
        if len(branches) == 1 and not isinstance(value, tuple | None):
            _reject_unknown_symbols(branches[0], named, value, path)
        return
    found, kind = _resolve_named_type(schema, named)
    members = cast("Mapping[str, Any]", value) if isinstance(value, Mapping) else _EMPTY_RECORD
    parts: list[tuple[Any, Any, str]] = []
    if kind == "enum" and value not in found["symbols"]:
        place = f" in the field {path.removeprefix('.')}" if path else ""
        raise ValueError(
            f"{value!r:.200}{place} is not a symbol of the enum {found['name']}, which has "
            f"{', '.join(found['symbols']):.200}"
        )
    if kind in RECORD_TYPES:
        parts = [
            (field["type"], members[name], path if name == WRAPPER_NAME else f"{path}.{name}")
            for field in found["fields"]
            if (name := field["name"]) in members
        ]
    elif kind == "map":
        parts = [(found["values"], each, f"{path}[{name!r}]") for name, each in members.items()]
    elif kind == "array" and isinstance(value, list | tuple):
        items = enumerate(cast("Sequence[Any]", value))
        parts = [(found["items"], each, f"{path}[{index}]") for index, each in items]
    for part_schema, part, part_path in parts:
        _reject_unknown_symbols(part_schema, named, part, part_path)


def create_avro_writer(
    prefix: bytes, schema: SchemaDefinition, model: ModelDescription | None
) -> tuple[Callable[[Any], bytes], SerializerInputTypes]:
    """Return a function that serializes values as Avro, and the input types that it accepts.

    Each serialized value begins with ``prefix``. ``model`` describes the Python class of the
    values, if there is one. Raise `ValueError` if ``schema`` is an Avro record that lacks a
    field of that class.
    """
    write_data = cast("Callable[..., None]", fastavro.schemaless_writer)
    parsed, named = parse_avro_schema_as_record(schema)
    check_default_value_sizes(named)
    check, choose = create_data_loss_check(parsed, named), create_union_resolver(parsed, named)
    known = {field["name"]: field["type"] for field in parsed["fields"]}
    is_wrapped = known.keys() == {WRAPPER_NAME} and parsed["name"] == WRAPPER_NAME
    if model is not None and not is_wrapped and (lost := model.fields.keys() - known.keys()):
        raise ValueError(
            f"the schema lacks these fields of {model.name}: {', '.join(sorted(lost))}"
        )

    def encode(value: Any) -> bytes:
        written = io.BytesIO()
        written.write(prefix)
        # Reject values with a field that the schema lacks, or without one that has no default.
        write_data(written, parsed, value, strict_allow_default=True)
        return written.getvalue()

    def write_record(value: Any) -> bytes:
        if check is not None:
            check(value)
        try:
            return encode(value if choose is None else choose(value))
        except ValueError as error:
            _reject_unknown_symbols(parsed, named, value)
            if UNION_TYPE not in str(error):
                raise
        # Outside of a union, fastavro takes a record's type name for an unknown field. The selector
        # removes the names, but is too slow to run for every value.
        return encode(_UnionBranchSelector(named).resolve(parsed, value))

    def write_bytes(value: Any) -> bytes:
        written = write_record({WRAPPER_NAME: value})
        content = fastavro.schemaless_reader(io.BytesIO(written[len(prefix) :]), "bytes")  # pyright: ignore[reportUnknownMemberType] - its IO lacks a type
        return prefix + cast("bytes", content)

    converted = (datetime, _mark_if_naive), (timedelta, _reject_negative_duration)
    form = SerializerInputTypes(
        converted=converted, records=find_records_sharing_a_union(parsed, named)
    )
    if not is_wrapped:
        return write_record, form
    # As in Java's serializer, a top-level bytes value has no length prefix.
    if is_avro_bytes_type(known[WRAPPER_NAME]):
        return write_bytes, form
    return lambda value: write_record({WRAPPER_NAME: value}), form


class _MissingZone(tzinfo):
    """Fails where fastavro needs a UTC offset: for a ``timestamp``, but no ``local-timestamp``."""

    def utcoffset(self, dt: datetime | None, /) -> NoReturn:
        raise build_missing_zone_error(dt and dt.replace(tzinfo=None))

    dst = tzname = utcoffset

    def __repr__(self) -> str:
        """In a union, fastavro reports only that no type fits, and shows the value."""
        return "<has no time zone, which a timestamp needs>"


def _mark_if_naive(time: datetime) -> datetime:
    """Keep fastavro from reading a naive datetime in the worker's time zone."""
    return time if time.tzinfo is not None else time.replace(tzinfo=_MissingZone())


def _reject_negative_duration(duration: timedelta) -> timedelta:
    """Reject a negative duration by name; in a union, fastavro reports only that no type fits."""
    if duration < timedelta():
        raise ValueError(f"{duration} is negative, and an Avro duration cannot be negative")
    return duration
