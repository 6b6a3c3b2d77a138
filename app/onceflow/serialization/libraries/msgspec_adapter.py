"""The adapter for msgspec structs."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property, lru_cache
from typing import Any, Final

import msgspec

from onceflow.serialization.libraries.adapter import FieldSpec, JsonShape, ModelAdapter
from onceflow.serialization.libraries.external_form import ExternalFormConverter
from onceflow.serialization.libraries.instance_state import (
    ClassFieldDescription,
    InstanceStateAccessor,
    StateFields,
    build_default_factory,
)
from onceflow.serialization.libraries.type_annotations import (
    CLASSES_CACHED_MAX,
    resolve_annotations,
    resolve_annotations_leniently,
)


class StructAdapter(ModelAdapter):
    """Describes a msgspec struct, whose JSON may have renamed fields and a tag, or be an array."""

    has_fields = True
    is_built_from_fields = True
    is_restored_from_array = True

    @staticmethod
    def is_adapter_for(kind: Any) -> bool:
        return issubclass(kind, msgspec.Struct)

    @cached_property
    def field_names(self) -> tuple[str, ...]:
        return self.cls.__struct_fields__

    def get_fields(self, kind: Any) -> list[FieldSpec]:
        hints = resolve_annotations(kind)
        return [
            FieldSpec(each.name, each.encode_name, each.name, hints[each.name], each.required)
            for each in msgspec.structs.fields(self.cls)
        ]

    @property
    def json_shape(self) -> JsonShape:
        config = self.cls.__struct_config__
        return JsonShape(
            config.array_like, config.forbid_unknown_fields, config.tag_field, config.tag
        )

    def create_state_accessor(self) -> InstanceStateAccessor:
        return _MsgspecStructStateAccessor(self.cls, dict(_iter_msgspec_struct_fields(self.cls)))

    def can_store_unchanged(self, classes: Mapping[str, type[Any]]) -> bool:
        return tuple(classes) == self.field_names and not self.cls.__struct_config__.omit_defaults

    def to_external(self, form: ExternalFormConverter, value: Any) -> Any:
        config = value.__struct_config__
        names = zip(value.__struct_fields__, value.__struct_encode_fields__, strict=True)
        members = {name: getattr(value, attribute) for attribute, name in names}
        if config.array_like:
            return form([*([config.tag] if config.tag_field else ()), *members.values()])
        omitted = _find_fields_at_default(value) if config.omit_defaults else ()
        included = {n: v for n, v in members.items() if v is not msgspec.UNSET and n not in omitted}
        return form.convert_mapping(
            {config.tag_field: config.tag, **included} if config.tag_field else included
        )


_struct_fields: Final = lru_cache(CLASSES_CACHED_MAX)(msgspec.structs.fields)


def _find_fields_at_default(value: msgspec.Struct) -> list[str]:
    """Return the JSON names of a struct's fields that currently have their default value.

    msgspec omits these fields if the struct has ``omit_defaults`` set.
    """
    return [
        field.encode_name
        for field in _struct_fields(type(value))
        if (member := getattr(value, field.name)) is field.default
        or (type(member) is field.default_factory in (list, set, dict) and not member)
    ]


def _iter_msgspec_struct_fields(cls: Any) -> StateFields:
    annotations = resolve_annotations_leniently(cls)
    names = cls.__struct_fields__
    defaults = dict(zip(names[::-1], cls.__struct_defaults__[::-1], strict=False))
    for name, alias in zip(names, cls.__struct_encode_fields__, strict=True):
        value: Any = defaults.get(name, msgspec.NODEFAULT)
        factory = value.factory if type(value).__name__ == "Factory" else msgspec.NODEFAULT
        default = build_default_factory(value, factory, msgspec.NODEFAULT)
        yield name, ClassFieldDescription(annotations.get(name, Any), default, (alias,))


class _MsgspecStructStateAccessor(InstanceStateAccessor):
    """Reads and restores the fields of a msgspec struct.

    New instances are copied from a prototype, so that ``__post_init__`` does not run.
    """

    def _create_blank_instance(self) -> Any:
        return self._prototype.__copy__()

    @cached_property
    def _prototype(self) -> Any:
        empty = dict.fromkeys(self.fields)
        if not hasattr(self.cls, "__post_init__"):
            return self.cls(**empty)
        body = {"__post_init__": _do_nothing, "__module__": __name__}
        made = type(self.cls)(self.cls.__name__ + "Prototype", (self.cls,), body)(**empty)
        vars(object)["__class__"].__set__(made, self.cls)
        return made


def _do_nothing(_: Any) -> None:
    pass


def is_prototype_class(cls: Any) -> bool:
    """Return whether this module derived a class from a user's struct, to create its prototype."""
    return cls.__module__ == __name__
