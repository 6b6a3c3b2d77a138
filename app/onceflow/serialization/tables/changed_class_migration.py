"""Restores stored objects whose class has since been changed or renamed."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator
from typing import Any

from onceflow.serialization.libraries.instance_state import ATTRIBUTE, EXTRA, InstanceStateAccessor
from onceflow.serialization.libraries.msgspec_adapter import is_prototype_class
from onceflow.serialization.tables.dict_style_access import AttributeDict
from onceflow.serialization.tables.object_attribute_access import (
    declares_fields,
    get_instance_state_accessor,
)
from onceflow.serialization.tables.stored_class_names import collect_subclasses
from onceflow.serialization.tables.unknown_fields import current_keeper


def restore_with_changed_class(
    layout: InstanceStateAccessor,
    known_names: Container[str],
    stored: dict[str, Any],
    detail: Any,
    restore_field: Callable[[str, Any], Any],
) -> Any:
    """Restore an object whose class has changed since the object was stored.

    If a required field is missing, or none of the data fits the current class, return the
    data as an `AttributeDict` instead.

    Args:
        layout: describes the current class, and creates its instances.
        known_names: the member names that the current class's JSON may contain.
        stored: the stored attributes, by name.
        detail: a bit mask, or None. Bit N is 1 if the Nth item of ``stored`` was not set
            explicitly, but came from a default.
        restore_field: restores a value that was stored under another name, such as an
            alias of its field. It receives the field's current name and the stored value.
    """
    unset = {name for at, name in enumerate(stored) if (detail or 0) >> at & 1}
    state: dict[str, Any] = {}
    for name, field in layout.fields.items():
        aliases = (each for each in field.aliases if each not in layout.fields)
        names = (name, ATTRIBUTE + name, EXTRA + name, *aliases)
        found = next((each for each in names if each in stored), None)
        if found is not None:
            member = stored[found]
            state[name] = member if found == name else restore_field(name, member)
        elif field.default is not None:
            state[name] = field.default(state)
            unset.add(name)
        elif field.is_required:
            return AttributeDict(stored)
    state |= _iter_extra_members(layout, known_names, stored)
    if stored and not state:
        return AttributeDict(stored)
    detail = sum(1 << at for at, name in enumerate(state) if name in unset)
    return layout.create_instance(state, detail)


def keep_unknown_fields(
    layout: InstanceStateAccessor, unknown: list[str], stored: dict[str, Any], value: Any
) -> Any:
    """Return a restored object, after giving its ``unknown`` fields to the table's keeper."""
    names = [each for each in unknown if not each.startswith((ATTRIBUTE, EXTRA))]
    if names and value.__class__ is layout.cls and (keeper := current_keeper.get()) is not None:
        missing = list_missing_fields(layout, stored)
        keeper.on_restored(value, {name: stored[name] for name in names}, missing)
    return value


def list_missing_fields(layout: InstanceStateAccessor, stored: dict[str, Any]) -> list[str]:
    fields = layout.fields.items()
    return [name for name, each in fields if not stored.keys() & {name, *each.aliases}]


def _iter_extra_members(
    layout: InstanceStateAccessor, known_names: Container[str], stored: dict[str, Any]
) -> Iterator[tuple[str, Any]]:
    """Yield the members of ``stored`` that must be restored but are not declared fields.

    The class may have changed since the object was stored. Two kinds of members are yielded:

    - An attribute that was not a declared field when it was stored, and still is not. Its
      name already has the prefix `ATTRIBUTE` or `EXTRA`.
    - A field that has since been removed from the class, provided that the class accepts
      extra fields. Its name gets the prefix `EXTRA`.
    """
    for name, member in stored.items():
        if name.startswith((ATTRIBUTE, EXTRA)):
            if name[1:] not in layout.fields:
                yield name, member
        elif layout.has_extras and name not in known_names and not name.startswith("_"):
            yield EXTRA + name, member


def find_classes_with_fields(stored: Iterable[str], declared: Iterable[Any]) -> list[Any]:
    """Return the classes whose field names are exactly the names in ``stored``.

    The candidates are the classes in ``declared`` and their subclasses.
    """
    names = {name for name in stored if not name.startswith((ATTRIBUTE, EXTRA))}
    candidates = collect_subclasses([cls for cls in declared if declares_fields(cls)])
    fitting = [cls for cls in candidates if get_instance_state_accessor(cls).fields.keys() == names]
    return [cls for cls in fitting if not is_prototype_class(cls)]
