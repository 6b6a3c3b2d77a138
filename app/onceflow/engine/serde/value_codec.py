"""Encodes table values as Faust does, and decodes them to their original types."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from contextlib import suppress
from decimal import Decimal
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, cast

import orjson
from faust import Record
from faust.exceptions import ValueDecodeError
from faust.serializers.registry import Registry
from faust.types import ModelT

from onceflow.engine.context.worker_context import get_context, get_stored_facts
from onceflow.engine.serde.topic_codecs import build_value_decoder
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.serialization.json_parsing import parse_strict_json, read_json
from onceflow.serialization.models.model_decoding import ModelDataOrigin, has_fields
from onceflow.serialization.stored_value import (
    BY_ROW,
    has_type_hint,
    read_state_hint,
    read_trailing_hint,
    strip_write_time,
)
from onceflow.serialization.tables.changed_parts import find_changed_part, has_unlisted_part
from onceflow.serialization.tables.encoding_errors import (
    DictKeyCollisionError,
    explain_encoding_error,
)
from onceflow.serialization.tables.key_equality import encode_canonical_key
from onceflow.serialization.tables.object_attribute_access import list_faust_attribute_names
from onceflow.serialization.tables.structured_value_codec import TypedValueCodec, create_typed_codec
from onceflow.serialization.tables.type_preserving_json import (
    apply_type_hint,
    decode_typed_value,
    encode_typed_value,
    get_flat_record_encoder,
    has_hints_or_nested_models,
)
from onceflow.serialization.tables.unknown_fields import UnknownFieldKeeper, call_with_keeper
from onceflow.serialization.tables.unread_value import COLLECTIONS, ItemSource, UnreadValue
from onceflow.serialization.tables.value_templates import ValueTemplates
from onceflow.serialization.topics.flat_records import get_record_specializer
from onceflow.serialization.topics.flat_structs import (
    STORED_START,
    get_flat_struct_encoder,
    get_stored_struct_specializer,
)
from onceflow.serialization.topics.json_codec import is_json_serializer
from onceflow.serialization.topics.structured_type_codecs import (
    encode_table_value,
)

if TYPE_CHECKING:
    from faust.tables.table import Table


class _StoredTable(Protocol):
    """The part of `StoredTable` that a value codec needs beyond Faust's table."""

    materialized_topics: Collection[str]
    unknown_fields: UnknownFieldKeeper
    appends: ItemSource


def create_declared_codec(table: Any) -> TypedValueCodec | None:
    """Return the codec for a table's value type, or None if it needs none."""
    return create_typed_codec(
        table.name, table.value_type, lambda: get_stored_facts(table.app).has_unconverted_entries
    )


