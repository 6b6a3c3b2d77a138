"""The options of the *external form*: the plain data that topics and sinks get for an object."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from enum import StrEnum
from typing import Any, Protocol


class SerializedFieldSet(StrEnum):
    """Selects whether all fields of an object are serialized, or only its public fields."""

    PUBLIC = "public"
    """Serialize only the public fields, as Faust does.

    A class's ``__json__`` method is used. In dataclasses and attrs classes, attributes whose names
    begin with an underscore are omitted.
    """
    ALL = "all"
    """Serialize all declared fields, so that a reader can reconstruct the object."""


class OutputValueFormat(StrEnum):
    """Selects whether objects are converted to JSON values or to native Python values."""

    JSON = "json"
    """Convert to values that JSON can hold.

    Bytes become base64 strings, and pydantic objects are dumped with ``mode="json"``.
    """
    NATIVE = "native"
    """Keep native Python values.

    Bytes stay bytes, and pydantic objects are dumped with ``mode="python"``.
    """


class ExternalFormConverter(Protocol):
    """Converts the values in an object's fields, whose classes may belong to other libraries."""

    @property
    def fields(self) -> SerializedFieldSet: ...

    @property
    def syntax(self) -> OutputValueFormat: ...

    def __call__(self, value: Any) -> Any:
        """Return the external form of any value."""

    def convert_mapping(self, members: Mapping[Any, Any]) -> dict[Any, Any]:
        """Return the external form of a mapping."""
        ...

    @property
    def convert_unknown(self) -> Callable[[Any], Any]:
        """The function for values that a library's own serializer does not know."""
        ...

    def is_plain(self, value: Any) -> bool:
        """Return whether a value needs no further conversion."""
        ...

    def report_omitted(self, cls: Any, names: Iterable[str]) -> None:
        """Note that the external form lacks these private fields of a class."""
