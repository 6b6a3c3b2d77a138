"""Classes of other libraries as types of values.

These are pydantic models, msgspec structs, attrs classes, dataclasses, typed mappings, named
tuples, and lists and mappings of them. Each is read by the library that owns it: pydantic models
by their own methods, all others by msgspec, also inside of each other.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final, cast, get_type_hints
from uuid import UUID

import msgspec

from onceflow.columns.jsontext import read_json
from onceflow.columns.scalars import plain_scalar
from onceflow.errors import ConfigError

_NATIVE: Final = (datetime, date, time, timedelta, Decimal, UUID)
"""Types whose form depends on where a value goes: JSON, a schema or a database decides."""


def has_fields(kind: Any) -> bool:
    """Return whether a type is a class whose objects have named fields of their own."""
    if not isinstance(kind, type):
        return False
    cls = cast("type[Any]", kind)
    return (
        _is_pydantic(cls)
        or issubclass(cls, msgspec.Struct)
        or dataclasses.is_dataclass(cls)
        or hasattr(cls, "__attrs_attrs__")
        or (issubclass(cls, tuple) and hasattr(cast("Any", cls), "_fields"))
    )


def _is_pydantic(kind: Any) -> bool:
    return hasattr(kind, "model_validate_json") and hasattr(kind, "model_dump")


def declared_fields(kind: Any, required: object) -> dict[str, tuple[Any, Any]]:
    """Return the annotation and the default of each field of a class, or ``required``.

    The names are those in the data, which may have another spelling than the attributes.
    """
    hints = get_type_hints(kind)
    if _is_pydantic(kind):
        return {
            field.serialization_alias or name: (
                hints[name],
                required if field.is_required() else field.default,
            )
            for name, field in kind.model_fields.items()
        }
    described: Any = msgspec.inspect.type_info(kind)
    return {
        field.encode_name: (hints[field.name], required if field.required else field.default)
        for field in described.fields
    }


def is_declared(kind: Any) -> bool:
    """Return whether a type says what is inside of its values, other than Faust's records."""
    return has_fields(kind) or not (type(kind) is type or hasattr(kind, "from_data"))


def members_of(value: Any) -> dict[str, Any] | None:
    """Return the attributes of an object with fields by their names; None for other values."""
    kind: Any = value.__class__
    if _is_pydantic(kind):
        names = [*kind.model_fields]
    elif isinstance(value, msgspec.Struct):
        names = [*value.__struct_fields__]
    elif dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind)]
    elif hasattr(kind, "__attrs_attrs__"):
        names = [field.name for field in kind.__attrs_attrs__]
    else:
        return None
    return {name: getattr(value, name) for name in names}


def plain(value: Any, *, has_bytes: bool = False) -> Any:
    """Return a value with mappings in the place of objects with fields, at any depth.

    Args:
        value: a value that its class's library can read.
        has_bytes: whether the data may have bytes. JSON has not: their class's library spells them.
    """
    if _is_pydantic(value.__class__):
        return value.model_dump(mode="python" if has_bytes else "json", by_alias=True)
    return msgspec.to_builtins(
        value,
        builtin_types=(*_NATIVE, bytes, bytearray) if has_bytes else _NATIVE,
        enc_hook=lambda inner: plain_inside(inner, has_bytes=has_bytes),
    )


def plain_inside(value: Any, *, has_bytes: bool = False) -> Any:
    """Return the plain form of a part that msgspec does not know."""
    found = plain_scalar(value)
    if found is not value:
        return found
    if has_fields(value.__class__):
        return plain(value, has_bytes=has_bytes)
    if hasattr(value, "to_representation"):
        return value.to_representation()
    message = f"a value of type {type(value).__name__} cannot be serialized as JSON"
    raise TypeError(message)


class ModelReader:
    """Makes objects of a declared type.

    Raises:
        ConfigError: no library can make objects of the type.
    """

    def __init__(self, kind: Any) -> None:
        self.name: str = kind.__name__ if isinstance(kind, type) else str(kind)
        self.kind: Any = kind
        self._read: Callable[[bytes], Any]
        self._make: Callable[[Any], Any]
        if _is_pydantic(kind):
            owner = cast("Any", kind)
            self._read, self._make = owner.model_validate_json, owner.model_validate
            return
        unknown = _unknown_in(kind)
        if unknown is not None:
            inside = "" if unknown == self.name else f"{unknown}, which is used in "
            raise ConfigError(
                f"values cannot be deserialized as {inside}{self.name}. No records were "
                "processed. Use a pydantic model, a dataclass, a msgspec struct, an attrs class, "
                "a TypedDict or a faust.Record"
            )
        # Not strict: JSON may have a duration in seconds, and others' programs write "12" for 12.
        self._read = msgspec.json.Decoder(kind, strict=False, dec_hook=_made_inside).decode
        self._make = self._converted

    def read(self, text: bytes) -> Any:
        """Return the object that a JSON text describes.

        Raises:
            ValueError: the text does not fit the type; the message names the type and the field.
        """
        try:
            return self._read(text)
        except msgspec.ValidationError as error:
            raise self._misfit(error) from error
        except msgspec.DecodeError:
            return self.made(read_json(text))  # NaN and infinity, which Python writes
        except ValueError as error:
            raise self._misfit(error) from error

    def made(self, members: Any) -> Any:
        """Return the object with these fields; raises as `read` does."""
        try:
            return self._make(members)
        except (msgspec.ValidationError, ValueError) as error:
            raise self._misfit(error) from error

    def _converted(self, members: Any) -> Any:
        return msgspec.convert(members, self.kind, strict=False, dec_hook=_made_inside)

    def _misfit(self, error: Exception) -> ValueError:
        text = str(error)
        return ValueError(text if self.name in text else f"{self.name}: {text}")


def _made_inside(kind: Any, members: Any) -> Any:
    """Make a part that msgspec does not know: a pydantic model or a `faust.Record`."""
    if _is_pydantic(kind):
        return kind.model_validate(members)
    return kind.from_data(members, preferred_type=kind)


def _unknown_in(kind: Any) -> str | None:
    """Return the name of a class inside of a type that no library can make; None if all can."""
    try:
        left = [msgspec.inspect.type_info(kind)]
    except (TypeError, NameError) as error:
        return str(error)
    seen: set[int] = set()
    while left:
        node = cast("Any", left.pop())
        if isinstance(node, tuple):
            left += cast("tuple[Any, ...]", node)
        elif isinstance(node, msgspec.Struct) and id(node) not in seen:
            seen.add(id(node))
            if isinstance(node, msgspec.inspect.CustomType):
                known = _is_pydantic(node.cls) or hasattr(node.cls, "from_data")
                if not known:
                    return node.cls.__name__
            left += [getattr(node, name) for name in node.__struct_fields__]
    return None
