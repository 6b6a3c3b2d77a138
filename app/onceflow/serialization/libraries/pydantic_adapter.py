"""The adapters for pydantic's models and dataclasses, and for other classes that it writes."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from functools import cached_property, lru_cache
from typing import Annotated, Any, Final, get_args, get_origin, get_type_hints

from onceflow.serialization.libraries.adapter import ModelAdapter
from onceflow.serialization.libraries.dataclass_adapter import DataclassAdapter
from onceflow.serialization.libraries.external_form import ExternalFormConverter, OutputValueFormat
from onceflow.serialization.libraries.instance_state import InstanceStateAccessor, StateFields
from onceflow.serialization.libraries.pydantic_codec import PydanticWriter, has_only_scalar_fields
from onceflow.serialization.libraries.pydantic_state import (
    PydanticStateAccessor,
    get_pydantic_aliases,
    get_pydantic_default,
    iter_pydantic_fields,
)
from onceflow.serialization.libraries.type_annotations import (
    CLASSES_CACHED_MAX,
    get_origin_class,
    get_union_alternatives,
)

_PYDANTIC_MODULES: Final = ("pydantic", "annotated_types")


class PydanticAdapter(ModelAdapter):
    """Describes any class that pydantic writes, such as a URL or a secret."""

    has_own_serializer = True

    @cached_property
    def _writer(self) -> PydanticWriter:
        return PydanticWriter(self.cls)

    @property
    def _field_infos(self) -> Mapping[str, Any]:
        return self.cls.__pydantic_fields__ if hasattr(self.cls, "__pydantic_fields__") else {}

    @cached_property
    def computed_field_names(self) -> frozenset[str]:
        if not hasattr(self.cls, "__pydantic_decorators__"):
            return frozenset()
        computed = self.cls.__pydantic_decorators__.computed_fields
        return frozenset({*computed, *(each.info.alias or name for name, each in computed.items())})

    def get_input_names(self, kind: Any) -> frozenset[str]:
        del kind
        return frozenset(field.alias or name for name, field in self._field_infos.items())

    def to_external(self, form: ExternalFormConverter, value: Any) -> Any:
        if form.syntax is OutputValueFormat.NATIVE:
            return self._writer.dump_native_form(value)
        dumped = self._writer.dump_json_form(value, form.convert_unknown)
        return self._writer.restore_non_finite_floats(dumped, value)

    def to_columns(self, value: Any) -> Any:
        return self._writer.dump_by_field_name(value)

    def get_output_aliases(self) -> dict[str, str]:
        return {
            name: field.serialization_alias or name for name, field in self._field_infos.items()
        }

    def describe_output(self, required: object) -> dict[str, tuple[Any, Any]]:
        hints = self._get_output_types()
        found = {
            field.serialization_alias or name: (
                hints[name],
                required if field.is_required() else field.default,
            )
            for name, field in self._field_infos.items()
            if not field.exclude
        }
        for name, computed in self.cls.__pydantic_decorators__.computed_fields.items():
            returned = get_type_hints(computed.func).get("return", computed.info.return_type)
            found[computed.info.alias or name] = (returned, required)
        return found

    def _get_output_types(self) -> dict[str, Any]:
        return get_type_hints(self.cls)

    @cached_property
    def fields_not_read_back(self) -> frozenset[str]:
        return frozenset(
            name
            for name, field in self._field_infos.items()
            if field.exclude or field.serialization_alias != field.validation_alias
        )


class PydanticModelAdapter(PydanticAdapter):
    """Describes a subclass of ``pydantic.BaseModel``."""

    has_fields = True
    validates_fields = True
    is_restored_as_dict_by_faust = True
    writes_subclass_as_declared = True
    writes_stored_json = True

    @staticmethod
    def is_adapter_for(kind: Any) -> bool:
        return hasattr(kind, "model_validate_json") and hasattr(kind, "model_dump")

    @cached_property
    def field_names(self) -> tuple[str, ...]:
        return tuple(self.cls.model_fields)

    @property
    def is_root_model(self) -> bool:
        return self.cls.__pydantic_root_model__

    @property
    def accepts_extra_fields(self) -> bool:
        return self.cls.model_config.get("extra") == "allow"

    def get_field_types(self, kind: Any) -> list[Any]:
        del kind
        return [field.annotation for field in self.cls.model_fields.values()]

    def get_field_values(self, value: Any) -> dict[str, Any]:
        return {**(super().get_field_values(value) or {}), **self.get_extra_fields(value)}

    def get_extra_fields(self, value: Any) -> Mapping[str, Any]:
        has_extras = hasattr(value, "__pydantic_extra__") and value.__pydantic_extra__
        return value.__pydantic_extra__ if has_extras else {}

    def get_own_builder(self) -> Callable[[Any], Any]:
        return self.cls.model_validate

    def create_state_accessor(self) -> InstanceStateAccessor:
        return PydanticStateAccessor(self.cls, dict(iter_pydantic_fields(self.cls)))

    @cached_property
    def _has_own_model_dump(self) -> bool:
        return self.cls.model_dump.__module__ != "pydantic.main"

    def to_external(self, form: ExternalFormConverter, value: Any) -> Any:
        if not self._has_own_model_dump:
            return super().to_external(form, value)
        mode = "json" if form.syntax is OutputValueFormat.JSON else "python"
        return value.model_dump(mode=mode, by_alias=True)

    def to_columns(self, value: Any) -> Any:
        return value.model_dump()

    def to_stored_json(self, value: Any) -> Any:
        return value.model_dump(mode="json", by_alias=True)

    def can_store_unchanged(self, classes: Mapping[str, type[Any]]) -> bool:
        return (
            tuple(classes) == self.field_names
            and not self._has_own_model_dump
            and has_only_scalar_fields(self.cls.__pydantic_core_schema__)
            # pydantic converts a value of another class, or warns of it.
            and all(
                cls in get_union_alternatives(self._field_infos[name].annotation)
                for name, cls in classes.items()
            )
        )

    def _get_output_types(self) -> dict[str, Any]:
        if not self.cls.__pydantic_generic_metadata__["args"]:
            return super()._get_output_types()
        return {name: field.annotation for name, field in self._field_infos.items()}

    @property
    def is_compared_by_fields(self) -> bool:
        return super().is_compared_by_fields and is_defined_by_pydantic(self.cls.__eq__)

    @property
    def has_custom_serializers(self) -> bool:
        decorators = self.cls.__pydantic_decorators__
        metadata = (each for field in self._field_infos.values() for each in field.metadata)
        is_annotated = any(hasattr(each, "when_used") for each in metadata)
        return is_annotated or bool(decorators.field_serializers or decorators.model_serializers)

    def get_unstored_fields(self) -> dict[str, Any]:
        excluded = {name: each.default for name, each in self._field_infos.items() if each.exclude}
        private = self.cls.__private_attributes__
        return excluded | {name: each.get_default() for name, each in private.items()}

    @property
    def rejected_output_names(self) -> frozenset[str]:
        if self.cls.model_config.get("extra") != "forbid":
            return frozenset()
        computed = self.cls.model_computed_fields
        return frozenset(field.alias or name for name, field in computed.items())

    def find_lost_attribute(self, sent: Any, received: Any) -> str | None:
        if not hasattr(sent, "__pydantic_private__") or not sent.__pydantic_private__:
            return None
        arrived: Mapping[str, Any] = received.__pydantic_private__ or {}
        for name, value in sent.__pydantic_private__.items():
            declared = self.cls.__private_attributes__.get(name)
            # What a default factory or the class's own code sets may differ between instances.
            if declared is None or declared.default_factory:
                continue
            is_comparable = value.__class__.__eq__ is not object.__eq__
            if is_comparable and arrived.get(name, declared.default) == declared.default != value:
                return name
        return None


class PydanticDataclassAdapter(PydanticAdapter, DataclassAdapter):
    """Describes a dataclass that pydantic writes. Its stored JSON is that of any dataclass."""

    is_mistaken_for_plain_dataclass = True

    @staticmethod
    def is_adapter_for(kind: Any) -> bool:
        return DataclassAdapter.is_adapter_for(kind) and hasattr(kind, "__pydantic_fields__")

    def _iter_state_fields(self) -> StateFields:
        infos: dict[str, Any] = self.cls.__dict__.get("__pydantic_fields__", {})
        for name, field in super()._iter_state_fields():
            if (info := infos.get(name)) is None:
                yield name, field
            else:
                default, aliases = get_pydantic_default(info), get_pydantic_aliases(info)
                yield name, field._replace(default=default, aliases=aliases)

    def to_external(self, form: ExternalFormConverter, value: Any) -> Any:
        found = super().to_external(form, value)
        return self._select_fields(form, found) if found.__class__ is dict else found

    def get_unstored_aliases(self) -> dict[str, set[str]]:
        aliases: dict[str, set[str]] = {}
        for name, field in self._field_infos.items():
            given = (field.validation_alias, field.serialization_alias)
            if names := {each for each in given if isinstance(each, str)}:
                aliases[name] = names - self._field_infos.keys()
        return aliases


def is_defined_by_pydantic(class_or_function: Any) -> bool:
    return class_or_function.__module__.startswith("pydantic.")


def is_pydantic_type(kind: Any) -> bool:
    """Return whether a type is a pydantic class, or is annotated with pydantic metadata."""
    if get_origin(kind) is Annotated:
        return any(
            type(metadata).__module__.startswith(_PYDANTIC_MODULES)
            or hasattr(metadata, "__get_pydantic_core_schema__")
            for metadata in get_args(kind)[1:]
        )
    cls = get_origin_class(kind)
    return isinstance(cls, type) and is_pydantic_class(cls)


@lru_cache(CLASSES_CACHED_MAX)
def is_pydantic_class(cls: Any) -> bool:
    """Return whether a class must be serialized and deserialized with pydantic.

    This includes standard dataclasses that use pydantic features, which other libraries would
    ignore.
    """
    marks = ("__get_pydantic_core_schema__", "__pydantic_validator__", "__pydantic_config__")
    if any(hasattr(cls, mark) for mark in marks):
        return True
    if not dataclasses.is_dataclass(cls):
        return False
    try:
        hints = get_type_hints(cls, include_extras=True)
    except NameError, TypeError:
        hints = {}  # Objects of a class are written even if its annotations cannot be resolved.
    return any(
        is_pydantic_field_info(field.default) or _has_pydantic_alias(hints.get(field.name))
        for field in dataclasses.fields(cls)
    )


def is_pydantic_field_info(value: Any) -> bool:
    return hasattr(value, "validation_alias") and hasattr(value, "serialization_alias")


def _has_pydantic_alias(kind: Any) -> bool:
    metadata = get_args(kind)[1:] if get_origin(kind) is Annotated else ()
    infos = filter(is_pydantic_field_info, metadata)
    return any(each.validation_alias or each.serialization_alias for each in infos)
