"""Table values as JSON that restores their Python types.

JSON has no dates, sets, tuples, or numbers as keys of a mapping. Stock Faust returns such a value
as it was written until the worker restarts, and as bare JSON from then on. Here it is the same
before and after a restart.

The row is Faust's JSON, followed by a note of what JSON leaves out: a small JSON text, encoded in
whitespace, which every JSON reader skips. So stock Faust can read the changelog, and its own rows,
which have no notes, are read here. Most values need no note, and cost one comparison more.

Faust's models need no note, because Faust writes the name of their class with them. Without a
declared type, other classes that are not listed here are restored as plain JSON: members of an Enum
as their values, dataclasses as dicts.

Earlier releases fail on a name that they do not know, so the names in these notes are fixed. What
they cannot express, such as a time zone or a private attribute, goes into a *state note*: a patch
from the row's JSON to the state of the value (see `json_patches`). It is placed where no earlier
release looks. In an object or array, it follows the opening bracket. After a scalar, it is
whitespace at the end of the JSON text of the other note.
"""

from __future__ import annotations

import json
import math
import re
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

from onceflow.columns.json_parsing import (
    ExactFloat,
    NestedTooDeepError,
    packed,
    read_json,
    read_time,
    write_plain,
)
from onceflow.columns.scalar_conversion import plain_scalar
from onceflow.engine.serde.json_codec import json_of, model_options, name_of
from onceflow.engine.serde.json_patches import SAME, Tagged, patch_of, patched
from onceflow.engine.serde.object_state import (
    FACTORIES,
    UNTYPED,
    Form,
    UnstorableError,
    capture,
    form_of,
    forms_in,
    restore,
)
from onceflow.engine.serde.scalar_state import zone_of

_STRICT = (
    orjson.OPT_PASSTHROUGH_SUBCLASS
    | orjson.OPT_PASSTHROUGH_DATETIME
    | orjson.OPT_PASSTHROUGH_DATACLASS
)
"""With these options orjson refuses most values that JSON does not hold whole."""

_BUILT_IN = frozenset({dict, list, str, int, float, bool, type(None)})
_NESTED = frozenset({dict, list})
_ARE_PLAIN = frozenset({str, int, bool, type(None)}).issuperset
"""Says of classes whether `write_plain` takes them; JSON holds their values whole."""
_ARE_TEXT = frozenset({str}).issuperset
_MODEL = "__faust"
_MODEL_BYTES = b'"__faust"'

_BLANKS = " \t\n\r"
_SPACE = ord(" ")
_SPELLED = {
    byte: "".join(_BLANKS[byte >> shift & 3] for shift in (6, 4, 2, 0)) for byte in range(128)
}
_READ = {blanks.encode(): byte for byte, blanks in _SPELLED.items()}
"""The four whitespace characters that encode a byte of a note, and back."""

BY_TYPE = b"\r\t"
"""Begins a state note that is read with the table's declared type."""
_BY_ROW = b"\r "
"""Begins a state note in a table without a declared type, or of Faust's models."""
_BLANKS_AT = re.compile(rb"\s*").match
_NOTES_CACHED = 256
"""State notes that are kept decoded. The values of one table mostly share a few."""
_CACHED_BYTES_MAX = 2_000
"""The length of the longest of them, which bounds their memory."""

_LEAVES: dict[type[Any], tuple[str, Callable[[Any], Any]]] = {
    datetime: ("datetime", read_time),
    date: ("date", date.fromisoformat),
    time: ("time", time.fromisoformat),
    Decimal: ("decimal", Decimal),
    UUID: ("uuid", UUID),
    bytes: ("bytes", literal_eval),
}
"""Classes that are a text in JSON: their names in notes, and how the text is read."""

_KEYS: dict[type[Any], tuple[str, Callable[[Any], Any]]] = {
    int: ("int", int),
    float: ("float", lambda text: math.nan if text == "null" else float(text)),
    bool: ("bool", "true".__eq__),
    type(None): ("none", lambda _: None),
    **_LEAVES,
}
"""The same for a mapping's keys, which are all texts in JSON."""

_LISTS: dict[type[Any], str] = {
    list: "list",
    tuple: "tuple",
    set: "set",
    frozenset: "frozenset",
    deque: "deque",
}
_MAPPINGS: dict[type[Any], str] = {dict: "dict", Counter: "Counter", OrderedDict: "OrderedDict"}
_LISTED = frozenset({*_BUILT_IN, *_LEAVES, *_LISTS, *_MAPPINGS, defaultdict, timedelta})
"""The classes that notes restore."""

