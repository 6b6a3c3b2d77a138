"""Compares the `KeySightings` of a transaction with those of other workers.

A worker that refuses publishes the committed half of its evidence, so that it refuses again if it
is merely restarted. A `WorkerExchange` delays its commit, and all workers read what it writes.
Exchanges of sightings are therefore rationed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from onceflow.decisions.key_sightings import KeySightings, KeyWatch
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.metadata.values import PublishedSightings
from onceflow.environment import env

if TYPE_CHECKING:
    from onceflow.engine.clients.worker_exchange import WorkerExchange
    from onceflow.engine.intake.record_intake import RecordIntake

EXCHANGES_MAX: Final = 32
"""How many exchanges a worker can save up. It starts with all, because most mistakes show early."""

EXCHANGE_INTERVAL_S: Final = 30.0
"""How long it takes a worker to earn an exchange."""

_VALID_MS: Final = 86_400_000
"""For how long published sightings count. Later, the program may well be another one."""


class SightingCheck:
    """Checks the keys of a transaction against those of all partitions.

    Attributes:
        watches: By a name that is the same in all workers.
    """

    def __init__(self, intake: RecordIntake) -> None:
        self.watches: dict[str, KeyWatch] = {}
        self._intake = intake
        self._saved = float(EXCHANGES_MAX)
        self._exchanged_s = env.monotonic()
        self._compared: dict[str, tuple[KeySightings, MetadataRecords]] = {}
        self._replaced: dict[tuple[str, int], PublishedSightings | None] = {}
        """What the records of this process held before it first wrote them."""

    @property
    def is_due(self) -> bool:
        return any(each.has_keys for each in self.watches.values())

    async def check(self, exchange: WorkerExchange) -> None:
        found = {name: each.collect() for name, each in self.watches.items() if each.has_keys}
        try:
            if exchange.is_available and self._intake.inputs:
                await self._exchange(exchange, found)
        finally:
            for name, sightings in found.items():
                if sightings.split is not None:
                    self.watches[name].report(sightings.split)
        for sightings in found.values():
            sightings.accept()

    async def _exchange(self, exchange: WorkerExchange, found: Mapping[str, KeySightings]) -> None:
        self._compare(found, exchange.known)
        if self._try_spend_exchange(has_news=any(each.has_news for each in found.values())):
            for name, sightings in found.items():
                await self._publish(exchange, name, sightings)
            self._compare(found, await exchange.read())
        for name, sightings in found.items():
            if sightings.split is not None:
                await self._publish(exchange, name, sightings)

    def _try_spend_exchange(self, *, has_news: bool) -> bool:
        now_s = env.monotonic()
        earned = (now_s - self._exchanged_s) / EXCHANGE_INTERVAL_S
        saved = min(self._saved + earned, EXCHANGES_MAX)
        if earned < 1 and not (has_news and saved >= 1):
            return False
        self._saved = saved - 1
        self._exchanged_s = now_s
        return True

    async def _publish(self, exchange: WorkerExchange, name: str, sightings: KeySightings) -> None:
        if not sightings.has_news or not self._intake.inputs:
            return
        # A partition stands for its worker, so that the number of records is bounded.
        topic, number = min(self._intake.inputs)
        key = f"{topic} {name}", number
        if key not in self._replaced:
            earlier = self._replaced[key] = exchange.known.get(kinds.SIGHTINGS, key)
            if earlier is not None and self._is_valid(earlier, sightings):
                sightings.inherit(earlier.sightings)
        context = self._intake.context
        now_ms = context.mode.clock.wall_ms()
        value = PublishedSightings(context.incarnation, sightings.layout, now_ms, sightings.pack())
        await exchange.publish([kinds.SIGHTINGS.encode(key, value)])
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
