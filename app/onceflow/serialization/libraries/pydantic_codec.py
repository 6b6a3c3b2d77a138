"""Validates and serializes values with pydantic, without losing decimal digits or NaN.

The module works around two behaviors of pydantic:

- Its JSON parser reads every number with a fraction as a float, even for a ``Decimal`` field.
  Numbers in ``Decimal`` fields are therefore turned into strings before pydantic sees them.
- Its serializer writes None for NaN and infinity in untyped fields. These values are therefore put
  back afterwards.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Mapping
from decimal import Decimal
from typing import Any, Final, cast

import msgspec

from onceflow.serialization.json_parsing import (
    FloatWithSourceDigits,
    convert_floats_with_source_digits,
    encode_json_keeping_digits,
    read_json,
    read_json_keeping_digits,
)

Schema = Mapping[str, Any]
"""A node of a pydantic core schema, the tree of dicts that describes how a type is validated."""

_MAY_LOSE_DIGITS: Final = re.compile(
    rb"(?:^|[:,\[\s])-?\d+(?:\.\d*0(?!\d)|(?:\.\d+)?[eE])|\d[\d.]{15}"
).search
"""Searches JSON text for a number whose digits would change if parsed as a float.

Such a number has a trailing zero as in ``1.50``, an exponent, or more digits than a float can hold.
"""

_MAY_CONTAIN_FLOATS: Final = (float, FloatWithSourceDigits, dict, list)

_RAW_INPUT_VALIDATORS: Final = frozenset({"function-before", "function-wrap", "function-plain"})
"""The kinds of pydantic validator that receive the raw input, such as ``function-before``.

Numbers for ``Decimal`` fields are normally turned into strings, to keep their digits. This is not
done for these validators, because they must see the original JSON.
"""

_QUOTE_SAFE_TYPES: Final = frozenset(
    {"decimal", "int", "none", "bool", "list", "dict", "model-fields"}
)
"""The pydantic schema types that are safe in a union with ``Decimal``.

For a ``Decimal`` field, the JSON number ``1.50`` is replaced with the string ``"1.50"``, to
keep its digits. In a union, another type might accept that string instead. Among the types
listed here, only ``decimal`` accepts it.
"""

_UNTYPED: Final = frozenset({"any", "function-plain", "function-wrap", "is-instance"})
"""The pydantic schema types that do not declare how their values are serialized.

