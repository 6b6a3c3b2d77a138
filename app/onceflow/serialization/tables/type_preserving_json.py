"""Encodes table values as JSON, in a way that preserves their Python types.

JSON has no dates, sets, tuples, or numeric dict keys. After a restart, stock Faust
therefore returns such values as plain JSON. With this module, a value is the same before
and after a restart.

A stored value (a *row*) consists of Faust's JSON and up to two hints. The hints are
encoded as whitespace, which every JSON reader skips. Stock Faust can therefore read the
changelog. onceflow can also read Faust's values, which have no hints. Most values need no
hint, and detecting this costs one extra comparison.

**Type hint.** This hint follows the JSON, and names the types that the JSON has lost.
Faust models need no type hint, because Faust stores their class name. Any other class is
preserved only if this module lists it, or if the table declares a type. Otherwise the
value is restored as plain JSON: an enum member becomes its value, and a dataclass becomes
a dict.

A reader fails on a type name that it does not know. So that a rollback can read all entries,
never add a new name to type hints.

**State hint.** This hint holds further details, such as a time zone or a private
attribute. It is a patch that turns the JSON into the value's full state; see
`json_type_patches`.

`stored_value` places the hints in the row.
"""

from __future__ import annotations

import math
from ast import literal_eval
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cache, lru_cache
from itertools import chain, groupby, repeat
from typing import Any, cast
from uuid import UUID

import orjson
from faust.exceptions import ValueDecodeError
from faust.models import Record, fields
from faust.models.base import registry
from faust.types import ModelT

from onceflow.serialization.builtin_scalar_conversion import (
    may_convert_to_builtin_scalar,
    to_builtin_scalar,
)
from onceflow.serialization.json_parsing import (
    FloatWithSourceDigits,
    NestedTooDeepError,
    copy_bytes_to_free_spare_buffer,
    encode_simple_json,
    parse_iso_time,
    read_json,
)
from onceflow.serialization.libraries.type_annotations import CLASSES_CACHED_MAX
from onceflow.serialization.stored_value import (
    BY_ROW,
    NO_PATCH,
    encode_hint,
    has_time_or_model_hint,
    has_type_hint,
    insert_state_hint,
    read_state_hint,
    read_trailing_hint,
    strip_write_time,
)
from onceflow.serialization.tables.encoded_items import restore_set
from onceflow.serialization.tables.encoding_errors import DictKeyCollisionError
from onceflow.serialization.tables.json_type_patches import (
    TypeTaggedValue,
    apply_json_patch,
    compute_json_patch,
)
from onceflow.serialization.tables.object_attribute_access import list_faust_attribute_names
from onceflow.serialization.tables.object_serialization import (
    ANY,
    FACTORIES,
    UNTYPED,
    StateCodec,
    UnstorableError,
    capture_state,
    get_state_codec,
    iter_nested_codecs,
    restore_from_state,
)
from onceflow.serialization.tables.scalar_serialization import get_zone_name
from onceflow.serialization.tables.unknown_fields import current_keeper
from onceflow.serialization.topics.flat_records import FlatRecordEncoder, build_flat_record_encoder
from onceflow.serialization.topics.json_codec import (
    format_json_key,
    get_faust_model_options,
    has_own_init,
    write_table_json,
)

type HintedRowCheck = Callable[[Any, bytes], None]

_STRICT = (
    orjson.OPT_PASSTHROUGH_SUBCLASS
    | orjson.OPT_PASSTHROUGH_DATETIME
    | orjson.OPT_PASSTHROUGH_DATACLASS
)
"""Options that make orjson raise an error for values whose Python type JSON would lose.

The options cover most of these values, including datetimes and dataclasses.
"""

_BUILT_IN = frozenset({dict, list, str, int, float, bool, type(None)})
_NESTED = frozenset({dict, list})
_ARE_PLAIN = frozenset({str, int, bool, type(None)}).issuperset
"""A function that checks whether all given classes are str, int, bool or NoneType.

`encode_simple_json` encodes values of these classes losslessly.
"""
_ARE_TEXT = frozenset({str}).issuperset
_MODEL = "__faust"
_MODEL_BYTES = b'"__faust"'


