"""A partition counts as read to its end when only transaction markers remain."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from onceflow.engine.clients.unread_record_detection import EndOffsetTracker
from onceflow.ids import Partition
from onceflow.kafka.admin import LogStartAndEndOffsets

IN = Partition("in", 0)


@pytest.mark.parametrize(
    ("log_start", "next_ms", "passed"),
    [(0, None, 10), (3, None, 10), (0, 1003, 3), (5, None, 3)],
    ids=["markers alone", "just deleted", "a record", "deleted before it was read"],
)
async def test_only_remaining_data_records_count_as_unread(log_start, next_ms, passed):
    class Admin:
        async def fetch_end_offsets(self, _):
            return {IN: 10}

        last_stable_offsets = fetch_end_offsets

        async def fetch_watermarks(self, _):
            return {IN: LogStartAndEndOffsets(log_start, 10)}

    makers = SimpleNamespace(next_timestamps=lambda *_: {IN: next_ms})
    ends = EndOffsetTracker(SimpleNamespace(admin=Admin(), config=None, factories=makers))
    for _ in range(2):
        await ends.fetch_end_offsets({IN: 3})
    assert ends.skip_offsets_without_records(IN, 3) == passed
