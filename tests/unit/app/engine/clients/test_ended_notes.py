"""A starting worker skips metadata records after an open transaction, but not those that are merely
slow.
"""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from onceflow.engine.clients.offset_backup import OffsetBackup


@pytest.mark.parametrize(("stable_offset", "expected"), [(3, {"early": 1}), (9, {"role": 2})])
async def test_an_empty_poll_ends_the_metadata_read_only_at_the_last_stable_offset(
    monkeypatch, stable_offset, expected
):
    async def last_stable_offsets(partitions):
        return dict.fromkeys(partitions, stable_offset)

    clients = SimpleNamespace(admin=SimpleNamespace(last_stable_offsets=last_stable_offsets))
    positions = OffsetBackup("shop", clients, None)
    reads = iter([(3, {"early": 1}, False), (9, {"role": 2}, True)])
    monkeypatch.setattr(positions, "_read_to_end", lambda *_: next(reads))
    assert await positions.read_stable_metadata() == expected