_KEY_READERS = dict(_KEYS.values())
_READERS: dict[str, Callable[[Any], Any]] = {
    **dict(_LEAVES.values()),
    **{name: made for made, name in (*_LISTS.items(), *_MAPPINGS.items())},
    **{name: lambda _, number=float(name): number for name in ("nan", "inf", "-inf")},
    "timedelta": lambda exactly: timedelta(microseconds=int(exactly)),
}
"""How each name in a note restores a value from JSON."""


def write_value(value: Any, given: type[Any] | None = None) -> tuple[bytes, Any]:
    """Return the row of a value in Faust's JSON, and a copy of the value or None.

    The copy, as `read_value` would return it, is a by-product and not always made. ``given`` is the
    model as which the table's rows are read; without one the row decides.

    Raises:
        TypeError: JSON has no form for a part of the value.
        ValueError: two keys of a mapping are the same in JSON.
    """
    cls = value.__class__
    if cls is int:
        return b"%d" % value, None
    if (cls is list and _ARE_PLAIN(map(type, value))) or (cls is dict and _is_flat(value)):
        try:
            return write_plain(value), value.copy()
        except ValueError:
            return _with_note(value, given), None
    return _written(value, given)


def _written(value: Any, given: type[Any] | None) -> tuple[bytes, Any]:
    """Write any value as `write_value` does; reading the row back shows whether it needs a note."""
    cls = value.__class__
    is_model = cls not in _BUILT_IN and isinstance(value, ModelT)
    plain = value.to_representation() if is_model else value
    try:
        row = packed(orjson.dumps(plain, None, _STRICT))
    except TypeError:
        return _with_note(value, given), None
    if cls is str or (cls is float and value - value == 0.0):
        return row, None
    # orjson also writes tuples, UUIDs and NaN, but they are read back as something else.
    copy = read_json(row)
    if copy == plain:
        models = row.count(_MODEL_BYTES)
        if models == 0 and not is_model:
            return row, copy
        is_named = is_model and (cls is given or (given is None and models == 1))
        if is_named and not _is_changed_by_faust(value):
            return row, None
    return _with_note(value, given), None


def _is_flat(value: dict[Any, Any]) -> bool:
    is_plain = _ARE_PLAIN(map(type, value.values()))
    return is_plain and _ARE_TEXT(map(type, value)) and _MODEL not in value


def read_value(row: bytes, given: type[Any] | None = None) -> Any:
    """Return the value of a row; ``given`` as for `write_value`.

    Bytes that are not JSON are returned unchanged: earlier versions and stock Faust wrote them so.

    Raises:
        NestedTooDeepError: the row cannot be read.
        ValueDecodeError: the row is a model that the program does not have.
    """
    try:
        value = read_json(row)
    except NestedTooDeepError:
        raise
    except ValueError:
        return row
    if value.__class__ is int:
        return value
    if is_noted(row):
        found, note = state_in(row, _BY_ROW), note_behind(row)
        if found is not None:
            return restore(found[0], _form_of_row(value, found[0], given))
        if note is not None:
            return restored(value, note)
    if value.__class__ is dict and (given is not None or _MODEL in value):
        options = model_options(given) if given else None
        namespace = options.namespace if options else _namespace(value)
        return _model_of(namespace, _with_models(value, is_top=True))
    return _with_models(value) if row.find(_MODEL_BYTES) > 0 else value


def has_more_than_model(row: bytes) -> bool:
    """Return whether a model's row has notes or other models, which Faust's reader ignores."""
    return is_noted(row) or row.count(_MODEL_BYTES) > 1


def _with_note(value: Any, given: type[Any] | None) -> bytes:
    """Return a row with its note, and with a state note if the value needs more than that."""
    row = noted_row(value, given)
    may_need_state = _MODEL_BYTES in row or _TIME in row or _MODEL_NOTE in row or given is not None
    if not (may_need_state and _needs_state(value, _is_anything)):
        return row
    is_named = value.__class__ is given or (given is None and _names_itself(value))
    try:
        state = capture(value, form_of(value.__class__) if is_named else UNTYPED)
    except UnstorableError as error:
        # The model's own coercions may restore the part.
        if (
            isinstance(value, Record)
            and _is_changed_by_faust(value)
            and read_value(row, given) != value
        ):
            raise TypeError(
                f"A value of class {type(value).__qualname__} would not be read back as it is: "
                f"{error}. Nothing was written. Store that part as plain data, or declare its "
                "class as the type of its field. See app/docs/table-values.md."
            ) from error
        return row
    row = with_state(row, state, _BY_ROW)
    return row if is_noted(row) else row + b" "


