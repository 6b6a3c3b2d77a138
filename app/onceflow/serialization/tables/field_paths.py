"""Lists the fields of a declared type, including nested ones, by paths such as ``address.city``."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, get_args, get_origin

from onceflow.serialization.libraries.instance_state import ClassFieldDescription
from onceflow.serialization.libraries.type_annotations import (
    resolve_annotations_leniently,
    unwrap_type,
)
from onceflow.serialization.models.type_inspection import is_typed_dict
from onceflow.serialization.tables.object_attribute_access import (
    declares_fields,
    get_instance_state_accessor,
)

_DEPTH_MAX: Final = 4
_PATHS_MAX: Final = 300
"""Beyond this number of paths, deeper levels are left out. The manifest is one Kafka record."""


def map_field_paths(kind: Any) -> dict[str, list[ClassFieldDescription]]:
    """Return the fields by their paths. The members of a union can have fields of one name."""
    found: dict[str, list[ClassFieldDescription]] = {}
    level = [("", kind)]
    for _ in range(_DEPTH_MAX):
        fields = [
            (path + name, field) for path, each in level for name, field in _iter_fields(each)
        ]
        if found and len(found) + len(fields) > _PATHS_MAX:
            break
        for path, field in fields:
            found.setdefault(path, []).append(field)
        level = [(f"{path}.", field.annotation) for path, field in fields]
    return found


def _iter_fields(kind: Any, depth: int = 0) -> Iterator[tuple[str, ClassFieldDescription]]:
    """Yield the fields of a class, or of the classes in a container or union."""
    kind = unwrap_type(kind)
    cls = get_origin(kind) or kind
    if isinstance(cls, type) and is_typed_dict(cls):
        for name, annotation in resolve_annotations_leniently(cls).items():
            yield name, ClassFieldDescription(annotation)
    elif isinstance(cls, type) and declares_fields(cls):
        yield from get_instance_state_accessor(cls).fields.items()
    elif depth < _DEPTH_MAX:  # A type alias may contain itself.
        for each in get_args(kind):
            yield from _iter_fields(each, depth + 1)
