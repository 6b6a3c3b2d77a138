"""A starting worker skips the notes behind an open transaction, but none that are merely slow."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from onceflow.engine.clients.offset_backup import Positions


@pytest.mark.parametrize(("stable_offset", "expected"), [(3, {"early": 1}), (9, {"role": 2})])
async def test_silence_ends_the_notes_only_at_the_last_stable_offset(
    monkeypatch, stable_offset, expected
):
    async def last_stable_offsets(partitions):
        return dict.fromkeys(partitions, stable_offset)

    clients = SimpleNamespace(admin=SimpleNamespace(last_stable_offsets=last_stable_offsets))
    positions = Positions("shop", clients, None)
    reads = iter([(3, {"early": 1}, False), (9, {"role": 2}, True)])
    monkeypatch.setattr(positions, "_read_on", lambda *_: next(reads))
    assert await positions.read_ended_notes() == expected