def _names_itself(value: Any) -> bool:
    return isinstance(value, Record) and model_options(value).include_metadata


def _form_of_row(data: Any, state: Any, given: type[Any] | None) -> Form:
    """Return the form with which `_with_note` captured a state."""
    if state.__class__ is Tagged and state.name:
        return UNTYPED if given is None else form_of(given)
    return form_of(given or _model_named(_namespace(data)))


def _is_anything(cls: Any) -> bool:
    del cls
    return True


def _needs_state(value: Any, is_expected: Callable[[Any], bool]) -> bool:
    """Return whether a note loses a part of a value: a time zone, or anything in a model."""
    cls = value.__class__
    if cls is datetime or cls is time:
        return bool(value.fold or zone_of(value))
    if isinstance(value, Record):
        members = value.asdict().values()
        return _is_changed_by_faust(value) or any(
            _needs_state(each, _LISTED.__contains__) for each in members
        )
    if not (is_expected(cls) or cls is ExactFloat or cls.__module__ == "numpy"):
        return True
    if isinstance(value, dict):
        value = [*value, *value.values()]
    is_container = isinstance(value, list | tuple | set | frozenset | deque)
    return is_container and any(_needs_state(each, is_expected) for each in value)


def _is_changed_by_faust(value: Any) -> bool:
    """Return whether Faust makes something else of the JSON of a model."""
    names = _kept_by_faust(value.__class__)
    # Faust puts a field's default in the place of null.
    return names is None or (bool(names) and None in map(value.__dict__.get, names))


@cache
def _kept_by_faust(model: Any) -> tuple[str, ...] | None:
    """Return the fields with defaults of a model that Faust restores; None for other models."""
    if not issubclass(model, Record):
        return ()
    options = model_options(model)
    descriptors = cast("list[fields.FieldDescriptor[Any]]", [*options.descriptors.values()])
    runs_code = (
        options.coerce
        or options.coercions
        or options.validation
        or hasattr(model, "__post_init__")
        or model.__init__ is not model._model_init  # noqa: SLF001 - the one that Faust writes
        or any(
            each.exclude or each.coerce or type(each).__module__ != fields.__name__
            for each in descriptors
        )
    )
    is_tagged = any(each.tag for each in descriptors)
    classes = (each.cls for each in forms_in(form_of(model)) if each.cls is not None)
    has_others = not all(cls in _LISTED or issubclass(cls, Record) for cls in classes)
    if (runs_code or has_others) and not is_tagged:
        return None
    return tuple(name for name, default in options.defaults.items() if default is not None)


def with_state(row: bytes, state: Any, kind: bytes) -> bytes:
    """Return a row with the state note that turns its JSON into a state."""
    note = kind + _spelled_patch(_patch_of_row(row, state))
    if row[:1] in b"{[":
        return row[:1] + note + row[1:]
    return row + (b"" if is_noted(row) else spelled(None)) + _spelled_text(note)


def _patch_of_row(row: bytes, state: Any) -> Any:
    """Return the patch for a row. Comparing texts is the quick way to find that none is needed."""
    if state.__class__ is Tagged:
        return ["t", state.name, state.detail, _patch_of_row(row, state.data)]
    try:
        if orjson.dumps(state, None, _STRICT) == row:
            return SAME
    except TypeError:
        pass  # It has tags, or numbers beyond 64 bits.
    return patch_of(read_json(row), state)


def _spelled_patch(patch: Any) -> bytes:
    if patch == SAME:
        return b""
    try:
        text = orjson.dumps(patch)
    except TypeError:
        text = b""
    if not (text and text.isascii()):
        text = json.dumps(patch, separators=(",", ":")).encode()
    return _spelled_text(text)


def state_in(row: bytes, kind: bytes) -> tuple[Any] | None:
    """Return the state of a row, in a tuple; None if it has no state note of this kind."""
    row = row.lstrip()
    if row[1:3] == kind and row[:1] in b"{[":
        if row[3] > _SPACE:
            return (read_json(row),)
        note = cast("re.Match[bytes]", _BLANKS_AT(row, 1))[0]
    elif is_noted(row) and row[:1] not in b"{[":
        text = _read_text(row[len(row.rstrip()) :])
        note = text[len(text.rstrip()) :]
    else:
        return None
    if not note.startswith(kind):
        return None
    blanks = note[len(kind) :]
    read = _cached_patch if len(blanks) <= _CACHED_BYTES_MAX else _read_patch
    return (patched(read_json(row), read(blanks)),)


