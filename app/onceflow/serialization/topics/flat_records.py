"""A fast JSON codec for flat Faust records, whose fields hold only strings, numbers and None.

JSON preserves such values, so the encoder needs no type hints and no conversions. It declines every
other record, and the caller then uses the general encoder. Both write the same bytes.

The encoder, the decoders and the constructor are generated for each class; see `record_shapes`.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import date, datetime
from decimal import Decimal
from functools import lru_cache, update_wrapper
from inspect import getattr_static
from typing import Any
from uuid import UUID

from faust.models import Record, fields, registry

from onceflow.serialization.json_parsing import encode_simple_json
from onceflow.serialization.libraries.type_annotations import CLASSES_CACHED_MAX
from onceflow.serialization.topics.json_codec import (
    get_faust_model_options,
    get_unconverted_field_names,
    has_custom_decoding,
    share_evaluated_fields,
)
from onceflow.serialization.topics.record_shapes import (
    SCALAR_CLASSES,
    Decoder,
    are_ordinary_names,
    compile_function,
    define_shape,
    format_dict,
    generate_decoder,
    generate_encoder,
    is_generated,
)

type FlatRecordEncoder = Callable[[Any], bytes | None]
"""A function that encodes a flat Faust record as JSON.

A record is flat if each field is a string, a number or None. The function returns None if the
record needs the general encoder.
"""

TEXT_CLASSES: frozenset[type[Any]] = frozenset({Decimal, datetime, date, UUID})
"""Common classes whose instances are written as JSON strings, and so lose their class."""

_ENCODING_ATTRIBUTES = (
    *("to_representation", "_prepare_dict", "_blessed_key", "__getattribute__"),
    *("_BUILD_asdict", "_BUILD_asdict_field"),
)
"""The attributes that a record class can override to change its JSON."""

_CONSTRUCTOR = """
def generated(self, {parameters} *, __strict__=True, __faust=None, **kwargs):
    try:
        __is_patched = __model.__setattr__ is not __set or {is_field_replaced}
    except KeyError:
        __is_patched = True
    if kwargs or __is_patched or self.__class__ is not __model:
        return __general(self, {arguments} __strict__=__strict__, **kwargs)
    __members = self.__dict__
    __members["__evaluated_fields__"] = set()
    {assignments}