_LEAVES: dict[type[Any], tuple[str, Callable[[Any], Any]]] = {
    datetime: ("datetime", parse_iso_time),
    date: ("date", date.fromisoformat),
    time: ("time", time.fromisoformat),
    Decimal: ("decimal", Decimal),
    UUID: ("uuid", UUID),
    bytes: ("bytes", literal_eval),
}
"""Maps each class that is written as a JSON string to the pair (type name, parser).

The type name is stored with the value. The parser restores the value from the string.
"""

_KEYS: dict[type[Any], tuple[str, Callable[[Any], Any]]] = {
    int: ("int", int),
    float: ("float", lambda text: math.nan if text == "null" else float(text)),
    bool: ("bool", "true".__eq__),
    type(None): ("none", lambda _: None),
    **_LEAVES,
}
"""Maps each supported class of dict keys to the pair (type name, parser).

JSON turns every dict key into a string. The type name is stored with the dict, so that the parser
can restore the original keys.
"""

_LISTS: dict[type[Any], str] = {
    list: "list",
    tuple: "tuple",
    set: "set",
    frozenset: "frozenset",
    deque: "deque",
}
_MAPPINGS: dict[type[Any], str] = {dict: "dict", Counter: "Counter", OrderedDict: "OrderedDict"}
_LISTED = frozenset({*_BUILT_IN, *_LEAVES, *_LISTS, *_MAPPINGS, defaultdict, timedelta})
"""The classes whose instances can be restored from their JSON and a stored type name."""

_KEY_READERS = dict(_KEYS.values())
_READERS: dict[str, Callable[[Any], Any]] = {
    **dict(_LEAVES.values()),
    **{name: made for made, name in (*_LISTS.items(), *_MAPPINGS.items())},
    **{name: lambda _, number=float(name): number for name in ("nan", "inf", "-inf")},
    "set": restore_set,
    "timedelta": lambda exactly: timedelta(microseconds=int(exactly)),
}
"""Maps each stored type name to the function that restores such a value from JSON."""


def encode_typed_value(
    value: Any, given: type[Any] | None = None, on_hinted: HintedRowCheck | None = None
) -> tuple[bytes, Any]:
    """Encode a table value as JSON, plus hints that preserve its Python types.

    ``given`` is the Faust model that the table declares for its values. If it is None, a model
    is identified by the ``__faust`` field in its JSON. ``on_hinted`` gets each value that is more
    than plain JSON, and its bytes.

    Returns:
        A pair (bytes, copy). ``copy`` equals what `decode_typed_value` returns for the bytes,
        so the caller need not decode them. It is None unless encoding created a copy anyway.

    Raises:
        TypeError: a part of the value has no JSON representation.
        DictKeyCollisionError: two keys of a dict are the same in JSON.
    """
    cls = value.__class__
    if cls is int:
        return b"%d" % value, None
    if (
        cls is str
        or (cls is list and _ARE_PLAIN(map(type, value)))
        or (
            cls is dict
            and _ARE_PLAIN(map(type, value.values()))
            and _ARE_TEXT(map(type, value))
            and _MODEL not in value
        )
    ):
        try:
            return encode_simple_json(value), None if cls is str else value.copy()
        except ValueError:
            return _write_with_hints(value, given), None
    keeper = None if given is None and cls in _BUILT_IN else current_keeper.get()
    if keeper is not None and keeper.has_fields_to_write:
        return _write_and_check(value, given, on_hinted), None  # It may have unknown fields.
    encode_flat = None if cls in _BUILT_IN else get_flat_record_encoder(cls)
    row = None if encode_flat is None else encode_flat(value)
    if row is not None and (
        cls is given
        or (given is None and _includes_class_metadata(value) and row.count(_MODEL_BYTES) == 1)
    ):
        return row, None
    return _write_with_round_trip(value, given, on_hinted)


