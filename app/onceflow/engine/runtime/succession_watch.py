"""Watches the role of this application beside another version of it; see `decisions.succession`.

Both versions have notes in their topics of positions: who has which role, and how far each worker
is. A worker asks where the topic ends once a second, and several times while roles change, and
reads on only if it has grown.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, suppress
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from onceflow.decisions import epoch_events as ev
from onceflow.decisions.succession import ALONE, SILENT, Role, Stage
from onceflow.elsewhere import app_beside, is_elsewhere
from onceflow.engine.clients.context import dead_letter_topic, positions_topic
from onceflow.engine.clients.positions import Positions
from onceflow.engine.clients.roles import give_roles, role_writer
from onceflow.engine.clients.succession import (
    Begun,
    begun_in,
    closed_in,
    names_of,
    reports_in,
    role_in,
)
from onceflow.engine.records.dead_letters import AGENT, OFFSET, PARTITION, TOPIC
from onceflow.engine.records.input import HeldBy
from onceflow.engine.runtime.succession_refusals import refuse_loud, refuse_moved_keys
from onceflow.environment import env
from onceflow.errors import ApplicationEnded, ConfigError, OnceflowError
from onceflow.ids import Partition
from onceflow.kafka.changelog import LOG_START, poll_on
from onceflow.kafka.offsets import CommittedOffsets, Pending, Stability
from onceflow.limits import OFFSETS_S_MAX, SWITCH_S_MAX
from onceflow.observe.events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.runtime.parts import Parts

log = EventLogger(__name__)

T = TypeVar("T")

LOOK_S: Final = 1.0
"""How often a worker looks whether another version is to take over."""

_LOOK_OFTEN_S: Final = 0.1
"""The same while roles change."""

_OFTEN_FOR_S: Final = 60.0
"""For so long after a change: a switch takes seconds."""

_MEANING: Final = {
    Stage.SPEAKS: "This version is active: its output goes to topics and sinks.",
    Stage.FINISHES: (
        "This version is draining for the cutover: it reads no more input, and finishes the "
        "records in flight."
    ),
    Stage.FOLLOWS: (
        "This version is in shadow mode: it builds its state, and its output is discarded."
    ),
    Stage.READY: "This version has reached the cutover offsets, and is about to become active.",
    Stage.RESTS: "This version is inactive: it reads no input, and keeps its state for a rollback.",
}


class SuccessionWatch:
    """Learns the role of the application, and how far the other version is."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._succession = parts.succession
        self._other: Positions | None = None
        self._ends: Mapping[Partition, int] = {}
        self._changed_s = float("-inf")
        self._looking = asyncio.Lock()
        self._has_ended = False
        self._offsets: CommittedOffsets | None = None
        self._letters: dict[Partition, int] = {}
        """How far the other version's dead letters are read."""
        self._claims = 0
        """How many takeovers have begun."""

    async def begin(self) -> None:
        """Learn the role at the start of a worker.

        Raises:
            ConfigError: it cannot follow the version that the setting ``after`` names; exit 2.
            Unreachable: Kafka does not answer.
        """
        parts, succession = self._parts, self._succession
        positions, after = parts.positions, parts.settings.after or ""
        topics = [positions.topic, *([positions_topic(after)] if after else [])]
        found = await parts.clients.admin.topics(topics)
        role, begun = ALONE, Begun()
        if positions.topic in found:
            notes = await positions.read_ended_notes()
            if after or role_in(notes) is not ALONE:
                notes = await self._decided(positions.read_notes)
            # Else there is one version, which waits for nothing: its claim ends what the dead have
            # open, and the role is looked up behind it.
            role, begun = role_in(notes), begun_in(notes)
        if role is ALONE and after:
            if positions.known_topics:
                raise ConfigError(
                    f"{parts.app.conf.id} has already run on its own, so it cannot start in shadow "
                    f"mode to replace {after}: its output would stop and later resume. No records "
                    "were processed. Remove after=, or give the new version its own application "
                    "id, for example with version=2. See app/docs/blue-green.md."
                )
            if positions_topic(after) not in found:
                raise ConfigError(
                    f"No application {after} has run on this Kafka cluster with a release of "
                    "onceflow that supports blue/green upgrades. No records were processed. Check "
                    "that after= is the application id in the first log line of the old version, "
                    "or first upgrade its workers to this release of onceflow. See "
                    "app/docs/blue-green.md."
                )
            role, begun = Role(Stage.FOLLOWS, after), Begun(after)
        renamed = self._renamed() or begun.renamed
        succession.begun = Begun(begun.after, frozenset(parts.graph.sends()), renamed)
        if role.stage in SILENT or is_elsewhere():
            refuse_loud(parts, role)
        self._hear(role)
        succession.adopt()

    def _renamed(self) -> dict[str, str]:
        """Return the setting ``renamed``.

        Raises:
            ConfigError: the application has no table or agent of a name; exit 2.
        """
        app = cast("Any", self._parts.app)
        known = {*app.agents, *[str(each.name) for each in self._parts.sources()]}
        pairs = filter(None, (self._parts.settings.renamed or "").split(","))
        renamed = dict([each.split("=") for each in pairs])
        if unknown := sorted(renamed.keys() - known):
            raise ConfigError(
                f"{app.conf.id} has no table or agent called {', '.join(unknown)}, which --renamed "
                "(renamed=) refers to. No records were processed. Its tables and agents are: "
                f"{', '.join(sorted(known))}."
            )
        return renamed

    async def run(self) -> None:
        """Look again and again; ends with the worker.

        Raises:
            OnceflowError: the worker cannot go on.
        """
        while not self._parts.inbox.stopped.is_set():
            is_often = env.monotonic() - self._changed_s < _OFTEN_FOR_S
            await asyncio.sleep(_LOOK_OFTEN_S if is_often else LOOK_S)
            if not self._parts.positions.is_kept:
                continue  # its topics are not known yet, or it may not write there
            try:
                await self.look()
            except Pending as pending:
                self._parts.trouble.note(pending)
            except OnceflowError as error:
                self._parts.trouble.note_or_raise(error)

    async def claiming(self) -> None:
        """Read nothing until the role is looked up behind the claim that begins.

        Raises:
            ConfigError: the application has a role, and may not write its notes, or the tables that
                it begins would be wrong; exit 2.
        """
        is_kept = self._parts.positions.is_kept
        if not is_kept and self._succession.role is not ALONE:
            raise ConfigError(
                f"A blue/green upgrade needs the topic {self._parts.positions.topic}, and this "
                "worker is not allowed to write to it. No records were processed. Grant the "
                "missing ACLs; 'onceflow topology --resources' lists all that are required. See "
                "app/docs/reference/kafka.md."
            )
        former = self._succession.begun.after or app_beside(str(self._parts.app.conf.id))
        if former and not self._parts.positions.known_topics:
            await refuse_moved_keys(self._parts, former)
        self._succession.is_sure = not is_kept
        self._claims += 1
        if is_kept:
            self._parts.inbox.spawn(self._make_sure(self._claims))

    async def _make_sure(self, claim: int) -> None:
        """Look up the role behind a claim."""
        await self._parts.epochs.ready.wait()
        await self._decided(lambda: self._parts.clients.answered(self.look))
        if claim == self._claims:
            self._succession.is_sure = True
            self._parts.inflow.release_all(HeldBy.OTHER_VERSION)

    async def _decided(self, ask: Callable[[], Awaitable[T]]) -> T:
        """Repeat while the transaction of a worker that died holds notes back; it times out."""
        while True:
            try:
                return await ask()
            except Pending as error:
                self._parts.trouble.note(error)

    async def stop(self) -> None:
        """Look no more: what it asks is about to end."""
        self._has_ended = True
        with suppress(TimeoutError):  # Kafka may not answer a look that is under way.
            async with asyncio.timeout(LOOK_S), self._looking:
                pass
        if self._offsets is not None:
            self._offsets.close()

    async def look(self) -> None:
        """Learn the role, and how far the other version is.

        Raises:
            Unreachable: Kafka does not answer.
            Pending: an open transaction holds notes back.
        """
        async with self._looking:
            if not self._has_ended:
                await self._look()

    async def _look(self) -> None:
        parts, succession = self._parts, self._succession
        watched = [parts.positions, *([] if self._other is None else [self._other])]
        topics = [Partition(each.topic, 0) for each in watched]
        # A claim writes to the topic, and records wait for this look: read without asking first.
        ends = await parts.clients.admin.end_offsets(topics) if succession.is_sure else {}
        is_moved = not ends or ends != self._ends
        role = role_in(await parts.positions.read_notes()) if is_moved else succession.heard
        if role.other and (is_moved or role.stage is Stage.FOLLOWS):
            # Before the role is heard, and in this order: what was closed by then, the other
            # version's offsets passed before.
            await self._look_at_other(role)
        self._ends = ends  # unless an error came: then the same is read again
        self._hear(role)
        if role.stage is Stage.FOLLOWS:
            parts.inflow.release_all(HeldBy.OTHER_VERSION)
        if succession.role.stage is Stage.FINISHES:
            if env.monotonic() - self._changed_s > SWITCH_S_MAX * 1.5:
                await self._take_back(succession.role.other)
            succession.is_delivered = not parts.epochs.two_phase.in_doubt and all(
                [await each.is_drained() for each in parts.outbox_sinks.appliers.values()]
            )

    async def _take_back(self, other: str) -> None:
        """Speak again, because the command that lets the other version take over has gone."""
        own = str(self._parts.app.conf.id)
        with role_writer(self._parts.clients.config, own, other) as writer:
            try:
                await asyncio.to_thread(writer.take_over)
                role = role_in(await self._parts.positions.read_notes())
                if role.stage is Stage.FINISHES:
                    stages = {own: Stage.SPEAKS, other: Stage.FOLLOWS}
                    await asyncio.to_thread(give_roles, writer, {own: role}, stages)
            except OnceflowError as error:  # another worker of this application does it
                self._parts.trouble.note(error)

    async def _look_at_letters(self, other: str) -> None:
        """Find out which records the other version has given up."""
        topic = dead_letter_topic(other)
        found = await self._parts.clients.admin.topics([topic])
        count = found[topic].partition_count if topic in found else 0
        positions = {each: self._letters.get(each, LOG_START) for each in _numbers(topic, count)}
        if positions and await self._parts.clients.admin.end_offsets(positions) != positions:
            await asyncio.to_thread(self._read_letters, positions)

    def _read_letters(self, positions: Mapping[Partition, int]) -> None:
        left_out = self._succession.left_out
        with closing(self._parts.clients.open_reader(positions)) as reader:
            for run in chain.from_iterable(poll_on(reader)):
                for headers in run.headers or ():
                    named = dict(headers or ())
                    if named.keys() >= {TOPIC, PARTITION, OFFSET, AGENT}:
                        topic, number, offset, agent = (
                            (named[each] or b"").decode()
                            for each in (TOPIC, PARTITION, OFFSET, AGENT)
                        )
                        at = left_out.setdefault(Partition(topic, int(number)), {})
                        name = self._succession.names.get(agent, agent)
                        at.setdefault(int(offset), set()).add(name)
            self._letters = {each: reader.position(each) for each in positions}

    async def _look_at_other(self, role: Role) -> None:
        """Find out what the other version has closed, read and given up."""
        succession, counts = self._succession, self._parts.partition_counts
        notes = await self._notes_of(role.other).read_notes()
        begun = begun_in(notes)
        succession.names = names_of(begun, str(self._parts.app.conf.id), succession.begun)
        if reports := reports_in(notes):
            succession.closed = closed_in(reports.values(), succession.names)
        names = counts.keys() - self._parts.repartition_topics
        asked = [each for name in names for each in _numbers(name, counts[name])]
        if self._offsets is None:
            self._offsets = self._parts.clients.makers.offsets(self._parts.clients.config)
        found = await self._offsets.committed(role.other, asked, Stability.LATEST, OFFSETS_S_MAX)
        if role.stage is Stage.FOLLOWS:
            await self._look_at_letters(role.other)  # before records are read that are named there
        read = {partition.topic for partition, at in found.items() if at.offset is not None}
        succession.limits = {
            partition: at.offset or 0
            for partition, at in found.items()
            if partition.topic in read or not read
        }
        succession.between = succession.begun.sends & names - read
        succession.own = succession.between - begun.sends

    def _notes_of(self, other: str) -> Positions:
        if self._other is None or self._other.topic != positions_topic(other):
            self._other = Positions(other, self._parts.clients, self._parts.declarations)
        return self._other

    def _hear(self, role: Role) -> None:
        """Go by a role from the next epoch on."""
        succession, parts = self._succession, self._parts
        is_start = not parts.inbox.is_running
        if role == succession.heard or not (is_start or role.number > succession.heard.number):
            return
        before, succession.heard, self._changed_s = succession.heard.stage, role, env.monotonic()
        if role.stage is not before:
            log.info(
                LogEvent.ROLE_CHANGED,
                role=role.stage.value,
                other=role.other,
                meaning=_MEANING[role.stage],
            )
        if parts.is_guest and parts.ended is None:
            # Views promise what they answer, and nothing of it would happen.
            parts.sender.ended = _silent(parts.app.conf.id, role)
        if is_start:
            return
        if parts.inbox.machine.committed_offsets:
            if parts.inbox.is_open:
                parts.inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
        else:
            succession.adopt()
            parts.clients.apply_role()


def _silent(app_id: str, role: Role) -> ApplicationEnded | None:
    if role.stage not in SILENT:
        return None
    return ApplicationEnded(
        f"{app_id} is not the active version (its role is '{role.stage}'), so its output is "
        f"discarded. Nothing was sent. Route requests to the web servers of {role.other}. See "
        "app/docs/blue-green.md."
    )


def _numbers(topic: str, count: int) -> list[Partition]:
    return [Partition(topic, number) for number in range(count)]
