"""Detects a key of a sink that several partitions write, so that any of their rows can win."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from onceflow.engine.execution.detached_event import current_detached_record
from onceflow.engine.execution.record_event import current_record
from onceflow.limits import WATCHED_KEYS_MAX
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.sinks.row_conversion import KeyedSink, is_row_collection, iter_row_keys

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.stream_reader import StreamReader

FIRST_ROWS: Final = 1_000
"""How many of a sink's first rows a worker checks, so that most mistakes show at once."""

SAMPLING_INTERVAL: Final = 101
"""Afterwards it checks one in this many. A prime does not fall into step with the agent."""

_ROWS_PER_VALUE: Final = 128
"""How many rows it checks of a list or of Arrow data."""


class _Write(NamedTuple):
    key: bytes
    number: int
    unfinished_records: int


class SplitSinkKeyDetector:
    """Remembers which partition number has written the keys of one sink.

    Attributes:
        values_to_skip: The caller counts it down, and calls `add` when it is negative.
    """

    def __init__(self, sink: Any, context: WorkerContext) -> None:
        self.values_to_skip: float = 0 if isinstance(sink, KeyedSink) else float("inf")
        self._sink: Any = sink
        self._context = context
        self._rows = 0
        self._uncommitted: list[_Write] = []
        self._writers: dict[int, int] = {}
        """The partition number, by the hash of the key."""

    def add(self, value: Any, reader: StreamReader | None) -> None:
        """Note the keys of a value that ``reader``, or else the current record, has yielded."""
        records = (
            reader.get_in_flight() if reader else current_record() or current_detached_record()
        )
        if records is None:
            return
        diagnostics = self._context.diagnostics
        if not diagnostics.is_wanted(DiagnosticKind.SINK_KEY_SPLIT, self._sink.name):
            self.values_to_skip = float("inf")
            return
        is_sampling = self._context.mode.samples_checks
        rows = value if is_row_collection(value) else [value]
        sample = rows[:_ROWS_PER_VALUE] if is_sampling else rows
        self._rows += len(sample)
        if is_sampling and self._rows >= FIRST_ROWS and len(rows):
            self.values_to_skip = SAMPLING_INTERVAL * len(sample) // len(rows) - 1
        keys = islice(self._iter_keys(sample), WATCHED_KEYS_MAX - len(self._uncommitted))
        number, failures = records.batch.number, diagnostics.unfinished_records
        self._uncommitted += [_Write(key, number, failures) for key in keys]

    def _iter_keys(self, rows: Sequence[object]) -> Iterator[bytes]:
        with suppress(Exception):  # A check must not fail a record, whatever its rows are.
            yield from iter_row_keys(self._sink, rows)

    def on_commit(self) -> None:
        """Check the committed rows. Those before a failure may have been discarded."""
        diagnostics = self._context.diagnostics
        writes, self._uncommitted = self._uncommitted, []
        if len(self._writers) > WATCHED_KEYS_MAX:
            self._writers.clear()
        for key, number, failures in writes:
            is_kept = failures == diagnostics.unfinished_records
            if is_kept and (first := self._writers.setdefault(hash(key), number)) != number:
                diagnostics.report(
                    DiagnosticKind.SINK_KEY_SPLIT,
                    sink=self._sink.name,
                    key=key.decode(errors="backslashreplace"),
                    partitions=[first, number],
                    meaning="several partitions write the same key of this sink. There is no order "
                    "between partitions, so an older row can replace a newer one",
                )
                return

    def on_abort(self) -> None:
        self._uncommitted.clear()
