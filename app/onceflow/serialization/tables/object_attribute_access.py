"""Finds the `InstanceStateAccessor` of a class: that of its adapter, or that of Faust records."""

from __future__ import annotations

from functools import cache
from typing import Any

from faust.models import Record

from onceflow.serialization.libraries.instance_state import (
    ClassFieldDescription,
    InstanceStateAccessor,
    StateFields,
    build_default_factory,
)
from onceflow.serialization.libraries.registry import get_adapter
from onceflow.serialization.libraries.type_annotations import resolve_annotations_leniently
from onceflow.serialization.models.type_inspection import has_fields


class _FaustRecordStateAccessor(InstanceStateAccessor):
    def get_state(self, value: Any) -> dict[str, Any]:
        # Faust converts nested models when they are first read.
        return self._prefix_non_fields(
            value.__dict__ | {name: getattr(value, name) for name in self.fields}
        )

    def create_instance(self, state: dict[str, Any], detail: Any) -> Any:
        instance = super().create_instance(state, detail)
        instance.__evaluated_fields__ = set(self.fields)
        return instance


@cache
def declares_fields(cls: Any) -> bool:
    """Return whether a class is a model of a known library, a dataclass or a named tuple."""
    return issubclass(cls, Record) or has_fields(cls)


@cache
def get_instance_state_accessor(cls: Any) -> InstanceStateAccessor:
    """Return the object that reads and restores the attributes of a class's instances."""
    if issubclass(cls, Record):
        return _FaustRecordStateAccessor(cls, dict(_iter_faust_record_fields(cls)))
    return get_adapter(cls).create_state_accessor()


@cache
def list_faust_attribute_names(model: Any) -> frozenset[str]:
    """Return the names that a Faust record's JSON and attributes have without unknown fields."""
    fields = get_instance_state_accessor(model).fields
    aliases = (alias for each in fields.values() for alias in each.aliases)
    return frozenset({*fields, *aliases, "__faust", "__evaluated_fields__"})


def _iter_faust_record_fields(cls: Any) -> StateFields:
    annotations = resolve_annotations_leniently(cls)
    options, missing = cls._options, object()
    for name, field in (options.descriptors or {}).items():
        default = build_default_factory(options.defaults.get(name, missing), missing, missing)
        annotation = annotations.get(name, options.fields[name])
        yield (
            name,
            ClassFieldDescription(annotation, default, (field.output_name, field.input_name)),
        )
