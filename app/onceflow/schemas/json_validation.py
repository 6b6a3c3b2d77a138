"""Validates values against a JSON Schema, and limits the time that validation takes.

Two features of a schema can make validation very slow:

- References. With ``$ref``, every line of a schema can double the work. So the number of
  validation steps is limited, in proportion to the length of the value. The jsonschema
  library calls a schema object's ``get`` method whenever it applies the object. If the
  object contains a reference, this module counts each such call as a step.
- Regular expressions. A badly written pattern can take years on 60 characters, and would
  block the whole process. By default, jsonschema uses Python's ``re``, which has no
  timeout. So this module matches patterns with the ``regex`` package, and sets a timeout.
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

from onceflow.limits import JSON_SCHEMA_STEPS_PER_BYTE_MAX
from onceflow.schemas.registered_schema import SchemaDefinition

JSON_SCHEMA_PATTERNS_S_MAX = 0.5
"""CPU time limit for matching the patterns of a JSON Schema against one value. Typical patterns
take a microsecond per string, but some take exponential time.
"""


_extend = cast("Callable[[type, Mapping[str, object]], type[Validator]]", validators.extend)
"""A typed alias of `jsonschema.validators.extend`, which has no type annotations."""

_REFERENCES = {"$ref", "$dynamicRef", "$recursiveRef"}
_SHORT_BYTES = 100
"""Bytes added to a JSON value's length when computing its limit on validation steps.

The limit is proportional to the length. Without the added bytes, the limit would be too
low for short values.
"""


class TimedPatternMatcher:
    """Matches the regular expressions of a JSON Schema, with a time limit per JSON value."""

    def reset_budget(self) -> None:
        """Reset the time limit for pattern matching, before the next JSON value is validated."""
        self.left_s = JSON_SCHEMA_PATTERNS_S_MAX

    def extend_validator(self, kind: Any) -> Any:
        """Return a subclass of the validator ``kind`` that matches patterns with a timeout."""
        further = kind.VALIDATORS["additionalProperties"]

        def validate_pattern(_: Any, wanted: str, value: Any, __: Any) -> Iterator[Any]:
            if isinstance(value, str) and not self._matches_pattern(wanted, value):
                text = f"{value!r} does not match {wanted!r}"
                yield jsonschema.ValidationError(text)

        def validate_pattern_properties(
            validator: Any, schemas: Mapping[str, Any], value: Any, _: Any
        ) -> Iterator[Any]:
            for wanted, schema in schemas.items():
                for name, member in _get_object_items(value):
                    if self._matches_pattern(wanted, name):
                        yield from validator.descend(member, schema, path=name, schema_path=wanted)

        def validate_additional_properties(
            validator: Any, allowed: Any, value: Any, schema: Any
        ) -> Iterator[Any]:
            if isinstance(value, dict) and value.keys() <= schema.get("properties", {}).keys():
                return iter(())
            patterns = schema.get("patternProperties", ())
            if patterns and isinstance(value, dict):
                value = {
                    name: member
                    for name, member in _get_object_items(value)
                    if not any(self._matches_pattern(wanted, name) for wanted in patterns)
                }
                schema = {"properties": schema.get("properties", {})}
            return further(validator, allowed, value, schema) or iter(())

        own = {
            "pattern": validate_pattern,
            "patternProperties": validate_pattern_properties,
            "additionalProperties": validate_additional_properties,
        }
        return _extend(kind, own)

    def _matches_pattern(self, pattern: str, text: str) -> bool:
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


def _get_object_items(value: Any) -> list[tuple[str, Any]]:
    return list(cast("dict[str, Any]", value).items()) if isinstance(value, dict) else []


class _ValidationStepBudget:
    """Counts down the steps that the validation of one value may still take.

    The limit stops a schema that refers to itself from validating almost endlessly.
    """

    def __init__(self) -> None:
        self.left = inf


class _StepCountingSchemaDict(dict[str, Any]):
    """A JSON Schema object that contains a ``$ref`` and counts validation steps.

    References can make validation take exponential time, so each validated value has a budget
    of steps. The jsonschema library calls ``get`` whenever it applies a schema object. Each
    call costs one step, and raises ValueError if the budget is used up.
    """

    __slots__ = ("steps",)

    steps: _ValidationStepBudget

    def get(self, key: str, default: Any = None, /) -> Any:
        self.steps.left -= 1
        if self.steps.left < 0:
            raise ValueError(
                "the schema refers to itself too often: validation takes more than "
                f"{JSON_SCHEMA_STEPS_PER_BYTE_MAX} steps per byte"
            )
        return super().get(key, default)


def create_json_validator(schema: SchemaDefinition) -> Callable[[bytes], None]:
    """Return a function that validates JSON against a schema.

    The returned function may raise any type of exception for invalid JSON.

    Raises:
        ValueError, TypeError, AttributeError, RecursionError: the schema cannot be read.
    """
    steps = _ValidationStepBudget()

    def add_step_counter_to_references(members: dict[str, Any]) -> dict[str, Any]:
        if members.keys().isdisjoint(_REFERENCES):
            return members
        found = _StepCountingSchemaDict(members)
        found.steps = steps
        return found

    def parse_schema(text: str) -> tuple[Any, str]:
        """Parse a JSON Schema, and remove its ``$schema`` key.

        Return (the schema, the removed value).
        """
        document: Any = json.loads(text, object_hook=add_step_counter_to_references)
        is_bare = isinstance(document, bool)
        # With "$schema", jsonschema would switch from our validator class to a standard one.
        return document, "" if is_bare else document.pop("$schema", "")

    document, draft = parse_schema(schema.text)
    referred = {
        name: _create_referenceable_schema(*parse_schema(text))
        for name, text in schema.references.items()
    }
    # Their names are relative to the "$id" of the schema that refers to them, as "$ref" is.
    base_uris = {
        "",
        *(
            each.id() or ""
            for each in (_create_referenceable_schema(document, draft), *referred.values())
        ),
    }
    resources = [(urljoin(at, name), each) for name, each in referred.items() for at in base_uris]
    patterns = TimedPatternMatcher()
    kind = validators.validator_for({"$schema": draft}, default=validators.Draft7Validator)
    registry = referencing.Registry[Any]().with_resources(resources)
    kind = _extend(patterns.extend_validator(kind), {"multipleOf": _validate_multiple_of})
    validator = kind(document, registry=registry)

    def validate_json(text: bytes) -> None:
        patterns.reset_budget()
        steps.left = JSON_SCHEMA_STEPS_PER_BYTE_MAX * (_SHORT_BYTES + len(text))
        error = next(validator.iter_errors(json.loads(text)), None)
        if error is not None:
            raise ValueError(f"{error.json_path}: {error.message}")

    return validate_json


def _create_referenceable_schema(document: Any, draft: str) -> Any:
    return specification_with(draft, default=DRAFT7).create_resource(document)


def _validate_multiple_of(validator: Any, step: Any, value: Any, _: Any) -> Iterator[Any]:
    """Validate the JSON Schema keyword ``multipleOf`` with exact arithmetic.

    With floating-point arithmetic, 19.99 would not be a multiple of 0.01.
    """
    if (
        validator.is_type(value, "number")
        and (_to_fraction(value) / _to_fraction(step)).denominator != 1
    ):
        text = f"{value!r} is not a multiple of {step!r}"
        yield jsonschema.ValidationError(text)


def _to_fraction(number: Any) -> Fraction:
    return Fraction(repr(number) if isinstance(number, float) else number)
