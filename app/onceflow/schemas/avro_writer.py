"""Writes Avro with fastavro, after refusing all values that fastavro would change.

fastavro writes 5.7 as 5 if the schema has a long, and any text as true if it has a boolean. So the
checks here refuse such values, and schemas that would end the process. Values that fastavro refuses
itself are not checked, nor are unions, for which it looks for a type that fits.

If records in a union may contain such unions again, fastavro tries all types of a union, and for
each of them all types of the unions inside: this takes twice as long with each level of a value.
Here each part of a value is tried once with each type. fastavro then gets ``(name, value)``, its
form for a value whose type is chosen.
"""

from __future__ import annotations

import io
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from math import inf
from numbers import Number
from struct import Struct
from typing import Any, Final, SupportsInt, TypeAlias, cast

import fastavro
from fastavro.validation import validate

from onceflow.limits import AVRO_DEFAULTS_MAX
from onceflow.schemas.avro_reader import (
    RECORDS,
    WHOLE,
    is_bytes,
    parse_as_record,
    read_long,
    record_names,
)
from onceflow.schemas.registered_schema import UNION_TYPE, Form, SchemaText
from onceflow.schemas.schema_generation import Model

Check: TypeAlias = Callable[[Any], object]
"""Raises ValueError, TypeError, OverflowError or struct.error for a value that would be changed."""


_NOTHING_GIVEN: Final[Mapping[str, Any]] = {}

Choose: TypeAlias = Callable[[Any], Any]
"""Returns a value with its types chosen; raises ValueError if no type of a union fits."""

_NAMED: Final = (*RECORDS, "enum", "fixed")


def changes_nothing(schema: Any, named: Mapping[str, Any]) -> Check | None:
    """Return the check of values of a schema; None if all are written unchanged, or refused."""
    return _Checks(named).of(schema)


def _whole(value: Any) -> None:
    if value.__class__ is int or not isinstance(value, Number):
        return
    number = cast("SupportsInt", value)
    if number != int(number):
        raise ValueError(f"{number!r} is not an integer")


def _short(value: Any) -> None:
    _whole(value)
    if value.__class__ is int and not -(2**31) <= value < 2**31:
        raise ValueError(f"{value} does not fit in a 32-bit Avro int")


def _truth(value: Any) -> None:
    if value not in (False, True):
        raise ValueError(f"{value!r} is not a boolean")


def _nothing(value: Any) -> None:
    if value is not None:
        raise ValueError(f"the schema requires null; got {value!r}")


def _real(code: str) -> Check:
    """Return the check of floats of one size; beyond some digits they have few whole numbers."""
    number = Struct(code)

    def check(value: Any) -> None:
        packed = number.pack(value)
        if value.__class__ is int and number.unpack(packed)[0] != value:
            raise ValueError(
                f"{value} cannot be represented exactly as a {8 * number.size}-bit float"
            )

    return check


_SIMPLE: Final[Mapping[str, Check]] = {
    "null": _nothing,
    "boolean": _truth,
    "int": _short,
    "long": _whole,
    "float": _real("<f"),
    "double": _real("<d"),
}


def check_defaults(named: Mapping[str, Any]) -> None:
    """Check that no record of a schema has more in its defaults than fastavro can write.

    fastavro writes them by recursion in C: a record whose default contains itself ends the process.

    Raises:
        ValueError: a record has more than `AVRO_DEFAULTS_MAX` values in its defaults.
    """
    defaults = _Defaults(named)
    for name in named:
        defaults.count(name, _NOTHING_GIVEN)


class _Defaults:
    def __init__(self, named: Mapping[str, Any]) -> None:
        self._named = named
        self._counts: dict[tuple[str, int], float] = {}
        """Per record and mapping that is written as one; infinite while it is being counted."""

    def count(self, schema: Any, value: Any) -> float:
        """Return how many values a default contains, counting all types of a union."""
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
        return self._of_record(known, members) if kind in {"record", "error"} else 1

    def _of_record(self, schema: Any, given: Mapping[str, Any]) -> float:
        name: str = schema["name"]
        place = name, id(given)
        if place not in self._counts:
            self._counts[place] = inf
            self._counts[place] = 1 + sum(
                self.count(field["type"], given.get(field["name"], field.get("default")))
                for field in schema["fields"]
            )
        if self._counts[place] > AVRO_DEFAULTS_MAX:
            raise ValueError(
                f"the defaults of {name} contain more than {AVRO_DEFAULTS_MAX:,} values"
            )
        return self._counts[place]


