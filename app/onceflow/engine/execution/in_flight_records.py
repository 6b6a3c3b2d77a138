"""Finds the records that the readers of subscriptions are processing."""

from __future__ import annotations

from collections.abc import Iterable

from onceflow.engine.execution.cursor import SubscriptionCursor
from onceflow.engine.execution.stream_reader import DeliveredRecords, StreamReader


def list_in_flight_records(
    cursors: Iterable[SubscriptionCursor],
) -> list[tuple[StreamReader, DeliveredRecords]]:
    """Return a (stream reader, records) pair for each reader that is processing records."""
    return [
        (reader, held)
        for cursor in cursors
        for reader in cursor.readers
        if (held := reader.get_in_flight()) is not None
        # An agent of an aborted attempt may still run; the gate does not wait for it.
        and held.batch.attempt_id is cursor.gate.attempt_id
        and (held.culprits.partition, held.culprits.end_offset - 1) not in cursor.unacknowledged
    ]


def has_untracked_records(cursor: SubscriptionCursor) -> bool:
    """Return whether some records are in progress that no stream reader can identify.

    The cursor counts all records in progress, but a stream remembers only the last record
    that it delivered. If several asyncio tasks read one stream, earlier records may still be
    in progress. It is then unknown which record is holding up a commit.
    """
    tracked = dict(list_in_flight_records([cursor])).values()
    return cursor.in_progress > sum(held.culprits.records for held in tracked)
