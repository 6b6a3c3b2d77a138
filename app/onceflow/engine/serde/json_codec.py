"""Replaces Faust's JSON codec and time parser, whose results depend on what is installed.

Faust uses orjson and ciso8601 if it finds them, and each combination silently loses something else.
Both are replaced in every process that has an app of ours. The bytes sent are those of Faust's
codec wherever that can write a value whole.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from datetime import timedelta
from decimal import Decimal
from functools import lru_cache, partial
from typing import Any, cast

import orjson
from faust.models import Record, fields
from faust.models import typing as faust_typing
from faust.serializers import codecs as faust_codecs
from faust.types.models import ModelOptions
from faust.utils import iso8601
from faust.utils.json import on_default

from onceflow.columns.external_form import NATIVE, ExternalForm, external
from onceflow.columns.json_parsing import ExactFloat, packed, python_json, read_json, read_time
from onceflow.columns.model_decoding import plain
from onceflow.columns.scalar_conversion import plain_scalar
from onceflow.columns.type_inspection import CLASSES_CACHED_MAX, has_fields

JSON_OPTIONS = orjson.OPT_NON_STR_KEYS | orjson.OPT_UTC_Z
"""The options of Faust's own JSON codec, so that bytes are the same as stock Faust's."""

_EXTERNAL_OPTIONS = JSON_OPTIONS | orjson.OPT_PASSTHROUGH_DATACLASS
"""The same, but dataclasses are written in their external form like all other objects."""

_KEYS_ARE_TEXT = _EXTERNAL_OPTIONS & ~orjson.OPT_NON_STR_KEYS
"""The same for mappings whose keys are texts: twice as fast, and a TypeError for all others."""

_FAUSTS_TIME: Any = iso8601.parse


_PLAIN_FIELDS = frozenset(
    {
        fields.FieldDescriptor,
        fields.StringField,
        fields.IntegerField,
        fields.FloatField,
        fields.BooleanField,
        fields.DatetimeField,
    }
)
"""Fields that keep the value of the JSON, unless ``coerce`` or, for times, ``isodates`` is set."""

_SCALARS = (str, int, float, bool, type(None))

_WITHOUT_FLOATS_INSIDE = (str, int, bool, bytes, type(None), *NATIVE)
_WITHOUT_FLOATS = frozenset(_WITHOUT_FLOATS_INSIDE)


def _as_json(of_object: Callable[[Any], Any], value: Any) -> Any:
    """Return what stands in JSON for a value that orjson does not know."""
    if value.__class__ is Decimal:
        return str(value)
    found = plain_scalar(value)
    if found is not value:
        return found
    if _is_object(value.__class__):
        return of_object(value)
    return _as_by_faust(value)


@lru_cache(CLASSES_CACHED_MAX)
def _is_object(cls: type[Any]) -> bool:
    return has_fields(cls) and not issubclass(cls, tuple)


def _as_by_faust(value: Any) -> Any:
    return value.total_seconds() if isinstance(value, timedelta) else on_default(value)


_as_stored = partial(_as_json, plain)
_as_external = partial(_as_json, external)


def in_form(form: ExternalForm, value: Any) -> Any:
    """Return a part of a declared type that orjson does not know, also bytes, in a given form."""
    found = form(value)
    return _as_by_faust(value) if found is value else found


def write_json(value: Any, convert: Callable[[Any], Any] = _as_external) -> bytes:
    """Return a value as JSON, with numbers of any size, and NaN and infinity as Python writes them.

    ``convert`` returns what stands for an object, by default its public external form.

    Raises:
        TypeError: JSON has no form for a part of the value.
    """
    try:
        text = packed(orjson.dumps(value, convert, _KEYS_ARE_TEXT))
    except TypeError:
        text = _written(value, convert, _EXTERNAL_OPTIONS)
    # orjson writes None, NaN and infinity alike as null. Counting is faster than `in` here.
    nulls = text.count(b"null")
    if not nulls or nulls == _empty(value) or _is_finite(value, convert):
        return text
    return python_json(_plain(value, convert, _EXTERNAL_OPTIONS))


def _empty(value: Any) -> int:
    """Return how many members of a mapping are None: a quick count that explains most nulls."""
    return (
        list(cast("dict[str, Any]", value).values()).count(None) if value.__class__ is dict else 0
    )


def json_of(value: Any) -> bytes:
    """Return a value as JSON for a table: with objects as `plain` has them, and NaN as null."""
    return _written(value, _as_stored, JSON_OPTIONS)


def _written(value: Any, convert: Callable[[Any], Any], options: int) -> bytes:
    try:
        return packed(orjson.dumps(value, convert, options))
    except TypeError:
        # Integers beyond 64 bits, and lone surrogates.
        return python_json(_plain(value, convert, options))


def _plain(value: Any, convert: Callable[[Any], Any], options: int) -> Any:
    """Convert a value to the types of JSON: mappings, lists, texts and numbers."""
    value = plain_scalar(value)
    if value is None or value.__class__ in (str, int, float, bool):
        return value
    if isinstance(value, dict):
        members = cast("dict[Any, Any]", value).items()
        return {name_of(name): _plain(member, convert, options) for name, member in members}
    if isinstance(value, list | tuple):
        return [_plain(member, convert, options) for member in cast("list[Any]", value)]
    try:
        return orjson.loads(orjson.dumps(value, option=options))
    except TypeError:
        return _plain(convert(value), convert, options)


def name_of(key: Any) -> str:
    """Return the text that a mapping's key becomes in JSON."""
    key = plain_scalar(key)
    if key.__class__ is str:
        return key
    if key.__class__ is int:
        return str(key)
    return next(iter(orjson.loads(orjson.dumps({key: 0}, option=JSON_OPTIONS))))


