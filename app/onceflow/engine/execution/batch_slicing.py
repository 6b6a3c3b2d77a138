"""Splits, slices and filters a `RecordRun` (consecutive records of one partition)."""

from __future__ import annotations

from itertools import compress

from onceflow.kafka.records import RecordRun, total_size_bytes


def split_record_run(run: RecordRun, index: int) -> tuple[RecordRun, RecordRun | None]:
    """Split consecutive records into the first ``index`` records and the remainder.

    The remainder is None if it would be empty.
    """
    if index >= len(run):
        return run, None
    first = slice_record_run(run, 0, index)
    return first, slice_record_run(run, index, len(run), run.size_bytes - first.size_bytes)


def slice_record_run(
    run: RecordRun, start: int, stop: int, size_bytes: int | None = None
) -> RecordRun:
    """Return the records from ``start`` to ``stop`` as a new `RecordRun`.

    ``size_bytes`` is computed if it is not given.
    """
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
    if run.sort_keys is not None and run.log_offsets is not None:
        part.sort_keys, part.log_offsets = run.sort_keys[start:stop], run.log_offsets[start:stop]
    part.arrived_s = run.arrived_s
    return part


def filter_record_run(run: RecordRun, mask: list[bool]) -> RecordRun:
    """Return a new `RecordRun` with only the records for which ``mask`` is true.

    Extracted event times are not copied, so the new records have only their Kafka timestamps.
    """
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
