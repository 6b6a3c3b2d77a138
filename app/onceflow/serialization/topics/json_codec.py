"""Replaces Faust's JSON codec and time parser with lossless versions.

Faust uses orjson and ciso8601 if they are installed, and each combination silently loses different
data. The replacements apply in every process that has an onceflow app. For every value that Faust
encodes without loss, the output is byte-identical to Faust's.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextvars import ContextVar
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

from onceflow.serialization.builtin_scalar_conversion import format_array_hint, to_builtin_scalar
from onceflow.serialization.json_parsing import (
    FloatWithSourceDigits,
    copy_bytes_to_free_spare_buffer,
    encode_stdlib_json,
    parse_iso_time,
    read_json,
)
from onceflow.serialization.libraries.type_annotations import CLASSES_CACHED_MAX
from onceflow.serialization.models.model_decoding import to_table_storage_form
from onceflow.serialization.models.plain_data_conversion import (
    NATIVE_TYPES,
    PlainDataConverter,
    to_external,
)
from onceflow.serialization.models.type_inspection import has_fields
from onceflow.serialization.topics.record_shapes import is_generated

JSON_OPTIONS = orjson.OPT_NON_STR_KEYS | orjson.OPT_UTC_Z
"""The orjson options that Faust uses, so that onceflow writes the same bytes as Faust."""


_EXTERNAL_OPTIONS = JSON_OPTIONS | orjson.OPT_PASSTHROUGH_DATACLASS
"""The orjson options for JSON that other programs read, such as topic values.

With these options, orjson does not encode dataclasses itself. It passes them to its ``default``
callback.
"""

_STRING_KEY_OPTIONS = _EXTERNAL_OPTIONS & ~orjson.OPT_NON_STR_KEYS
"""The orjson options for encoding dicts whose keys are all strings.

Encoding is twice as fast as with `_EXTERNAL_OPTIONS`, but a key of any other type raises TypeError.
"""

_FAUST_TIME_PARSER: Any = iso8601.parse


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
"""The Faust field classes that normally keep a decoded JSON value unchanged.

