"""Finds a *cut*: offsets that divide all of an application's transactions into before and after.

1. Fetch the group's offsets, and then the end offsets of all topics that the application writes.
2. Wait until no transaction is open before those ends, and read up to them.
3. Fetch the group's stable offsets, and then the ends of the changelogs and internal topics. If
   nothing has changed since step 1, this is a cut.

Every commit changes at least one marker. A transaction that step 1 shows had written its records
before the ends were fetched. A transaction with a record before the ends had ended before step 3,
which shows it. So other producers may keep writing to the user's topics. The second comparison
covers commands, which write state without committing offsets.

Safety rests on step 3 alone. A *hold* (`engine.commit.savepoint_hold`) only makes it succeed, so a
zombie or a wrong clock can delay a savepoint, but cannot make it wrong.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from onceflow.engine.commit.savepoint_hold import HOLD_NOTICE_S
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.values import Hold
from onceflow.environment import env
from onceflow.errors import ConfigError, OnceflowError, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.admin import describe_group
from onceflow.kafka.committed_offsets import OffsetReadConsistency, OffsetsPending
from onceflow.kafka.idempotent_producer import NonTransactionalProducer
from onceflow.limits import ADMIN_S_MAX
from onceflow.operate.progress_reporting import PrintLine
from onceflow.operate.savepoint.follower import StateFollower
from onceflow.operate.savepoint.manifest import InputKind
from onceflow.operate.savepoint.sources import GroupOffsets, SavepointSources, fetch_latest_offsets

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime

_FIRST_HOLD_S: Final = 1.5
"""Enough for an ordinary commit and the requests of a cut. Each further hold is twice as long."""

_ATTEMPTS_MIN: Final = 4

_POLL_S: Final = 0.02

_CAUGHT_UP_RECORDS: Final = 50_000
"""If the ends were no further away, the rest is read while a hold is announced."""

_CATCH_UP_ROUNDS_MAX: Final = 10

_OPEN_TRANSACTION_S: Final = 45.0
"""How long to wait in all for transactions on output topics. A dead worker's ends in that time."""


class Cut(NamedTuple):
    """A cut, up to which the follower has read.

    Fields:
        unsettled: The output partitions in which a transaction was open before the end.
    """

    committed: GroupOffsets
    ends: Mapping[Partition, int]
    unsettled: frozenset[Partition]
    at_ms: int


def iter_hold_lengths_s(max_pause_s: float) -> Iterator[float]:
    length_s, count = _FIRST_HOLD_S, 1
    while length_s < max_pause_s or count < _ATTEMPTS_MIN:
        yield min(length_s, max_pause_s)
        length_s, count = 2 * length_s, count + 1
    yield max_pause_s


