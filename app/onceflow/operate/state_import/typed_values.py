"""Builds values of a declared type from cells, by calling their classes as an agent would.

The decoders of topics are too lenient for this. Faust's check no field, and all of them give a
field its default if its column is misspelled, which would import every balance as zero.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import cache, partial
from types import NoneType
from typing import Any, Final, Literal, NamedTuple, cast, get_args
from uuid import UUID

from onceflow.operate.state_import.cells import (
    AmbiguousCell,
    LiteralText,
    Row,
    UnreadableCell,
    find_column,
    normalize_name,
)
from onceflow.operate.state_import.dialects import parse_array
from onceflow.operate.state_import.scalar_parsing import (
    CellFormat,
    OptionNeededError,
    ScalarParser,
    reject,
)
from onceflow.serialization.json_parsing import (
    convert_floats_with_source_digits,
    read_json_keeping_digits,
)
from onceflow.serialization.libraries.registry import get_adapter
from onceflow.serialization.libraries.type_annotations import (
    get_origin_class,
    get_union_alternatives,
)
from onceflow.serialization.models.model_decoding import ModelReader
from onceflow.serialization.models.type_inspection import is_typed_dict
from onceflow.serialization.tables.object_attribute_access import (
    declares_fields,
    get_instance_state_accessor,
)

Converter = Callable[[Any], Any]


class JsonText:
    """The type of a column whose text is any JSON value."""


TYPES_BY_NAME: Final[Mapping[str, Any]] = {
    **{
        e.__name__.lower(): e for e in (str, bytes, int, float, Decimal, bool, UUID, date, datetime)
    },
    "json": JsonText,
}

_COLLECTIONS: Final = (list, set, frozenset, tuple, deque, Sequence)
_CONVERTERS_MAX: Final = 4096
"""Limits the cache of columns, because each line of a JSON file may have other names."""


class Field(NamedTuple):
    """A constructor argument, and the names that its column may have."""

    argument: str
    names: Sequence[str]
    kind: Any
    is_required: bool


@cache
def list_fields(kind: Any) -> list[Field]:
    """Return the fields of a class; the list is empty for any other type."""
    cls = get_origin_class(kind)
    adapter = get_adapter(cls)
    has_fields = isinstance(cls, type) and (declares_fields(cls) or is_typed_dict(cls))
    if not has_fields or adapter.is_root_model:
        return []
    if adapter.is_built_from_fields and not adapter.has_own_serializer:
        return [
            Field(each.argument, (each.attribute, each.name), each.annotation, each.is_required)
            for each in adapter.get_fields(kind)
            if each.argument
        ]
    return [
        Field(
            next((e for e in reversed(each.aliases) if e in adapter.get_input_names(kind)), name),
            (name, *each.aliases),
            each.annotation,
            each.default is None,
        )
        for name, each in get_instance_state_accessor(cls).fields.items()
        if each.is_required
    ]


def is_mapping(kind: Any) -> bool:
    cls = get_origin_class(kind)
    return isinstance(cls, type) and issubclass(cls, Mapping)


class ValueBuilder:
    """Converts the cells of a file, or the members of the JSON within a cell.

    ``types`` has the types that the user gave to columns, which override the declared ones.
    ``members`` has the names and types that the table's dicts are known to contain.
    """

    def __init__(
        self, form: CellFormat, delimiter: str, types: Mapping[str, Any], members: Mapping[str, Any]
    ) -> None:
        self._members = {normalize_name(name): (name, kind) for name, kind in members.items()}
        self._seen: set[tuple[Any, str]] = set()
        self._form = form
        self._delimiter = delimiter
        self._types = {normalize_name(name): kind for name, kind in types.items()}
        self._converters: dict[tuple[str, Any], Converter] = {}

    def convert(self, column: str, cell: Any, kind: Any) -> Any:
        """Return a cell as a value of the type ``kind``, or raise ValueError."""
        convert = self._converters.get((column, kind))
        if convert is None:
            if len(self._converters) >= _CONVERTERS_MAX:
                self._converters.clear()
            convert = self._converters[column, kind] = self._create_converter(column, kind)
        try:
            return convert(cell)
        except ValueError as error:
            message = f"in {column!r}, {error}" if column else str(error)
            raise ValueError(message) from error

    def build_object(
        self,
        kind: Any,
        row: Row,
        used: Collection[str] = (),
        labels: Mapping[str, str] | None = None,
    ) -> Any:
        """Build an object or a dict from a row. The ``used`` columns need not be part of it.

        ``labels`` has the file's names of the columns that were renamed.
        """
        label = (labels or {}).get
        if not (fields := list_fields(kind)):
            item = (*get_args(kind), Any, Any)[1]
            found = {n: self._find_member(n, item) for n in row if n not in used}
            return {name: self.convert(label(n, n), row[n], of) for n, (name, of) in found.items()}
        arguments, missing, taken = dict[str, Any](), list[Field](), {*used, "__faust"}
        for field in fields:
            column = next(filter(None, map(partial(find_column, row), field.names)), None)
            if column is None:
                missing.append(field)
            else:
                arguments[field.argument] = self.convert(
                    label(column, column), row[column], field.kind
                )
                taken.add(column)
                self._seen.add((kind, field.argument))
        cls = get_origin_class(kind)
        for field in missing:
            # JSON writers omit nulls.
            is_null = not self._delimiter and NoneType in get_union_alternatives(field.kind)
            may_be_misspelled = (kind, field.argument) not in self._seen and row.keys() - taken
            if may_be_misspelled or (field.is_required and not is_null):
                message = (
                    f"the field {field.names[0]!r} of {cls.__name__} is not among "
                    f"{', '.join(row)}; list the columns to import with --value FIELD=COLUMN"
                )
                raise ValueError(message)
            if field.is_required:
                arguments[field.argument] = None
        if get_adapter(cls).accepts_extra_fields:
            arguments |= self.build_object(dict, row, taken)
        return cls(**arguments)

    def _find_member(self, name: Any, declared: Any) -> tuple[Any, Any]:
        """Return the spelling and the type of a member of the table's dicts."""
        name, kind = self._members.get(normalize_name(str(name)), (name, Any))
        return name, kind if declared is Any else declared

    def _create_converter(self, column: str, kind: Any) -> Converter:
        declared = get_union_alternatives(kind)
        kinds = [each for each in declared if each is not NoneType]
        kind = self._types.get(normalize_name(column), kinds[0] if len(kinds) == 1 else kind)
        parser = ScalarParser(self._form, self._delimiter)
        parse = parser.by_type.get(kind) or self._create_other_converter(column, kind)
        is_optional = NoneType in declared or Any in declared
        # Without a declared type, nothing says that empty text is a missing value.
        keeps_empty = NoneType not in declared and kind is str

        def convert(cell: Any) -> Any:
            if cell.__class__ is AmbiguousCell:
                return _convert_readings(convert, cell, column)
            if cell.__class__ is UnreadableCell:
                raise ValueError(cell.cause)
            if cell.__class__ is LiteralText:
                cell = cell.text
                if kind in (str, bytes):
                    return cell if kind is str else cell.encode()
            if is_optional and parser.is_null(cell, kind) and not (keeps_empty and cell == ""):
                return None
            return parse(cell)

        return convert

    def _create_other_converter(self, column: str, kind: Any) -> Converter:
        cls = get_origin_class(kind)
        if cls is Literal or (isinstance(cls, type) and issubclass(cls, Enum)):
            return partial(_choose, _list_choices(kind))
        if kind is JsonText:
            return lambda cell: _to_plain_data(_read_json_cell(cell))
        inner = ValueBuilder(self._form, "", {}, dict(self._members.values()))
        if list_fields(kind) or is_mapping(kind):
            return partial(inner._build_from_members, kind)
        if cls in _COLLECTIONS:
            return partial(inner._build_collection, kind)
        return self._create_fallback(column, kind)

    def _create_fallback(self, column: str, kind: Any) -> Converter:
        """Return the converter for a union, a rare type, or a cell without a declared type."""
        kinds = get_union_alternatives(kind)
        if self._delimiter and any(each in (Any, object, str, int, float) for each in kinds):
            advice = f"add --type '{column}=TYPE', with one of {', '.join(TYPES_BY_NAME)}"
            return partial(reject, cause=f"has no type in the file or in the table; {advice}")
        if kind in (Any, object):
            return _to_plain_data
        reader, is_json = ModelReader(kind), any(map(list_fields, kinds))
        return lambda cell: reader.build(_read_json_cell(cell) if is_json else cell)

    def _build_from_members(self, kind: Any, cell: Any) -> Any:
        members, fields = _read_json_cell(cell), list_fields(kind)
        if members.__class__ is list and len(members) == len(fields) > 0:
            members = {f.names[0]: each for f, each in zip(fields, members, strict=True)}
        if members.__class__ is not dict:
            reject(cell, "is not a JSON object")
        if fields:
            return self.build_object(kind, members)
        name, item = (*get_args(kind), Any, Any)[:2]
        built = {
            self.convert("", n, name): self.convert("", e, self._find_member(n, item)[1])
            for n, e in members.items()
        }
        return Counter(built) if get_origin_class(kind) is Counter else built

    def _build_collection(self, kind: Any, cell: Any) -> Any:
        cls, kinds = get_origin_class(kind), get_args(kind) or (Any,)
        is_array = cell.__class__ is str and cell.startswith("{")
        items = _read_array_cell(cell, kind) if is_array else _read_json_cell(cell)
        if items.__class__ is not list:
            reject(cell, "is not a JSON array")
        if cls is not tuple or not get_args(kind) or ... in kinds:
            kinds = kinds[:1] * len(items)
        if len(kinds) != len(items):
            reject(cell, f"does not have {len(kinds)} items")
        built = [self.convert("", *each) for each in zip(items, kinds, strict=True)]
        return built if cls is Sequence else cast("Any", cls)(built)