They convert the value only if Faust's option ``coerce`` or ``isodates`` is set.
"""

_SCALARS = (str, int, float, bool, type(None))

_WITHOUT_FLOATS_INSIDE = (str, int, bool, bytes, type(None), *NATIVE_TYPES)
_WITHOUT_FLOATS = frozenset(_WITHOUT_FLOATS_INSIDE)


def _convert_unknown_type(of_object: Callable[[Any], Any], value: Any) -> Any:
    """Convert a value that orjson cannot encode into a value that it can encode.

    ``of_object`` is the function that converts instances of model classes.
    """
    if value.__class__ is Decimal:
        return str(value)
    found = to_builtin_scalar(value)
    if found is not value:
        return found
    if _is_model_class(value.__class__):
        return of_object(value)
    return _convert_like_faust(value)


@lru_cache(CLASSES_CACHED_MAX)
def _is_model_class(cls: type[Any]) -> bool:
    return has_fields(cls) and not issubclass(cls, tuple)


def _convert_like_faust(value: Any) -> Any:
    try:
        return value.total_seconds() if isinstance(value, timedelta) else on_default(value)
    except TypeError as error:
        if hint := format_array_hint(value):
            message = f"JSON cannot serialize {type(value).__name__!r}{hint}"
            raise TypeError(message) from error
        raise


_as_stored = partial(_convert_unknown_type, to_table_storage_form)
to_external_json = partial(_convert_unknown_type, to_external)

codec_converter: ContextVar[Callable[[Any], Any]] = ContextVar(
    "codec_converter", default=to_external_json
)
"""How `LosslessJsonCodec` converts objects. Faust passes no application or options to a codec."""


def convert_unsupported_json_value(form: PlainDataConverter, value: Any) -> Any:
    """Convert a value that orjson cannot encode, such as bytes.

    The converter ``form`` is tried first. If it leaves the value unchanged, Faust's conversion is
    used.
    """
    if value.__class__ is Decimal:
        return str(value)
    found = form(value)
    return _convert_like_faust(value) if found is value else found


def write_json(value: Any, convert: Callable[[Any], Any] = to_external_json) -> bytes:
    """Encode a value as JSON.

    Integers may have any size. NaN and infinity are written as Python's `json` module writes
    them. ``convert`` is called for objects that JSON does not support. The default converts
    them to plain data, such as dicts and lists, so that other programs can read the JSON.

    Raises:
        TypeError: a part of the value cannot be represented in JSON.
    """
    try:
        text = copy_bytes_to_free_spare_buffer(orjson.dumps(value, convert, _STRING_KEY_OPTIONS))
    except TypeError:
        text = _dump_with_fallback(value, convert, _EXTERNAL_OPTIONS)
    # orjson writes None, NaN and infinity alike as null. Counting is faster than `in` here.
    nulls = text.count(b"null")
    # If None values account for all nulls, the search for NaN can be skipped.
    if not nulls or nulls == _count_none_members(value) or _has_only_finite_floats(value, convert):
        return text
    return encode_stdlib_json(_to_json_types(value, convert, _EXTERNAL_OPTIONS))


def _count_none_members(value: Any) -> int:
    """Return the number of None values at the top level of a dict, or 0 for other types."""
    return (
        list(cast("dict[str, Any]", value).values()).count(None) if value.__class__ is dict else 0
    )


def write_table_json(value: Any) -> bytes:
    """Encode a table value as JSON, converting objects to the format that tables store.

    NaN becomes null.
    """
    return _dump_with_fallback(value, _as_stored, JSON_OPTIONS)


def _dump_with_fallback(value: Any, convert: Callable[[Any], Any], options: int) -> bytes:
    try:
        return copy_bytes_to_free_spare_buffer(orjson.dumps(value, convert, options))
    except TypeError:
        # Integers beyond 64 bits, and lone surrogates.
        return encode_stdlib_json(_to_json_types(value, convert, options))


def _to_json_types(value: Any, convert: Callable[[Any], Any], options: int) -> Any:
    """Convert a value to JSON types: dicts, lists, strings and numbers."""
    value = to_builtin_scalar(value)
    if value is None or value.__class__ in (str, int, float, bool):
        return value
    if isinstance(value, dict):
        members = cast("dict[Any, Any]", value).items()
        return {
            format_json_key(name): _to_json_types(member, convert, options)
            for name, member in members
        }
    if isinstance(value, list | tuple):
        return [_to_json_types(member, convert, options) for member in cast("list[Any]", value)]
    try:
        return orjson.loads(orjson.dumps(value, option=options))
    except TypeError:
        return _to_json_types(convert(value), convert, options)


def format_json_key(key: Any) -> str:
    """Return the string that a dict key becomes in JSON."""
    key = to_builtin_scalar(key)
    if key.__class__ is str:
        return key
    if key.__class__ is int:
        return str(key)
    return next(iter(orjson.loads(orjson.dumps({key: 0}, option=JSON_OPTIONS))))


def _has_only_finite_floats(value: Any, convert: Callable[[Any], Any]) -> bool:
    left = [value]
    while left:
        each = left.pop()
        if each.__class__ in _WITHOUT_FLOATS:
            continue
        each = to_builtin_scalar(each)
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


class LosslessJsonCodec(faust_codecs.json):
    """A lossless replacement for Faust's ``json`` codec."""

    def _loads(self, s: bytes) -> Any:
        return read_json(s)

    def _dumps(self, s: Any) -> bytes:
        return write_json(s, codec_converter.get())


def is_json_serializer(serializer: Any) -> bool:
    """Return whether a serializer argument means Faust's plain JSON codec."""
    if not serializer:
        return False
    codec: Any = faust_codecs.get_codec(serializer)
    return type(codec) in (LosslessJsonCodec, faust_codecs.json) and not codec.children


def is_json_first_codec(serializer: Any) -> bool:
    """Return whether a serializer is Faust's JSON codec, alone or as in ``"json|binary"``."""
    return bool(serializer) and type(faust_codecs.get_codec(serializer)) in (
        LosslessJsonCodec,
        faust_codecs.json,
    )