class _Checks:
    """The checks of one schema's types."""

    def __init__(self, named: Mapping[str, Any]) -> None:
        self._named = named
        self._records: dict[str, Check] = {}

    def of(self, schema: Any) -> Check | None:
        """Return the check of a type, or None if it needs none."""
        if isinstance(schema, list):
            return None
        if isinstance(schema, str):
            found = self._named.get(schema)
            return _SIMPLE.get(schema) if found is None else self.of(found)
        kind = schema["type"]
        if not isinstance(kind, str) or kind in _SIMPLE or kind in self._named:
            return self.of(kind)
        if kind in {"record", "error"}:
            return self._records.get(schema["name"]) or self._record(schema)
        if kind == "map":
            return _members(self.of(schema["values"]))
        return _items(self.of(schema["items"])) if kind == "array" else None

    def _record(self, schema: Any) -> Check | None:
        fields: list[tuple[str, Check]] = []

        def check(value: Any) -> None:
            for name, check_field in fields:
                # fastavro decides which fields may be missing.
                if name in value:
                    check_field(value[name])

        # A record may contain others of its type.
        self._records[schema["name"]] = check
        found = ((field["name"], self.of(field["type"])) for field in schema["fields"])
        fields += [(name, each) for name, each in found if each is not None]
        return check


def _members(check: Check | None) -> Check:
    def check_members(value: Any) -> None:
        if not isinstance(value, Mapping):
            raise TypeError(f"{value!r:.200} is not a dict")
        if check is not None:
            for each in cast("Mapping[str, Any]", value).values():
                check(each)

    return check_members


def _items(check: Check | None) -> Check:
    def check_items(value: Any) -> None:
        if isinstance(value, str | bytes | Mapping):
            raise TypeError(f"{value!r:.200} is not a list")
        if check is not None:
            for each in value:
                check(each)

    return check_items


def choices(schema: Any, named: Mapping[str, Any]) -> Choose | None:
    """Return a function that chooses the types in values; None if fastavro is fast with them."""
    search = _Search(named)
    search.has_choice(schema)
    return (lambda value: _Choices(named).top(schema, value)) if search.is_nested else None


def records_to_choose(schema: Any, named: Mapping[str, Any]) -> dict[str, str]:
    """Return the full names of the records that unions have to choose from.

    The keys are the full names, and the names without namespace if these are unambiguous.
    """
    search = _Search(named)
    search.has_choice(schema)
    short = {name: name.rpartition(".")[2] for name in search.names}
    counts = Counter(short.values())
    found = {each: name for name, each in short.items() if counts[each] == 1}
    return found | {name: name for name in search.names}


def _resolved(schema: Any, named: Mapping[str, Any]) -> tuple[Any, str]:
    """Return a type that is not a union, and its kind."""
    found: Any = named.get(schema, schema) if isinstance(schema, str) else schema
    kind: Any = found if isinstance(found, str) else found["type"]
    return found, kind if isinstance(kind, str) else ""


class _Search:
    """Looks for unions with several types for mappings, and for such unions inside these."""

    def __init__(self, named: Mapping[str, Any]) -> None:
        self.is_nested = False
        self.names: set[str] = set()
        """Names of the records that stand in a union with other records."""
        self._named = named
        self._records: dict[str, bool] = {}

    def has_choice(self, schema: Any) -> bool:
        """Return whether a type contains such a union; true for a record inside itself."""
        if isinstance(schema, list):
            branches = cast("list[Any]", schema)
            within = [self.has_choice(branch) for branch in branches]
            kinds = [_resolved(branch, self._named)[1] for branch in branches]
            is_choice = sum(kind in {*RECORDS, "map"} for kind in kinds) > 1
            # fastavro does not find the type that a record names inside another union.
            self.is_nested |= any(within)
            names = record_names(branches, self._named)
            self.names |= {*names.values()} if len(names) > 1 else set()
            return is_choice or any(within)
        found, kind = _resolved(schema, self._named)
        if kind in RECORDS:
            name = found["name"]
            if name not in self._records:
                self._records[name] = True
                fields = [self.has_choice(field["type"]) for field in found["fields"]]
                self._records[name] = any(fields)
            return self._records[name]
        inner = {"array": "items", "map": "values", "": "type"}.get(kind)
        return inner is not None and self.has_choice(found[inner])