class ValueCodec:
    """Encodes and decodes the values of a table.

    Integers, flat records and structs, and values that have a template (see `value_templates`)
    take shortcuts, which give the same results as the general code.

    Attributes:
        annotation: the value type that the table was declared with.
        value_type: the same type, if it is a scalar or a class with fields; otherwise None.
        declared: the codec for a value type that Faust cannot decode; None for other types.
        stable: the classes whose values are unchanged by encoding and decoding.
    """

    def __init__(self, table: Table) -> None:
        registry, serializer = table.app.serializers, table.value_serializer
        self._registry, self._value_serializer = registry, serializer
        self._table = table
        self.annotation: Any = table.value_type
        self.value_type = _faust_decodable_type(table.value_type)
        self._json_values = is_json_serializer(serializer)
        self._is_json_model = self._json_values and self.value_type not in (None, *_SCALARS)
        self.stable = _get_round_trip_safe_classes(self.value_type, serializer)
        self.declared = create_declared_codec(table) if self._json_values else None
        self._declares_objects = self._is_json_model or self.declared is not None
        self._stored_table = cast("_StoredTable", table)
        self.unknown_fields = self._stored_table.unknown_fields
        is_record = (
            self._json_values
            and isinstance(self.value_type, type)
            and issubclass(self.value_type, Record)
        )
        self._model = self.value_type if is_record else None
        self._model_names = (
            list_faust_attribute_names(self._model) if is_record else frozenset[str]()
        )
        self._encode_untyped = partial(encode_typed_value, on_hinted=self._check_read_back)
        self._is_untyped = self.value_type is None and self._json_values
        if self.declared is not None:
            self.stable = frozenset[type[Any]]()
            self._encode_any = self.declared.encode_with_copy
            self._decode_any = self.decode_json
        elif self._is_untyped:
            self._encode_any = self._encode_untyped
            self._decode_any = self.decode_json
        else:
            self._decode = build_value_decoder(
                registry, self.value_type, serializer, ModelDataOrigin.STORED
            )
            self._encode_any, self._decode_any = self._encode_typed, self._decode_typed
        self._templates = ValueTemplates(self.value_type, self._decode_any)
        has_shortcuts = self._has_shortcuts = self._json_values and type(registry) is Registry
        self._has_plain_integers = has_shortcuts and int in self.stable
        self._encode_flat, self._decode_flat = self._build_flat_codec()

    def _build_flat_codec(
        self,
    ) -> tuple[Callable[[Any], bytes | None] | None, Callable[[bytes], Any] | None]:
        """Return the generated encoder and decoder of the value type. Both may return None."""
        cls: Any = self.value_type
        if not (self._has_shortcuts and isinstance(cls, type)):
            return None, None
        if self._model and (specialize := get_record_specializer(cls, is_stored=True)):
            return get_flat_record_encoder(cls), specialize(_decline)
        if self.declared and (specialize := get_stored_struct_specializer(cls)):
            return get_flat_struct_encoder(cls, STORED_START), specialize(_decline)
        return None, None

    def encode_with_copy(
        self, value: Any, replaced: bytes | None = None, seen: bytes | None = None
    ) -> tuple[bytes, Any]:
        """Return the bytes of a value, and its decoded copy if encoding has made one anyway.

        ``replaced`` is the entry's present row, whose unknown fields new objects inherit.
        ``seen`` is a row that this process has encoded or decoded. If it is ``replaced``, it is not
        decoded again, unless the table is known to have such fields.
        """
        cls = value.__class__
        if cls is int and self._has_plain_integers:
            return b"%d" % value, None
        templates = self._templates
        try:
            if cls is UnreadValue:
                return self._encode_unread(value, replaced, seen)
            keeper = self.unknown_fields
            if (
                replaced is not None
                and (replaced is not seen or keeper.has_found_any)
                and self.has_fields_to_inherit(replaced)
            ):
                return self._encode_replacement(value, replaced)
            if keeper.by_id:
                return keeper.encode(self._encode_any, value)
            if (
                cls is self.value_type and self._encode_flat and (row := self._encode_flat(value))
            ) or (cls in templates.accessors and (row := templates.encode(value))):
                return row, None
            encoded = self._encode_any(value)
        except (RecursionError, DictKeyCollisionError) as error:
            raise explain_encoding_error(self._table.name, error) from None
        if templates.values_to_skip > 0:
            templates.values_to_skip -= 1
        elif self._has_shortcuts:
            templates.add(value, encoded[0])
        return encoded

    @property
    def can_add_items(self) -> bool:
        """Whether the row of a collection can be joined from the rows of its parts."""
        declared = self.declared
        is_itemwise = self._is_untyped if declared is None else declared.form.cls in COLLECTIONS
        return is_itemwise and not self.unknown_fields.has_found_any

    def _encode_unread(
        self, value: UnreadValue, replaced: bytes | None, seen: bytes | None
    ) -> tuple[bytes, Any]:
        is_own = value.source is self._stored_table.appends and replaced is seen
        can_add = is_own and self.can_add_items and not value.is_decoded
        if can_add and (row := value.encode(self._encode_any)) is not None:
            return row, None
        return self.encode_with_copy(value.decode(), replaced, seen)

    def has_fields_to_inherit(self, row: bytes) -> bool:
        """Return whether a stored value has unknown fields that its replacement must keep."""
        if not self._declares_objects and (not self._is_untyped or row.find(b'"__faust"') < 0):
            return False
        if self._stored_table.materialized_topics:
            return False
        if self._decode_flat and self._decode_flat(row) is not None:
            return False  # The shortcuts decode only values that have exactly the class's fields.
        if self._templates.readers and self._templates.decode(row) is not None:
            return False
        keeper = self.unknown_fields
        return keeper.finds_fields(self.decode_value, row) and keeper.should_inherit

    def _encode_replacement(self, value: Any, replaced: bytes) -> tuple[bytes, Any]:
        if self.declared is not None and self.value_type is not None and isinstance(value, dict):
            value = self.declared.convert_to_declared_type({**value})
        decode_replaced = partial(self._decode_any, replaced)
        return self.unknown_fields.encode_replacement(self._encode_any, value, decode_replaced)

    def decode_value(self, row: bytes) -> Any:
        """Decode a stored value."""
        if self._has_plain_integers and row.isdigit():
            try:
                return parse_strict_json(row)
            except ValueError:
                pass  # Raw bytes, such as b"007".
        if self._decode_flat and (value := self._decode_flat(row)) is not None:
            return value
        if self._templates.readers and (value := self._templates.decode(row)) is not None:
            return value
        return self._decode_any(row)

    def encode_json(self, value: Any) -> tuple[bytes, Any]:
        """Encode a value with the `declared` codec, or else as in a table without a type."""
        declared = self.declared
        encode = self._encode_untyped if declared is None else declared.encode_with_copy
        try:
            return self.unknown_fields.encode(encode, value)
        except (RecursionError, DictKeyCollisionError) as error:
            raise explain_encoding_error(self._table.name, error) from None

    def decode_json(self, row: bytes) -> Any:
        """Decode a value with the `declared` codec, or else as in a table without a type."""
        declared = self.declared
        if declared is not None:
            return call_with_keeper(self.unknown_fields, declared.decode_value, row)
        if row.find(b'"__faust"') < 0:
            return decode_typed_value(row)
        return call_with_keeper(self.unknown_fields, decode_typed_value, row)

    def decode_member(self, text: bytes) -> Any:
        """Decode a member of a set table. Members are stored without hints."""
        declared = self.declared
        if declared is None:
            return self.decode_value(text)
        return declared.convert_json(text)

    def encode_value(self, value: Any) -> bytes:
        """Encode a value as Faust does."""
        if value.__class__ is int and self._has_plain_integers:
            return b"%d" % value
        return self.encode_with_copy(value)[0]

    def _encode_typed(self, value: Any) -> tuple[bytes, Any]:
        if self._is_json_model and isinstance(value, ModelT):
            return encode_typed_value(value, self.value_type, self._check_read_back)
        if self._is_json_model and isinstance(value, tuple):
            return encode_typed_value(value)  # The type hint keeps it from being read as a list.
        encoded = encode_table_value(self._registry, self.value_type, value, self._value_serializer)
        return b"null" if encoded is None else encoded, None

    def _check_read_back(self, value: Any, row: bytes) -> None:
        """Refuse a value with a part that would be read back unequal."""
        has_state = isinstance(value, Record) and read_state_hint(row, BY_ROW) is not None
        if has_state or not has_unlisted_part(value):
            return
        table = self._table
        diagnostics = get_context(table.app).diagnostics
        if diagnostics.is_silenced(DiagnosticKind.VALUE_TYPE_MISSING, table.name):
            return
        found = decode_typed_value(row, self._model if isinstance(value, ModelT) else None)
        if (change := find_changed_part(value, found)) is not None:
            part, returned = (type(each).__qualname__ for each in change)
            diagnostics.refuse(
                DiagnosticKind.VALUE_TYPE_MISSING,
                table=table.name,
                meaning=f"the table's value_type= does not name the class {part}, so a value of "
                f"that class would be read back as an unequal {returned}",
            )

    def _decode_model(self, row: bytes) -> Any:
        return decode_typed_value(row, self.value_type)

    def _keep_unknown_fields(self, value: Any, row: bytes) -> Any:
        """Return a decoded model. Faust has made attributes of unknown fields, but drops those."""
        if value.__class__ is self._model and not self._model_names.issuperset(value.__dict__):
            stored = cast("dict[str, Any]", read_json(row))
            members = stored.items()
            if unknown := {name: each for name, each in members if name not in self._model_names}:
                self.unknown_fields.on_restored(value, unknown, [*self._model_names - {*stored}])
        return value

    def _decode_typed(self, row: bytes) -> Any:
        if row[-1:] == b"}" and self._is_json_model and row.count(b'"__faust"') <= 1:
            # The usual model: no write time, hint or nested model.
            return self._keep_unknown_fields(self._decode(row), row)
        if self._json_values:
            row = strip_write_time(row)
        if self._is_json_model and has_hints_or_nested_models(row):
            return call_with_keeper(self.unknown_fields, self._decode_model, row)
        if self._json_values and row.endswith(b"null"):
            return None
        if self.value_type is int and b"." in row:
            # Faust's decoder would cut off the fraction.
            number = decode_typed_value(row)
            if number.__class__ is float and not number.is_integer():
                return number
        return self._keep_unknown_fields(self._decode(row), row)


