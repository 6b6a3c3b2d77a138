"""What a simulated run of a design leaves behind. Times count from the worker's start."""

from __future__ import annotations

from dataclasses import dataclass, field

INTERNAL_PREFIXES = (b"[null,", b"\xff")
"""The changelog keys of a table's event time, and of an aggregate's definition."""


@dataclass
class Outcome:
    """The results of a run, each with the time at which it appeared.

    Attributes:
        records: For each topic, the key, value, timestamp in milliseconds, headers, partition and
            commit time of the records that the worker has written.
        rows: For each database, the time and content of its rows.
        requests: For each service, the time, body and idempotency key of the accepted requests.
        tables: The final entries of each table, as a program reads them.
        error: The error with which the worker exited.
        is_complete: Whether all results had appeared when the run ended.
    """

    records: dict = field(default_factory=dict)
    rows: dict = field(default_factory=dict)
    requests: dict = field(default_factory=dict)
    tables: dict = field(default_factory=dict)
    diagnostics: set = field(default_factory=set)
    advice: set = field(default_factory=set)
    error: str | None = None
    is_complete: bool = True


def compact(changelog):
    """Return the final entries of a changelog, by partition and key."""
    last = {(partition, key): value for key, value, _, _, partition, _ in changelog}
    return {
        place: value
        for place, value in last.items()
        if value is not None and not place[1].startswith(INTERNAL_PREFIXES)
    }
