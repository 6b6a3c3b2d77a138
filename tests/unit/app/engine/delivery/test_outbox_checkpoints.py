"""The metadata records of an outbox, as the next owner of a partition reads them."""

from onceflow.decisions.outbox_checkpoint import OutboxCheckpoint
from onceflow.engine.delivery.outbox_checkpoints import (
    OutboxCheckpointStore,
    encode_dead_letter_cutoff,
)
from onceflow.engine.metadata.store import MetadataStore
from onceflow.ids import Partition

FIRST = OutboxCheckpoint("scope", "t1", "db")
OFFSETS = [5, 4095, 4096, 4100]


class Backup:
    is_enabled = True

    def __init__(self):
        self.store = MetadataStore()

    async def read_metadata(self):
        return self.store.snapshot

    def write(self, records):
        self.store.snapshot = self.store.snapshot.with_records(records)

    async def take_over(self, first=FIRST):
        store = OutboxCheckpointStore(self, "outbox", 1000)
        await store.assign(frozenset({0}), first)
        return store

    async def list_dead_lettered(self, first=FIRST):
        store = await self.take_over(first)
        return [n for n in range(5000) if store.find_dead_lettered(0, [n]) == 0]


async def test_dead_lettered_offsets_last_as_long_as_their_messages():
    backup = Backup()
    store = await backup.take_over()
    store.build_records([(0, 6)], is_release=False)
    store.discard_uncommitted()
    for offset in OFFSETS:
        backup.write(store.build_records([(0, offset)], is_release=False))
        store.mark_committed()
    assert await backup.list_dead_lettered() == OFFSETS
    assert await backup.list_dead_lettered(OutboxCheckpoint("scope", "t2", "db")) == []
    store.record_trim({0: 4096})
    backup.write(store.build_records([], is_release=True))
    assert await backup.list_dead_lettered() == [4096, 4100]
    backup.write(
        encode_dead_letter_cutoff(backup.store.snapshot, Partition("outbox", 0), "t1", 4100)
    )
    assert await backup.list_dead_lettered() == [4096]


def test_the_history_is_short_and_never_expires_a_message_early():
    at = FIRST
    for now_ms in range(1, 10_000):
        at = at.move_to(now_ms, now_ms, 2400)
        assert now_ms - 2500 <= at.find_offset_applied_by(now_ms - 2400) <= max(0, now_ms - 2400)
        assert len(at.history) <= 26
    redelivered = at.move_to(8000, 10_000, 2400).move_to(9999, 11_000, 2400)
    assert redelivered.find_offset_applied_by(10_999) == 8000
