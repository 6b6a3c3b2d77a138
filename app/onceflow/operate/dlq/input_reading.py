"""Reads the records that will precede a replayed record, without waiting for open transactions."""

from __future__ import annotations

from collections.abc import Iterator

from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.configuration import ClientConfig, Isolation
from onceflow.kafka.records import RecordRun


def read_preceding_records(
    config: ClientConfig, partition: Partition, offsets: range, stable: int, *, skips_deleted: bool
) -> Iterator[RecordRun]:
    """Yield the records at ``offsets``, with blocking I/O.

    From the last stable offset on, uncommitted records are included, because they may yet commit.
    """
    parts: list[tuple[Isolation, int, int]] = [
        ("read_committed", offsets.start, min(stable, offsets.stop)),
        ("read_uncommitted", max(stable, offsets.start), offsets.stop),
    ]
    for isolation, start, end in parts:
        if start < end:
            polls = read_to_end(
                config, partition, start, isolation, end, skips_deleted=skips_deleted
            )
            yield from (run for runs, _ in polls for run in runs)
