"""Lists the fields of a declared type, including nested ones, by paths such as ``address.city``."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any, Final, get_args, get_origin
from zlib import crc32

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


def map_value_classes(kind: Any) -> tuple[dict[str, int], tuple[str, ...]]:
    """Return a checksum of each class's field names, and the classes that entries must name."""
    annotations = [kind, *[e.annotation for each in map_field_paths(kind).values() for e in each]]
    declared: dict[type, None] = {}
    variants: list[type] = []
    for each in annotations:
        found = dict.fromkeys(cls for cls in _iter_classes(each) if not is_typed_dict(cls))
        declared |= found
        if len(found) > 1 and get_origin(unwrap_type(each)) is not tuple:
            variants += found
    for cls in declared:
        variants += islice(_iter_subclasses(cls), _PATHS_MAX)
    classes = {
        cls.__name__: crc32(" ".join(name for name, _ in _iter_own_fields(cls)).encode())
        for cls in (*declared, *variants)
    }
    return classes, tuple(sorted({cls.__name__ for cls in variants}))


def _iter_subclasses(cls: type) -> Iterator[type]:
    """Yield the subclasses of a class with fields. A library's base class has none of its own."""
    for each in cls.__subclasses__() if any(_iter_own_fields(cls)) else ():
        yield each
        yield from _iter_subclasses(each)


def _iter_fields(kind: Any) -> Iterator[tuple[str, ClassFieldDescription]]:
    for cls in _iter_classes(kind):
        yield from _iter_own_fields(cls)


def _iter_classes(kind: Any, depth: int = 0) -> Iterator[type]:
    """Yield a class with fields, or those in a container or union."""
    kind = unwrap_type(kind)
    cls = get_origin(kind) or kind
    if isinstance(cls, type) and (is_typed_dict(cls) or declares_fields(cls)):
        yield cls
    elif depth < _DEPTH_MAX:  # A type alias may contain itself.
        for each in get_args(kind):
            yield from _iter_classes(each, depth + 1)


def _iter_own_fields(cls: type) -> Iterator[tuple[str, ClassFieldDescription]]:
    if is_typed_dict(cls):
        for name, annotation in resolve_annotations_leniently(cls).items():
            yield name, ClassFieldDescription(annotation, is_required=False)
    else:
        yield from get_instance_state_accessor(cls).fields.items()
