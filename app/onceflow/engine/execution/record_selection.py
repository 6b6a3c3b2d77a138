"""Selects the records of a topic by key or header, for ``app.topic("events", select=...)``.

A selection belongs to a declaration of a topic, like its types. The intake still delivers every
record to every subscription, so offsets and commits do not know about selections. A reader passes
over an unselected record where it would otherwise decode it; see also `ordering.reader_rotation`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import compress
from typing import TYPE_CHECKING, Any

from onceflow.engine.topology.function_description import describe_selection
from onceflow.errors import ConfigError, DeserializationError
from onceflow.public_names import repr_error

if TYPE_CHECKING:
    from onceflow.columns.record_batch import RecordBatch
    from onceflow.decisions.upgrade.table_manifest import Selection
    from onceflow.kafka.records import RecordRun

type RecordSelector = Callable[[bytes | None, Mapping[str, bytes | None]], object]
"""Takes the encoded key and the headers of a record, and returns whether to read the record."""

type SelectorArguments = tuple[bytes | None, dict[str, bytes | None]]


class Unselected(Exception):  # noqa: N818 - no error
    """Takes the place of an unselected record's value, so that other topics need no check."""


class SelectionError(DeserializationError):
    """The ``select=`` function has raised an exception for a record."""


class _StrictBytes(bytes):
    """Bytes that refuse a comparison with text, which would silently select no record at all."""

    __slots__ = ()
    __hash__ = bytes.__hash__

    def __eq__(self, other: object) -> bool:
        if isinstance(other, str):
            message = f"keys and headers are bytes, so compare with {other.encode()!r}"
            raise TypeError(message)
        return bytes.__eq__(self, other)

    def __ne__(self, other: object) -> bool:
        return not self == other


def _make_strict(raw: bytes | None) -> bytes | None:
    return None if raw is None else _StrictBytes(raw)


def read_selector_arguments(records: RecordRun | RecordBatch, index: int) -> SelectorArguments:
    """Return the key and the headers of a record, as ``select=`` functions get them."""
    pairs = records.headers[index] if records.headers else None
    headers = {name: _make_strict(value) for name, value in pairs or ()}
    return _make_strict(records.keys[index]), headers


@dataclass(frozen=True, slots=True)
class RecordSelection:
    """The ``select=`` function of a topic. It may be called several times for a record."""

    function: RecordSelector
    description: Selection = field(init=False, compare=False)
    """It is taken at the declaration, before the program can change any variable."""

    def __post_init__(self) -> None:
        if problem := _describe_problem(self.function):
            raise ConfigError(
                f"select={self.function!r}: {problem}. No records were processed. See "
                "'onceflow docs event-types'."
            )
        object.__setattr__(self, "description", describe_selection(self.function))

    def selects(self, records: RecordRun | RecordBatch, index: int) -> bool:
        """Return whether a record is selected.

        Raises:
            SelectionError: The function has failed. The error policy then applies to the record.
        """
        key, headers = read_selector_arguments(records, index)
        try:
            return bool(self.function(key, headers))
        except Exception as error:
            raise SelectionError(
                f"the select= function of {records.topic} raised {repr_error(error)}. The "
                f"record's headers: {', '.join(headers) or 'none'}. Fix that function or the record"
            ) from error

    def excludes(self, records: RecordRun | RecordBatch, index: int) -> bool:
        """Return whether readers pass over a record. They do not if the function fails on it."""
        return not self.list_included([read_selector_arguments(records, index)])

    def list_included(self, records: Iterable[SelectorArguments]) -> list[int]:
        """Return the indexes of the records that are not excluded. The records stay unchanged."""
        included: list[int] = []
        for index, (key, headers) in enumerate(records):
            try:
                if self.function(key, headers.copy()):
                    included.append(index)
            except Exception:  # noqa: BLE001 - the reader calls `selects`, which reports the error
                included.append(index)
        return included

    def compute_mask(self, records: RecordRun | RecordBatch) -> list[bool]:
        """Return for each record whether it is selected. A failure of the function means no."""
        mask = [False] * len(records)
        for index in range(len(records)):
            with suppress(SelectionError):
                mask[index] = self.selects(records, index)
        return mask

    def find_first_included(self, run: RecordRun, start: int, stop: int) -> int:
        """Return the first index in a range whose record is not excluded, or ``stop``."""
        return next((each for each in range(start, stop) if not self.excludes(run, each)), stop)

    def find_first_failure(
        self, run: RecordRun, start: int, stop: int
    ) -> tuple[int, SelectionError | None]:
        """Return the first index in a range at which the function fails, or else ``stop``."""
        for index in range(start, stop):
            try:
                self.selects(run, index)
            except SelectionError as error:
                return index, error
        return stop, None

    def filter_batch(self, batch: RecordBatch) -> RecordBatch:
        """Return a copy of a batch with only the selected records."""
        mask, part = self.compute_mask(batch), batch[:0]
        for name in ("keys", "values", "offsets", "timestamps", "headers"):
            if (column := getattr(batch, name)) is not None:
                setattr(part, name, [*compress(column, mask)])
        return part


class SelectedValues:
    """The undecoded values of a run. Reading that of an unselected record raises `Unselected`."""

    __slots__ = ("_run", "_selection", "_values")

    def __init__(
        self,
        selection: RecordSelection,
        values_of: Callable[[RecordRun], Sequence[Any]],
        run: RecordRun,
    ) -> None:
        self._selection, self._run, self._values = selection, run, values_of(run)

    def __len__(self) -> int:
        return len(self._run)

    def __getitem__(self, index: int) -> Any:
        if not self._selection.selects(self._run, index):
            raise Unselected
        return self._values[index]


def _describe_problem(function: Any) -> str:
    if not callable(function):
        return "expected a function, such as lambda key, headers: headers.get('type') == b'order'"
    code = function if inspect.isroutine(function) else type(function).__call__
    # Their results would be true for every record.
    lazy = inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction
    if any(is_lazy(each) for is_lazy in lazy for each in (function, code)):
        return "the function must be a plain `def` that returns its result"
    try:
        with suppress(ValueError):  # A built-in function may have no signature.
            inspect.signature(function).bind(None, None)
    except TypeError as error:
        return f"the function must take two arguments: the key and the headers ({error})"
    return ""
