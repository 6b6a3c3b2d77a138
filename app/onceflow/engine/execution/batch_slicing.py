"""Splits, slices and filters runs of records."""

from __future__ import annotations

from itertools import compress

from onceflow.kafka.records import RecordRun, total_size_bytes


def split_run(run: RecordRun, index: int) -> tuple[RecordRun, RecordRun | None]:
    """Return the first ``index`` records of a run, and the rest or None."""
    if index >= len(run):
        return run, None
    first = slice_run(run, 0, index)
    return first, slice_run(run, index, len(run), run.size_bytes - first.size_bytes)


def slice_run(run: RecordRun, start: int, stop: int, size_bytes: int | None = None) -> RecordRun:
    """Return a slice of a run. ``size_bytes`` is computed if it is not given."""
    keys, values = run.keys[start:stop], run.values[start:stop]
    headers = run.headers[start:stop] if run.headers is not None else None
    if size_bytes is None:
        size_bytes = total_size_bytes(keys, values, headers)
    part = RecordRun(
        run.partition,
        run.offsets[start:stop],
        keys,
        values,
        run.kafka_timestamps[start:stop],
        headers,
        size_bytes,
        run.fetch,
    )
    if run.kafka_timestamps is not run.event_times:
        part.event_times, part.untimed = run.event_times[start:stop], run.untimed
    return part


def filter_run(run: RecordRun, mask: list[bool]) -> RecordRun:
    """Return a run of the records that the mask selects, with their Kafka timestamps."""
    return RecordRun(
        run.partition,
        [*compress(run.offsets, mask)],
        [*compress(run.keys, mask)],
        [*compress(run.values, mask)],
        [*compress(run.kafka_timestamps, mask)],
        run.headers and [*compress(run.headers, mask)],
        run.size_bytes,
        run.fetch,
    )