@lru_cache(CLASSES_CACHED_MAX)
def get_flat_record_encoder(cls: type[Any]) -> FlatRecordEncoder | None:
    """Return the `FlatRecordEncoder` of a Faust record class, or None if it cannot have one.

    Typical reasons for None are that the class customizes its JSON, or that Faust might change
    the values when it decodes them. For example, the class may coerce its fields.
    """
    encode = build_flat_record_encoder(cls)
    return None if encode is None or _get_defaulted_fields(cls) is None else encode


def _write_with_round_trip(
    value: Any, given: type[Any] | None, on_hinted: HintedRowCheck | None
) -> tuple[bytes, Any]:
    """Encode a table value as JSON, and decode it again to check that nothing is lost.

    For example, a tuple comes back as a list. In such a case, hints that restore the value
    are added to the JSON.

    Returns:
        The encoded value, and the decoded copy from the check, which saves the caller from
        decoding again. The second item is None if there is no usable copy.
    """
    cls = value.__class__
    is_model = cls not in _BUILT_IN and isinstance(value, ModelT)
    plain: Any = value.to_representation() if is_model else value
    try:
        row = copy_bytes_to_free_spare_buffer(orjson.dumps(plain, None, _STRICT))
    except TypeError:
        return _write_and_check(value, given, on_hinted), None
    if cls is float and plain - plain == 0.0:
        return row, None
    # orjson also writes tuples, UUIDs and NaN, but they are read back as something else.
    copy = read_json(row)
    if copy == plain:
        models = row.count(_MODEL_BYTES)
        if models == 0 and not is_model:
            return row, copy
        is_named = is_model and (
            cls is given or (given is None and models == 1 and _MODEL in plain)
        )
        if is_named and not _is_altered_by_faust_decoding(value):
            return row, None
    return _write_and_check(value, given, on_hinted), None


def _write_and_check(value: Any, given: type[Any] | None, check: HintedRowCheck | None) -> bytes:
    row = _write_with_hints(value, given)
    if check is not None:
        check(value, row)
    return row


def decode_typed_value(row: bytes, given: type[Any] | None = None) -> Any:
    """Decode a stored table value, and restore its original Python types.

    ``given`` is the Faust model that the table declares, as for `encode_typed_value`. Bytes that
    are not JSON are returned unchanged, because stock Faust stores raw bytes.

    Raises:
        NestedTooDeepError: the JSON is nested too deeply to read.
        ValueDecodeError: the value is a Faust model that the program does not define.
    """
    try:
        value = read_json(row)
    except NestedTooDeepError:
        raise
    except ValueError:
        return strip_write_time(row)
    if value.__class__ is int:
        return value
    if has_type_hint(row) and has_type_hint(row := strip_write_time(row)):
        found = apply_stored_state_hint(row, BY_ROW)
        if found is not None:
            return restore_from_state(found[0], _get_state_hint_codec(value, found[0], given))
    elif given is None and row.find(_MODEL_BYTES) < 0:
        return value
    return restore_json_types(value, row, given)


def restore_json_types(value: Any, row: bytes, given: type[Any] | None) -> Any:
    """Apply the type hint of ``row`` to its parsed JSON, and construct the Faust models in it."""
    if has_type_hint(row) and (hint := read_trailing_hint(row)) is not None:
        return apply_type_hint(value, hint)
    if value.__class__ is dict and (given is not None or _MODEL in value):
        options = get_faust_model_options(given) if given else None
        namespace = options.namespace if options else _get_model_namespace(value)
        return _create_model(namespace, _restore_nested_models(value, is_top=True))
    return _restore_nested_models(value) if row.find(_MODEL_BYTES) > 0 else value


def is_preserved_by_type_hint(cls: type[Any]) -> bool:
    """Return whether instances of ``cls`` keep their class in a table that declares no type."""
    return cls in _LISTED or issubclass(cls, ModelT)