def _convert_readings(convert: Converter, cell: AmbiguousCell, column: str) -> Any:
    """Return the value on which all readings agree that are valid for the column's type."""
    (usual, first), *others = cell.readings.items()
    try:
        value = convert(first)
    except ValueError as error:
        options = " or ".join(option for option, each in others if each != first)
        message = f"{error}; or choose another reading of the file with {options}"
        raise ValueError(message.replace("--type COLUMN", f"--type {column}")) from error
    for option, reading in others:
        try:
            other = convert(reading)
        except OptionNeededError:
            other = reading
        except ValueError:
            continue
        if other != value:
            message = (
                f"the cell is {value!r:.80} with {usual}, and {other!r:.80} with {option}; add "
                "one of them"
            )
            raise ValueError(message.replace("--type COLUMN", f"--type {column}"))
    return value


def _read_array_cell(cell: str, kind: Any) -> Any:
    items = parse_array(cell)
    if items is None or (cell.startswith("{'") and cell.endswith("'}")):  # That is Python's set.
        reject(cell, "is neither a JSON array nor a PostgreSQL array")
    if items and not _has_item_type(kind):
        reject(cell, "does not show the type of its items; declare it, as in list[int]")
    return items


def _has_item_type(kind: Any) -> bool:
    kinds = [each for each in get_union_alternatives(kind) if each is not NoneType]
    if len(kinds) != 1 or kinds[0] in (Any, object):
        return False
    if get_origin_class(kinds[0]) not in _COLLECTIONS:
        return True
    items = [each for each in get_args(kinds[0]) if each is not ...]
    return bool(items) and all(map(_has_item_type, items))


def _to_plain_data(cell: Any) -> Any:
    return convert_floats_with_source_digits(cell, float)


def _read_json_cell(cell: Any) -> Any:
    try:
        return read_json_keeping_digits(cell) if cell.__class__ is str else cell
    except ValueError:
        reject(cell, "is not valid JSON")


def _list_choices(kind: Any) -> dict[str, Any]:
    choices = get_args(kind) or [*kind]
    names = {each.name: each for each in choices if isinstance(each, Enum)}
    return names | {str(getattr(each, "value", each)): each for each in choices}


def _choose(choices: Mapping[str, Any], cell: Any) -> Any:
    text = str(cell).strip()
    return choices[text] if text in choices else reject(cell, f"is none of {', '.join(choices)}")