def count_state_notes(row: bytes) -> int:
    """Return the number of state notes in a row, which may contain several values."""
    kinds = (BY_TYPE, _BY_ROW)
    starts = (start for kind in kinds for start in (b"{" + kind, b"[" + kind, _spelled_text(kind)))
    return sum(map(row.count, starts))


def _read_patch(blanks: bytes) -> Any:
    return read_json(_read_text(blanks)) if blanks else SAME


_cached_patch = lru_cache(_NOTES_CACHED)(_read_patch)


def noted_row(value: Any, given: type[Any] | None = None) -> bytes:
    """Return Faust's JSON of a value with its note, but without a state note."""
    row, note = json_of(value), note_of(value)
    if given is not None and isinstance(value, ModelT):
        whole = [_model_name(value), None]
        if value.__class__ is not given:
            note = note or whole
        elif note == whole:
            note = None
    return row if note is None else row + spelled(note)


def spelled(note: Any) -> bytes:
    """Encode a note as whitespace."""
    return _spelled_text(orjson.dumps(note))


def _spelled_text(text: bytes) -> bytes:
    return "".join([_SPELLED[byte] for byte in text]).encode()


_TIME, _MODEL_NOTE = _spelled_text(b"time"), _spelled_text(b"model ")
"""What a note contains if its value has times, or models."""


def is_noted(row: bytes) -> bool:
    return row[-1:] <= b" "


def note_behind(row: bytes) -> Any:
    """Return the note at the end of a row, or None."""
    return _read_note(row[len(row.rstrip()) :])


def note_before(row: bytes) -> Any:
    """Return the note at the start of a row, or None."""
    return None if not row or row[:1] > b" " else _read_note(row[: len(row) - len(row.lstrip())])


def _read_note(blanks: bytes) -> Any:
    """Decode a note; return None for whitespace that other programs wrote."""
    try:
        return orjson.loads(_read_text(blanks))
    except orjson.JSONDecodeError:
        return None


def _read_text(blanks: bytes) -> bytes:
    try:
        return bytes([_READ[blanks[at : at + 4]] for at in range(0, len(blanks), 4)])
    except KeyError:
        return b""


def note_of(value: Any) -> Any:
    """Return a note of everything that JSON loses of a value.

    It is None (nothing), a name, or a list: the name of a container, notes of its members, notes of
    its keys.

    Raises:
        ValueError: two keys of a mapping are the same in JSON.
    """
    value = plain_scalar(value)
    cls = value.__class__
    if cls is float:
        return None if math.isfinite(value) else str(value)
    if isinstance(value, ModelT):
        return _note_of_model(value)
    if isinstance(value, dict):
        return _note_of_mapping(cast("dict[Any, Any]", value))
    if isinstance(value, timedelta):
        return f"timedelta {value // timedelta(microseconds=1)}"
    name = "tuple" if issubclass(cls, tuple) else _LISTS.get(cls)
    if name is None:
        return _note_of_leaf(value) if cls in _LEAVES else None
    members = _in_runs(note_of(member) for member in value)
    if isinstance(value, deque) and value.maxlen is not None:
        name = f"deque {value.maxlen}"
    return None if cls is list and members is None else [name, members]


def _note_of_leaf(value: Any) -> str:
    name = _LEAVES[value.__class__][0]
    # orjson writes 10 ms of a time as 100, and omits the seconds of a UTC offset.
    is_exact = not isinstance(value, datetime | time) or (
        name == "datetime" and not (value.utcoffset() or timedelta()).seconds % 60
    )
    return name if is_exact else f"{name} {value.isoformat()}"


def _note_of_mapping(value: dict[Any, Any]) -> Any:
    name = _MAPPINGS.get(value.__class__, "dict")
    if isinstance(value, defaultdict):
        factory = value.default_factory
        if factory is not None and factory in FACTORIES.values():
            name = f"defaultdict {factory.__name__}"
    members = _in_runs(note_of(member) for member in value.values())
    keys = None
    if {*map(type, value)} - {str}:
        if len({*map(name_of, value)}) < len(value):
            message = (
                f"two keys of {value!r:.200} are identical when encoded as JSON, so one entry "
                "would be lost"
            )
            raise ValueError(message)
        keys = _in_runs(_KEYS[type(key)][0] if type(key) in _KEYS else None for key in value)
    is_whole = name == "dict" and members is None and keys is None and _MODEL not in value
    return None if is_whole else [name, members, keys]