class _Choices:
    """Chooses the types in one value.

    Its functions return whether a part fits a type, and the part with its types chosen.
    """

    def __init__(self, named: Mapping[str, Any]) -> None:
        self._named = named
        self._unions = 0
        """How many unions the present part is inside of."""
        self._known: dict[tuple[int, int], tuple[bool, Any]] = {}
        """Results by the ids of a record's type and its value, which live as long as this."""

    def top(self, schema: Any, value: Any) -> Any:
        """Return a whole value with its types chosen."""
        return self._of(schema, value)[1]

    def _of(self, schema: Any, value: Any) -> tuple[bool, Any]:
        if isinstance(schema, list):
            return self._union(cast("list[Any]", schema), value)
        found, kind = _resolved(schema, self._named)
        if not kind:
            return self._of(found["type"], value)
        if kind in RECORDS and self._unions:
            place = id(found), id(value)
            if place not in self._known:
                self._known[place] = self._record(found, value)
            return self._known[place]
        within = {"array": self._items, "map": self._members}.get(kind)
        if within is not None or kind in RECORDS:
            return (within or self._record)(found, value)
        # Outside of unions fastavro itself refuses values that do not fit.
        return not self._unions or bool(validate(value, found, raise_errors=False)), value

    def _items(self, schema: Any, value: Any) -> tuple[bool, Any]:
        if not isinstance(value, Sequence) or isinstance(value, str):
            return False, value
        parts = [self._of(schema["items"], each) for each in cast("Sequence[Any]", value)]
        return all(fits for fits, _ in parts), [part for _, part in parts]

    def _members(self, schema: Any, value: Any) -> tuple[bool, Any]:
        if not isinstance(value, Mapping):
            return False, value
        members = cast("Mapping[Any, Any]", value)
        parts = {name: self._of(schema["values"], each) for name, each in members.items()}
        fits = all(isinstance(name, str) and fits for name, (fits, _) in parts.items())
        return fits, {name: part for name, (_, part) in parts.items()}

    def _record(self, schema: Any, value: Any) -> tuple[bool, Any]:
        if not isinstance(value, Mapping):
            return False, value
        chosen = dict(cast("Mapping[str, Any]", value))
        fits = chosen.get(UNION_TYPE, schema["name"]) == schema["name"]
        for field in schema["fields"]:
            name = field["name"]
            if name in chosen:
                fits_field, chosen[name] = self._of(field["type"], chosen[name])
                fits = fits and fits_field
            elif "default" not in field:
                fits = fits and self._of(field["type"], None)[0]
        return fits, chosen

    def _union(self, branches: list[Any], value: Any) -> tuple[bool, Any]:
        self._unions += 1
        fits, chosen = self._chosen(branches, value)
        self._unions -= 1
        if not fits and not self._unions:
            raise ValueError(
                f"{value!r:.200} matches no type of the union: {', '.join(map(_name, branches))}"
            )
        return fits, chosen

    def _chosen(self, branches: list[Any], value: Any) -> tuple[bool, Any]:
        """Choose as fastavro does: the first type that fits; of records that with most fields."""
        if isinstance(value, tuple):
            name, part = cast("tuple[str, Any]", value)
            wanted = next((branch for branch in branches if _name(branch) == name), "null")
            fits, part = self._of(wanted, part)
            return fits, (name, part)
        best, fields_max = None, -1
        for branch in branches:
            fits, part = self._of(branch, value)
            if not fits:
                continue
            found, kind = _resolved(branch, self._named)
            if kind != "record":
                best = _name(branch), part
                break
            fields = sum(field["name"] in value for field in found["fields"])
            if fields > fields_max:
                best, fields_max = (_name(branch), part), fields
        if best is None or not isinstance(value, Sequence | Mapping):
            return best is not None, value
        return True, best


def _name(branch: Any) -> str:
    if isinstance(branch, str):
        return branch
    return str(branch["name"] if branch["type"] in _NAMED else branch["type"])


def avro_writer(
    prefix: bytes, schema: SchemaText, model: Model | None
) -> tuple[Callable[[Any], bytes], Form]:
    """Return the function that writes whole values, and the form in which it takes them."""
    write_data = cast("Callable[..., None]", fastavro.schemaless_writer)
    parsed, named = parse_as_record(schema)
    check_defaults(named)
    check, choose = changes_nothing(parsed, named), choices(parsed, named)
    known = {field["name"]: field["type"] for field in parsed["fields"]}
    is_wrapped = known.keys() == {WHOLE} and parsed["name"] == WHOLE
    if model is not None and not is_wrapped and (lost := model.fields.keys() - known.keys()):
        raise ValueError(
            f"the schema lacks these fields of {model.name}: {', '.join(sorted(lost))}"
        )

    def write_record(value: Any) -> bytes:
        if check is not None:
            check(value)
        if choose is not None:
            value = choose(value)
        written = io.BytesIO()
        written.write(prefix)
        # Refuse values with a field that the schema lacks, or without one that has no default.
        write_data(written, parsed, value, strict_allow_default=True)
        return written.getvalue()

    def write_bytes(value: Any) -> bytes:
        written = write_record({WHOLE: value})
        return prefix + written[read_long(written, len(prefix))[1] :]

    converted = (datetime, _with_zone), (timedelta, _not_negative)
    form = Form(converted=converted, records=records_to_choose(parsed, named))
    if not is_wrapped:
        return write_record, form
    if is_bytes(known[WHOLE]):
        return write_bytes, form
    return lambda value: write_record({WHOLE: value}), form


def _with_zone(time: datetime) -> datetime:
    """Return a time without a zone as UTC; fastavro would use the machine's zone."""
    return time if time.tzinfo is not None else time.replace(tzinfo=UTC)


def _not_negative(duration: timedelta) -> timedelta:
    """Refuse a negative duration: fastavro would write it, but no reader accepts it."""
    if duration < timedelta():
        raise ValueError(f"{duration} is negative, and an Avro duration cannot be negative")
    return duration
