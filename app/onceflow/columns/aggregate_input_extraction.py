"""Extracts and validates the keys, values and timestamps that an aggregate needs from a batch.

The whole batch is validated before any of its records is aggregated, and each error
identifies the invalid record. A record is invalid in these cases:

- Its value is not valid JSON.
- A needed field is missing, null or of the wrong type.
- It has no key to group by.
- A number or a timestamp is out of range.

The keys, the values and the timestamps each become one column. For a few records, a column
is a Python list, which is cheap to build. For more records, it is an Arrow array. A column
never shares its list with the batch, because the agent may modify the batch's lists.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import compress, takewhile
from typing import TYPE_CHECKING, Any, Final

from onceflow.columns.aggregate_spec import RECORD_TIMESTAMP, AggregateSpec
from onceflow.columns.lazy_pyarrow import ArrowArray, ArrowType, pa, pc
from onceflow.columns.record_field_decoding import JsonFieldDecoder
from onceflow.columns.timestamp_parsing import PLAUSIBLE_UNTIL_MS, is_plausible_time
from onceflow.columns.window_state_codec import NumberKind
from onceflow.limits import EVENT_TIME_MS_MAX, FEW_RECORDS_MAX

if TYPE_CHECKING:
    from onceflow.columns.record_batch import RecordBatch


_YEAR_1970: Final = datetime(1970, 1, 1, tzinfo=UTC)

type Column = list[Any] | ArrowArray
"""One value per record, stored as either a Python list or an Arrow array.

