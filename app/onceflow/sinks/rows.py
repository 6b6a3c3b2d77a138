"""What an agent may yield to a sink, as plain rows: the part that all systems share.

Decided here: which objects are rows, which columns a key may have, and which values JSON does not
have. A row is a mapping of column names to values; objects that can list their fields (Faust
records, dataclasses, msgspec structs) become one. Lists are taken apart one level deep, and so is
Arrow data, unless a sink takes it as it is.

``refusals`` finds all rows that a database refuses, by writing parts that the database can undo.
Parts grow while all goes well, and shrink around a refused row: some rows among thousands cost a
few more statements each, and if all are refused, each costs one statement.

Must never import Faust or a driver of a database, and does no I/O.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, is_dataclass
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar, cast

import msgspec

from onceflow.columns.arrow import is_columnar
from onceflow.columns.external_form import ExternalForm, Fields, columns_of, has_objects, json_part
from onceflow.columns.parquet_encoding import rows_of_columns
from onceflow.columns.type_inspection import attributes_of, has_fields, is_pydantic_class
from onceflow.environment import env
from onceflow.errors import ConfigError, SerializationError
from onceflow.sinks.participant import EncodedRows

Row: TypeAlias = Mapping[str, Any]
"""Column names and values."""


def _plain_or_text(value: Any) -> Any:
    try:
        return json_part(value)
    except TypeError:
        return str(value)


_STRICT: Final = json.JSONEncoder(
    allow_nan=False,
    skipkeys=True,
    default=partial(msgspec.to_builtins, enc_hook=_plain_or_text),
)
"""Its output is not used, but it refuses floats that other encoders turn into null."""

_PACKED: Final = msgspec.msgpack.Encoder(enc_hook=_plain_or_text)
_NOT_FINITE: Final = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")
"""How such floats look in msgpack; no text contains these bytes, but an integer may."""


@dataclass(frozen=True, slots=True)
class Delete:
    """A value that an agent yields to delete a row from an upsert sink (a sink with `key`).

    Args:
        key: The value of the key column. For a composite key, a tuple in the order of the sink's
            `key`, or a dict by column name.
    """

    key: Any


def items_of(value: object) -> Sequence[Row | Delete]:
    if not has_several(value):
        return [_item_of(value)]
    if is_columnar(value):
        return rows_of_columns(value)
    return [_item_of(each) for each in cast("Sequence[object]", value)]


def has_several(value: object) -> bool:
    """Return whether a yield may have any number of rows: a list, or Arrow data."""
    if value.__class__ is dict:
        return False
    # A named tuple is a row.
    is_list = isinstance(value, list | tuple) and not hasattr(cast("object", value), "_asdict")
    return is_list or is_columnar(cast("object", value))


def _item_of(value: object) -> Row | Delete:
    if isinstance(value, Delete):
        return value
    if isinstance(value, Mapping):
        return cast("Row", value)
    # A Faust record has asdict(), and a named tuple has it under a name with an underscore.
    for as_mapping in ("asdict", "_asdict"):
        if hasattr(value, as_mapping):
            return cast("Row", getattr(value, as_mapping)())
    columns = columns_of(value)
    if columns is not None:
        return columns
    raise SerializationError(
        f"a sink cannot convert a value of type {type(value).__name__} to a row. Yield a dict, a "
        "record, a dataclass, onceflow.sinks.Delete, a list of these, or an Arrow table or record "
        "batch."
    )


def not_open(sink: str) -> ConfigError:
    """Return the error of a sink that is used before it is open."""
    return ConfigError(
        f"the {sink} was used before it was opened. Pass it to an agent (sink=[...]), or call "
        "open() first."
    )


def identifier(name: str) -> str:
    """Quote a name for an SQL statement."""
    return '"' + name.replace('"', '""') + '"'


def definitions(
    columns: Mapping[str, str], key: Sequence[str], quote: Callable[[str], str] = identifier
) -> str:
    """Return what stands in the brackets of CREATE TABLE for a sink's ``create_table``."""
    parts = [f"{quote(name)} {definition}" for name, definition in columns.items()]
    if key:
        parts.append(f"PRIMARY KEY ({', '.join(map(quote, key))})")
    return ", ".join(parts)


def key_columns(
    key: str | Sequence[str] | None, table: str, create_table: Mapping[str, str] | None
) -> tuple[str, ...]:
    """Return the columns of a sink's ``key``; none for a sink that appends."""
    columns = (key,) if isinstance(key, str) else tuple(key or ())
    unknown = [name for name in columns if create_table is not None and name not in create_table]
    if unknown:
        raise ConfigError(
            f"the key column {unknown[0]!r} of the sink for table {table} is missing from "
            "create_table. Add it there."
        )
    return columns


def key_values(delete: Delete, key: Sequence[str], table: str) -> tuple[Any, ...]:
    """Return the values of a deletion's key, in the order of the ``key`` of a table's sink."""
    if not key:
        raise SerializationError(
            f"Delete requires a sink with a key, but the sink of table {table} has none and is "
            "append-only. Set key=[...] on the sink, or do not yield Delete."
        )
    given = delete.key
    if isinstance(given, Mapping):
        by_name = cast("Row", given)
        if set(by_name) != set(key):
            raise SerializationError(
                f"Delete specifies the columns {sorted(by_name)}, but the sink's key is "
                f"{list(key)}. Specify exactly the key columns."
            )
        values = tuple(by_name[name] for name in key)
    elif isinstance(given, tuple | list):
        values = tuple(cast("Sequence[Any]", given))
    else:
        values = (given,)
    if len(values) != len(key) or None in values:
        raise SerializationError(
            f"Delete({given!r}) does not provide a value for each column of the sink's key "
            f"{list(key)}. Pass one value per column, in this order; None is not allowed."
        )
    return values


