"""Converts the objects in a value that is sent to a topic without a structured value type.

Faust encodes such a value, and plain containers and Faust records keep Faust's JSON. Objects of
other classes get their external form. Keys do not come here: their bytes decide their partition.
"""

from __future__ import annotations

from collections.abc import Callable
from decimal import Decimal
from functools import lru_cache
from typing import Any

from faust.types import ModelT

from onceflow.serialization.builtin_scalar_conversion import may_convert_to_builtin_scalar
from onceflow.serialization.libraries.type_annotations import CLASSES_CACHED_MAX
from onceflow.serialization.models.plain_data_conversion import to_external
from onceflow.serialization.models.type_inspection import has_fields
from onceflow.serialization.topics.json_codec import codec_converter, to_external_json


def convert_sent_object(value: Any) -> Any:
    """Return a replacement for a value that orjson cannot encode, for `write_json`."""
    cls = value.__class__
    if _counts_as_plain_data(cls) or not has_fields(cls):
        return to_external_json(value)
    if issubclass(cls, tuple):
        # Faust would write bytes as their repr. Objects return to this function by themselves.
        return [each if has_fields(each.__class__) else to_external(each) for each in value]
    return to_external(value)


def call_faust_encoder[T](encode: Callable[..., T], *arguments: Any) -> T:
    """Call an encoder of Faust, and convert the objects that reach its JSON codec."""
    token = codec_converter.set(convert_sent_object)
    try:
        return encode(*arguments)
    finally:
        codec_converter.reset(token)


@lru_cache(CLASSES_CACHED_MAX)
def _counts_as_plain_data(cls: type[Any]) -> bool:
    """Return whether a class counts as plain data, to which no rule for objects applies."""
    return may_convert_to_builtin_scalar(cls) or issubclass(cls, Decimal | ModelT | set | frozenset)