def has_hints_or_nested_models(row: bytes) -> bool:
    """Return whether an encoded Faust model has a type hint or contains other models.

    Such a model needs `decode_typed_value`. Faust's own decoder would not apply the hint or
    restore the nested models.
    """
    return has_type_hint(row) or row.count(_MODEL_BYTES) > 1


def _write_with_hints(value: Any, given: type[Any] | None) -> bytes:
    """Encode a value as JSON, plus the hints that are needed to restore it exactly.

    There are two kinds of hint, and each is added only if it is needed:

    - A *type hint* names the Python types that JSON loses, such as tuple or datetime.
    - A *state hint* holds further details, such as a time zone or a private attribute.
    """
    row = write_with_type_hint(value, given)
    may_need_state = _MODEL_BYTES in row or has_time_or_model_hint(row) or given is not None
    if not (may_need_state and _needs_state_hint(value, _accept_any_class)):
        return row
    is_named = value.__class__ is given or (given is None and _includes_class_metadata(value))
    try:
        state = capture_state(value, get_state_codec(value.__class__) if is_named else UNTYPED)
    except UnstorableError as error:
        # The model's own coercions may restore the part.
        if (
            isinstance(value, Record)
            and _is_altered_by_faust_decoding(value)
            and decode_typed_value(row, given) != value
        ):
            raise TypeError(
                f"A value of class {type(value).__qualname__} would not be read back as it is: "
                f"{error}. Nothing was written. Store that part as plain data, or declare its "
                "class as the type of its field. See 'onceflow docs table-values'."
            ) from error
        return row
    return add_state_hint(row, state, BY_ROW)


def _includes_class_metadata(value: Any) -> bool:
    return isinstance(value, Record) and get_faust_model_options(value).include_metadata


def _get_state_hint_codec(data: Any, state: Any, given: type[Any] | None) -> StateCodec:
    """Return the codec that restores a table value from ``state``.

    It must be the same codec that `_write_with_hints` chose when it stored the value.

    Args:
        data: the value's plain JSON, already parsed.
        state: the data from which the exact Python value is restored. It includes details
            that the JSON omits, such as the name of a time zone.
        given: the table's declared Faust model, or None.
    """
    if state.__class__ is TypeTaggedValue and state.name:
        return UNTYPED if given is None else get_state_codec(given)
    return get_state_codec(given or _find_model_class(_get_model_namespace(data)))


def _accept_any_class(cls: Any) -> bool:
    del cls
    return True


def _needs_state_hint(value: Any, is_expected: Callable[[Any], bool]) -> bool:
    """Return whether restoring a value takes more than its JSON and its type names.

    For example, a datetime may also need the name of its time zone. Such details are stored
    in a *state hint*.

    ``is_expected(cls)`` returns whether instances of ``cls`` can normally be restored without
    a state hint.
    """
    cls = value.__class__
    if cls is datetime or cls is time:
        return bool(value.fold or get_zone_name(value))
    if isinstance(value, Record):
        if (keeper := current_keeper.get()) is not None and keeper.get_fields_to_write(value):
            return True
        members = value.asdict().values()
        return _is_altered_by_faust_decoding(value) or any(
            _needs_state_hint(each, _LISTED.__contains__) for each in members
        )
    if not (is_expected(cls) or cls is FloatWithSourceDigits or cls.__module__ == "numpy"):
        return True
    if isinstance(value, dict):
        value = [*value, *value.values()]
    is_container = isinstance(value, list | tuple | set | frozenset | deque)
    return is_container and any(_needs_state_hint(each, is_expected) for each in value)


def _is_altered_by_faust_decoding(value: Any) -> bool:
    """Return whether Faust might decode a model's JSON into a different value.

    For example, a field that is None comes back as the field's default. The model's class may
    also run code during decoding, such as coercions or ``__post_init__``.
    """
    names = _get_defaulted_fields(value.__class__)
    # Faust puts a field's default in the place of null.
    return names is None or (bool(names) and None in map(value.__dict__.get, names))


