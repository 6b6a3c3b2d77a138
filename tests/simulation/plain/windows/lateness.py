"""Says from the input alone when a record may be late, and when a window must or may close."""

from __future__ import annotations

import math

from onceflow.kafka.partitioner import partition_for
from simulation.plain.windows.committed import END_GAP_MS
from simulation.plain.windows.oracle import create_totals
from simulation.plain.windows.program import JOINED

CLOCK_AHEAD_MS = 3_600_000
_AWAITED_MS = 15_000
"""A run waits for the windows that are due at most this long after its last record."""


class Lateness:
    """The rules of time for the records of a program, in the order of writing."""

    def __init__(self, program, records):
        self._program = program
        self._records = records
        self._last_write_ms = program.start_ms + records[-1].at_s * 1000

    def is_plausible(self, time_ms):
        return time_ms <= self._last_write_ms + CLOCK_AHEAD_MS

    def may_have_closed(self, table, end_ms, record):
        """Return whether a window with that end may be closed when a record is processed."""
        due_ms = end_ms + table.grace_ms - END_GAP_MS * table.expires
        has_watermark = table.has_watermark or self._program.is_pattern  # also as an aggregate
        return due_ms <= self.find_latest_time(record, follows_wall_clock=has_watermark)

    def may_be_unchecked(self, record):
        """Return whether a record is beyond the grace period of all its windows, in all tables."""
        return all(
            window.end_ms + table.grace_ms - END_GAP_MS <= self.find_latest_time(record)
            for table in self._program.tables
            for window in create_totals(table.windows).list_windows(record)
        )

    def find_latest_time(self, record, *, follows_wall_clock=True):
        """Return how far stream time can be when a record is processed.

        Only what was written before the record can have advanced it. With live input, so can the
        wall clock, but not while the record is waiting to be read.
        """
        program = self._program
        if follows_wall_clock and not program.period:
            return program.start_ms + record.at_s * 1000
        is_joined = record.topic in JOINED
        earlier = [
            e for e in self._records[: record.serial - 1] if (e.topic in JOINED) == is_joined
        ]
        if (
            program.route == "direct"
            and len({each.topic for each in earlier} | {record.topic}) == 1
        ):
            earlier = [each for each in earlier if each.partition == record.partition]
        return self._find_newest(earlier)

    def is_awaited(self, due_ms):
        """Return whether the run must wait for something that is due at a stream time."""
        return due_ms <= self._last_write_ms + _AWAITED_MS

    def find_expiry_clock(self, customer, written):
        """Return the newest time that was written to a customer's partition of a table."""
        own = self._find_partition(customer)
        return self._find_newest(e for e in written if self._find_partition(e.customer) == own)

    def _find_newest(self, records):
        times = (each.time_ms for each in records)
        return max(filter(self.is_plausible, times), default=-math.inf)

    def _find_partition(self, customer):
        return partition_for(customer.encode(), self._program.partitions)