def to_decimal(value: Any) -> Decimal:
    """Convert a number to a Decimal, keeping its digits as written: 19.99, not 19.98999…."""
    if isinstance(value, FloatWithSourceDigits):
        return Decimal(value.digits)
    return Decimal(repr(float(value)) if isinstance(value, float) else value)


def get_faust_model_options(model: Any) -> ModelOptions:
    """Return Faust's description of a model class, given the class or an instance."""
    return model._options  # noqa: SLF001 - Faust has no public accessor


def _prepare_decimal(self: Any, value: Any, *, coerce: bool | None = None) -> Any:
    """Replace Faust's ``DecimalField.prepare_value``, keeping a number's digits as written.

    For example, the float ``19.99`` becomes ``Decimal("19.99")``, not ``19.98999...``. As in
    Faust, the value is converted only if the field coerces values.
    """
    return to_decimal(value) if self.should_coerce(value, coerce) else value


_FAUST_FIELD_SETTER: Callable[[Any, Any, Any], None] = cast("Any", fields.FieldDescriptor).__set__


_SET_UNCHANGED = _PLAIN_FIELDS | {fields.DecimalField}
"""The Faust field classes that convert an assigned value only if ``coerce`` is set."""


def _set_field(self: Any, instance: Any, value: Any) -> None:
    """Set a field of a Faust record; a faster replacement for `FieldDescriptor.__set__`."""
    if type(self) in _SET_UNCHANGED and not (self.coerce or self.tag):
        instance.__dict__[self.field] = value
    else:
        _FAUST_FIELD_SETTER(self, instance, value)


_FAUST_TYPING = cast("Any", faust_typing)  # It does not export the function that is patched.
_FAUST_DECIMAL_PARSER: Callable[[Any], Decimal | None] = _FAUST_TYPING.str_to_decimal


def _parse_nested_decimal(value: Any) -> Any:
    """Parse a `Decimal` that is an item of a list or dict field.

    This replaces Faust's parser, and also accepts a JSON number.
    """
    return _FAUST_DECIMAL_PARSER(
        str(to_decimal(value)) if isinstance(value, int | float) else value
    )


def has_decimals(kind: Any) -> bool:
    """Return whether a type is `Decimal`, or a Faust record with a `Decimal` at any depth."""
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
    """Patch Faust to use onceflow's JSON codec, time and decimal parsers, and field setter.

    Model classes that are already defined are updated too.
    """
    if type(faust_codecs.codecs["json"]) is faust_codecs.json:
        faust_codecs.codecs["json"] = LosslessJsonCodec()
    fields.DecimalField.prepare_value = _prepare_decimal
    fields.FieldDescriptor.__set__ = _set_field
    _FAUST_TYPING.str_to_decimal = _parse_nested_decimal
    if iso8601.parse is not parse_iso_time:
        iso8601.parse = parse_iso_time
        _install_time_parser(Record)


def _install_time_parser(model: type[Any]) -> None:
    """Replace Faust's time parser with onceflow's in all existing subclasses of ``model``."""
    for derived in model.__subclasses__():
        fields = derived._options.descriptors or {}  # noqa: SLF001 - Faust's list; none if abstract
        for field in fields.values():
            if field.date_parser is _FAUST_TIME_PARSER:
                field.date_parser = field._expr.date_parser = parse_iso_time  # noqa: SLF001 - as above
        _install_time_parser(derived)


def has_custom_decoding(record: type[Any]) -> bool:
    """Return whether a `faust.Record` class customizes how it is decoded.

    It does if it has polymorphic fields, its own ``from_data``, or a field with a different input
    name.
    """
    options = record._options  # noqa: SLF001 - Faust's description of the class
    return (
        options.polymorphic_fields
        or _has_own_from_data(record)
        or any(each.field != each.input_name for each in options.descriptors.values())
    )


def _has_own_from_data(record: Any) -> bool:
    return record.from_data.__func__ is not Record.from_data.__func__


def has_own_init(record: Any) -> bool:
    """Return whether the ``__init__`` of a record class is neither Faust's nor its equivalent."""
    init = record.__init__
    return (init.__wrapped__ if is_generated(init) else init) is not record._model_init  # noqa: SLF001 - the one that Faust writes


