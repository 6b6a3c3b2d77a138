"""Stores the facts of idempotency keys, and switches partitions between shared and scoped keys.

`metadata.key_ranges` defines the two kinds of key. Only the owner of a partition changes its
ranges, and only from the end offset on, where no record has had a call. It delivers no record until
it has read the change back from Kafka, so every later owner finds the same keys.

Keys are scoped once no worker with shared keys remains, and shared again if one returns. A version
in shadow mode follows the active one, which does not switch while it can be rolled back.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from onceflow.decisions.commit.offset_metadata_codec import parse_marker
from onceflow.decisions.upgrade.cutover import SHADOW_STAGES
from onceflow.engine.context.worker_context import WorkerContext, offset_backup_topic_name
from onceflow.engine.execution.idempotency_keys import IdempotencyKeyScopes
from onceflow.engine.execution.input_partition import DeliveryWaitReason
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.callback_names import (
    find_callback_names,
    inherit_callback_names,
    match_changelogs,
)
from onceflow.engine.metadata.key_ranges import find_key_ranges, has_sharing_owner
from onceflow.engine.metadata.key_scopes import assign_scopes
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.engine.metadata.stored_facts import UNRECORDED_APP, find_history
from onceflow.engine.metadata.values import KeyRanges
from onceflow.engine.topology.agent_inspection import get_topic_names
from onceflow.engine.topology.expected_edges import is_onceflow_function
from onceflow.engine.upgrade.key_members import ScopingMembers
from onceflow.environment import env
from onceflow.ids import Partition
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.decisions.commit.state_machine_effects import PositionToCommit
    from onceflow.decisions.commit.state_machine_events import PartitionStartPosition
    from onceflow.engine.clients.history_loader import AppHistoryLoader
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.intake.record_intake import RecordIntake
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry

log = EventLogger(__name__)

_MEMBERS_RECHECK_S: Final = 2.0
"""The pause after a look at the group has found a member that may share its keys."""


@dataclass(eq=False, kw_only=True)
class IdempotencyKeySwitch:
    """Maintains the scopes of a worker's agents, and the key ranges of its partitions."""

    context: WorkerContext
    clients: KafkaClients
    backup: OffsetBackup
    history: AppHistoryLoader
    inbox: CommitEventInbox
    intake: RecordIntake
    state_registry: StatefulOperatorRegistry

    def __post_init__(self) -> None:
        self.keys = IdempotencyKeyScopes(self.context, self.backup.store)
        self.backup.build_key_records = self.build_records
        self._members = ScopingMembers(self.context, self.clients, self.backup, self.intake)
        self._reported_actions: set[str] = set()
        self._origin: MetadataRecords | None = None
        self._unstored: Mapping[Partition, KeyRanges] = {}  # The transaction thread reads it.
        self._takeovers = 0
        self._recheck_s = float("-inf")

    async def take_over(self, partitions: Mapping[Partition, PartitionStartPosition]) -> None:
        """Prepare the records of a claim, after the previous owners were fenced.

        The worker reads them back before it delivers a record, together with its role.
        """
        self._takeovers += 1
        self._unstored = {p: at for p, at in self._unstored.items() if p not in partitions}
        self.context.upgrade.key_switches.difference_update(partitions)
        if not self.backup.is_enabled:
            self.keys.callback_names = find_callback_names(self.history.loaded_metadata)
            if self.history.loaded_metadata.scan(kinds.KEY_SCOPE):
                self.keys.followed = self.history.loaded_metadata
                await self._assign_scopes()
            return
        if not self._can_skip_read(partitions):
            await self.backup.read_metadata()
        await self._assign_scopes()
        await self._assign_callback_names()
        wanted = {each: await self._inherit_ranges(each) for each in partitions}
        self._recheck_s = float("-inf")
        if switched := await self._select_switched(wanted):
            wanted |= await self._switch_at_end(switched)
        self._store_changes(wanted)

    async def update(self) -> None:
        """Begin or finish a switch of the worker's partitions, after a poll of the metadata."""
        upgrade = self.context.upgrade
        if not upgrade.is_role_verified:
            return
        owned = self.inbox.machine.committed_offsets
        self._unstored = {p: at for p, at in self._unstored.items() if not self._is_stored(p, at)}
        if finished := upgrade.key_switches - (self._unstored.keys() & owned.keys()):
            upgrade.key_switches -= finished
            self.intake.deliver_waiting_records(DeliveryWaitReason.OTHER_VERSION)
            self.intake.gate.progress.set()
        if self._unstored.keys().isdisjoint(owned):
            await self._plan_changes([*owned])
        if not self._unstored.keys().isdisjoint(owned):
            self.backup.request_offset_recommit()
        await self._members.announce()

    def build_records(
        self, offsets: Mapping[Partition, PositionToCommit]
    ) -> Iterator[MetadataRecord]:
        """Yield the records that precede the offset backups of a transaction."""
        unstored = self._unstored
        for partition, at in offsets.items():
            if partition in unstored:
                yield kinds.KEY_RANGES.encode(partition, unstored[partition])
            if at.backup is not None and at.backup.is_last:
                marker = parse_marker(at.metadata)
                first = marker.sort.fetch_offset if marker and marker.sort else at.offset
                progress = self.context.record_topic_ids.get(partition.topic, ""), max(0, first)
                if self.backup.store.get(kinds.KEY_PROGRESS, partition) != progress:
                    yield kinds.KEY_PROGRESS.encode(partition, progress)

    def _can_skip_read(self, starts: Mapping[Partition, PartitionStartPosition]) -> bool:
        """Return whether the metadata has the last owners' claims, and shows no shared keys."""
        metadata = self.backup.store.snapshot
        if any(has_sharing_owner(metadata, e) for e in self.context.topology.subscribed_partitions):
            return False
        for partition, start in starts.items():
            position = metadata.get(kinds.POSITION, partition)
            is_seen = position and f":{start.last_owner}:" in position.metadata
            if (start.last_owner and not is_seen) or self.keys.find_ranges(partition).is_open:
                return False
        return True

    async def _plan_changes(self, owned: Collection[Partition]) -> None:
        upgrade = self.context.upgrade
        takeovers = self._takeovers
        current = {each: self.keys.find_ranges(each) for each in owned}
        if self.keys.followed is not NO_METADATA:
            is_stored = not self._store_changes(current)
            if is_stored and upgrade.latest_role.stage not in SHADOW_STAGES:
                self.keys.followed = NO_METADATA
        elif (switched := await self._select_switched(current)) and takeovers == self._takeovers:
            upgrade.key_switches.update(switched)
            wanted = await self._switch_at_end(switched)
            if takeovers == self._takeovers:
                self._store_changes(wanted)

    def _is_stored(self, partition: Partition, ranges: KeyRanges) -> bool:
        stored = self.backup.store.get(kinds.KEY_RANGES, partition)
        return stored == ranges if ranges.bounds else stored is None or not stored.bounds

    def _store_changes(self, wanted: Mapping[Partition, KeyRanges]) -> bool:
        """Have transactions write the ranges that Kafka lacks, and return whether there are any."""
        changed = {p: at for p, at in wanted.items() if not self._is_stored(p, at)}
        self._unstored = {**self._unstored, **changed}
        return bool(changed)

    async def _select_switched(
        self, ranges: Mapping[Partition, KeyRanges]
    ) -> dict[Partition, KeyRanges]:
        """Return those of the worker's partitions whose future records need the other keys."""
        role = self.context.upgrade.latest_role
        if role.stage in SHADOW_STAGES or not self.context.mode.has_peers:
            return {}
        metadata = self.backup.store.snapshot
        others = (
            each for each in self.context.topology.subscribed_partitions if each not in ranges
        )
        if held := [each for each in others if has_sharing_owner(metadata, each)]:
            partition = min(held)
            self._report_wait(f"the last owner of {partition.topic}[{partition.number}]")
            return {p: at for p, at in ranges.items() if not at.is_open}
        shared = {p: at for p, at in ranges.items() if at.is_open}
        if shared and role.other:
            action = "run 'onceflow upgrade finish' when you no longer need a rollback"
            self._report_wait(f"the blue/green upgrade with {role.other}", action)
            return {}
        return shared if shared and await self._are_members_current() else {}

    async def _are_members_current(self) -> bool:
        """Return whether no member of the group shares its keys, which claims cannot show."""
        if env.monotonic() < self._recheck_s:
            return False
        if others := await self._members.list_others():
            self._recheck_s = env.monotonic() + _MEMBERS_RECHECK_S
            self._report_wait(f"the workers {', '.join(others)}")
        return not others

    def _report_wait(
        self, waiting_for: str, action: str = "upgrade or stop the remaining workers of 0.6.0"
    ) -> None:
        if self.keys.has_issued_shared_key and action not in self._reported_actions:
            self._reported_actions.add(action)
            log.warning(
                LogEvent.KEY_SWITCH_POSTPONED,
                waiting_for=waiting_for,
                meaning="agents and applications still get the same idempotency key for a record, "
                "as in 0.6.0, so a service that two of them call ignores the second call",
                action=action,
            )

    async def _switch_at_end(
        self, ranges: Mapping[Partition, KeyRanges]
    ) -> dict[Partition, KeyRanges]:
        marks = await self.clients.admin.fetch_watermarks(sorted(ranges))
        return {each: at.switch_at(marks[each].high) for each, at in ranges.items()}

    async def _inherit_ranges(self, partition: Partition) -> KeyRanges:
        ranges = self.keys.find_ranges(partition)
        if any(
            find_key_ranges(each, partition, ranges.topic_id)
            for each in (self.backup.store.snapshot, self.keys.followed)
        ):
            return ranges
        return find_key_ranges(await self._read_origin(), partition, ranges.topic_id) or ranges

    async def _assign_scopes(self) -> None:
        store = self.backup.store
        sides = store.snapshot, self.keys.followed
        source = next((each for each in sides if each.scan(kinds.KEY_SCOPE)), None)
        declared: Mapping[str, Any] = self.context.app.agents
        agents = {
            name: tuple(sorted(get_topic_names(each.input)))
            for name, each in declared.items()
            if not is_onceflow_function(each.fun)
        }
        scopes = assign_scopes(
            source or await self._read_origin(),
            self.keys.app_name,
            agents,
            self.context.settings.old_names,
        )
        self.keys.set_scopes(scopes)
        for name, scope in scopes.items():
            if store.get(kinds.KEY_SCOPE, name) != scope:
                store.put(kinds.KEY_SCOPE, name, scope)

    async def _assign_callback_names(self) -> None:
        store = self.backup.store
        names = find_callback_names(store.snapshot)
        if find_history(store.snapshot) is None and self.history.found is not UNRECORDED_APP:
            origin = await self._read_origin()
            tables = self.state_registry.list_state_sources()
            changelogs = {str(each.name): str(each.changelog_topic_name) for each in tables}
            sources = match_changelogs(origin, changelogs, self.context.settings.old_names)
            names = names or inherit_callback_names(origin, sources)
        self.keys.callback_names = names
        if names != (store.get(kinds.CALLBACK_NAMES) or {}):
            store.put(kinds.CALLBACK_NAMES, None, names or None)

    async def _read_origin(self) -> MetadataRecords:
        """Return the records of the application that this one replaces or copies, if any."""
        if self._origin is None:
            context = self.context
            app_id = context.settings.predecessor or context.original_app_id
            app_id = app_id or await self._find_previous_version()
            self._origin = (app_id and await self.history.read_metadata(app_id)) or NO_METADATA
        return self._origin

    async def _find_previous_version(self) -> str:
        """Return the id of the latest lower ``version=`` that has run, or ""."""
        conf = self.context.app.conf
        if conf.version <= 1:
            return ""
        topics = {each.topic for each in await self.clients.admin.list_partitions()}
        pattern = re.compile(rf"{re.escape(conf.name)}(?:-v(\d+))?")
        versions = {
            int(found[1] or 1): found[0]
            for found in filter(None, map(pattern.match, topics))
            if found.string == offset_backup_topic_name(found[0])
        }
        return versions.get(max((n for n in versions if n < conf.version), default=0), "")