"""
"""Does the same as Faust's constructor, but without a call of each field's descriptor."""


def build_flat_record_encoder(
    model: type[Any], text_classes: frozenset[type[Any]] = frozenset()
) -> FlatRecordEncoder | None:
    """Return a `FlatRecordEncoder` for instances of the Faust record class ``model``.

    Do not use the encoder for instances of subclasses. Return None if the class cannot have
    such an encoder, for example because it customizes its JSON.

    The encoder also accepts values of ``text_classes``, a subset of `TEXT_CLASSES`. Tables pass
    none, because such values need a type hint.
    """
    if not writes_fields_unchanged(model):
        return None
    options, nullable = get_faust_model_options(model), SCALAR_CLASSES | text_classes
    if not are_ordinary_names(options.descriptors):
        return None
    # Faust reads null as the field's default, so JSON would not preserve None in other fields.
    classes = {
        name: nullable if options.defaults.get(name) is None else nullable - {type(None)}
        for name in options.descriptors
    }
    metadata = {"ns": options.namespace} if options.include_metadata else None
    return generate_encoder(classes, [f"value.__dict__[{name!r}]" for name in classes], metadata)


def list_plain_record_fields(model: Any) -> list[str]:
    """Return the fields of a record class; nothing if decoding or reading them runs any code."""
    if not (isinstance(model, type) and issubclass(model, Record)) or model.__is_abstract__:
        return []
    descriptors = get_faust_model_options(model).descriptors
    is_plain = (
        not has_custom_decoding(model)
        and are_ordinary_names(descriptors)
        and model.__getattribute__ is object.__getattribute__
        and getattr_static(model, "_BUILD_init") is getattr_static(Record, "_BUILD_init")
        and all(getattr_static(model, name) is field for name, field in descriptors.items())
    )
    return (is_plain and get_unconverted_field_names(model)) or []


def get_record_specializer(
    model: type[Any], *, is_stored: bool
) -> Callable[[Decoder], Decoder] | None:
    """Return a function that speeds up a decoder of a record class, if its fields are plain.

    In a table (``is_stored``), only what a `FlatRecordEncoder` writes is sped up: whitespace after
    the JSON is an annotation, and a nested object may name a class.
    """
    # The answer is not cached, because a program can patch its class.
    if not list_plain_record_fields(model) or (is_stored and not writes_fields_unchanged(model)):
        return None
    return _generate_specializer(model, is_stored=is_stored)


@lru_cache(CLASSES_CACHED_MAX)
def _generate_specializer(model: type[Any], *, is_stored: bool) -> Callable[[Decoder], Decoder]:
    names, options = list_plain_record_fields(model), get_faust_model_options(model)
    share_evaluated_fields(model)
    _replace_constructor(model)
    kinds: dict[str, Any] = dict.fromkeys(
        names, str | int | float | bool | None if is_stored else Any
    )
    kinds["__faust"] = define_shape({"ns": str})
    values = {name: f"shape.f{n}" for n, name in enumerate(names)}
    # The general decoder decides what the name of another class means.
    metadata, if_unknown = f"shape.f{len(names)}", "None" if is_stored else "model"
    fits = [f"({metadata} is None or registry.get({metadata}.f0, {if_unknown}) is model)"]
    # Faust reads null as the field's default.
    fits += [f"{values[n]} is not None" for n in names if options.defaults.get(n) is not None]
    return generate_decoder(
        define_shape(kinds, ["__faust"]),
        {"model": model, "new": object.__new__, "registry": registry},
        is_candidate="raw[-1:] == b'}'" if is_stored else "raw is not None",
        fits=" and ".join(fits),
        create=f"record = new(model); record.__dict__ = {format_dict(values)}; return record",
    )


def _replace_constructor(model: Any) -> None:
    general, options = model.__init__, get_faust_model_options(model)
    if is_generated(general):
        return
    defaults = {name: f"_default_{name}_" for name in options.optionalset}
    ordered = sorted(options.fields, key=defaults.__contains__)
    source = _CONSTRUCTOR.format(
        parameters=" ".join(
            f"{name}=None," if name in defaults else f"{name}," for name in ordered
        ),
        is_field_replaced=" or ".join(f"__vars[{e!r}] is not __field_{e}" for e in ordered),
        arguments=" ".join(f"{name}," for name in ordered),
        assignments="; ".join(
            f"__members[{name!r}] = {name}"
            + (f" if {name} is not None else {defaults[name]}" if name in defaults else "")
            for name in options.fields
        ),
    )
    scope = {variable: options.defaults[name] for name, variable in defaults.items()}
    scope |= {"__model": model, "__general": general, "__set": object.__setattr__}
    scope |= {"__vars": vars(model)} | {f"__field_{e}": options.descriptors[e] for e in ordered}
    made = compile_function(source, "constructor", scope)
    model.__init__ = update_wrapper(made, general, ("__name__", "__qualname__"))


def encode_record_end(model: type[Any]) -> bytes:
    """Return the JSON that follows the last field of a Faust record."""
    options = get_faust_model_options(model)
    if not options.include_metadata:
        return b"}"
    return b',"__faust":{"ns":%b}}' % encode_simple_json(options.namespace)


def writes_fields_unchanged(model: type[Any]) -> bool:
    """Return whether a class is a `faust.Record` that writes its fields to JSON unchanged.

    Such a class neither renames nor converts any field.
    """
    return (
        issubclass(model, Record)
        and not model.__is_abstract__
        and hasattr(model.asdict, "faust_generated")
        and all(
            getattr_static(model, name) is getattr_static(Record, name)
            for name in _ENCODING_ATTRIBUTES
        )
        and all(
            getattr(model, name) is field and _is_written_unchanged(field)
            for name, field in get_faust_model_options(model).descriptors.items()
        )
    )


def _is_written_unchanged(field: Any) -> bool:
    is_converted_on_access = field.lazy_coercion and field._to_python is not None  # noqa: SLF001 - Faust has no public accessor
    return (
        type(field).__module__ == fields.__name__
        and field.output_name == field.field
        and not (field.exclude or is_converted_on_access)
    )
