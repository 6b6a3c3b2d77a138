"""Shows how far a new version of an application follows the old one, and lets it take over.

`decisions.succession` says which step follows which. A step is one transaction that changes the
roles of both versions, so a command that was killed goes on where the last one ended. Only one runs
at a time: the next one takes over its transactional id.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from onceflow.decisions.marker import Handover, KeptPosition, parse
from onceflow.decisions.succession import (
    ALONE,
    Closed,
    Role,
    Stage,
    Standing,
    counted_twice_ms,
    next_stages,
)
from onceflow.engine.clients.positions import Positions
from onceflow.engine.clients.roles import give_roles, role_writer
from onceflow.engine.clients.succession import (
    Begun,
    Report,
    begun_in,
    closed_in,
    names_of,
    reports_in,
    role_in,
)
from onceflow.engine.event_time.lags import has_sessions
from onceflow.errors import ConfigError, DataAtRisk, OnceflowError
from onceflow.ids import LEADER_SUFFIX, Partition
from onceflow.kafka.changelog import next_timestamps
from onceflow.kafka.offsets import Committed, CommittedOffsets, Pending, Stability
from onceflow.limits import ADMIN_S_MAX, OFFSETS_S_MAX, SWITCH_S_MAX
from onceflow.operate.dead_letters import count_left, open_letter_box

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import Runtime

_PAUSE_S: Final = 0.05
_SAY_S: Final = 5.0
"""How often a switch that waits says why, and has workers report anew how far their time is."""
_STILL_S: Final = 12.0
"""For how long event time may stand still while a switch waits for it."""
_NEAR_S: Final = 2.0
"""How soon the new version has to be where the old one was, before a switch begins."""


class Place(NamedTuple):
    """How far both versions are in a partition that both read."""

    partition: Partition
    speaker: int
    follower: int


class Version(NamedTuple):
    """One version of the application at one moment.

    Fields:
        name: its id.
        role: that it has.
        begun: what it says of itself.
        reports: of its workers, by incarnation.
        committed: its offsets.
    """

    name: str
    role: Role
    begun: Begun
    reports: Mapping[str, Report]
    committed: Mapping[Partition, Committed]

    @property
    def between(self) -> set[str]:
        """The topics that only it writes to and reads."""
        return {topic for report in self.reports.values() for topic in report.between}

    @property
    def waits_for(self) -> list[str]:
        """The workers that have partitions, and have not done what the role asks for."""
        markers = [parse(at.metadata) for at in self.committed.values()]
        owners = {each.incarnation for each in markers if each and each.released is Handover.HELD}
        done = {
            name
            for name, report in self.reports.items()
            if report.number == self.role.number and report.is_done
        }
        return sorted(owners - done)


@dataclass
class Versions:
    """Both versions, as Kafka has them.

    Fields:
        runtime: of the version whose code is at hand, not started.
        speaker, follower: ids of the one that speaks, and of the one that follows.
    """

    runtime: Runtime
    speaker: str
    follower: str

    def __post_init__(self) -> None:
        clients = self.runtime.clients
        self._notes = {
            name: Positions(name, clients, self.runtime.declarations)
            for name in (self.speaker, self.follower)
        }
        self._offsets = CommittedOffsets(clients.config)
        self._asked: dict[str, frozenset[Partition]] = {}

    def close(self) -> None:
        """Close the clients."""
        self._offsets.close()

    async def look(self, name: str, stability: Stability = Stability.LATEST) -> Version:
        """Return one version as it is now; a worker that was killed may hold that back for long."""
        until_s = time.monotonic() + SWITCH_S_MAX
        while True:
            try:
                return await self._look(name, stability)
            except Pending:
                if time.monotonic() > until_s:
                    raise

    async def _look(self, name: str, stability: Stability) -> Version:
        notes = await self._notes[name].read_notes()
        if name not in self._asked:
            every = await self.runtime.clients.admin.partitions()
            self._asked[name] = frozenset(p for p in every if not p.topic.endswith(LEADER_SUFFIX))
        found = await self._offsets.committed(name, self._asked[name], stability, OFFSETS_S_MAX)
        committed = {partition: at for partition, at in found.items() if at.offset is not None}
        if committed:
            self._asked[name] = frozenset(committed)
        return Version(name, role_in(notes), begun_in(notes), reports_in(notes), committed)

    async def both(self) -> tuple[Version, Version]:
        """Return the speaker and the follower."""
        speaker = await self.look(self.speaker)
        if speaker.role.stage is Stage.FINISHES:
            speaker = await self.look(self.speaker, Stability.STABLE)
        return speaker, await self.look(self.follower)

    async def letters(self) -> int:
        """Return how many records the follower has given up that were not sent back."""
        box = await open_letter_box(self.runtime.app, self.follower)
        return await asyncio.to_thread(count_left, box)

    async def is_read(self, version: Version, upto: Mapping[Partition, int]) -> bool:
        """Return whether a version has read its own topics, and others up to these offsets."""
        at = {partition: found.offset or 0 for partition, found in version.committed.items()}
        between = {each: offset for each, offset in at.items() if each.topic in version.between}
        behind = {each: at.get(each, 0) for each, end in upto.items() if at.get(each, 0) < end}
        return await self._has_none(between) and not await self._records_before(behind, upto)

    async def _has_none(self, positions: Mapping[Partition, int]) -> bool:
        """Return whether nothing is left to read, nor may be committed, behind these positions."""
        admin, config = self.runtime.clients.admin, self.runtime.clients.config
        ends = await admin.end_offsets(positions)
        left = {each: at for each, at in positions.items() if at < ends[each]}
        stable = await admin.last_stable_offsets(left) if left else {}
        if any(stable[each] < ends[each] for each in left):
            return False
        found = await asyncio.to_thread(next_timestamps, config, left, ADMIN_S_MAX)
        return found.keys() == left.keys() and not any(at is not None for at in found.values())

    async def _records_before(
        self, positions: Mapping[Partition, int], upto: Mapping[Partition, int]
    ) -> bool:
        """Return whether a record lies between positions and these offsets."""
        return bool(positions) and await asyncio.to_thread(self._search, positions, upto)

    def _search(self, positions: Mapping[Partition, int], upto: Mapping[Partition, int]) -> bool:
        left = dict(positions)
        with closing(self.runtime.clients.open_reader(positions)) as reader:
            while left:
                for run in reader.poll(1, _PAUSE_S):
                    if run.partition in left and run.offsets[0] < upto[run.partition]:
                        return True
                    left.pop(run.partition, None)
                left = {each: at for each, at in left.items() if reader.position(each) < upto[each]}
        return False


class Progress(NamedTuple):
    """How far the follower is.

    Fields:
        speaker, follower: both versions.
        places: where they are in what both read.
        only_speaker, only_follower: topics or tables that just one of them has.
        cut_sessions: tables whose sessions may be over in the follower while the speaker's go on.
        counted_twice_ms: by table, how much time its first row would have that was sent already.
    """

    speaker: Version
    follower: Version
    places: list[Place]
    only_speaker: list[str]
    only_follower: list[str]
    counted_twice_ms: dict[str, int]
    cut_sessions: tuple[str, ...] = ()


def _places(speaker: Version, follower: Version) -> list[Place]:
    own = speaker.between | follower.between
    return [
        Place(partition, at.offset or 0, (follower.committed.get(partition) or at).offset or 0)
        if partition in follower.committed
        else Place(partition, at.offset or 0, 0)
        for partition, at in sorted(speaker.committed.items())
        if partition.topic not in own
        and partition.topic in {each.topic for each in follower.committed}
    ]


async def progress(versions: Versions) -> Progress:
    """Return how far the follower is, and what differs."""
    speaker, follower = await versions.both()
    names = names_of(speaker.begun, follower.name, follower.begun)
    tables = closed_in(speaker.reports.values(), names)
    others = closed_in(follower.reports.values(), {})
    return Progress(
        speaker,
        follower,
        _places(speaker, follower),
        sorted(tables.keys() - others.keys()),
        sorted(others.keys() - tables.keys()),
        _twice(tables, others),
        _cut(versions.runtime, tables, others),
    )


def _cut(
    runtime: Runtime, tables: Mapping[str, Closed], others: Mapping[str, Closed]
) -> tuple[str, ...]:
    sessions = {each.name for each in runtime.sources() if has_sessions(each)}
    return tuple(
        name
        for name in sorted(sessions & tables.keys() & others.keys())
        if others[name].windows.lag_ms < tables[name].windows.lag_ms
    )


def _twice(tables: Mapping[str, Closed], others: Mapping[str, Closed]) -> dict[str, int]:
    found = {
        name: counted_twice_ms(closed, others[name].windows)
        for name, closed in tables.items()
        if name in others and others[name].partitions
    }
    return {name: each for name, each in found.items() if each}


async def versions_of(runtime: Runtime) -> Versions:
    """Return the versions to which an application belongs: the one that speaks comes first.

    Raises:
        ConfigError: there is no other version.
    """
    own, notes = runtime.app.conf.id, dict[Partition, KeptPosition]()
    if runtime.positions.topic in await runtime.clients.admin.topics([runtime.positions.topic]):
        notes = dict(await runtime.positions.read_notes())
    role = role_in(notes)
    if role is ALONE:
        raise ConfigError(
            f"{own} is not part of a blue/green upgrade: it does not replace another application, "
            "and there is no new version that replaces it. Nothing was changed. Start the workers "
            "of the new version with --after ID, and run this command for that version. See "
            "app/docs/blue-green.md."
        )
    speaks = role.stage in {Stage.SPEAKS, Stage.FINISHES}
    speaker, follower = (own, role.other) if speaks else (role.other, own)
    return Versions(runtime, speaker, follower)


class Switch:
    """Lets the follower take over.

    Args:
        versions: both versions.
        say: prints what happens.
        bound_s: how long to wait for the follower, and for the windows of both to end together.
        check: raises an error if there must be no switch, by what both versions report.
    """

    def __init__(
        self,
        versions: Versions,
        say: Callable[[str], None],
        bound_s: float,
        check: Callable[[Progress], None],
    ) -> None:
        self._versions = versions
        self._say = say
        self._bound_s = bound_s
        self._check = check
        self._since_s = 0.0
        config = versions.runtime.clients.config
        self._writer = role_writer(config, versions.speaker, versions.follower)

    async def run(self, *, is_now: bool) -> float:
        """Switch; return for how many seconds nobody spoke.

        Args:
            is_now: whether not to wait until no row counts time that was sent already.

        Raises:
            OnceflowError: it did not happen in time; the old version speaks as before.
        """
        with ExitStack() as stack:
            stack.enter_context(self._writer)
            await asyncio.to_thread(self._writer.take_over)
            speaker, follower = await self._versions.both()
            if follower.role.stage is Stage.SPEAKS:
                return 0.0
            if speaker.role.stage is not Stage.FINISHES:
                await self._until_near(speaker, follower, is_now=is_now)
            return await self._switch(is_now=is_now)

    async def follow(self) -> None:
        """Let the version that rests follow the other one."""
        with ExitStack() as stack:
            stack.enter_context(self._writer)
            await asyncio.to_thread(self._writer.take_over)
            speaker, follower = await self._versions.both()
            await self._give(speaker, follower, (Stage.SPEAKS, Stage.FOLLOWS))

    async def _give(self, speaker: Version, follower: Version, stages: tuple[Stage, Stage]) -> None:
        names = speaker.name, follower.name
        roles = dict(zip(names, (speaker.role, follower.role), strict=True))
        wanted = dict(zip(names, stages, strict=True))
        await asyncio.to_thread(give_roles, self._writer, roles, wanted)

    async def _until_near(self, speaker: Version, follower: Version, *, is_now: bool) -> None:
        """Wait until both are as far, and all workers look often for their roles."""
        number = max(speaker.role.number, follower.role.number)
        await self._give(speaker, follower, (Stage.SPEAKS, Stage.FOLLOWS))
        deadline_s, said_s = time.monotonic() + self._bound_s, 0.0
        stillness = _Stillness()
        while True:
            began_s = time.monotonic()
            speaker, follower = await self._versions.both()
            points = {each.partition: each.speaker for each in _places(speaker, follower)}
            is_near = await self._is_there(points, began_s + _NEAR_S)
            found = await progress(self._versions)
            waits = {} if is_now else found.counted_twice_ms
            if has_looked := all(
                any(each.number > number for each in version.reports.values())
                for version in (found.speaker, found.follower)
            ):
                self._check(found)
            if is_near and not waits and has_looked:
                return
            if stillness.lasts(found.speaker) and waits:
                raise OnceflowError(
                    f"Cannot cut over: {_why(found, waits)}. The watermark is not advancing, "
                    f"because no newer records are arriving. Nothing was changed: {speaker.name} "
                    "is still active. Run the command again when records "
                    "arrive, or with --now."
                )
            if time.monotonic() > deadline_s:
                raise OnceflowError(
                    f"{follower.name} was not ready for the cutover within {self._bound_s:.0f} s: "
                    f"{_why(found, waits)}. Nothing was changed: {speaker.name} is still active. "
                    "Run the command again, or increase --wait."
                )
            if time.monotonic() - said_s > _SAY_S:
                said_s = time.monotonic()
                self._say(f"Waiting: {_why(found, waits)}")
                await self._give(speaker, follower, (Stage.SPEAKS, Stage.FOLLOWS))
            await asyncio.sleep(_PAUSE_S)

    async def _is_there(self, points: Mapping[Partition, int], until_s: float) -> bool:
        while True:
            follower = await self._versions.look(self._versions.follower)
            if await self._versions.is_read(follower, points):
                return True
            if time.monotonic() > until_s:
                return False
            await asyncio.sleep(_PAUSE_S)

    async def _switch(self, *, is_now: bool) -> float:
        began_s = time.monotonic()
        while True:
            speaker, follower = await self._versions.both()
            if follower.role.stage is Stage.SPEAKS:
                return time.monotonic() - began_s
            stages = next_stages(*await self._standings(speaker, follower))
            if stages == (Stage.FINISHES, Stage.READY) and not is_now:
                twice = (await progress(self._versions)).counted_twice_ms
                if twice:  # a window has closed since
                    await self._give(speaker, follower, (Stage.SPEAKS, Stage.FOLLOWS))
                    await self._until_near(*await self._versions.both(), is_now=is_now)
                    began_s = time.monotonic()
                    continue
            if stages is not None:
                await self._give(speaker, follower, stages)
            elif time.monotonic() - began_s > SWITCH_S_MAX:
                await self._give(speaker, follower, (Stage.SPEAKS, Stage.FOLLOWS))
                raise OnceflowError(
                    f"The cutover was cancelled after {SWITCH_S_MAX:.0f} s, and {speaker.name} is "
                    f"active again. {self._stuck(speaker, follower)} Check "
                    "the logs of that version's workers, and try again."
                )
            else:
                await asyncio.sleep(_PAUSE_S)

    async def _standings(self, speaker: Version, follower: Version) -> tuple[Standing, Standing]:
        """Return what both have done. What costs much is asked only once the rest is done."""
        is_done, is_ready = not speaker.waits_for, not follower.waits_for
        is_read = is_up_to = False
        if follower.role.stage is Stage.READY:
            is_up_to = is_ready and await self._versions.is_read(follower, {})
        elif is_done:
            points = {each.partition: each.speaker for each in _places(speaker, follower)}
            is_read = await self._versions.is_read(speaker, {})
            is_up_to = is_read and await self._versions.is_read(follower, points)
        return Standing(speaker.role, is_done, is_read), Standing(follower.role, is_ready, is_up_to)

    def _stuck(self, speaker: Version, follower: Version) -> str:
        for version in (speaker, follower):
            if version.waits_for:
                names = ", ".join(version.waits_for)
                return f"These workers of {version.name} did not finish draining: {names}."
        return f"{follower.name} did not reach the offsets of {speaker.name}."


class _Stillness:
    """Notices that a version closes nothing more, because its event time stands still."""

    def __init__(self) -> None:
        self._closed: Mapping[str, Closed] = {}
        self._since_s = time.monotonic()

    def lasts(self, version: Version) -> bool:
        """Return whether its workers have reported the same again and again."""
        closed = closed_in(version.reports.values(), {})
        if closed != self._closed:
            self._closed, self._since_s = closed, time.monotonic()
        return time.monotonic() - self._since_s > _STILL_S


def _why(found: Progress, waits: Collection[str]) -> str:
    if waits:
        return (
            f"windows of {', '.join(sorted(waits))} would overlap a period that "
            f"{found.speaker.name} has already emitted, until the window boundaries of both "
            "versions coincide (--now accepts the overlap)"
        )
    behind = sum([max(0, each.speaker - each.follower) for each in found.places])
    if not behind:
        return "the workers have not yet acknowledged the cutover request"
    return f"{found.follower.name} is behind {found.speaker.name}, with a lag of {behind:,}"


def accept(_: Progress) -> None:
    """Switch whatever the versions report."""


def refuse(found: Progress, letters: int) -> None:
    """Refuse a switch after which results would be missing, or come twice.

    Args:
        found: how far the follower is.
        letters: how many records it has given up.

    Raises:
        DataAtRisk: it says why; exit 4.
    """
    if found.only_speaker and found.only_follower:
        former, new = ", ".join(found.only_speaker), ", ".join(found.only_follower)
        raise DataAtRisk(
            f"Only {found.speaker.name} has the windowed tables or timers {former}, and only "
            f"{found.follower.name} has {new}. If they were only renamed, some results would be "
            "lost or duplicated. Nothing was changed. If you renamed them, restart the workers of "
            "the new version with --renamed NEW=OLD; otherwise add --accept. See "
            "app/docs/blue-green.md."
        )
    if found.cut_sessions:
        raise DataAtRisk(
            f"The session windows of {', '.join(found.cut_sessions)} close earlier in "
            f"{found.follower.name} than in {found.speaker.name}. Sessions that are still open in "
            f"{found.speaker.name} and already closed in {found.follower.name} would be lost. "
            "Nothing was changed. Use the same gap and grace in both versions, or add --accept. "
            "See app/docs/blue-green.md."
        )
    if letters:
        noun = "record" if letters == 1 else "records"
        raise DataAtRisk(
            f"{found.follower.name} has dead-lettered (given up on) {letters:,} {noun} in shadow "
            "mode, so its state is incomplete. Nothing was changed. Inspect the dead-letter "
            "records with 'onceflow dlq list', fix the cause, and send them back with 'onceflow "
            "dlq replay', or add --accept. See app/docs/blue-green.md."
        )