pydantic serializes such a value according to its class at runtime.
"""

_SCALAR_MODEL_NODES: Final = frozenset(
    {"model", "model-fields", "model-field", "default", "nullable"}
    | {"str", "int", "float", "bool", "decimal", "datetime", "date", "uuid"}
    | {"function-before", "function-after", "no-info", "with-info"}
)
"""The pydantic schema types of a model with scalar fields and validators."""


def create_type_adapter(kind: Any) -> Any:
    """Return pydantic's ``TypeAdapter`` of a type.

    Raises:
        TypeError: pydantic does not support the type.
        NameError: an annotation refers to an undefined name.
    """
    import pydantic  # noqa: PLC0415 - commands that read no records start without it

    try:
        adapter: Any = pydantic.TypeAdapter(kind)
        adapter.rebuild()
    except pydantic.PydanticUserError as error:
        raise TypeError(error.message) from error
    return adapter


def _walk_schema(schema: Any) -> Iterator[Schema]:
    if isinstance(schema, list | tuple):
        for each in cast("list[Any]", schema):
            yield from _walk_schema(each)
    elif isinstance(schema, dict):
        node = cast("Schema", schema)
        is_node = isinstance(node.get("type"), str)
        if is_node:
            yield node
        for name, each in node.items():
            if not is_node or name not in ("default", "metadata"):
                yield from _walk_schema(each)


def has_only_scalar_fields(schema: Schema) -> bool:
    """Return whether a model has only scalar fields, without serializers, aliases or exclusions."""
    return isinstance(schema, dict) and all(
        node["type"] in _SCALAR_MODEL_NODES
        and not any(name.startswith("serialization") for name in node)
        for node in _walk_schema(schema)
    )


class _FloatWithDigits(float):
    """A float whose ``str`` returns the digits that it had in JSON.

    pydantic builds a ``Decimal`` from that string, so no digit is lost.
    """

    digits: str

    def __str__(self) -> str:
        return self.digits


def _loses_digits_as_float(number: FloatWithSourceDigits) -> bool:
    return Decimal(number.digits) != Decimal(repr(number))


def _to_digit_preserving_float(number: FloatWithSourceDigits) -> float:
    if not _loses_digits_as_float(number):
        return float(number)
    exact = _FloatWithDigits(number)
    exact.digits = number.digits
    return exact


class PydanticReader:
    """Decodes JSON into objects of a type, using pydantic.

    Raises:
        TypeError: pydantic does not support the type.
        NameError: an annotation refers to an undefined name.
    """

    def __init__(self, kind: Any) -> None:
        self._adapter = create_type_adapter(kind)
        nodes = [*_walk_schema(self._adapter.core_schema)]
        self._definitions = {node["ref"]: node for node in nodes if "ref" in node}
        self._has_decimals = any(node["type"] == "decimal" for node in nodes)

    def read(self, text: bytes) -> Any:
        """Parse and validate a JSON document; raise ValueError if it does not fit the type."""
        if self._has_decimals and _MAY_LOSE_DIGITS(text):
            return self.build(read_json_keeping_digits(text))
        try:
            return self._adapter.validate_json(text)
        except ValueError as error:
            if "json_invalid" not in str(error):
                raise
        return self.build(
            read_json_keeping_digits(text)
        )  # perhaps in UTF-16, or with a byte order mark

    def build(self, members: Any) -> Any:
        """Build an object from parsed JSON. Raise ValueError if the JSON does not fit the type."""
        rounded: list[FloatWithSourceDigits] = []
        root = [self._adapter.core_schema]
        quoted = self._quote_decimals(members, root, rounded) if self._has_decimals else members
        text = encode_json_keeping_digits(quoted)
        if text is not None and not rounded:
            return self._adapter.validate_json(text)
        objects = convert_floats_with_source_digits(quoted, _to_digit_preserving_float)
        try:
            return self._adapter.validate_python(objects)
        except ValueError as error:
            if not _is_strict_type_error(error):
                raise
        # A strict model takes a list for a tuple, or a string for a time, only in JSON.
        self._adapter.validate_json(text or msgspec.json.encode(objects, enc_hook=float))
        return self._adapter.validate_python(objects, strict=False)

    def _quote_decimals(
        self, value: Any, schemas: list[Schema], rounded: list[FloatWithSourceDigits]
    ) -> Any:
        """Return parsed JSON with the numbers of ``Decimal`` fields replaced by strings.

        pydantic keeps all digits of a string, but rounds a number to a float.

        Args:
            value: the parsed JSON document, or a value nested in it.
            schemas: all pydantic schemas that may apply to ``value``.
            rounded: a list to which this method appends. It receives each number that cannot be
                replaced safely and would lose digits as a float.
        """
        if value.__class__ not in _MAY_CONTAIN_FLOATS or not schemas:
            return value
        nodes = [node for each in schemas for node in self._resolve_leaf_schemas(each, value)]
        if any(node["type"] in _RAW_INPUT_VALIDATORS for node in nodes):
            convert_floats_with_source_digits(
                value, lambda each: _loses_digits_as_float(each) and rounded.append(each)
            )
            return value
        if isinstance(value, float):
            is_exact = isinstance(value, FloatWithSourceDigits)
            kinds = {node["type"] for node in nodes}
            if "decimal" in kinds and kinds <= _QUOTE_SAFE_TYPES:
                return value.digits if is_exact else repr(value)
            if "decimal" in kinds and is_exact and _loses_digits_as_float(value):
                rounded.append(value)
            return value
        is_list = isinstance(value, list)
        parts = enumerate(cast("list[Any]", value)) if is_list else cast("Schema", value).items()
        found = {
            step: self._quote_decimals(each, [*_iter_child_schemas(nodes, step)], rounded)
            if each.__class__ in _MAY_CONTAIN_FLOATS
            else each
            for step, each in parts
        }
        return [*found.values()] if is_list else found

    def _resolve_leaf_schemas(self, node: Schema, value: Any) -> Iterator[Schema]:
        """Yield the innermost pydantic schemas that would validate ``value``, starting at ``node``.

        Schemas that only delegate, such as unions and references, are followed recursively.
        """
        inner: list[Any]
        match node["type"]:
            case kind if kind in _RAW_INPUT_VALIDATORS:
                inner = []
            case "model" if node.get("custom_init"):
                yield {"type": "function-before"}
                return
            case "definition-ref":
                inner = [self._definitions[node["schema_ref"]]]
            case "union":
                inner = [each[0] if isinstance(each, tuple) else each for each in node["choices"]]
            case "tagged-union":
                inner = _select_tagged_union_choices(node, value)
            case "chain":
                inner = node["steps"][:1]
            case _:
                keys = ("schema", "json_schema", "lax_schema", "arguments_schema")
                inner = [node[key] for key in keys if isinstance(node.get(key), dict)]
        if not inner:
            yield node
        for each in inner:
            yield from self._resolve_leaf_schemas(each, value)


def _is_strict_type_error(error: Any) -> bool:
    """Return whether a pydantic validation error reports a value of the wrong type.

    Such an error may be due only to strict mode, which rejects a list for a tuple field, for
    example.
    """
    kinds = [each["type"] for each in error.errors()] if hasattr(error, "errors") else []
    return any(kind.endswith("_type") or kind == "is_instance_of" for kind in kinds)


def _select_tagged_union_choices(node: Schema, value: Any) -> list[Any]:
    name, choices = node["discriminator"], node["choices"]
    has_tag = isinstance(name, str) and isinstance(value, dict)
    tag = cast("Schema", value).get(name) if has_tag else None
    return [choices[tag]] if isinstance(tag, str) and tag in choices else [*choices.values()]


def _iter_child_schemas(nodes: list[Schema], step: str | int) -> Iterator[Schema]:
    """Yield the pydantic schemas that apply to one child of a JSON object or array.

    ``nodes`` are the schemas of the object or array. ``step`` is the child's key or index.
    """
    for node in nodes:
        items = node.get("items_schema")
        if isinstance(items, list):
            listed = cast("list[Schema]", items)
            yield from listed[min(step, len(listed) - 1) :][:1] if isinstance(step, int) else ()
        elif items is not None or "values_schema" in node:
            yield items or node["values_schema"]
        elif node["type"] == "any":
            yield node
        else:
            found = [
                {"type": "path", "path": path[1:], "to": schema} if path[1:] else schema
                for path, schema in _iter_field_paths(node)
                if path[0] == step
            ]
            yield from found or filter(None, [node.get("extras_schema")])


def _iter_field_paths(node: Schema) -> Iterator[tuple[list[Any], Schema]]:
    """Yield (JSON path, field schema) for the fields of the pydantic schema ``node``.

    A field appears several times, because JSON can identify it by name, by position or by an alias.
    """
    if node["type"] == "path":
        yield node["path"], node["to"]
    fields: Any = node.get("fields") or node.get("arguments_schema") or ()
    named = fields.items() if hasattr(fields, "items") else [(f["name"], f) for f in fields]
    for place, (name, field) in enumerate(named):
        alias: Any = field.get("validation_alias") or field.get("alias") or name
        paths: list[Any] = [[alias]] if isinstance(alias, str) else alias
        paths = paths if isinstance(paths[0], list) else [paths]
        for path in ([name], [place], *paths):
            yield path, field["schema"]


def build_v1_model(model: Any, members: Any) -> Any:
    """Build an instance of a pydantic 1 model from the parsed JSON in ``members``."""
    return model.parse_obj(convert_floats_with_source_digits(members, _to_digit_preserving_float))


def dump_v1_model(model: Any) -> Any:
    """Convert an instance of a pydantic 1 model to JSON-compatible values.

    Decimals become strings instead of floats, so that no digits are lost.
    """

    def encode(value: Any) -> Any:
        is_exact = isinstance(value, Decimal) and Decimal not in model.__config__.json_encoders
        return str(value) if is_exact else model.__json_encoder__(value)

    return read_json(model.json(by_alias=True, encoder=encode))


class PydanticWriter:
    """Serializes the objects of one class, using pydantic."""

    def __init__(self, cls: Any) -> None:
        adapter = create_type_adapter(cls)
        nodes = [*_walk_schema(adapter.core_schema)]
        self._adapter = adapter
        self._has_untyped = any(
            node["type"] in _UNTYPED
            or "serialization" in node
            or "allow" in (node.get("extra_behavior"), _get_extra_fields_policy(node))
            for node in nodes
        )

    def dump_json_form(self, value: Any, fallback: Callable[[Any], Any]) -> Any:
        """Convert an object to JSON values; ``fallback`` converts what pydantic does not know."""
        dump = self._adapter.serializer.to_python
        return dump(value, mode="json", by_alias=True, fallback=fallback)

    def restore_non_finite_floats(self, dumped: Any, value: Any) -> Any:
        """Return ``dumped``, the JSON form of ``value``, with the NaNs of its untyped fields."""
        if self._has_untyped and "None" in repr(dumped):
            return _restore_non_finite_floats(dumped, self.dump_native_form(value))
        return dumped

    def dump_native_form(self, value: Any) -> Any:
        """Convert an object to plain data, keeping times, decimals and bytes unchanged."""
        return self._adapter.dump_python(value, by_alias=True)

    def dump_by_field_name(self, value: Any) -> Any:
        """Convert an object to a dict whose keys are the field names, not their aliases."""
        return self._adapter.dump_python(value)


def _get_extra_fields_policy(node: Schema) -> Any:
    return node.get("config", {}).get("extra_fields_behavior")


def _restore_non_finite_floats(dumped: Any, native: Any) -> Any:
    """Return ``dumped`` with NaN and infinity put back where pydantic wrote None instead.

    Both arguments are serializations of one object: ``dumped`` in pydantic's JSON mode, and
    ``native`` in its Python mode.
    """
    if dumped is None:
        return native if isinstance(native, float) and not math.isfinite(native) else None
    if isinstance(dumped, dict) and isinstance(native, dict):
        members, others = cast("Schema", dumped), cast("Schema", native)
        if len(members) == len(others):  # Keys of other types have become strings.
            return dict(
                zip(
                    members,
                    map(_restore_non_finite_floats, members.values(), others.values()),
                    strict=True,
                )
            )
        return {
            name: _restore_non_finite_floats(each, others.get(name))
            for name, each in members.items()
        }
    if isinstance(dumped, list) and isinstance(native, list | tuple | set | frozenset):
        items, natives = cast("list[Any]", dumped), cast("list[Any]", native)
        return (
            [*map(_restore_non_finite_floats, items, natives)]
            if len(items) == len(natives)
            else items
        )
    return cast("object", dumped)