def _note_of_model(value: ModelT) -> Any:
    """Return a model's note; None if its own fields restore it from JSON."""
    options = model_options(value)
    plain = cast("dict[str, Any]", value.to_representation())
    members = _in_runs(note_of(member) for member in plain.values())
    if members is not None:
        data = read_json(json_of(plain))
        with suppress(TypeError, ValueError):  # A coercion does not take the JSON of its field.
            members = None if type(value).from_data(data) == value else members
    return None if members is None and options.include_metadata else [_model_name(value), members]


def _model_name(value: ModelT) -> str:
    return f"model {cast('Any', value)._options.namespace}"  # noqa: SLF001 - as above


def _in_runs(notes: Iterable[Any]) -> list[Any] | None:
    """Return notes run-length encoded: [count, note, count, note, ...]; None if all are None."""
    runs = [(sum(1 for _ in run), note) for note, run in groupby(notes)]
    return None if all(note is None for _, note in runs) else list(chain.from_iterable(runs))


def _each(runs: list[Any] | None) -> Iterator[Any]:
    """Return the decoded notes of `_in_runs`, followed by None without end."""
    runs = runs or []
    each = (repeat(note, count) for count, note in zip(runs[::2], runs[1::2], strict=True))
    return chain(chain.from_iterable(each), repeat(None))


def restored(part: Any, note: Any) -> Any:
    """Return the original value of a part of a JSON document, by its note.

    Raises:
        ValueDecodeError: it was a model that the program does not have.
    """
    if note is None:
        return _with_models(part)
    if isinstance(note, str):
        name, _, exactly = note.partition(" ")
        return _READERS[name](exactly or part)
    name, of_members, *of_keys = note
    kind, _, detail = name.partition(" ")
    members = _members(part, of_members, *of_keys)
    if kind == "model":
        return _model_of(detail, members)
    if kind == "defaultdict":
        return defaultdict(FACTORIES[detail], members)
    return deque(members, int(detail)) if detail else _READERS[kind](members)


def _with_models(part: Any, *, is_top: bool = False) -> Any:
    """Return a part without notes, with the models that Faust names in it.

    Models that the program does not have stay mappings, and so does the part itself if ``is_top``.
    """
    if part.__class__ is list:
        return [_with_models(member) if member.__class__ in _NESTED else member for member in part]
    if part.__class__ is not dict:
        return part
    for name, member in part.items():
        if member.__class__ in _NESTED and name != _MODEL:
            part[name] = _with_models(member)
    namespace = None if is_top else _namespace(part)
    return _model_of(namespace, part) if namespace in registry else part


def _members(part: Any, of_members: Any, of_keys: Any = None) -> Any:
    if part.__class__ is list:
        return [restored(member, note) for member, note in zip(part, _each(of_members))]  # noqa: B905 - notes have no end
    notes = zip(part.items(), _each(of_members), _each(of_keys))  # noqa: B905 - as above
    return {
        (name if of_key is None else _KEY_READERS[of_key](name)): restored(member, note)
        for (name, member), note, of_key in notes
    }


def _namespace(members: dict[Any, Any]) -> Any:
    """Return the name that Faust gives a model in its JSON; None without one."""
    named = members.get(_MODEL)
    return named.get("ns") if isinstance(named, dict) else None


def _model_named(namespace: Any) -> Any:
    """Return the class of a model; raise ValueDecodeError if the program does not have it."""
    model = registry.get(namespace)
    if model is None:
        raise ValueDecodeError(
            f"The value was serialized from the model {namespace}, which this application does not "
            "define: the class was renamed or moved, or is not imported. Import the class, or set "
            "namespace= on it to that name."
        )
    return model


def _model_of(namespace: Any, members: dict[str, Any]) -> Any:
    """Make a model from its JSON."""
    model = _model_named(namespace)
    for field in model._options.descriptors.values():  # noqa: SLF001 - Faust's list
        if field.output_name != field.input_name and field.output_name in members:
            members[field.input_name] = members.pop(field.output_name)
    return model.from_data(members)