@cache
def _get_defaulted_fields(model: Any) -> tuple[str, ...] | None:
    """Return the names of a Faust model's fields that have a default other than None.

    Faust decodes a null in such a field as the default, so a value of None would be lost.

    Return None if Faust's decoder might change the model in other ways too, for example
    because it coerces values.
    """
    if not issubclass(model, Record):
        return ()
    options = get_faust_model_options(model)
    descriptors = cast("list[fields.FieldDescriptor[Any]]", [*options.descriptors.values()])
    runs_code = (
        options.coerce
        or options.coercions
        or options.validation
        or hasattr(model, "__post_init__")
        or has_own_init(model)
        or any(
            each.exclude or each.coerce or type(each).__module__ != fields.__name__
            for each in descriptors
        )
    )
    is_tagged = any(each.tag for each in descriptors)
    classes = (
        each.cls for each in iter_nested_codecs(get_state_codec(model)) if each.cls is not None
    )
    has_others = not all(cls in _LISTED or issubclass(cls, Record) for cls in classes)
    if (runs_code or has_others) and not is_tagged:
        return None
    return tuple(name for name, default in options.defaults.items() if default is not None)


def add_state_hint(row: bytes, state: Any, kind: bytes) -> bytes:
    """Return the JSON in ``row`` with a state hint added.

    JSON loses details of a value, such as a time zone. A *state hint* preserves these details. It
    is a patch that turns the JSON into ``state``, the value's complete data. The hint is encoded
    as whitespace, so other JSON readers skip it.

    ``kind`` is the hint's prefix, such as `BY_TYPE`, which says how to decode the hint.
    """
    return insert_state_hint(row, kind, _compute_row_patch(row, state))


def _compute_row_patch(row: bytes, state: Any) -> Any:
    """Return the patch that turns the JSON in ``row`` into ``state``.

    ``row`` is a value's plain JSON, which may lack details such as types. ``state`` includes
    those details, so the value can be restored from it exactly.
    """
    if state.__class__ is TypeTaggedValue:
        return ["t", state.name, state.detail, _compute_row_patch(row, state.data)]
    try:
        if orjson.dumps(state, None, _STRICT) == row:
            return NO_PATCH
    except TypeError:
        pass  # It has tags, or numbers beyond 64 bits.
    return compute_json_patch(read_json(row), state)


def apply_stored_state_hint(row: bytes, kind: bytes) -> tuple[Any] | None:
    """Decode the JSON in ``row``, and apply the state hint that is stored with it.

    A state hint is a patch that restores details that the JSON lacks, such as a time zone. It
    begins with a prefix that identifies its kind; see `add_state_hint`.

    Return None if ``row`` has no state hint with the prefix ``kind``. Otherwise return the
    patched data in a 1-tuple, because the data itself may be None.
    """
    patch = read_state_hint(row, kind)
    return None if patch is None else (apply_json_patch(read_json(row), patch),)


def write_with_type_hint(value: Any, given: type[Any] | None = None) -> bytes:
    """Encode a value as Faust's JSON, followed by a type hint if the value needs one.

    The type hint names the Python types that cannot be recovered from the JSON alone. Further
    details, such as time zone names, are not stored; `add_state_hint` can add them.

    ``given`` is the class that the value is expected to have, if known. A Faust model of any
    other class always gets a hint.
    """
    row, hint = write_table_json(value), build_type_hint(value)
    if given is not None and isinstance(value, ModelT):
        whole = [_format_model_name(value), None]
        if value.__class__ is not given:
            hint = hint or whole
        elif hint == whole:
            hint = None
    return row if hint is None else row + encode_hint(hint)


