"""The adapter for the dataclasses of the standard library."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from functools import cached_property
from types import MemberDescriptorType
from typing import Any

from onceflow.serialization.libraries.adapter import FieldSpec, ModelAdapter
from onceflow.serialization.libraries.external_form import ExternalFormConverter, SerializedFieldSet
from onceflow.serialization.libraries.instance_state import (
    ClassFieldDescription,
    InstanceStateAccessor,
    StateFields,
    build_default_factory,
)
from onceflow.serialization.libraries.type_annotations import (
    resolve_annotations,
    resolve_annotations_leniently,
)


class DataclassAdapter(ModelAdapter):
    """Describes a dataclass. Its external form is the one that Faust writes."""

    has_fields = True
    is_built_from_fields = True
    is_restored_as_dict_by_faust = True
    keeps_dict_with_unknown_keys = True
    ignores_json_method = True

    @staticmethod
    def is_adapter_for(kind: Any) -> bool:
        return hasattr(kind, "__dataclass_fields__")

    @cached_property
    def field_names(self) -> tuple[str, ...]:
        return tuple(field.name for field in dataclasses.fields(self.cls))

    def get_fields(self, kind: Any) -> list[FieldSpec]:
        hints = resolve_annotations(kind)
        return [_describe_dataclass_field(each, hints) for each in dataclasses.fields(self.cls)]

    def needs_constructor_call(self, kind: Any) -> bool:
        del kind
        return hasattr(self.cls, "__pydantic_model__")  # pydantic 1 validates in the constructor

    def create_state_accessor(self) -> InstanceStateAccessor:
        return InstanceStateAccessor(self.cls, dict(self._iter_state_fields()))

    def _iter_state_fields(self) -> StateFields:
        annotations = resolve_annotations_leniently(self.cls)
        for field in dataclasses.fields(self.cls):
            if not _is_computed_field(self.cls, field.name):
                default = build_default_factory(
                    field.default, field.default_factory, dataclasses.MISSING
                )
                annotation = annotations.get(field.name, Any)
                yield field.name, ClassFieldDescription(annotation, default, is_required=field.init)

    def can_store_unchanged(self, classes: Mapping[str, type[Any]]) -> bool:
        return (
            tuple(classes) == self.field_names
            and self.cls.__getattribute__ is object.__getattribute__
        )

    def to_external(self, form: ExternalFormConverter, value: Any) -> Any:
        if form.fields is SerializedFieldSet.ALL or "__slots__" in vars(self.cls):
            return super().to_external(form, value)
        declared, attributes = value.__dataclass_fields__, self._select_fields(form, value.__dict__)
        if attributes.keys() <= declared.keys():
            return form.convert_mapping(attributes)
        # Faust also writes the public attributes that are not fields.
        written: dict[str, Any] = {}
        for name, each in attributes.items():
            if name in declared:
                written[name] = form(each)
            elif not name.startswith("_") and form.is_plain(converted := form(each)):
                written[name] = converted  # but not, for example, a lock or a logger
        return written

    @cached_property
    def fields_ignored_by_eq(self) -> frozenset[str]:
        return frozenset(field.name for field in dataclasses.fields(self.cls) if not field.compare)

    def get_unstored_fields(self) -> dict[str, Any]:
        return {
            field.name: _get_default(field)
            for field in dataclasses.fields(self.cls)
            if field.compare and field.name in self.private_fields
        }


def _get_default(field: dataclasses.Field[Any]) -> Any:
    factory = field.default_factory
    return field.default if factory is dataclasses.MISSING else factory()


def _describe_dataclass_field(field: dataclasses.Field[Any], hints: Mapping[str, Any]) -> FieldSpec:
    is_required = field.init and field.default is field.default_factory is dataclasses.MISSING
    argument = field.name if field.init else None
    return FieldSpec(field.name, field.name, argument, hints[field.name], is_required)


def _is_computed_field(cls: Any, name: str) -> bool:
    """Return whether a field is a property or another data descriptor."""
    found = next((base.__dict__[name] for base in cls.__mro__ if name in base.__dict__), None)
    return hasattr(found, "__set__") and not isinstance(found, MemberDescriptorType)
