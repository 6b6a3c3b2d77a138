"""Reads and restores the attributes of pydantic models, without running their validators."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from onceflow.serialization.libraries.instance_state import (
    ATTRIBUTE,
    EXTRA,
    ClassFieldDescription,
    InstanceStateAccessor,
    StateFields,
    build_default_factory,
)
from onceflow.serialization.libraries.type_annotations import resolve_annotations_leniently

_new: Any = object.__new__
_set = object.__setattr__


class PydanticStateAccessor(InstanceStateAccessor):
    """Reads and restores the fields of a pydantic model.

    pydantic tracks which fields were set explicitly (``model_fields_set``). To restore that
    too, this class saves a bit mask of the fields that were left unset.
    """

    def __init__(self, cls: Any, fields: dict[str, ClassFieldDescription]) -> None:
        super().__init__(cls, fields)
        computed = cls.model_computed_fields.items()
        self.derived = frozenset(field.alias or name for name, field in computed)
        self.has_extras = cls.model_config.get("extra") == "allow"
        self._private = frozenset(getattr(cls, "__private_attributes__", ()))
        self._public = frozenset(cls.model_fields)

    def get_state(self, value: Any) -> dict[str, Any]:
        found: dict[str, Any] = value.__dict__
        if found.keys() != self._public:
            found = self._prefix_non_fields(found)
        if value.__pydantic_extra__:
            found = found | {EXTRA + name: each for name, each in value.__pydantic_extra__.items()}
        return found | value.__pydantic_private__ if value.__pydantic_private__ else found

    def get_extra_restore_data(self, value: Any, state: dict[str, Any]) -> Any:
        unset = self._public - value.__pydantic_fields_set__
        return sum(1 << at for at, name in enumerate(state) if name in unset) if unset else None

    def create_instance(self, state: dict[str, Any], detail: Any) -> Any:
        fields_set = {*state}
        if detail:
            fields_set = {name for at, name in enumerate(state) if not detail >> at & 1}
        extra: dict[str, Any] = {}
        private: dict[str, Any] = {}
        if state.keys() != self._public:
            private = {name: state.pop(name) for name in self._private & state.keys()}
            extra = {name[1:]: state.pop(name) for name in [*state] if name[0] == EXTRA}
            fields_set = fields_set & self._public | extra.keys()
            fields = {name: state.pop(name) for name in self.fields if name in state}
            state = fields | {name.lstrip(ATTRIBUTE): each for name, each in state.items()}
        instance = _new(self.cls)
        _set(instance, "__dict__", state)
        _set(instance, "__pydantic_fields_set__", fields_set)
        if not self.cls.__pydantic_root_model__:
            _set(instance, "__pydantic_extra__", extra if self.has_extras or extra else None)
        if self._private or not self.cls.__pydantic_root_model__:
            _set(instance, "__pydantic_private__", private if self._private else None)
        return instance


def iter_pydantic_fields(cls: Any) -> StateFields:
    if not hasattr(cls, "__pydantic_generic_metadata__"):
        return  # BaseModel itself has no fields, and cannot be rebuilt.
    annotations = resolve_annotations_leniently(cls)
    cls.model_rebuild(raise_errors=False)  # It may refer to a class that was defined later.
    for name, field in cls.model_fields.items():
        yield (
            name,
            ClassFieldDescription(
                field.annotation, get_pydantic_default(field), get_pydantic_aliases(field)
            ),
        )
    for name, private in cls.__private_attributes__.items():
        is_undefined = type(private.default).__name__ == "PydanticUndefinedType"
        missing = object()
        value = missing if is_undefined else private.default
        default = build_default_factory(value, private.default_factory or missing, missing)
        yield name, ClassFieldDescription(annotations.get(name, Any), default, is_required=False)


def get_pydantic_default(field: Any) -> Callable[[dict[str, Any]], Any] | None:
    if field.is_required():
        return None
    return lambda others: field.get_default(call_default_factory=True, validated_data=others)


def get_pydantic_aliases(field: Any) -> tuple[str, ...]:
    aliases = field.serialization_alias, field.alias, field.validation_alias
    return tuple(each for each in aliases if isinstance(each, str))