class CutFinder:
    """Finds one cut. ``pauses_ms`` has the lengths of the holds that this took."""

    def __init__(
        self,
        runtime: EngineRuntime,
        sources: SavepointSources,
        follower: StateFollower,
        report: PrintLine,
    ) -> None:
        self._runtime, self._sources = runtime, sources
        self._follower, self._report = follower, report
        self._admin, self._group = runtime.clients.admin, runtime.app.conf.id
        self._inputs = sources.list_partitions(sources.inputs)
        internal = sources.select_inputs(InputKind.INTERNAL)
        own = [sources.backup_topic, *sources.changelogs, *sources.outboxes, *internal]
        self._own = sources.list_partitions(own)
        self._written = sources.list_partitions([*own, *sources.outputs])
        self._outputs = frozenset(self._written).difference(self._own, self._inputs)
        self._patience_s, self._obstacle = _OPEN_TRANSACTION_S, ""
        self._earlier: tuple[GroupOffsets, int] = {}, 0
        self.pauses_ms: list[int] = []

    async def find_cut(self, max_pause_s: float) -> Cut:
        """Return a cut. Workers that have been idle for a while are not held."""
        self._runtime.clients.offsets.connect(self._group)
        lengths_s = [*iter_hold_lengths_s(max_pause_s)]
        for attempt, length_s in enumerate(lengths_s, 1):
            await self._catch_up()
            if cut := await self._try_cut(env.monotonic(), frozenset()):
                return cut
            async with self._hold_workers(length_s):
                # Another program's transactions may never leave an output topic settled.
                ignored = self._outputs if attempt == len(lengths_s) else frozenset[Partition]()
                half_s = (length_s or _FIRST_HOLD_S) / 2
                cut = await self._try_for(half_s, frozenset())
                cut = cut or await self._try_for(half_s, ignored)
            if cut:
                return cut
            self._report(f"no cut yet: {self._obstacle}")
        raise OnceflowError(
            f"No cut was found with pauses of up to {max_pause_s:g} s: {self._obstacle}. "
            "No savepoint was created, and the workers continue. Run the command again, with a "
            "higher --max-pause if records are slow. See 'onceflow docs savepoints'."
        )

    async def _catch_up(self) -> None:
        """Read nearly everything, and outwait dead workers' transactions, while nobody is held."""
        ends = await self._admin.fetch_end_offsets(self._written)
        until_s = env.monotonic() + self._patience_s
        while await self._find_unsettled(ends) and env.monotonic() < until_s:  # noqa: ASYNC110 - Kafka has no event for it
            await asyncio.sleep(10 * _POLL_S)
        self._patience_s = until_s - env.monotonic()
        for _ in range(_CATCH_UP_ROUNDS_MAX):
            changes = self._follower.changes
            committed = await fetch_latest_offsets(self._runtime, self._inputs)
            await self._read_to(await self._admin.fetch_end_offsets(self._written))
            if committed != self._earlier[0]:
                self._earlier = committed, self._follower.changes
            if self._follower.changes - changes < _CAUGHT_UP_RECORDS:
                break
        await asyncio.to_thread(self._follower.scratch.make_room)

    async def _read_to(self, ends: Mapping[Partition, int]) -> None:
        await asyncio.to_thread(self._follower.read_to, ends)

    async def _find_unsettled(self, ends: Mapping[Partition, int]) -> frozenset[Partition]:
        stable = await self._admin.last_stable_offsets(ends)
        return frozenset(each for each, end in ends.items() if stable[each] < end)

    @asynccontextmanager
    async def _hold_workers(self, length_s: float) -> AsyncGenerator[None]:
        if not (length_s and (await describe_group(self._admin, self._group)).members):
            yield
            return
        self._report(f"pausing the workers for at most {length_s:g} s")
        # If the command is killed, an open transaction would block the workers' reads.
        producer = NonTransactionalProducer(self._runtime.clients.config)

        async def write(hold: Hold | None) -> None:
            key, value = kinds.HOLD.encode(None, hold)
            delivery = producer.send(self._sources.backup_topic, value, key, 0)
            try:
                await producer.flush(ADMIN_S_MAX)
                await delivery
            finally:
                delivery.cancel()

        try:
            await write(None)  # This connects the producer, which would use up the notice.
            start_s = env.monotonic() + HOLD_NOTICE_S
            await write(Hold(wall_ms() + round(HOLD_NOTICE_S * 1000), round(length_s * 1000)))
            while (left_s := start_s - env.monotonic()) > 0:
                await asyncio.sleep(min(left_s, 10 * _POLL_S))
                await self._read_to(await self._admin.last_stable_offsets(self._written))
            try:
                yield
            finally:
                with suppress(Unreachable):  # The hold expires.
                    await write(None)
            self.pauses_ms.append(round(min(length_s, env.monotonic() - start_s) * 1000))
        finally:
            with suppress(Unreachable):
                await producer.stop(0)

    async def _try_for(self, length_s: float, ignored: frozenset[Partition]) -> Cut | None:
        until_s = env.monotonic() + length_s
        while not (cut := await self._try_cut(until_s, ignored)) and env.monotonic() < until_s:  # noqa: ASYNC110 - Kafka has no event for it
            await asyncio.sleep(_POLL_S)
        return cut

    async def _try_cut(self, until_s: float, ignored: frozenset[Partition]) -> Cut | None:
        """Take the three steps once. If they fail, store the reason in ``_obstacle``."""
        before = await fetch_latest_offsets(self._runtime, self._inputs)
        ends, at_ms = await self._admin.fetch_end_offsets(self._written), wall_ms()
        while (unsettled := await self._find_unsettled(ends)) - ignored:
            if env.monotonic() >= until_s:
                self._obstacle = f"a transaction is open on {_format_topics(unsettled - ignored)}"
                return None
            await asyncio.sleep(_POLL_S)
        await self._read_to(ends)
        try:
            committed = await self._runtime.clients.offsets.fetch_committed(
                self._group, self._inputs, OffsetReadConsistency.STABLE, silence_s=ADMIN_S_MAX
            )
        except OffsetsPending:
            self._obstacle = "an open transaction includes offsets of the consumer group"
            return None
        after = await self._admin.fetch_end_offsets(self._own)
        changed = [each for each in self._inputs if committed[each] != before[each]]
        changed += [each for each in self._own if after[each] != ends[each]]
        if changed:
            self._obstacle = f"transactions keep committing on {_format_topics(changed)}"
        elif self._is_outdated(committed):
            self._obstacle = "the group coordinator reports outdated offsets"
        elif not await self._is_confirmed(committed):
            self._obstacle = "the offsets are unconfirmed, and need a commit by a running worker"
        else:
            return Cut(committed, ends, unsettled, at_ms)
        return None

    async def _is_confirmed(self, committed: GroupOffsets) -> bool:
        """Return whether a new commit, final offset backups or a probe vouch for the offsets.

        A replaced coordinator may keep responding, but accepts no commit. Kafka takes a command's
        probe only while the group is empty, so a hold makes each worker commit.
        """
        backups = self._follower.metadata.scan(kinds.POSITION)
        if committed != self._earlier[0] or all(
            backups[each].is_last and at.offset in (backups[each].offset, None)
            for each, at in committed.items()
            if each in backups
        ):
            return True
        if not (await describe_group(self._admin, self._group)).members:
            with suppress(Unreachable, OffsetsPending, ConfigError):  # It needs a further ACL.
                return committed == await self._runtime.clients.offsets.fetch_committed(
                    self._group, self._inputs, OffsetReadConsistency.PROVEN
                )
        return False

    def _is_outdated(self, committed: GroupOffsets) -> bool:
        """Return whether the topics show commits that the offsets lack."""
        earlier, changes = self._earlier
        if committed == earlier and self._follower.changes > changes:
            return True
        backups = self._follower.metadata.scan(kinds.POSITION)
        return any(
            at.metadata and at.offset is not None and at.offset < backups[each].offset
            for each, at in committed.items()
            if each in backups
        )


def _format_topics(partitions: Iterable[Partition]) -> str:
    return ", ".join(sorted({each.topic for each in partitions}))