A list is used for up to ``FEW_RECORDS_MAX`` records.
"""


@dataclass(frozen=True, slots=True)
class AggregateInputColumns:
    """The timestamps, keys and values of records to aggregate, as three columns.

    The values are either all integers or all floats. A batch that mixes the two types is split into
    two of these objects.

    Attributes:
        timestamps_ms: the event times, as int64.
        keys: the grouping keys, as bytes. No key is null.
        values: the values to aggregate, as int64 or float64. It is None if records are only
            counted.
        magnitude: an upper bound on the absolute value of the integers in ``values``.
    """

    timestamps_ms: Column
    keys: Column
    values: Column | None
    magnitude: int = 0

    def __len__(self) -> int:
        return len(self.keys)


@dataclass(frozen=True, slots=True)
class AggregateInputBatch:
    """The timestamps, keys and values that an aggregate needs from one batch of records.

    Attributes:
        chunks: the columns, split by number type. Records with integer values form one entry, and
            records with float values form another. A type without records has no entry.
        times_ms: the event time of each record.
        latest_ms: the highest of them.
    """

    chunks: dict[NumberKind, AggregateInputColumns]
    times_ms: list[int]
    latest_ms: int


class AggregateInputExtractor:
    """Extracts and validates the key, value and timestamp columns for one aggregate."""

    def __init__(self, spec: AggregateSpec) -> None:
        self._spec = spec
        self.implausible_time: int | None = None
        """The last accepted timestamp that is too large for milliseconds."""
        self._key, self._value = spec.key, spec.value
        self._timestamp = None if spec.timestamp == RECORD_TIMESTAMP else spec.timestamp
        roles: dict[str, list[Any]] = {}
        for name, accepted in (
            (self._key, str | int),
            (self._value, int | float),
            (self._timestamp, int),
        ):
            if name is not None:
                roles.setdefault(name, []).append(accepted)
        # A field with two roles, such as value and timestamp, must be an integer.
        self._decoder = JsonFieldDecoder(
            {name: accepted[0] if len(accepted) == 1 else int for name, accepted in roles.items()}
        )
        self._reads_json = bool(roles)
        self.check_keys: Callable[[RecordBatch, list[Any]], None] | None = None
        """Gets the grouping keys of each batch, and raises if one must not be used."""
        self.check_times: Callable[[RecordBatch, dict[int, object]], None] | None = None
        """Gets the values of the time field whose zone or unit is unknown, by index; may raise."""
        self._local_times: dict[int, datetime] = {}
        """The current batch's naive times, by their value in UTC."""

    def extract(self, batch: RecordBatch, seen_ms: int = 0) -> AggregateInputBatch:
        """Extract and validate the columns of a non-empty batch.

        ``seen_ms`` is the highest event time of the partition's earlier records.
        """
        documents: list[Any] = []
        self._local_times.clear()
        if self._reads_json:
            read = None if batch.read is None else partial(self._decode_non_json, batch.read)
            documents = self._decoder.decode(batch.values, batch.blame, read)
        times_ms, timestamps_ms, latest_ms = self._extract_timestamps(batch, documents, seen_ms)
        keys = self._extract_keys(batch, documents)
        if self._value is None:
            counted = AggregateInputColumns(timestamps_ms, keys, None)
            return AggregateInputBatch({NumberKind.INTEGER: counted}, times_ms, latest_ms)
        values = self._decoder.get_column(documents, self._value)
        chunks: dict[NumberKind, AggregateInputColumns] = {}
        types = set(map(type, values))
        if types == {float}:
            chunks[NumberKind.FLOAT] = AggregateInputColumns(
                timestamps_ms, keys, _build_float_column(values)
            )
        elif types == {int}:
            column, magnitude = self._build_integer_values(batch, values)
            chunks[NumberKind.INTEGER] = AggregateInputColumns(
                timestamps_ms, keys, column, magnitude
            )
        else:
            # Integers are checked at their original index, so errors name the right record.
            whole = [value if type(value) is int else 0 for value in values]
            column, magnitude = self._build_integer_values(batch, whole)
            mask = _build_mask([type(value) is int for value in values])
            rest = _build_mask([type(value) is float for value in values])
            chunks[NumberKind.INTEGER] = AggregateInputColumns(
                _filter_column(timestamps_ms, mask),
                _filter_column(keys, mask),
                _filter_column(column, mask),
                magnitude,
            )
            floats = _build_float_column([value for value in values if type(value) is float])
            chunks[NumberKind.FLOAT] = AggregateInputColumns(
                _filter_column(timestamps_ms, rest), _filter_column(keys, rest), floats
            )
        return AggregateInputBatch(chunks, times_ms, latest_ms)

    def _decode_non_json(self, read: Callable[[bytes], Any], value: bytes) -> Any:
        """Decode a non-JSON record value with ``read``, and return the result.

        If the timestamp field holds a datetime, it is replaced by milliseconds since 1970.
        """
        row = read(value)
        if row.__class__ is dict and isinstance(at := row.get(self._timestamp), datetime):
            since = (at if at.tzinfo is not None else at.replace(tzinfo=UTC)) - _YEAR_1970
            at_ms = row[self._timestamp] = since // timedelta(milliseconds=1)
            if at.tzinfo is None:
                self._local_times[at_ms] = at
        return row

    def _extract_keys(self, batch: RecordBatch, documents: list[Any]) -> Column:
        """Return the grouping key of each record as bytes."""
        if self._key is None:
            if None in batch.keys:
                raise batch.blame(
                    batch.keys.index(None),
                    "key",
                    "the record has no key, and the aggregate groups records by key",
                )
            if self.check_keys is not None:
                self.check_keys(batch, batch.keys)
            return (
                batch.keys[:] if _has_few_entries(batch.keys) else pa.array(batch.keys, pa.binary())
            )
        keys = self._decoder.get_column(documents, self._key)
        if self.check_keys is not None:
            self.check_keys(batch, keys)
        try:
            return _build_binary_column(keys)
        except TypeError:
            return _build_binary_column([str(key) for key in keys])

    def _extract_timestamps(
        self, batch: RecordBatch, documents: list[Any], seen_ms: int
    ) -> tuple[list[int], Column, int]:
        """Return the event times of the records as a list and as a column, and the highest."""
        if self._timestamp is None:
            what, timestamps = "timestamp", batch.timestamps[:]
        else:
            what = f"field {self._timestamp!r}"
            timestamps = self._decoder.get_column(documents, self._timestamp)
        column, earliest_ms, latest_ms = _build_int64_column(batch, what, timestamps)
        limit_ms = EVENT_TIME_MS_MAX
        if latest_ms > PLAUSIBLE_UNTIL_MS and self._timestamp is not None:
            limit_ms = self._choose_limit_for_other_unit(timestamps, seen_ms)
        if max(-earliest_ms, latest_ms) > limit_ms:
            index = next(i for i, at in enumerate(timestamps) if abs(at) > limit_ms)
            raise batch.blame(
                index, what, f"{timestamps[index]} is out of range for a timestamp in milliseconds"
            )
        if self.check_times is not None and self._timestamp is not None:
            is_plausible = is_plausible_time(earliest_ms) and is_plausible_time(latest_ms)
            is_certain = is_plausible and not self._local_times
            self.check_times(batch, {} if is_certain else self._find_guesses(timestamps))
        return timestamps, column, latest_ms

    def _find_guesses(self, timestamps: list[int]) -> dict[int, object]:
        return {
            index: self._local_times.get(at, at)
            for index, at in enumerate(timestamps)
            if at in self._local_times or not is_plausible_time(at)
        }

    def _choose_limit_for_other_unit(self, timestamps: list[int], seen_ms: int) -> int:
        """Return the highest acceptable time in a batch with numbers too large for milliseconds.

        The window size may have their unit. So they are accepted, unless they would expire windows
        that do have times in milliseconds.
        """
        earlier = takewhile(lambda at: at <= PLAUSIBLE_UNTIL_MS, timestamps)
        if self._spec.expires_ms is not None and is_plausible_time(max([seen_ms, *earlier])):
            return PLAUSIBLE_UNTIL_MS
        self.implausible_time = max(timestamps)
        return EVENT_TIME_MS_MAX

    def _build_integer_values(self, batch: RecordBatch, values: list[int]) -> tuple[Column, int]:
        """Return the integers as a column, together with their largest absolute value.

        The aggregation uses that value to decide whether a sum could overflow.
        """
        column, lowest, highest = _build_int64_column(batch, f"field {self._value!r}", values)
        return column, max(-lowest, highest)


