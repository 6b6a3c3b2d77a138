"""Forgotten transactions are looked for once a reading has been held back for long."""

from __future__ import annotations

import pytest

from onceflow.engine.clients import forgotten_ends
from onceflow.ids import Partition
from onceflow.kafka.offsets import Pending

NOTES = Partition("notes", 0)
BLOCKED, OTHERS = frozenset({Partition("in", 0)}), frozenset({Partition("in", 1)})


async def pending():
    raise Pending("app", BLOCKED, 5.0)


async def answered():
    return {}


@pytest.mark.parametrize(("read", "unless_open_in"), [(BLOCKED, None), (NOTES, NOTES)])
async def test_readings_that_succeed_beside_it_delay_nothing(monkeypatch, read, unless_open_in):
    now_s, asked = [0.0], []

    async def end(partition):
        asked.append((now_s[0], partition))
        return {}

    monkeypatch.setattr(forgotten_ends.env, "monotonic", lambda: now_s[0])
    ends = forgotten_ends.ForgottenEnds(end)
    for now_s[0] in range(0, 45, 5):
        with pytest.raises(Pending):
            await ends.unblocking(pending(), read)
        await ends.unblocking(answered(), OTHERS)
    assert asked == [(5, unless_open_in), (35, unless_open_in)]