def _is_finite(value: Any, convert: Callable[[Any], Any]) -> bool:
    left = [value]
    while left:
        each = left.pop()
        if each.__class__ in _WITHOUT_FLOATS:
            continue
        each = plain_scalar(each)
        if isinstance(each, float):
            if not math.isfinite(each):
                return False
        elif isinstance(each, dict):
            left += cast("dict[Any, Any]", each).values()
        elif isinstance(each, list | tuple | set | frozenset):
            left += cast("list[Any]", each)
        elif not isinstance(each, _WITHOUT_FLOATS_INSIDE):
            left.append(convert(each))
    return True


class Json(faust_codecs.json):
    """Faust's codec ``json``, without its losses."""

    def _loads(self, s: bytes) -> Any:
        return read_json(s)

    def _dumps(self, s: Any) -> bytes:
        return write_json(s)


def is_json(serializer: Any) -> bool:
    """Return whether a serializer argument means Faust's plain JSON codec."""
    if not serializer:
        return False
    codec: Any = faust_codecs.get_codec(serializer)
    return type(codec) in (Json, faust_codecs.json) and not codec.children


def begins_with_json(serializer: Any) -> bool:
    """Return whether a serializer is Faust's JSON codec, alone or as in ``"json|binary"``."""
    return bool(serializer) and type(faust_codecs.get_codec(serializer)) in (
        Json,
        faust_codecs.json,
    )


def decimal_of(value: Any) -> Decimal:
    """Return a number with the digits that it is written with: 19.99, not 19.98999999999999843…."""
    if isinstance(value, ExactFloat):
        return Decimal(value.digits)
    return Decimal(repr(float(value)) if isinstance(value, float) else value)


def model_options(model: Any) -> ModelOptions:
    """Return Faust's description of a model class, given the class or an instance."""
    return model._options  # noqa: SLF001 - Faust has no public accessor


def _prepare_decimal(self: Any, value: Any, *, coerce: bool | None = None) -> Any:
    """Do what Faust's field does for a value, but keep its digits."""
    return decimal_of(value) if self.should_coerce(value, coerce) else value


_FAUST_TYPING = cast("Any", faust_typing)  # It does not export the function that is patched.
_FAUSTS_DECIMAL: Callable[[Any], Decimal | None] = _FAUST_TYPING.str_to_decimal


def _decimal_inside(value: Any) -> Any:
    """Do what Faust does for a decimal in a list or mapping, also if it is a number."""
    return _FAUSTS_DECIMAL(str(decimal_of(value)) if isinstance(value, int | float) else value)


def has_decimals(kind: Any) -> bool:
    """Return whether values of a type may have decimals, at any depth."""
    if kind is Decimal:
        return True
    seen: set[Any] = set()
    left = [kind] if isinstance(kind, type) and issubclass(kind, Record) else []
    while left:
        model: Any = left.pop()
        seen.add(model)
        options = model._options  # noqa: SLF001 - Faust's description of the class
        for field in (options.descriptors or {}).values():  # none if it is abstract
            found = field._expr.found_types if field._expr else {}  # noqa: SLF001 - as above
            if type(field) is fields.DecimalField or found.get(faust_typing.NodeType.DECIMAL):
                return True
            left += [each for each in field.related_models if each not in seen]
    return False