def build_type_hint(value: Any) -> Any:
    """Return a type hint: the type information that is lost when a value is written as JSON.

    The hint is None if nothing is lost. Otherwise its form depends on the value:

    - For a scalar, it is a string, such as ``"datetime"``.
    - For a sequence or a set, it is ``[type name, member hints]``.
    - For a mapping, it is ``[type name, value hints, key hints]``.

    The hints of members, values and keys are run-length encoded. For example, a tuple of two
    datetimes has the hint ``["tuple", [2, "datetime"]]``.

    Raises:
        DictKeyCollisionError: two keys of a mapping have the same JSON, as 1 and "1" do.
    """
    value = to_builtin_scalar(value)
    cls = value.__class__
    if cls is float:
        return None if math.isfinite(value) else str(value)
    if isinstance(value, ModelT):
        return _build_model_hint(value)
    if isinstance(value, dict):
        return _build_mapping_hint(cast("dict[Any, Any]", value))
    if isinstance(value, timedelta):
        return f"timedelta {value // timedelta(microseconds=1)}"
    name = "tuple" if issubclass(cls, tuple) else _LISTS.get(cls)
    if name is None:
        return _build_scalar_hint(value) if cls in _LEAVES else None
    members = _build_member_hints(value)
    if isinstance(value, deque) and value.maxlen is not None:
        name = f"deque {value.maxlen}"
    return None if cls is list and members is None else [name, members]


def _build_member_hints(members: Iterable[Any]) -> list[Any] | None:
    if any(map(_may_have_hint, {*map(type, members)})):
        return _run_length_encode(map(build_type_hint, members))
    return None


@lru_cache(CLASSES_CACHED_MAX)
def _may_have_hint(cls: type[Any]) -> bool:
    is_listed = cls in _LEAVES or cls in _LISTS or may_convert_to_builtin_scalar(cls)
    return is_listed or issubclass(cls, float | ModelT | dict | timedelta | tuple)


def _build_scalar_hint(value: Any) -> str:
    name = _LEAVES[value.__class__][0]
    # orjson writes 10 ms of a time as 100, and omits the seconds of a UTC offset.
    is_exact = not isinstance(value, datetime | time) or (
        name == "datetime" and not (value.utcoffset() or timedelta()).seconds % 60
    )
    return name if is_exact else f"{name} {value.isoformat()}"


def _build_mapping_hint(value: dict[Any, Any]) -> Any:
    name = _MAPPINGS.get(value.__class__, "dict")
    if isinstance(value, defaultdict):
        factory = value.default_factory
        if factory is not None and factory in FACTORIES.values():
            name = f"defaultdict {factory.__name__}"
    members = _build_member_hints(value.values())
    keys = None
    if {*map(type, value)} - {str}:
        if len({*map(format_json_key, value)}) < len(value):
            raise DictKeyCollisionError.from_keys(value)
        keys = _run_length_encode(
            _KEYS[type(key)][0] if type(key) in _KEYS else None for key in value
        )
    is_whole = name == "dict" and members is None and keys is None and _MODEL not in value
    return None if is_whole else [name, members, keys]


def _build_model_hint(value: ModelT) -> Any:
    """Return the type hint to store with a Faust model, or None if no hint is needed.

    The hint is the list ``[model name, hints for the fields]``. No hint is needed if Faust can
    restore the model from its JSON alone.
    """
    options = get_faust_model_options(value)
    plain = cast("dict[str, Any]", value.to_representation())
    members = _run_length_encode(build_type_hint(member) for member in plain.values())
    if members is not None:
        data = read_json(write_table_json(plain))
        with suppress(TypeError, ValueError):  # A coercion does not take the JSON of its field.
            members = None if type(value).from_data(data) == value else members
    return (
        None
        if members is None and options.include_metadata
        else [_format_model_name(value), members]
    )


def _format_model_name(value: ModelT) -> str:
    return f"model {cast('Any', value)._options.namespace}"  # noqa: SLF001 - as above


def _run_length_encode(hints: Iterable[Any]) -> list[Any] | None:
    """Run-length encode type hints as ``[count, hint, count, hint, ...]``.

    Return None if every hint is None.
    """
    runs = [(sum(1 for _ in run), hint) for hint, run in groupby(hints)]
    return None if all(hint is None for _, hint in runs) else list(chain.from_iterable(runs))