def has_custom_construction(record: type[Any]) -> bool:
    """Return whether the constructor of a `faust.Record` validates, or runs application code."""
    options = get_faust_model_options(record)
    return bool(
        options.coercions
        or options.validation
        or hasattr(record, "__post_init__")
        or has_own_init(record)
        or record.__new__ is not object.__new__
        or record.__setattr__ is not object.__setattr__
    )


def is_record_without_conversions(record: type[Any]) -> bool:
    """Return whether a `faust.Record` class keeps decoded JSON values exactly as they are.

    Such a class has no coercion, validation or custom initialization.
    """
    options = record._options  # noqa: SLF001 - Faust's description of the class
    return not (
        options.coerce
        or options.polymorphic_fields
        or options.allow_blessed_key
        or _has_own_from_data(record)
        or has_custom_construction(record)
        or any(
            type(field) not in _PLAIN_FIELDS
            or (options.isodates and type(field) is fields.DatetimeField)
            or field.coerce
            or field.tag
            or field.lazy_coercion
            or field.date_parser is not parse_iso_time
            for field in options.descriptors.values()
        )
        or any(type(value) not in _SCALARS for value in options.defaults.values())
    )


def is_direct_json_field(record: Any, name: str) -> bool:
    """Return whether the field ``name`` can be read from raw JSON, without building a model.

    ``record`` is the model class. The result is True only for a Faust `Record` that takes the
    field unchanged from the JSON member of the same name. For example, a coercion, a custom
    ``__init__`` or a default other than None could change the value, so the result is False.
    """
    if not (isinstance(record, type) and issubclass(record, Record)) or has_custom_decoding(record):
        return False
    options = get_faust_model_options(record)
    field = options.descriptors.get(name)
    return (
        field is not None
        and type(field) in _PLAIN_FIELDS
        and field.date_parser is parse_iso_time
        and options.defaults.get(name) is None
        and not (options.coercions or hasattr(record, "__post_init__"))
        and not has_own_init(record)
    )


def get_unconverted_field_names(record: type[Any]) -> list[str] | None:
    """Return a Faust record's field names, or None if Faust converts any field when decoding.

    Without conversions, the decoded JSON can serve as the record's ``__dict__``. The caller must
    still handle nulls, which Faust replaces with the field's default.
    """
    return None if _has_field_conversions(record) else [*get_faust_model_options(record).fields]


def has_field_defaults(record: type[Any]) -> bool:
    """Return whether any field of a Faust record class has a default other than None.

    Faust replaces a null in such a field with the default.
    """
    return any(each is not None for each in get_faust_model_options(record).defaults.values())


def _has_field_conversions(record: type[Any]) -> bool:
    fields = record._options.descriptors.values()  # noqa: SLF001 - as above
    return not is_record_without_conversions(record) or any(field._to_python for field in fields)  # noqa: SLF001


def share_evaluated_fields(record: type[Any]) -> None:
    """Prepare a record class without conversions for instances that bypass its constructor."""
    # No field is converted on access, so Faust never adds to the set.
    record.__evaluated_fields__ = set()


def build_record_factory(record: type[Any]) -> Callable[[dict[str, Any]], Any]:
    """Return a function that creates a `faust.Record` instance from a decoded JSON dict.

    That function raises TypeError if a required field is missing.
    """
    options = record._options  # noqa: SLF001 - as above

    def create_via_faust(members: dict[str, Any]) -> Any:
        return record(**members, __strict__=False)

    if _has_field_conversions(record):
        return create_via_faust
    names, new = [*options.fields], object.__new__
    empty = dict.fromkeys(names)
    has_defaults = has_field_defaults(record)
    share_evaluated_fields(record)

    def create_record(members: dict[str, Any]) -> Any:
        # The record takes ownership of the dict, including members that are not fields.
        if [*members] != names:
            in_order = {**empty, **members}
            if len(in_order) != len(members) or "self" in members:
                return create_via_faust(members)
            members = in_order
        if has_defaults and None in members.values():
            return create_via_faust(members)  # a null stands for the default
        plain = new(record)
        plain.__dict__ = members
        return plain

    return create_record
