"""Defines `RecordBatch`, which holds consecutive records of one partition as columns.

An agent receives batches from ``stream.batches()``. The columns are plain lists of Kafka's raw
data. ``to_arrow()`` decodes them into Arrow arrays, which Polars, DuckDB and pandas read without
copying.

A value that cannot be decoded raises an error that identifies its record. The value is never
replaced by a null, because the record would then be lost unnoticed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache, partial
from operator import attrgetter
from typing import Any, cast

from onceflow.columns.arrow_schema import RecordDecodingSpec, decoding_type_for_field
from onceflow.columns.lazy_pyarrow import (
    ArrowArray,
    ArrowBatch,
    ArrowField,
    ArrowSchema,
    ArrowType,
    pa,
)
from onceflow.columns.record_field_decoding import (
    JsonFieldDecoder,
    MappingFieldDecoder,
    create_json_decoder,
    decode_column,
)
from onceflow.columns.timestamp_parsing import is_long_numeric_string, parse_timestamp_ms
from onceflow.errors import ColumnDecodeError, ConfigError
from onceflow.serialization.json_parsing import parse_iso_time

KEY_COLUMN, VALUE_COLUMN = "_key", "_value"
OFFSET_COLUMN, TIMESTAMP_COLUMN = "_offset", "_timestamp"
"""The names of the offset and timestamp columns that ``to_arrow`` adds to a batch.