def _decline(row: bytes) -> None:
    del row


_CLASS_NAME = re.compile(rb',?"__faust":\{"ns":"[^"]*"\}')

_UNUSUAL_NUMBER = re.compile(rb"\d(?:\.0\b|e|\d{18})")
"""Matches JSON numbers to normalize: floats like ``1.0``, and integers too large for orjson."""


def canonicalize_row(row: bytes) -> bytes:
    """Normalize an encoded table value, so that equal values have identical bytes.

    The result does not depend on the order of fields or set members, on number formats (1 or 1.0),
    or on the names of Faust models. A value that is not JSON is returned unchanged.
    """
    row = strip_write_time(row)
    try:
        text = _CLASS_NAME.sub(b"", row)
        if not has_type_hint(row):
            ordered = orjson.dumps(orjson.loads(text), option=orjson.OPT_SORT_KEYS)
            if not _UNUSUAL_NUMBER.search(ordered):
                return ordered
        value = read_json(text)
        if (hint := read_trailing_hint(row)) is not None:
            with suppress(ValueDecodeError, LookupError):  # the type hint refers to a model
                value = apply_type_hint(value, hint)
        return encode_canonical_key(value)
    except ValueError, TypeError, RecursionError:
        return row


def _faust_decodable_type(value_type: Any) -> Any:
    """Return ``value_type`` if it is a scalar or a class with fields; otherwise None.

    Faust cannot decode other types, such as ``list[int]``. In stock Faust, a table value of
    such a type keeps its type while it is in memory, but loses it when the worker restarts.
    """
    if value_type in _SCALARS or has_fields(value_type):
        return value_type
    if isinstance(value_type, type) and issubclass(value_type, ModelT):
        return value_type
    return None


_SCALARS = (int, float, Decimal, str, bytes)


def _get_round_trip_safe_classes(value_type: Any, serializer: Any) -> frozenset[type[Any]]:
    """Return the classes whose values are unchanged by encoding and decoding."""
    if value_type is bytes and serializer == "raw":
        return frozenset({bytes})
    if not is_json_serializer(serializer):
        return frozenset()
    if value_type is None:
        return frozenset({int, float, bool, str})
    return frozenset({value_type}) & frozenset({int, float, str})
