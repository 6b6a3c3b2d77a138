"""How far a partition is read: up to the end where nothing but markers of transactions is left."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from onceflow.engine.clients.end_offsets import LogEnds
from onceflow.ids import Partition
from onceflow.kafka.admin import Watermarks

IN = Partition("in", 0)


@pytest.mark.parametrize(
    ("log_start", "next_ms", "passed"),
    [(0, None, 10), (3, None, 10), (0, 1003, 3), (5, None, 3)],
    ids=["markers alone", "just deleted", "a record", "deleted before it was read"],
)
async def test_what_is_left_is_told(log_start, next_ms, passed):
    class Admin:
        async def end_offsets(self, _):
            return {IN: 10}

        last_stable_offsets = end_offsets

        async def watermarks(self, _):
            return {IN: Watermarks(log_start, 10)}

    makers = SimpleNamespace(next_timestamps=lambda *_: {IN: next_ms})
    ends = LogEnds(SimpleNamespace(admin=Admin(), config=None, makers=makers))
    for _ in range(2):
        await ends.look({IN: 3})
    assert ends.passed(IN, 3) == passed
