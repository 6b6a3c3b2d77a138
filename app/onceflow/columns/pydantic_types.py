"""Validation and serialization by pydantic, without its losses of digits and of NaN.

pydantic's JSON parser reads every fraction as a float, also for a ``Decimal``. Numbers at the
places where the type has a ``Decimal`` are therefore quoted before pydantic sees them. Its
serializer writes None for NaN and infinity in untyped places, where they are put back.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Mapping
from decimal import Decimal
from typing import Any, Final, cast

import msgspec

from onceflow.columns.json_parsing import (
    ExactFloat,
    exact_text,
    map_exact_floats,
    read_json,
    read_json_exactly,
)

Schema = Mapping[str, Any]
"""A node of one of pydantic's core schemas."""

_MAY_LOSE_DIGITS: Final = re.compile(
    rb"(?:^|[:,\[\s])-?\d+(?:\.\d*0(?!\d)|(?:\.\d+)?[eE])|\d[\d.]{15}"
).search
"""Finds numbers with a trailing zero, an exponent, or more digits than a float is sure to keep."""

_HOLD_NUMBERS: Final = (float, ExactFloat, dict, list)

_SEE_INPUT: Final = frozenset({"function-before", "function-wrap", "function-plain"})
"""Validators that receive the input, and would receive a string in place of a quoted number."""

_TAKE_QUOTED: Final = frozenset({"decimal", "int", "none", "bool", "list", "dict", "model-fields"})
"""Alternatives in a union that leave a quoted fraction to the ``Decimal`` among them."""

_UNTYPED: Final = frozenset({"any", "function-plain", "function-wrap", "is-instance"})
"""Schemas whose values the serializer writes by their class."""


def adapter_of(kind: Any) -> Any:
    """Return pydantic's ``TypeAdapter`` of a type.

    Raises:
        TypeError: pydantic does not support the type.
        NameError: an annotation names something that is not defined.
    """
    import pydantic  # noqa: PLC0415 - commands that read no records start without it

    try:
        adapter: Any = pydantic.TypeAdapter(kind)
        adapter.rebuild()
    except pydantic.PydanticUserError as error:
        raise TypeError(error.message) from error
    return adapter


def _nodes_in(schema: Any) -> Iterator[Schema]:
    if isinstance(schema, list | tuple):
        for each in cast("list[Any]", schema):
            yield from _nodes_in(each)
    elif isinstance(schema, dict):
        node = cast("Schema", schema)
        is_node = isinstance(node.get("type"), str)
        if is_node:
            yield node
        for name, each in node.items():
            if not is_node or name not in ("default", "metadata"):
                yield from _nodes_in(each)


class _Digits(float):
    """A float with the digits of the document as its text, from which pydantic makes decimals."""

    digits: str

    def __str__(self) -> str:
        return self.digits


def _is_rounded(number: ExactFloat) -> bool:
    return Decimal(number.digits) != Decimal(repr(number))


def _with_digits(number: ExactFloat) -> float:
    if not _is_rounded(number):
        return float(number)
    exact = _Digits(number)
    exact.digits = number.digits
    return exact


class PydanticReader:
    """Makes values of a type with pydantic's rules for JSON; raises as `adapter_of`."""

    def __init__(self, kind: Any) -> None:
        self._adapter = adapter_of(kind)
        nodes = [*_nodes_in(self._adapter.core_schema)]
        self._definitions = {node["ref"]: node for node in nodes if "ref" in node}
        self._has_decimals = any(node["type"] == "decimal" for node in nodes)

    def read(self, text: bytes) -> Any:
        """Return the value of a JSON document; raises ValueError if it does not fit."""
        if self._has_decimals and _MAY_LOSE_DIGITS(text):
            return self.made(read_json_exactly(text))
        try:
            return self._adapter.validate_json(text)
        except ValueError as error:
            if "json_invalid" not in str(error):
                raise
        return self.made(read_json_exactly(text))  # perhaps in UTF-16, or with a byte order mark

    def made(self, members: Any) -> Any:
        """Return the value of a decoded document; raises as `read`."""
        rounded: list[ExactFloat] = []
        root = [self._adapter.core_schema]
        quoted = self._quoted(members, root, rounded) if self._has_decimals else members
        text = exact_text(quoted)
        if text is not None and not rounded:
            return self._adapter.validate_json(text)
        objects = map_exact_floats(quoted, _with_digits)
        try:
            return self._adapter.validate_python(objects)
        except ValueError as error:
            if not _is_about_classes(error):
                raise
        # A strict model takes a list for a tuple, or a string for a time, only in JSON.
        self._adapter.validate_json(text or msgspec.json.encode(objects, enc_hook=float))
        return self._adapter.validate_python(objects, strict=False)

    def _quoted(self, value: Any, schemas: list[Schema], rounded: list[ExactFloat]) -> Any:
        """Return a value with strings in place of the numbers that become decimals.

        Args:
            value: a part of the document.
            schemas: all schemas that may apply to it.
            rounded: receives the numbers that cannot be quoted, although a float would round them.
        """
        if value.__class__ not in _HOLD_NUMBERS or not schemas:
            return value
        nodes = [node for each in schemas for node in self._alternatives(each, value)]
        if any(node["type"] in _SEE_INPUT for node in nodes):
            map_exact_floats(value, lambda each: _is_rounded(each) and rounded.append(each))
            return value
        if isinstance(value, float):
            is_exact = isinstance(value, ExactFloat)
            kinds = {node["type"] for node in nodes}
            if "decimal" in kinds and kinds <= _TAKE_QUOTED:
                return value.digits if is_exact else repr(value)
            if "decimal" in kinds and is_exact and _is_rounded(value):
                rounded.append(value)
            return value
        is_list = isinstance(value, list)
        parts = enumerate(cast("list[Any]", value)) if is_list else cast("Schema", value).items()
        found = {
            step: self._quoted(each, [*_schemas_at(nodes, step)], rounded)
            if each.__class__ in _HOLD_NUMBERS
            else each
            for step, each in parts
        }
        return [*found.values()] if is_list else found

    def _alternatives(self, node: Schema, value: Any) -> Iterator[Schema]:
        """Yield the schemas that take a value itself, behind all that only wrap others."""
        inner: list[Any]
        match node["type"]:
            case kind if kind in _SEE_INPUT:
                inner = []
            case "model" if node.get("custom_init"):
                yield {"type": "function-before"}
                return
            case "definition-ref":
                inner = [self._definitions[node["schema_ref"]]]
            case "union":
                inner = [each[0] if isinstance(each, tuple) else each for each in node["choices"]]
            case "tagged-union":
                inner = _tagged(node, value)
            case "chain":
                inner = node["steps"][:1]
            case _:
                keys = ("schema", "json_schema", "lax_schema", "arguments_schema")
                inner = [node[key] for key in keys if isinstance(node.get(key), dict)]
        if not inner:
            yield node
        for each in inner:
            yield from self._alternatives(each, value)