class TableRows:
    """Checks which columns rows of one table have."""

    def __init__(
        self, table: str, columns: Iterable[str], required: Iterable[str], key: Sequence[str]
    ) -> None:
        self.table = table
        self.key = tuple(key)
        self._columns = dict.fromkeys(columns)
        self._needed = tuple(dict.fromkeys((*required, *key)))

    def check_names(self, names: Sequence[str]) -> None:
        """Check that the table has these columns."""
        unknown = [name for name in names if name not in self._columns]
        if unknown or not names:
            what = (
                f"has no writable column {unknown[0]!r}"
                if unknown
                else ("does not accept a row without columns")
            )
            raise SerializationError(
                f"table {self.table} {what}. The writable columns are {list(self._columns)}. "
                "Yield only these, or alter the table and start the worker again."
            )

    def check_values(self, row: Row) -> None:
        """Check that a row has a value in each column that needs one."""
        for name in self._needed:
            if row.get(name) is None:
                is_key = name in self.key
                why = "is part of the sink's key" if is_key else "is NOT NULL without a default"
                raise SerializationError(
                    f"a row for table {self.table} has no value in column {name!r}, which {why}."
                )

    def key_of(self, delete: Delete) -> tuple[Any, ...]:
        """Return the values of a deletion's key; raises as `key_values`."""
        return key_values(delete, self.key, self.table)


def is_document(value: object) -> bool:
    """Return whether a column can take a value only as JSON: a container, or an object."""
    cls = value.__class__
    is_container = issubclass(cls, dict | list | tuple | set | frozenset)
    return is_container or has_fields(cls) or hasattr(cls, "__json__")


def for_msgspec(value: Any) -> Any:
    """Return a value that msgspec encodes in its external form.

    msgspec would write the fields of a pydantic dataclass itself, without its serializer.
    """
    is_affected = has_objects(value) and _has_pydantic_dataclass(value)
    return ExternalForm(Fields.ALL)(value) if is_affected else value


def _has_pydantic_dataclass(value: Any) -> bool:
    if isinstance(value, dict):
        return any(map(_has_pydantic_dataclass, cast("Row", value).values()))
    if isinstance(value, list | tuple | set | frozenset):
        return any(map(_has_pydantic_dataclass, cast("Sequence[Any]", value)))
    if is_pydantic_class(value.__class__):
        return is_dataclass(value)
    members = value.asdict() if hasattr(value, "to_representation") else attributes_of(value)
    return members is not None and _has_pydantic_dataclass(members)


def exact_json(value: object, encoded: bytes) -> str:
    """Return the JSON text of a value; raises as `check_floats`."""
    check_floats(value, encoded)
    return encoded.decode()


def check_floats(value: object, encoded: bytes) -> None:
    """Check that encoding a value as JSON lost no float.

    JSON has neither infinity nor NaN, and encoders silently write null for them.
    """
    if b"null" in encoded and _may_have_lost_float(value := for_msgspec(value)):
        try:
            _STRICT.encode(value)
        except ValueError as error:
            raise SerializationError(
                "the value contains NaN or an infinite float, which JSON would store as null. "
                "Yield None or a string instead"
            ) from error


def _may_have_lost_float(value: object) -> bool:
    """Whether the value needs a closer check, which costs ten times as much."""
    try:
        return _NOT_FINITE.search(_PACKED.encode(value)) is not None
    except OverflowError:  # an integer beyond 64 bits, which JSON takes
        return True


T = TypeVar("T")

REFUSED_S_MAX: Final = 1.0
"""How long an epoch looks for refused rows; its gate is closed meanwhile, so all records wait."""


def refusals(
    rows: Sequence[EncodedRows],
    write: Callable[[Sequence[EncodedRows]], T | None],
    is_of_columns: Callable[[T], bool],
) -> Iterator[tuple[int, T]]:
    """Yield the numbers of refused rows and the reasons, as far as `REFUSED_S_MAX` allows.

    Each row is tried after all accepted rows before it.

    Args:
        rows: the epoch's rows for the sink.
        write: writes some rows, and returns None. If the database refuses them, it undoes the write
            and returns the reason.
        is_of_columns: returns whether a reason holds for all rows with the same columns, as when
            the table lacks one. These rows are then not tried.
    """
    until_s = env.monotonic() + REFUSED_S_MAX
    left = list(enumerate(rows))
    at, step = 0, len(left)
    while at < len(left) and env.monotonic() < until_s:
        step = min(step, len(left) - at)
        refused = write([row for _, row in left[at : at + step]])
        if refused is None:
            at += step
            step *= 2
        elif step > 1:
            step //= 2
        else:
            number, row = left[at]
            yield number, refused
            at += 1
            if is_of_columns(refused):
                columns = _columns_of(row)
                yield from ((n, refused) for n, each in left[at:] if _columns_of(each) == columns)
                left[at:] = [each for each in left[at:] if _columns_of(each[1]) != columns]
                step = len(left)


def _columns_of(row: EncodedRows) -> object:
    """Return the columns of one yield, as far as its sink has listed them."""
    if isinstance(row.payload, list):
        return [shape.columns for shape, _ in cast("list[Any]", row.payload)]
    return row.payload.columns
