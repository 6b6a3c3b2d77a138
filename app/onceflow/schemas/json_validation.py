"""Checks values by JSON Schema, in a time that is limited by their length.

References within a schema can double the work with every line, whatever the value is. The library
asks each object of a schema for its name whenever it applies it; those with references count that.

Patterns are not applied by Python's ``re``, as the library would do, because it has no time limit:
60 letters keep some patterns busy for years, and the whole process with them.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from fractions import Fraction
from math import inf
from time import thread_time
from typing import Any, cast
from urllib.parse import urljoin

import jsonschema
import referencing
import regex
from jsonschema import validators
from jsonschema.protocols import Validator
from referencing.jsonschema import DRAFT7, specification_with

from onceflow.limits import JSON_SCHEMA_PATTERNS_S_MAX, JSON_SCHEMA_STEPS_PER_BYTE_MAX
from onceflow.schemas.registered_schema import SchemaText

_extend = cast("Callable[[type, Mapping[str, object]], type[Validator]]", validators.extend)
"""`jsonschema.validators.extend`, which has no annotations."""

_REFERENCES = {"$ref", "$dynamicRef", "$recursiveRef"}
_SHORT_BYTES = 100
"""Values that are shorter get as many steps as if they had this length."""


class Patterns:
    """Searches patterns in the parts of one value after another."""

    def begin(self) -> None:
        """Reset the time for the next value."""
        self.left_s = JSON_SCHEMA_PATTERNS_S_MAX

    def checking(self, kind: Any) -> Any:
        """Return a class of validators that searches here, and is otherwise the given one."""
        further = kind.VALIDATORS["additionalProperties"]

        def pattern(_: Any, wanted: str, value: Any, __: Any) -> Iterator[Any]:
            if isinstance(value, str) and not self._is_in(wanted, value):
                text = f"{value!r} does not match {wanted!r}"
                yield jsonschema.ValidationError(text)

        def pattern_properties(
            validator: Any, schemas: Mapping[str, Any], value: Any, _: Any
        ) -> Iterator[Any]:
            for wanted, schema in schemas.items():
                for name, member in _members(value):
                    if self._is_in(wanted, name):
                        yield from validator.descend(member, schema, path=name, schema_path=wanted)

        def additional_properties(
            validator: Any, allowed: Any, value: Any, schema: Any
        ) -> Iterator[Any]:
            if isinstance(value, dict) and value.keys() <= schema.get("properties", {}).keys():
                return iter(())
            patterns = schema.get("patternProperties", ())
            if patterns and isinstance(value, dict):
                value = {
                    name: member
                    for name, member in _members(value)
                    if not any(self._is_in(wanted, name) for wanted in patterns)
                }
                schema = {"properties": schema.get("properties", {})}
            return further(validator, allowed, value, schema) or iter(())

        own = {
            "pattern": pattern,
            "patternProperties": pattern_properties,
            "additionalProperties": additional_properties,
        }
        return _extend(kind, own)

    def _is_in(self, pattern: str, text: str) -> bool:
        begun_s = thread_time()
        try:
            return regex.search(pattern, text, timeout=max(self.left_s, 0.001)) is not None
        except TimeoutError:
            raise ValueError(
                f"matching the schema's patterns took longer than {JSON_SCHEMA_PATTERNS_S_MAX:g} "
                f"s; the last pattern was {pattern!r:.200}"
            ) from None
        finally:
            self.left_s -= thread_time() - begun_s


def _members(value: Any) -> list[tuple[str, Any]]:
    return list(cast("dict[str, Any]", value).items()) if isinstance(value, dict) else []


class _Steps:
    """How many steps are left for a value."""

    def __init__(self) -> None:
        self.left = inf


class _Part(dict[str, Any]):
    """An object of a schema that refers to another."""

    __slots__ = ("steps",)

    steps: _Steps

    def get(self, key: str, default: Any = None, /) -> Any:
        self.steps.left -= 1
        if self.steps.left < 0:
            raise ValueError(
                "the schema refers to itself too often: validation takes more than "
                f"{JSON_SCHEMA_STEPS_PER_BYTE_MAX} steps per byte"
            )
        return super().get(key, default)


def json_check(schema: SchemaText) -> Callable[[bytes], None]:
    """Return a function that checks JSON by a schema. It raises exceptions of many kinds.

    Raises:
        ValueError, TypeError, AttributeError, RecursionError: the schema cannot be read.
    """
    steps = _Steps()

    def part(members: dict[str, Any]) -> dict[str, Any]:
        if members.keys().isdisjoint(_REFERENCES):
            return members
        found = _Part(members)
        found.steps = steps
        return found

    def read(text: str) -> tuple[Any, str]:
        """Return a schema without its draft, which would select other validators, and the draft."""
        document: Any = json.loads(text, object_hook=part)
        is_bare = isinstance(document, bool)
        return document, "" if is_bare else document.pop("$schema", "")

    document, draft = read(schema.text)
    referred = {name: _resource(*read(text)) for name, text in schema.references.items()}
    # Their names are relative to the "$id" of the schema that refers to them, as "$ref" is.
    places = {"", *(each.id() or "" for each in (_resource(document, draft), *referred.values()))}
    resources = [(urljoin(at, name), each) for name, each in referred.items() for at in places]
    patterns = Patterns()
    kind = validators.validator_for({"$schema": draft}, default=validators.Draft7Validator)
    registry = referencing.Registry[Any]().with_resources(resources)
    kind = _extend(patterns.checking(kind), {"multipleOf": _multiple_of})
    validator = kind(document, registry=registry)

    def check(text: bytes) -> None:
        patterns.begin()
        steps.left = JSON_SCHEMA_STEPS_PER_BYTE_MAX * (_SHORT_BYTES + len(text))
        error = next(validator.iter_errors(json.loads(text)), None)
        if error is not None:
            raise ValueError(f"{error.json_path}: {error.message}")

    return check


def _resource(document: Any, draft: str) -> Any:
    return specification_with(draft, default=DRAFT7).create_resource(document)


def _multiple_of(validator: Any, step: Any, value: Any, _: Any) -> Iterator[Any]:
    """Check a number by its digits: as a float, 19.99 is no multiple of 0.01."""
    if validator.is_type(value, "number") and (_exact(value) / _exact(step)).denominator != 1:
        text = f"{value!r} is not a multiple of {step!r}"
        yield jsonschema.ValidationError(text)


def _exact(number: Any) -> Fraction:
    return Fraction(repr(number) if isinstance(number, float) else number)
