"""Lets workers compare their `KeySightings` before they commit.

In an *exchange*, a worker first writes its sightings to the offset backup topic, outside its
transaction, and then reads those of the others. So if two workers are about to commit one key at
the same time, at least one of them sees the other. A worker that refuses publishes the
committed half of its evidence, so that it refuses again if it is merely restarted.

An exchange delays its commit, and all workers read the topic. Exchanges are therefore rationed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, Protocol

from onceflow.decisions.key_sightings import KeySightings, SplitKey
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.metadata.values import PublishedSightings
from onceflow.environment import env
from onceflow.errors import Fenced, OutcomeUnknown, TransactionAborted, Unreachable
from onceflow.kafka.errors import ProducerFull
from onceflow.limits import OFFSETS_S_MAX
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.intake.record_intake import RecordIntake

log = EventLogger(__name__)

EXCHANGES_MAX: Final = 32
"""How many exchanges a worker can save up. It starts with all, because most mistakes show early."""

EXCHANGE_INTERVAL_S: Final = 30.0
"""How long it takes a worker to earn an exchange."""

_VALID_MS: Final = 86_400_000
"""For how long published sightings count. Later, the program may well be another one."""

_TRANSIENT: Final = (Unreachable, OutcomeUnknown, Fenced, TransactionAborted, ProducerFull)


class KeyWatch(Protocol):
    """Watches the keys of one sink or topic."""

    @property
    def has_keys(self) -> bool:
        """Whether there are keys that `collect` has not returned yet."""
        ...

    def collect(self) -> KeySightings:
        """Return the sightings, including those of the transaction that is about to commit."""
        ...

    def report(self, split: SplitKey) -> None: ...


class SightingExchange:
    """Checks the keys of a transaction against those of all partitions.

    Attributes:
        watches: By a name that is the same in all workers.
    """

    def __init__(self, clients: KafkaClients, backup: OffsetBackup, intake: RecordIntake) -> None:
        self.watches: dict[str, KeyWatch] = {}
        self._clients = clients
        self._backup = backup
        self._intake = intake
        self._saved = float(EXCHANGES_MAX)
        self._exchanged_s = env.monotonic()
        self._compared: dict[str, tuple[KeySightings, MetadataRecords]] = {}
        self._replaced: dict[tuple[str, int], PublishedSightings | None] = {}
        """What the records of this process held before it first wrote them."""

    @property
    def has_keys(self) -> bool:
        return any(each.has_keys for each in self.watches.values())

    async def check_epoch(self, commit_epoch: int) -> bool:
        """Report split keys. Return False if an exchange has failed, so that nothing commits."""
        found = {name: each.collect() for name, each in self.watches.items() if each.has_keys}
        is_checked = True
        if found and self._backup.is_enabled and self._intake.inputs:
            try:
                async with asyncio.timeout(OFFSETS_S_MAX):
                    await self._exchange(found)
            except (*_TRANSIENT, TimeoutError) as error:
                reason = f"the keys of {', '.join(found)} could not be compared: {error!r}"
                log.warning(LogEvent.EPOCH_ABORTED, commit_epoch=commit_epoch, error=reason)
                is_checked = False
        for name, sightings in found.items():
            if sightings.split is not None:
                self.watches[name].report(sightings.split)
            elif is_checked:
                sightings.accept()
        return is_checked

    async def _exchange(self, found: Mapping[str, KeySightings]) -> None:
        self._compare(found, self._backup.store.snapshot)
        if self._try_spend_exchange(has_news=any(each.has_news for each in found.values())):
            for name, sightings in found.items():
                await self._publish(name, sightings)
            self._compare(found, await self._backup.refresh())
        for name, sightings in found.items():
            if sightings.split is not None:
                await self._publish(name, sightings)

    def _try_spend_exchange(self, *, has_news: bool) -> bool:
        now_s = env.monotonic()
        earned = (now_s - self._exchanged_s) / EXCHANGE_INTERVAL_S
        saved = min(self._saved + earned, EXCHANGES_MAX)
        if earned < 1 and not (has_news and saved >= 1):
            return False
        self._saved = saved - 1
        self._exchanged_s = now_s
        return True

    async def _publish(self, name: str, sightings: KeySightings) -> None:
        if not sightings.has_news or not self._intake.inputs:
            return
        # A partition stands for its worker, so that the number of records is bounded.
        topic, number = min(self._intake.inputs)
        key = f"{topic} {name}", number
        if key not in self._replaced:
            earlier = self._replaced[key] = self._backup.store.get(kinds.SIGHTINGS, key)
            if earlier is not None and self._is_valid(earlier, sightings):
                sightings.inherit(earlier.sightings)
        context = self._intake.context
        now_ms = context.mode.clock.wall_ms()
        value = PublishedSightings(context.incarnation, sightings.layout, now_ms, sightings.pack())
        record = kinds.SIGHTINGS.encode(key, value)
        producer = self._clients.get_plain_producer(self._backup.topic)
        await producer.send(self._backup.topic, record.value, record.key, 0)
        sightings.mark_published()

    def _compare(self, found: Mapping[str, KeySightings], stored: MetadataRecords) -> None:
        for name, sightings in found.items():
            last = self._compared.get(name)
            if last is not None and last[0] is sightings and last[1] is stored:
                continue
            self._compared[name] = sightings, stored
            sightings.set_foreign(
                value.sightings
                for (text, _), value in (
                    *stored.scan(kinds.SIGHTINGS).items(),
                    *self._replaced.items(),
                )
                if text.partition(" ")[2] == name
                and value is not None
                and value.incarnation != self._intake.context.incarnation
                and self._is_valid(value, sightings)
            )

    def _is_valid(self, value: PublishedSightings, sightings: KeySightings) -> bool:
        age_ms = self._intake.context.mode.clock.age_ms(value.at_ms)
        return value.layout == sightings.layout and age_ms < _VALID_MS