def _is_about_classes(error: Any) -> bool:
    """Return whether a validation error may be due to a strict model's demand for exact classes."""
    kinds = [each["type"] for each in error.errors()] if hasattr(error, "errors") else []
    return any(kind.endswith("_type") or kind == "is_instance_of" for kind in kinds)


def _tagged(node: Schema, value: Any) -> list[Any]:
    name, choices = node["discriminator"], node["choices"]
    has_tag = isinstance(name, str) and isinstance(value, dict)
    tag = cast("Schema", value).get(name) if has_tag else None
    return [choices[tag]] if isinstance(tag, str) and tag in choices else [*choices.values()]


def _schemas_at(nodes: list[Schema], step: str | int) -> Iterator[Schema]:
    """Yield the schemas of one member of an object, or of one item of an array."""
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
                for path, schema in _paths_of(node)
                if path[0] == step
            ]
            yield from found or filter(None, [node.get("extras_schema")])


def _paths_of(node: Schema) -> Iterator[tuple[list[Any], Schema]]:
    """Yield the places in a document from which the fields of a class are read."""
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


def made_by_v1(model: Any, members: Any) -> Any:
    """Return the object of a pydantic 1 model for a decoded document."""
    return model.parse_obj(map_exact_floats(members, _with_digits))


def v1_json_form(model: Any) -> Any:
    """Return the JSON form of a pydantic 1 model, with strings for decimals instead of floats."""

    def encode(value: Any) -> Any:
        is_exact = isinstance(value, Decimal) and Decimal not in model.__config__.json_encoders
        return str(value) if is_exact else model.__json_encoder__(value)

    return read_json(model.json(by_alias=True, encoder=encode))


class PydanticWriter:
    """Serializes the objects of one class; ``fallback`` converts what pydantic does not know."""

    def __init__(self, cls: Any, fallback: Callable[[Any], Any]) -> None:
        adapter = adapter_of(cls)
        nodes = [*_nodes_in(adapter.core_schema)]
        self._adapter = adapter
        self._fallback = fallback
        self._has_untyped = any(
            node["type"] in _UNTYPED
            or "serialization" in node
            or "allow" in (node.get("extra_behavior"), _extra_of(node))
            for node in nodes
        )

    def json_form(self, value: Any) -> Any:
        """Return the members that JSON has for an object."""
        dump = self._adapter.serializer.to_python
        found = dump(value, mode="json", by_alias=True, fallback=self._fallback)
        if self._has_untyped and "None" in repr(found):
            return _with_floats(found, self.native_form(value))
        return found

    def native_form(self, value: Any) -> Any:
        """Return the same members with times, decimals and bytes as Python's objects."""
        return self._adapter.dump_python(value, by_alias=True)

    def columns(self, value: Any) -> Any:
        """Return what ``model_dump()`` returns, whose names are by default those of the fields."""
        return self._adapter.dump_python(value)


def _extra_of(node: Schema) -> Any:
    return node.get("config", {}).get("extra_fields_behavior")


def _with_floats(dumped: Any, native: Any) -> Any:
    """Return a JSON form with the NaN and infinities that the native form has in place of None."""
    if dumped is None:
        return native if isinstance(native, float) and not math.isfinite(native) else None
    if isinstance(dumped, dict) and isinstance(native, dict):
        members, others = cast("Schema", dumped), cast("Schema", native)
        if len(members) == len(others):  # Keys of other types have become strings.
            return dict(
                zip(members, map(_with_floats, members.values(), others.values()), strict=True)
            )
        return {name: _with_floats(each, others.get(name)) for name, each in members.items()}
    if isinstance(dumped, list) and isinstance(native, list | tuple | set | frozenset):
        items, natives = cast("list[Any]", dumped), cast("list[Any]", native)
        return [*map(_with_floats, items, natives)] if len(items) == len(natives) else items
    return cast("object", dumped)