def _run_length_decode(runs: list[Any] | None) -> Iterator[Any]:
    """Yield the type hints encoded in ``[count, hint, count, hint, ...]``.

    This reverses `_run_length_encode`. After the last hint, the iterator yields None ("no
    hint") forever.
    """
    runs = runs or []
    each = (repeat(hint, count) for count, hint in zip(runs[::2], runs[1::2], strict=True))
    return chain(chain.from_iterable(each), repeat(None))


def apply_type_hint(part: Any, hint: Any) -> Any:
    """Restore the original Python value from decoded JSON and its type hint.

    Raises:
        ValueDecodeError: the value is a Faust model that the program does not define.
    """
    if hint is None:
        return _restore_nested_models(part)
    if isinstance(hint, str):
        name, _, exactly = hint.partition(" ")
        return _READERS[name](exactly or part)
    name, of_members, *of_keys = hint
    kind, _, detail = name.partition(" ")
    members = _apply_hints_to_members(part, of_members, *of_keys)
    if kind == "model":
        return _create_model(detail, members)
    if kind == "defaultdict":
        return defaultdict(FACTORIES[detail], members)
    return deque(members, int(detail)) if detail else _READERS[kind](members)


def _restore_nested_models(part: Any, *, is_top: bool = False) -> Any:
    """Convert the dicts with ``__faust`` metadata in decoded JSON into Faust models.

    A dict stays a dict if the program does not define its model. If ``is_top`` is true, only the
    dicts inside ``part`` are converted.
    """
    if part.__class__ is list:
        return [
            _restore_nested_models(member) if member.__class__ in _NESTED else member
            for member in part
        ]
    if part.__class__ is not dict:
        return part
    for name, member in part.items():
        if member.__class__ in _NESTED and name != _MODEL:
            part[name] = _restore_nested_models(member)
    namespace = None if is_top else _get_model_namespace(part)
    return _create_model(namespace, part) if namespace in registry else part


def _apply_hints_to_members(part: Any, of_members: Any, of_keys: Any = None) -> Any:
    if part.__class__ is list:
        if of_members is None and _NESTED.isdisjoint(map(type, part)):
            return part
        return [
            apply_type_hint(member, hint)
            for member, hint in zip(part, _run_length_decode(of_members))  # noqa: B905 - the hints are endless
        ]
    hints = zip(part.items(), _run_length_decode(of_members), _run_length_decode(of_keys))  # noqa: B905 - as above
    return {
        (name if of_key is None else _KEY_READERS[of_key](name)): apply_type_hint(member, hint)
        for (name, member), hint, of_key in hints
    }


def _get_model_namespace(members: dict[Any, Any]) -> Any:
    """Return the model namespace in a dict's ``__faust`` metadata, or None."""
    named = members.get(_MODEL)
    return named.get("ns") if isinstance(named, dict) else None


def _find_model_class(namespace: Any) -> Any:
    """Return the Faust model class with this namespace, or raise `ValueDecodeError`."""
    model = registry.get(namespace)
    if model is None:
        raise ValueDecodeError(
            f"The value was serialized from the model {namespace}, which this application does not "
            "define: the class was renamed or moved, or is not imported. Import the class, or set "
            "namespace= on it to that name."
        )
    return model


def _create_model(namespace: Any, members: dict[str, Any]) -> Any:
    """Create a Faust model from its JSON members."""
    model = _find_model_class(namespace)
    for field in model._options.descriptors.values():  # noqa: SLF001 - Faust's list
        if field.output_name != field.input_name and field.output_name in members:
            members[field.input_name] = members.pop(field.output_name)
    value = model.from_data(members)
    if (keeper := current_keeper.get()) is not None and isinstance(value, Record):
        known = list_faust_attribute_names(value.__class__)
        if not known.issuperset(members):
            unknown = (each for each in members.items() if each[0] not in known)
            keeper.on_restored(value, {name: capture_state(e, ANY) for name, e in unknown}, [])
    return value