def install_json_codec() -> None:
    """Make Faust use this codec and our readers of times and decimals, also in existing models."""
    if type(faust_codecs.codecs["json"]) is faust_codecs.json:
        faust_codecs.codecs["json"] = Json()
    fields.DecimalField.prepare_value = _prepare_decimal
    _FAUST_TYPING.str_to_decimal = _decimal_inside
    if iso8601.parse is not read_time:
        iso8601.parse = read_time
        _read_times_in(Record)


def _read_times_in(model: type[Any]) -> None:
    """Set the time parser in the existing subclasses of a model."""
    for derived in model.__subclasses__():
        fields = derived._options.descriptors or {}  # noqa: SLF001 - Faust's list; none if abstract
        for field in fields.values():
            if field.date_parser is _FAUSTS_TIME:
                field.date_parser = field._expr.date_parser = read_time  # noqa: SLF001 - as above
        _read_times_in(derived)


def is_translated(record: type[Any]) -> bool:
    """Return whether Faust looks into a mapping before it makes a record of it."""
    options = record._options  # noqa: SLF001 - Faust's description of the class
    return (
        options.polymorphic_fields
        or _has_own_from_data(record)
        or any(each.field != each.input_name for each in options.descriptors.values())
    )


def _has_own_from_data(record: Any) -> bool:
    return record.from_data.__func__ is not Record.from_data.__func__


def is_plain(record: type[Any]) -> bool:
    """Return whether the objects of a record class hold exactly the members of the JSON."""
    options = record._options  # noqa: SLF001 - Faust's description of the class
    return not (
        options.coerce
        or options.coercions
        or options.validation
        or options.polymorphic_fields
        or options.allow_blessed_key
        or hasattr(record, "__post_init__")
        or _has_own_from_data(record)
        or record.__init__ is not record._model_init  # noqa: SLF001 - the one that Faust writes
        or record.__new__ is not object.__new__
        or record.__setattr__ is not object.__setattr__
        or any(
            type(field) not in _PLAIN_FIELDS
            or (options.isodates and type(field) is fields.DatetimeField)
            or field.coerce
            or field.tag
            or field.lazy_coercion
            or field.date_parser is not read_time
            for field in options.descriptors.values()
        )
        or any(type(value) not in _SCALARS for value in options.defaults.values())
    )


def is_member(record: Any, name: str) -> bool:
    """Return whether a field of a class is a member of the JSON, perhaps converted to its type."""
    if not (isinstance(record, type) and issubclass(record, Record)) or is_translated(record):
        return False
    options = model_options(record)
    field = options.descriptors.get(name)
    return (
        field is not None
        and type(field) in _PLAIN_FIELDS
        and field.date_parser is read_time
        and options.defaults.get(name) is None
        and not (options.coercions or hasattr(record, "__post_init__"))
        and record.__init__ is record._model_init  # noqa: SLF001 - as above
    )


def fields_taken_over(record: type[Any]) -> list[str] | None:
    """Return the fields of a record that is nothing but a JSON object with exactly these members.

    None if Faust converts values of the class, or puts defaults in the place of null.
    """
    options = record._options  # noqa: SLF001 - as above
    has_defaults = any(default is not None for default in options.defaults.values())
    return None if has_defaults or _converts(record) else [*options.fields]


def _converts(record: type[Any]) -> bool:
    fields = record._options.descriptors.values()  # noqa: SLF001 - as above
    return not is_plain(record) or any(field._to_python for field in fields)  # noqa: SLF001


def maker_of(record: type[Any]) -> Callable[[dict[str, Any]], Any]:
    """Return a function that makes a record from the members of a JSON object.

    It raises TypeError if a field is missing.
    """
    options = record._options  # noqa: SLF001 - as above

    def made_by_faust(members: dict[str, Any]) -> Any:
        return record(**members, __strict__=False)

    if _converts(record):
        return made_by_faust
    names, new = [*options.fields], object.__new__
    empty = dict.fromkeys(names)
    has_defaults = any(default is not None for default in options.defaults.values())
    # Of the class and not of each object, because reading converts no field that would be noted.
    record.__evaluated_fields__ = set()

    def made(members: dict[str, Any]) -> Any:
        # The record takes the mapping over, with members that it has no fields for.
        if [*members] != names:
            in_order = {**empty, **members}
            if len(in_order) != len(members) or "self" in members:
                return made_by_faust(members)
            members = in_order
        if has_defaults and None in members.values():
            return made_by_faust(members)  # a null stands for the default
        plain = new(record)
        plain.__dict__ = members
        return plain

    return made
