"""Parts of runs: consecutive records of one partition, cut or picked."""

from __future__ import annotations

from itertools import compress

from onceflow.kafka.records import Run, size_of


def split(run: Run, index: int) -> tuple[Run, Run | None]:
    """Return the first ``index`` records of a run, and the rest or None."""
    if index >= len(run):
        return run, None
    first = part_of(run, 0, index)
    return first, part_of(run, index, len(run), run.size_bytes - first.size_bytes)


def part_of(run: Run, start: int, stop: int, size_bytes: int | None = None) -> Run:
    """Return the records of a run between two indexes; their size is counted if it is not given."""
    keys, values = run.keys[start:stop], run.values[start:stop]
    headers = run.headers[start:stop] if run.headers is not None else None
    if size_bytes is None:
        size_bytes = size_of(keys, values, headers)
    part = Run(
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


def picked(run: Run, mask: list[bool]) -> Run:
    """Return the records of a run for which the mask is true, as Kafka has them."""
    return Run(
        run.partition,
        [*compress(run.offsets, mask)],
        [*compress(run.keys, mask)],
        [*compress(run.values, mask)],
        [*compress(run.kafka_timestamps, mask)],
        run.headers and [*compress(run.headers, mask)],
        run.size_bytes,
        run.fetch,
    )