The leading underscore avoids clashes with the records' own fields.
"""


class RecordBatch:
    """Consecutive records of one partition, in offset order, with one list per column.

    `Stream.batches` yields these objects. `len(batch)` is the number of records, and `batch[a:b]`
    is a smaller batch. Each constructor argument is also an attribute.

    Args:
        topic: The name of the topic that the batch was read from. Behind `group_by()`, that is the
            repartition topic.
        partition: The number of the source partition.
        keys: The encoded keys, with None for a record without a key.
        values: The encoded values, with None for a tombstone.
        offsets: The offsets. They ascend, with gaps where Kafka has compacted records or written
            transaction markers.
        timestamps: The timestamps, in milliseconds since the Unix epoch.
        headers: For each record, a list of `(name, value)` pairs or None. The whole column is None
            if no record has headers.
        schema: The default schema of `to_arrow`, or a function that derives it from the topic's
            model.

    Example:
        ```python
        import onceflow
        import pyarrow

        app = onceflow.App("shop")
        schema = pyarrow.schema({"cents": pyarrow.int64()})
        sums = app.topic("sums", value_type=int)


        @app.agent(app.topic("orders", key_type=bytes, value_type=bytes))
        async def add(stream):
            async for batch in stream.batches():
                cents = batch.to_arrow(schema)["cents"]
                await sums.send(value=cents.sum().as_py())
        ```

    Internal:
        read: decodes a non-JSON value into a mapping, or raises ValueError; None for JSON.
        halves: returns the result of `sides`; None unless the records are join results.
    """

    __slots__ = (
        "halves",
        "headers",
        "keys",
        "offsets",
        "partition",
        "read",
        "schema",
        "timestamps",
        "topic",
        "values",
    )

    def __init__(
        self,
        topic: str,
        partition: int,
        keys: list[bytes | None],
        values: list[bytes | None],
        offsets: list[int],
        timestamps: list[int],
        headers: list[Any] | None = None,
        schema: ArrowSchema | Callable[[], RecordDecodingSpec | None] | None = None,
    ) -> None:
        self.topic = topic
        self.partition = partition
        self.keys = keys
        self.values = values
        self.offsets = offsets
        self.timestamps = timestamps
        self.headers = headers
        self.schema = schema
        self.read: Callable[[bytes], Any] | None = None
        self.halves: Callable[[], tuple[RecordBatch, RecordBatch]] | None = None

    def __len__(self) -> int:
        return len(self.offsets)

    def __getitem__(self, records: slice) -> RecordBatch:
        """Return a slice of the records as a new batch; a single index raises TypeError."""
        if not isinstance(records, slice):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise TypeError(
                f"a batch supports slices (batch[a:b]), but not the index {records!r}. To read "
                "one record, index a column, as in batch.values[i]"
            )
        part = RecordBatch(
            self.topic,
            self.partition,
            self.keys[records],
            self.values[records],
            self.offsets[records],
            self.timestamps[records],
            None if self.headers is None else self.headers[records],
            self.schema,
        )
        part.read = self.read
        if self.halves is not None:
            part.halves = partial(self._slice_sides, records)
        return part

    def __repr__(self) -> str:
        span = f"offsets {self.offsets[0]}..{self.offsets[-1]}" if self.offsets else "empty"
        return f"<RecordBatch {self.topic}[{self.partition}] {len(self)} records, {span}>"

    def sides(self) -> tuple[RecordBatch, RecordBatch]:
        """Split a batch of join results into a batch of left records and a batch of right records.

        The two batches have the same length. In an outer join, an unmatched record is paired with
        the value None in the other batch.

        Raises:
            ConfigError: The batch does not come from `App.join`.
        """
        if self.halves is None:
            raise ConfigError(
                f"The records of {self.topic} are not join results, so the batch has no sides. "
                "Only an agent that consumes the result of app.join(...) receives pairs. Use the "
                "batch itself."
            )
        return self.halves()

    def _slice_sides(self, records: slice) -> tuple[RecordBatch, RecordBatch]:
        left, right = self.sides()
        return left[records], right[records]

    def to_arrow(
        self, schema: ArrowSchema | None = None, *, keys: ArrowType | ArrowSchema | None = None
    ) -> ArrowBatch:
        """Decode the batch into Apache Arrow columns, for Polars, DuckDB or pandas.

        Args:
            schema: A `pyarrow.Schema` with the fields to extract from the values. Other fields are
                skipped. A field may be missing or null only if it is nullable, which is Arrow's
                default. None uses the fields of the topic's `faust.Record` model; without a model,
                the values stay bytes.
            keys: How to decode the keys. None leaves them as bytes, `pyarrow.string()` decodes
                UTF-8, any other type decodes JSON, and a schema decodes JSON objects into one
                struct column. A missing key is null.

        Returns:
            A `pyarrow.RecordBatch` with the columns `_key`, `_offset` (int64) and `_timestamp`
            (milliseconds, UTC), followed by one column per field. Without a schema, the last column
            is `_value` (binary).

        Raises:
            ColumnDecodeError: A record cannot be decoded. Do not catch this error: the agent's
                error policy then applies to that record alone.
        """
        record: RecordDecodingSpec | None = None
        if schema is None:
            schema = self.schema
            if callable(schema):
                record = cast("RecordDecodingSpec | None", schema())
                schema = record.schema if record else None
        columns: dict[str, ArrowArray] = {
            KEY_COLUMN: self._build_key_column(keys),
            OFFSET_COLUMN: pa.array(self.offsets, pa.int64()),
            TIMESTAMP_COLUMN: pa.array(self.timestamps, pa.timestamp("ms", tz="UTC")),
        }
        if schema is None:
            columns[VALUE_COLUMN] = pa.array(self.values, pa.binary())
            return pa.RecordBatch.from_pydict(columns)
        for name in schema.names:
            if name in columns:
                raise ConfigError(
                    f"the schema has a field {name!r}, which conflicts with a column that "
                    "to_arrow() adds"
                )
        metadata = [pa.field(name, column.type) for name, column in columns.items()]
        columns |= (
            self._decode_by_schema(schema) if record is None else self._decode_by_model(record)
        )
        return pa.RecordBatch.from_arrays(
            list(columns.values()), schema=pa.schema([*metadata, *schema], schema.metadata)
        )

    def _decode_by_schema(self, schema: ArrowSchema) -> dict[str, ArrowArray]:
        if self.read is not None:
            kinds = {field.name: decoding_type_for_field(field) for field in schema}
            read_rows = MappingFieldDecoder(self.read, kinds)
            mappings = read_rows.decode(self.values, self.blame)
            return {
                field.name: self._build_field_column(
                    field, read_rows.get_column(mappings, field.name)
                )
                for field in schema
            }
        rows = _get_json_decoder(schema)
        documents = rows.decode(self.values, self.blame)
        return {
            field.name: self._build_column(
                f"field {field.name!r}", rows.get_column(documents, field.name), field.type
            )
            for field in schema
        }

    def _decode_by_model(self, record: RecordDecodingSpec) -> dict[str, ArrowArray]:
        """Decode the batch's values into one Arrow column per field of a `faust.Record` class.

        The columns hold the same values that an agent would see if it read one record at a time.
        """
        # Decoding directly by type is ten times as fast, and handles most values.
        if record.is_plain:
            rows = (
                JsonFieldDecoder(record.kinds, record.defaults)
                if self.read is None
                else MappingFieldDecoder(self.read, record.kinds, record.defaults)
            )
            with suppress(ColumnDecodeError):
                documents = rows.decode(self.values, self.blame)
                return {
                    field.name: self._build_field_column(field, rows.get_column(documents, name))
                    for field, name in zip(record.schema, record.kinds, strict=True)
                }
        # The class may accept more input than the fast path, so only its errors are reported.
        objects = decode_column("value", self.values, record.read, self.blame)
        columns: dict[str, ArrowArray] = {}
        for field in record.schema:
            # Some fields are converted when they are accessed.
            what = f"field {field.name!r}"
            entries = decode_column(what, objects, attrgetter(field.name), self.blame)
            column = columns[field.name] = self._build_field_column(field, entries)
            if _is_lossless_type(field.type) and column.to_pylist() != entries:
                index = next(i for i, e in enumerate(entries) if column[i].as_py() != e)
                raise self.blame(index, what, f"{entries[index]!r} is not a valid {field.type}")
        return columns

    def _build_field_column(self, field: ArrowField, entries: list[Any]) -> ArrowArray:
        what = f"field {field.name!r}"
        if pa.types.is_timestamp(field.type):
            entries = decode_column(what, entries, _to_datetime, self.blame)
        column = self._build_column(what, entries, field.type)
        if column.null_count and not field.nullable:
            raise self.blame(
                entries.index(None), what, "the value is null, but the field is not Optional"
            )
        return column

    def blame(self, index: int, what: str, reason: str) -> ColumnDecodeError:
        """Return a `ColumnDecodeError` that identifies the record at ``index`` as invalid.

        ``what`` names the part of the record that cannot be decoded, for example "key".
        """
        offset = self.offsets[index]
        return ColumnDecodeError(
            f"{self.topic}[{self.partition}] offset {offset}: cannot decode {what}: {reason}. All "
            "effects of its batch are discarded, and the agent's on_error applies to this record",
            index=index,
            offset=offset,
            partition=(self.topic, self.partition),
        )

    def _build_key_column(self, keys: ArrowType | ArrowSchema | None) -> ArrowArray:
        if keys is None:
            return pa.array(self.keys, pa.binary())
        if isinstance(keys, pa.Schema):
            keys = pa.struct(list(keys))
        if pa.types.is_string(keys) or pa.types.is_large_string(keys):
            decode = bytes.decode
        else:
            decode = create_json_decoder(
                decoding_type_for_field(pa.field("key", keys, nullable=False))
            )
        entries = decode_column(
            "key", self.keys, lambda key: None if key is None else decode(key), self.blame
        )
        return self._build_column("key", entries, keys)

    def _build_column(self, what: str, entries: Sequence[Any], arrow_type: ArrowType) -> ArrowArray:
        """Build an Arrow column from one decoded value per record.

        If a value does not fit ``arrow_type``, raise an error that identifies its record. ``what``
        is the column name for that error.
        """
        try:
            return pa.array(entries, arrow_type)
        except pa.ArrowException, OverflowError, ValueError, TypeError:
            for index, entry in enumerate(entries):
                try:
                    pa.array([entry], arrow_type)
                except (pa.ArrowException, OverflowError, ValueError, TypeError) as reason:
                    raise self.blame(index, what, str(reason)) from reason
            raise


@lru_cache(maxsize=64)
def _get_json_decoder(schema: ArrowSchema) -> JsonFieldDecoder:
    """Return the JSON decoder for an Arrow schema.

    Decoders are cached, because creating one costs as much as decoding 200 records.
    """
    return JsonFieldDecoder({field.name: decoding_type_for_field(field) for field in schema})


def _is_lossless_type(kind: ArrowType) -> bool:
    """Return whether an Arrow type is expected to hold Python values unchanged.

    This is true of integers, booleans, strings, and lists of these types.
    """
    if pa.types.is_list(kind):
        return _is_lossless_type(kind.value_type)
    return pa.types.is_integer(kind) or pa.types.is_boolean(kind) or pa.types.is_string(kind)


def _to_datetime(value: Any) -> datetime | None:
    """Convert the value of a timestamp field to a datetime, parsing it if it is a string.

    None is returned unchanged.
    """
    if value is None or isinstance(value, datetime):
        return value
    if isinstance(value, str):
        return (
            datetime.fromtimestamp(parse_timestamp_ms(value) / 1000, UTC)
            if is_long_numeric_string(value)
            else parse_iso_time(value)
        )
    message = f"{value!r} is not a valid time"
    raise TypeError(message)
