"""Follows the role of this application in a blue/green upgrade; see `decisions.upgrade.cutover`.

The role is a note in the application's offset backup topic. A worker looks up the end of that topic
once a second, more often while roles change, and reads it only if it has grown. An active version
depends on nothing of the other one, whose topics may have been deleted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final, TypeVar

from onceflow.decisions.commit import events as ev
from onceflow.decisions.upgrade.cutover import ALONE, SILENT, Role, Stage
from onceflow.engine.clients.context import positions_topic
from onceflow.engine.clients.upgrade_metadata import manifest_in
from onceflow.engine.clients.upgrade_role import Begun, begun_in, role_in
from onceflow.engine.clients.upgrade_role_writer import give_roles, take_roles
from onceflow.engine.execution.input_partition import HeldBy
from onceflow.engine.runtime.upgrade_dead_letters import recall_lineage
from onceflow.engine.runtime.upgrade_manifest import with_internal_tables
from onceflow.engine.runtime.upgrade_peer import OtherVersion
from onceflow.engine.runtime.upgrade_planner import StandbyPlanner
from onceflow.engine.runtime.upgrade_retirement import check_not_retired, refuse_retired
from onceflow.engine.runtime.upgrade_validation import refuse_moved_keys, refuse_wall_timers
from onceflow.environment import env
from onceflow.errors import ApplicationEnded, ConfigError, OnceflowError
from onceflow.ids import Partition
from onceflow.kafka.offsets import Pending
from onceflow.limits import SWITCH_S_MAX
from onceflow.name_suffix import app_beside
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.upgrade_metadata import Notes
    from onceflow.engine.runtime.wiring import Parts

log = EventLogger(__name__)

T = TypeVar("T")

LOOK_S: Final = 1.0
"""How often a worker looks whether another version is to take over."""

_LOOK_OFTEN_MS: Final = 100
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
        "This version is a standby in shadow mode: it copies or computes its state, and emits no "
        "output."
    ),
    Stage.READY: "This version has reached the cutover offsets, and is about to become active.",
    Stage.RESTS: "This version is inactive: it processes no input, and is kept for a rollback.",
}


_CANCELLED: Final = {(Stage.FINISHES, Stage.SPEAKS), (Stage.READY, Stage.FOLLOWS)}
"""The changes of a stage that only a cancelled cutover causes."""


class SuccessionWatch:
    """Reads the role of the application, and prepares the worker for each new one."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._succession = parts.context.succession
        self._planner = StandbyPlanner(
            parts.context, parts.state_registry, parts.graph, parts.declarations
        )
        self._other = OtherVersion(parts, self._planner)
        self._other_notes: Notes = {}
        self._ends: Mapping[Partition, int] = {}
        self._changed_s = float("-inf")
        self._looking = asyncio.Lock()
        self._has_ended = False
        self._claims = 0
        """How many takeovers have begun."""

    async def begin(self) -> None:
        """Read the role at the start of a worker.

        Raises:
            ConfigError: this version cannot replace the one that its settings name; exit 2.
            Unreachable: Kafka does not answer.
        """
        parts, succession = self._parts, self._succession
        positions, after = parts.positions, parts.context.settings.predecessor
        topics = [positions.topic, *([positions_topic(after)] if after else [])]
        found = await parts.clients.admin.topics(topics)
        notes: Notes = {}
        if positions.topic in found:
            notes = await positions.read_ended_notes()
            if after or role_in(notes).other:
                notes = await self._decided(positions.read_notes)
            # Else there is one version, which waits for nothing: its claim ends what the dead have
            # open, and the role is looked up behind it.
            check_not_retired(str(parts.app.conf.id), notes)
        else:
            await refuse_retired(parts.context, parts.clients, parts.declarations)
        role, begun = role_in(notes), begun_in(notes)
        is_first_start = role is ALONE and bool(after)
        if is_first_start:
            self._check_successor(after, has_predecessor=positions_topic(after) in found)
            role, begun = Role(Stage.FOLLOWS, after), Begun(after)
        renamed = self._renamed() or begun.renamed
        succession.begun = Begun(begun.after, frozenset(parts.graph.sends()), renamed)
        is_successor = role.stage in SILENT and role.other == begun.after
        other_notes = await self._read_other(role)
        self._other.learn_names(other_notes)
        if is_first_start:
            parts.key_forms.inherit(other_notes)
        self._planner.begin(role, notes, other_notes if is_successor else None)
        recall_lineage(parts.context, notes)
        self._hear(role)
        succession.adopt()

    async def _read_other(self, role: Role) -> Notes:
        """Return the other version's notes; an active version can do without them."""
        if not role.other:
            return {}
        positions = self._other.positions_of(role.other)
        if role.stage is not Stage.SPEAKS:
            return await self._decided(positions.read_notes)
        with suppress(ConfigError):
            if await self._parts.clients.admin.topics([positions.topic]):
                return await positions.read_ended_notes()
        return {}

    def _check_successor(self, after: str, *, has_predecessor: bool) -> None:
        parts = self._parts
        setting = "upgrade_from=" if parts.context.settings.upgrade_from else "after="
        if parts.positions.known_topics:
            raise ConfigError(
                f"{parts.app.conf.id} has already run on its own, so it cannot start in shadow "
                f"mode to replace {after}: its output would stop and later resume. No records "
                f"were processed. Remove {setting}, or give the new version its own application "
                "id, for example with version=2. See app/docs/blue-green.md."
            )
        if not has_predecessor:
            raise ConfigError(
                f"No application {after} has run on this Kafka cluster with a release of "
                "onceflow that supports blue/green upgrades. No records were processed. Check "
                f"that {setting} is the application id in the first log line of the old version, "
                "or first upgrade its workers to this release of onceflow. See "
                "app/docs/blue-green.md."
            )

    def _renamed(self) -> dict[str, str]:
        """Return the setting ``renamed``.

        Raises:
            ConfigError: the application has no table or agent of a name; exit 2.
        """
        app = self._parts.app
        known = {*app.agents, *[str(each.name) for each in self._parts.state_registry.sources()]}
        pairs = filter(None, (self._parts.context.settings.renamed or "").split(","))
        renamed = dict([each.split("=") for each in pairs])
        if unknown := sorted(renamed.keys() - known):
            raise ConfigError(
                f"{app.conf.id} has no table or agent called {', '.join(unknown)}, which --renamed "
                "(renamed=) refers to. No records were processed. Its tables and agents are: "
                f"{', '.join(sorted(known))}."
            )
        return with_internal_tables(renamed, self._parts.context, self._parts.state_registry)

    async def run(self) -> None:
        """Look again and again; ends with the worker.

        Raises:
            OnceflowError: the worker cannot go on.
        """
        while not self._parts.inbox.stopped.is_set():
            is_often = env.monotonic() - self._changed_s < _OFTEN_FOR_S
            often_s = env.limit("role_look_ms", _LOOK_OFTEN_MS) / 1000
            await asyncio.sleep(often_s if is_often else LOOK_S)
            if not self._parts.positions.is_kept:
                continue  # its topics are not known yet, or it may not write there
            try:
                await self.look()
            except Pending as pending:
                self._parts.context.trouble.note(pending)
            except OnceflowError as error:
                self._parts.context.trouble.note_or_raise(error)

    async def claiming(self) -> None:
        """Prepare a takeover; no record is read until the role is looked up behind its claim.

        Raises:
            ConfigError: the application has a role and may not write its notes, or its tables
                would be wrong; exit 2.
        """
        parts, succession = self._parts, self._succession
        is_kept = parts.positions.is_kept
        if not is_kept and succession.role.other:
            raise ConfigError(
                f"A blue/green upgrade needs the topic {parts.positions.topic}, and this "
                "worker is not allowed to write to it. No records were processed. Grant the "
                "missing ACLs; 'onceflow topology --resources' lists all that are required. See "
                "app/docs/reference/kafka.md."
            )
        succession.is_sure = not is_kept
        self._claims += 1
        self._planner.describe()
        self._other.forget_limits()
        if succession.heard.stage is not Stage.SPEAKS:
            await self._decided(self.look)  # The takeover depends on the plan.
        former = succession.begun.after or app_beside(str(parts.app.conf.id))
        if former and not parts.positions.known_topics:
            if succession.is_silent:
                refuse_wall_timers(parts.context, parts.state_registry, former)
            await refuse_moved_keys(
                parts.context,
                parts.state_registry,
                parts.graph,
                parts.clients,
                parts.declarations,
                former,
            )
        if is_kept:
            parts.inbox.spawn(self._make_sure(self._claims))

    async def _make_sure(self, claim: int) -> None:
        """Look up the role behind a claim."""
        await self._parts.epochs.ready.wait()
        await self._decided(lambda: self._parts.clients.answered(self.look))
        if claim == self._claims:
            self._succession.is_sure = True
            self._parts.inflow.release_all(HeldBy.OTHER_VERSION)
            self._parts.gate.progress.set()

    async def _decided(self, ask: Callable[[], Awaitable[T]]) -> T:
        """Repeat while the transaction of a worker that died holds notes back; it times out."""
        while True:
            try:
                return await ask()
            except Pending as error:
                self._parts.context.trouble.note(error)

    async def stop(self) -> None:
        """Look no more: what it asks is about to end."""
        self._has_ended = True
        with suppress(TimeoutError):  # Kafka may not answer a look that is under way.
            async with asyncio.timeout(LOOK_S), self._looking:
                pass
        self._other.close()

    async def look(self) -> None:
        """Learn the role, and how far the other version is.

        Raises:
            Unreachable: Kafka does not answer.
            Pending: an open transaction holds notes back.
        """
        async with self._looking:
            if self._has_ended:
                return
            heard = self._succession.heard
            try:
                await self._look(heard)
            except ConfigError:
                # `upgrade finish` may have deleted the topics that only the previous role needed.
                stored = role_in(await self._parts.positions.read_notes())
                if stored.number <= heard.number:
                    raise
                self._ends = {}
                await self._look(stored)

    async def _look(self, role: Role) -> None:
        parts, succession = self._parts, self._succession
        topics = [parts.positions.topic]
        # A plan needs the subscribed topics, which are known once partitions are assigned. If that
        # happens during this look, the other version's notes are read only by the next one.
        is_assigned = bool(self._claims)
        if role.stage is not Stage.SPEAKS:
            topics.append(positions_topic(role.other))
        internal_ends = await self._internal_ends() if role.stage is Stage.READY else {}
        # A claim writes to the topic, and records wait for this look: read without asking first.
        watched = [Partition(topic, 0) for topic in topics]
        ends = await parts.clients.admin.end_offsets(watched) if succession.is_sure else {}
        is_moved = not ends or ends != self._ends
        if is_moved:
            notes = await parts.positions.read_notes()
            check_not_retired(str(parts.app.conf.id), notes)
            recall_lineage(parts.context, notes)
            role = max(role, role_in(notes), key=lambda each: each.number)
        is_planning = is_assigned and role.stage is not Stage.SPEAKS
        if is_planning and (is_moved or role.stage is not Stage.FINISHES):
            if is_moved:
                self._other_notes = await self._other.positions_of(role.other).read_notes()
            await self._other.refresh(role, self._other_notes)
        self._ends = ends  # unless an error came: then the same is read again
        self._hear(role)
        if role.stage is Stage.READY:
            succession.ready_limits = internal_ends
        if role.stage in SILENT:
            parts.inflow.release_all(HeldBy.OTHER_VERSION)
            parts.gate.progress.set()
        if succession.role.stage is Stage.FINISHES:
            if env.monotonic() - self._changed_s > SWITCH_S_MAX * 1.5:
                await self._take_back(succession.role.other)
            await self._check_delivery()

    async def _internal_ends(self) -> Mapping[Partition, int]:
        """Return the end offsets of the topics that this version reads while it is READY."""
        fetched = [
            p for p in self._parts.context.subscribed if self._succession.is_fetched(p.topic)
        ]
        return await self._parts.clients.admin.end_offsets(sorted(fetched)) if fetched else {}

    async def _check_delivery(self) -> None:
        """Find out whether the sinks have all rows of the epochs that are committed by now."""
        parts, succession = self._parts, self._succession
        outputs = succession.outputs_while_draining
        is_delivered = not parts.epochs.two_phase.in_doubt and all(
            [await each.is_drained() for each in parts.outbox_sinks.appliers.values()]
        )
        succession.is_delivered = is_delivered and outputs == succession.outputs_while_draining

    async def _take_back(self, other: str) -> None:
        """Become active again, because the command that began the cutover has gone."""
        own = str(self._parts.app.conf.id)
        config, manifest = self._parts.clients.config, manifest_in(self._parts.positions.seen)
        try:
            with await asyncio.to_thread(take_roles, config, own, other, manifest) as writer:
                role = role_in(await self._parts.positions.read_notes())
                if role.stage is Stage.FINISHES and role.other == other:
                    stages = {own: Stage.SPEAKS, other: Stage.FOLLOWS}
                    await asyncio.to_thread(give_roles, writer, {own: role}, stages)
        except OnceflowError as error:  # another worker of this application does it
            self._parts.context.trouble.note(error)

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
        if (before, role.stage) in _CANCELLED and not is_start:
            log.warning(
                LogEvent.CUTOVER_CANCELLED,
                other=role.other,
                waiting_for=succession.waiting_for,
                meaning="the version that was active before the cutover is active again, and no "
                "data is lost or duplicated",
            )
        if parts.context.is_guest and parts.context.ended is None:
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