def concat_columns(columns: Sequence[Column], arrow_type: ArrowType) -> ArrowArray:
    return pa.concat_arrays(
        [pa.array(column, arrow_type) if isinstance(column, list) else column for column in columns]
    )


def _has_few_entries(entries: Sequence[Any]) -> bool:
    return len(entries) <= FEW_RECORDS_MAX


def _build_int64_column(
    batch: RecordBatch, what: str, numbers: list[int]
) -> tuple[Column, int, int]:
    """Convert one integer per record to an int64 column. Return (column, minimum, maximum).

    If an integer does not fit in 64 bits, raise an error that identifies its record. ``what`` is
    the field name for that error.
    """
    if _has_few_entries(numbers):
        lowest, highest = min(numbers), max(numbers)
        if lowest >= -(1 << 63) and highest < 1 << 63:
            return numbers, lowest, highest
    try:
        column = pa.array(numbers, pa.int64())
    except OverflowError:
        for index, number in enumerate(numbers):
            if not -(1 << 63) <= number < 1 << 63:
                raise batch.blame(index, what, f"{number} does not fit in 64 bits") from None
        raise
    extent = pc.min_max(column)
    return column, extent["min"].as_py(), extent["max"].as_py()


def _build_float_column(numbers: list[float]) -> Column:
    return numbers if _has_few_entries(numbers) else pa.array(numbers, pa.float64())


def _build_binary_column(texts: list[str]) -> Column:
    """Encode strings as a column of bytes.

    Raise TypeError if ``texts`` contains an integer, as it can when the keys come from a JSON
    field. The caller then converts the items to strings and tries again.
    """
    return list(map(str.encode, texts)) if _has_few_entries(texts) else pa.array(texts, pa.binary())


def _build_mask(chosen: list[bool]) -> Column:
    return chosen if _has_few_entries(chosen) else pa.array(chosen)


def _filter_column(column: Column, mask: Column) -> Column:
    """Return the entries of a column where the mask is true."""
    return list(compress(column, mask)) if _has_few_entries(mask) else pc.filter(column, mask)
