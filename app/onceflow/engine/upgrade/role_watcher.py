"""Watches this application version's role (active, shadow, ...) in a blue/green upgrade.

`decisions.upgrade.cutover` defines the roles. The role is stored as a metadata record in
the version's offset backup topic. A worker checks that topic's end offset once a second,
and more often after a role change. It reads the topic only if the topic has grown.

In every role except active, the worker also watches the other version's offset backup
topic. An active version must keep running even if the other version's topics are deleted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.upgrade.cutover import (
    SHADOW_STAGES,
    STANDALONE_ROLE,
    UpgradeRole,
    UpgradeStage,
)
from onceflow.engine.clients.kafka_clients import log_pending_offsets
from onceflow.engine.clients.upgrade_role_writer import acquire_role_writer, write_roles
from onceflow.engine.context.worker_context import offset_backup_topic_name
from onceflow.engine.execution.input_partition import DeliveryWaitReason
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.metadata.upgrade_records import find_role, find_version_info
from onceflow.engine.metadata.values import AppVersionInfo
from onceflow.engine.upgrade.dead_letter_reader import load_version_history
from onceflow.engine.upgrade.key_switch import IdempotencyKeySwitch
from onceflow.engine.upgrade.manifest import expand_renames
from onceflow.engine.upgrade.other_version_progress import PeerVersionTracker
from onceflow.engine.upgrade.planner import ShadowPlanner
from onceflow.engine.upgrade.retired_version_check import (
    check_new_id_not_retired,
    check_not_retired,
)
from onceflow.engine.upgrade.table_rebuild_checks import (
    check_no_input_before_rescale,
    check_no_wall_timers,
)
from onceflow.environment import env
from onceflow.errors import ApplicationEnded, ConfigError, OnceflowError
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetsPending
from onceflow.limits import CUTOVER_S_MAX
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.history_loader import AppHistoryLoader
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.delivery.outbox_sinks import OutboxSinks
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.intake.record_intake import RecordIntake
    from onceflow.engine.metadata.store import MetadataRecords
    from onceflow.engine.output.sender import OutputRecordSender
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

log = EventLogger(__name__)


ROLE_POLL_S: Final = 1.0
"""How often, in seconds, a worker checks whether its blue/green upgrade role has changed."""

_FAST_POLL_MS: Final = 100
"""How often a worker checks its upgrade role shortly after the role has changed."""

_FAST_POLL_FOR_S: Final = 60.0
"""How long a worker keeps polling at the fast rate after its upgrade role has changed.

This is long enough for a cutover, which takes seconds.
"""

_MEANING: Final = {
    UpgradeStage.ACTIVE: "This version is active: its output goes to topics and sinks.",
    UpgradeStage.DRAINING: (
        "This version is draining for the cutover: it reads no more input, and finishes the "
        "records in flight."
    ),
    UpgradeStage.SHADOW: (
        "This version is in shadow mode: it copies or computes its state, and emits no output."
    ),
    UpgradeStage.READY: (
        "This version has reached the cutover offsets, and is about to become active."
    ),
    UpgradeStage.INACTIVE: (
        "This version is inactive: it processes no input, and is kept for a rollback."
    ),
}


_CANCELLED: Final = {
    (UpgradeStage.DRAINING, UpgradeStage.ACTIVE),
    (UpgradeStage.READY, UpgradeStage.SHADOW),
}
"""The stage transitions that mean that a blue/green cutover was cancelled.

Each item is a pair (stage before, stage after), such as from DRAINING back to ACTIVE.
"""


@dataclass(eq=False, kw_only=True)
class UpgradeRoleWatcher:
    """Polls this version's role in a blue/green upgrade, and prepares the worker for changes."""

    context: WorkerContext
    state_registry: StatefulOperatorRegistry
    graph: DataflowGraph
    clients: KafkaClients
    topic_creator: TopicCreator
    offset_backup: OffsetBackup
    gate: RecordDeliveryGate
    inbox: CommitEventInbox
    sender: OutputRecordSender
    intake: RecordIntake
    outbox_sinks: OutboxSinks
    wait_until_claimed: Callable[[], Awaitable[object]]
    has_in_doubt_txns: Callable[[], bool]
    planner: ShadowPlanner
    peer: PeerVersionTracker
    history: AppHistoryLoader

    def __post_init__(self) -> None:
        self._upgrade = self.context.upgrade
        self.key_switch = IdempotencyKeySwitch(
            state_registry=self.state_registry,
            context=self.context,
            clients=self.clients,
            backup=self.offset_backup,
            history=self.history,
            inbox=self.inbox,
            intake=self.intake,
        )
        self._peer_metadata = NO_METADATA
        self._ends: Mapping[Partition, int] = {}
        self._changed_s = float("-inf")
        self._poll_lock = asyncio.Lock()
        self._is_stopped = False
        self._claims = 0
        """The number of partition takeovers that this worker has started."""

    async def load_initial_role(self) -> None:
        """Read and apply this version's blue/green upgrade role when the worker starts.

        Raises:
            ConfigError: this version is configured to replace another version, but cannot do
                so. The exit code is 2.
            Unreachable: Kafka does not respond.
        """
        upgrade = self._upgrade
        backup, after = self.offset_backup, self.context.settings.predecessor
        topics = [backup.topic, *([offset_backup_topic_name(after)] if after else [])]
        found = await self.clients.admin.describe_topics(topics)
        metadata = NO_METADATA
        if backup.topic in found:
            metadata = await backup.read_stable_metadata()
            if after or find_role(metadata).other:
                metadata = await self._retry_while_offsets_pending(backup.read_metadata)
            # Otherwise there is only one version, which need not wait: its claim aborts the open
            # transactions of dead workers, and the role is read again after the claim.
            check_not_retired(str(self.context.app.conf.id), metadata)
        else:
            await check_new_id_not_retired(self.context, self.clients, self.topic_creator)
        role, info = find_role(metadata), find_version_info(metadata)
        is_first_start = role is STANDALONE_ROLE and bool(after)
        if is_first_start:
            self._check_can_replace_predecessor(
                after, has_predecessor=offset_backup_topic_name(after) in found
            )
            role, info = UpgradeRole(UpgradeStage.SHADOW, after), AppVersionInfo(after)
        renamed = self._parse_renamed_setting() or info.renamed
        upgrade.version_info = AppVersionInfo(
            info.after, frozenset(self.graph.get_all_output_topics()), renamed
        )
        is_successor = role.stage in SHADOW_STAGES and role.other == info.after
        peer_metadata = await self._read_peer_metadata(role)
        self.peer.load_renames(peer_metadata)
        if is_successor:
            await self.topic_creator.look_up_leading_topics()
        self.planner.init_manifest(role, metadata, peer_metadata if is_successor else None)
        load_version_history(self.context, metadata)
        self._set_latest_role(role)
        upgrade.adopt_latest_role()

    async def _read_peer_metadata(self, role: UpgradeRole) -> MetadataRecords:
        """Return the metadata records of the other application version in a blue/green upgrade.

        The result is empty if there is no other version.

        The records are read from the other version's offset backup topic, which may be missing
        or inaccessible. That must not stop an active version, so an active version gets an empty
        result instead of an error.
        """
        if not role.other:
            return NO_METADATA
        backup = self.peer.get_offset_backup(role.other)
        if role.stage is not UpgradeStage.ACTIVE:
            return await self._retry_while_offsets_pending(backup.read_metadata)
        with suppress(ConfigError):
            if await self.clients.admin.describe_topics([backup.topic]):
                return await backup.read_stable_metadata()
        return NO_METADATA

    def _check_can_replace_predecessor(self, after: str, *, has_predecessor: bool) -> None:
        app_id = self.context.app.conf.id
        setting = "upgrade_from=" if self.context.settings.upgrade_from else "after="
        if self.offset_backup.known_topics:
            raise ConfigError(
                f"{app_id} has already run on its own, so it cannot start in shadow "
                f"mode to replace {after}: its output would stop and later resume. No records "
                f"were processed. Remove {setting}, or give the new version its own application "
                "id, for example with version=2. See 'onceflow docs blue-green'."
            )
        if not has_predecessor:
            raise ConfigError(
                f"No application {after} has run on this Kafka cluster with a release of "
                "onceflow that supports blue/green upgrades. No records were processed. Check "
                f"that {setting} is the application id in the first log line of the old version, "
                "or first upgrade its workers to this release of onceflow. See "
                "'onceflow docs blue-green'."
            )

    def _parse_renamed_setting(self) -> dict[str, str]:
        """Parse the ``renamed`` setting into a mapping from new names to old names.

        Raises:
            ConfigError: one of the new names is not a table or agent of this application. The
                exit code is 2.
        """
        app = self.context.app
        known = {
            *app.agents,
            *[str(each.name) for each in self.state_registry.list_state_sources()],
        }
        renamed = self.context.settings.old_names
        if unknown := sorted(renamed.keys() - known):
            raise ConfigError(
                f"{app.conf.id} has no table or agent called {', '.join(unknown)}, which --renamed "
                "(renamed=) refers to. No records were processed. Its tables and agents are: "
                f"{', '.join(sorted(known))}."
            )
        return expand_renames(renamed, self.context, self.state_registry)

    async def run(self, on_polled: Callable[[], None]) -> None:
        """Poll this version's blue/green upgrade role until the worker stops.

        ``on_polled`` is called after each poll, when the metadata store is current.

        Raises:
            OnceflowError: a non-transient error occurred, and the worker cannot continue.
        """
        while not self.inbox.stopped.is_set():
            is_fast = env.monotonic() - self._changed_s < _FAST_POLL_FOR_S
            fast_s = env.limit("role_look_ms", _FAST_POLL_MS) / 1000
            await asyncio.sleep(fast_s if is_fast else ROLE_POLL_S)
            if not self.offset_backup.is_enabled:
                continue  # its topics are not known yet, or it may not write there
            try:
                await self.poll_role()
                on_polled()
                await self.key_switch.update()
            except OffsetsPending as pending:
                self.context.transient_errors.record(pending)
            except OnceflowError as error:
                self.context.transient_errors.record_or_raise(error)

    async def prepare_partition_takeover(self) -> None:
        """Run the blue/green upgrade checks before this worker takes over partitions.

        If the offset backup is enabled, this call also pauses processing. Processing resumes once
        the takeover has committed, and this version's role (such as active or shadow) has been
        read again from Kafka.

        Raises:
            ConfigError: the upgrade cannot write to the offset backup topic, or would produce wrong
                state. The exit code is 2.
        """
        upgrade = self._upgrade
        has_backup = self.offset_backup.is_enabled
        if not has_backup and upgrade.role.other:
            raise ConfigError(
                f"A blue/green upgrade needs the topic {self.offset_backup.topic}, and this "
                "worker is not allowed to write to it. No records were processed. Grant the "
                "missing ACLs; 'onceflow topology --resources' lists all that are required. See "
                "'onceflow docs reference/kafka'."
            )
        upgrade.is_role_verified = not has_backup
        if upgrade.role.stage is UpgradeStage.DRAINING:  # The previous owner may have left rows.
            upgrade.is_delivered = False
            upgrade.outputs_while_draining += 1
        self._claims += 1
        # Before any await: if the takeover is cancelled, the other partitions must still resume.
        if has_backup:
            self.inbox.spawn(self._verify_role_after_takeover(self._claims))
        self.planner.update_manifest()
        self.peer.reset_read_limits()
        if upgrade.latest_role.stage is not UpgradeStage.ACTIVE:
            await self._retry_while_offsets_pending(
                self.poll_role
            )  # The takeover depends on the plan.
        former = upgrade.version_info.after or self.context.original_app_id
        if former and not self.offset_backup.known_topics:
            if upgrade.policy.is_shadow:
                check_no_wall_timers(self.context, self.state_registry, former)
            await check_no_input_before_rescale(
                self.context,
                self.context.exclude_read_only_tables(self.state_registry.list_tables()),
                self.graph,
                self.clients,
                self.topic_creator,
                self.offset_backup.store.snapshot,
            )

    async def _verify_role_after_takeover(self, claim: int) -> None:
        """Resume processing after a partition takeover, once the upgrade role has been reread.

        This method first waits for the takeover to commit. It then reads this version's role in
        a blue/green upgrade again.

        Takeovers are numbered, and ``claim`` is the number of this takeover. If a newer takeover
        has started in the meantime, processing stays paused.
        """
        await self.wait_until_claimed()
        await self._retry_while_offsets_pending(
            lambda: self.clients.retry_transient_errors(self.poll_role)
        )
        if claim == self._claims:
            self._upgrade.is_role_verified = True
            self.intake.deliver_waiting_records(DeliveryWaitReason.OTHER_VERSION)
            self.gate.progress.set()

    async def _retry_while_offsets_pending[T](self, request: Callable[[], Awaitable[T]]) -> T:
        """Retry a read for as long as an open transaction blocks it.

        If the transaction belongs to a dead worker, the read succeeds once the transaction times
        out.
        """
        while True:
            try:
                return await request()
            except OffsetsPending as error:
                log_pending_offsets(self.context, error)

    async def stop(self) -> None:
        """Stop polling, because the clients are about to be closed."""
        self._is_stopped = True
        with suppress(TimeoutError):  # Kafka may not answer a poll that is in progress.
            async with asyncio.timeout(ROLE_POLL_S), self._poll_lock:
                pass
        self.peer.close()

    async def poll_role(self) -> None:
        """Read this version's role in a blue/green upgrade, and the other version's progress.

        Raises:
            Unreachable: Kafka does not answer.
            OffsetsPending: an open transaction blocks the read.
        """
        async with self._poll_lock:
            if self._is_stopped:
                return
            known = self._upgrade.latest_role
            try:
                await self._poll_role_once(known)
            except ConfigError:
                # `upgrade finish` may have deleted the topics that only the previous role needed.
                stored = find_role(await self.offset_backup.read_metadata())
                if stored.number <= known.number:
                    raise
                self._ends = {}
                await self._poll_role_once(stored)

    async def _poll_role_once(self, role: UpgradeRole) -> None:
        upgrade = self._upgrade
        topics = [self.offset_backup.topic]
        # A plan needs the subscribed topics, which are known once partitions are assigned. If that
        # happens during this poll, the other version's metadata is read only by the next one.
        is_assigned = bool(self._claims)
        if role.stage is not UpgradeStage.ACTIVE:
            topics.append(offset_backup_topic_name(role.other))
        internal_ends = (
            await self._fetch_internal_end_offsets() if role.stage is UpgradeStage.READY else {}
        )
        # A claim writes to the topic, and records wait for this poll: skip the end offset check.
        watched = [Partition(topic, 0) for topic in topics]
        ends = (
            await self.clients.admin.fetch_end_offsets(watched) if upgrade.is_role_verified else {}
        )
        is_moved = not ends or ends != self._ends
        if is_moved:
            metadata = await self.offset_backup.read_metadata()
            check_not_retired(str(self.context.app.conf.id), metadata)
            load_version_history(self.context, metadata)
            role = max(role, find_role(metadata), key=lambda each: each.number)
        is_planning = is_assigned and role.stage is not UpgradeStage.ACTIVE
        if is_planning and (is_moved or role.stage is not UpgradeStage.DRAINING):
            if is_moved:
                self._peer_metadata = await self.peer.get_offset_backup(role.other).read_metadata()
            if role.stage in SHADOW_STAGES:
                self.key_switch.keys.followed = self._peer_metadata
            await self.peer.refresh(role, self._peer_metadata)
            await self.peer.inherit_size_limits(role)
        self._ends = ends  # not reached on errors, so the next poll reads again
        self._set_latest_role(role)
        if role.stage is UpgradeStage.READY:
            upgrade.ready_limits = internal_ends
        if role.stage in SHADOW_STAGES:
            self.intake.deliver_waiting_records(DeliveryWaitReason.OTHER_VERSION)
            self.gate.progress.set()
        if upgrade.role.stage is UpgradeStage.DRAINING:
            if env.monotonic() - self._changed_s > CUTOVER_S_MAX * 1.5:
                await self._cancel_abandoned_cutover(upgrade.role.other)
            await self._check_sink_delivery()

    async def _fetch_internal_end_offsets(self) -> Mapping[Partition, int]:
        """Return the end offsets of the internal topics that this version reads while READY.

        READY is the last stage of a blue/green cutover before this version becomes active. In
        that stage, the topics are read only up to these offsets (`UpgradeState.ready_limits`).
        """
        fetched = [
            p
            for p in self.context.topology.subscribed_partitions
            if self._upgrade.should_consume_topic(p.topic)
        ]
        return await self.clients.admin.fetch_end_offsets(sorted(fetched)) if fetched else {}

    async def _check_sink_delivery(self) -> None:
        """Check whether every committed row has reached its sink.

        The result is stored in `UpgradeState.is_delivered`.
        """
        upgrade = self._upgrade
        outputs = upgrade.outputs_while_draining
        is_delivered = not self.has_in_doubt_txns() and all(
            [await each.is_drained() for each in self.outbox_sinks.appliers.values()]
        )
        upgrade.is_delivered = is_delivered and outputs == upgrade.outputs_while_draining

    async def _cancel_abandoned_cutover(self, other: str) -> None:
        """Cancel a blue/green cutover, because the CLI command that was running it has died.

        This application version, which was draining, becomes active again. The version ``other``
        returns to shadow mode.
        """
        own = str(self.context.app.conf.id)
        config = self.clients.config
        try:
            with await asyncio.to_thread(acquire_role_writer, config, own, other) as writer:
                role = find_role(await self.offset_backup.read_metadata())
                if role.stage is UpgradeStage.DRAINING and role.other == other:
                    stages = {own: UpgradeStage.ACTIVE, other: UpgradeStage.SHADOW}
                    await asyncio.to_thread(write_roles, writer, {own: role}, stages)
        except OnceflowError as error:  # another worker of this application does it
            self.context.transient_errors.record(error)

    def _set_latest_role(self, role: UpgradeRole) -> None:
        """Store a newly read upgrade role, and request a commit so that the role takes effect.

        The role applies from the next transaction, or immediately if the running worker has no
        partitions.
        """
        upgrade = self._upgrade
        is_start = not self.inbox.is_running
        if role == upgrade.latest_role or not (
            is_start or role.number > upgrade.latest_role.number
        ):
            return
        before, upgrade.latest_role, self._changed_s = (
            upgrade.latest_role.stage,
            role,
            env.monotonic(),
        )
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
                waiting_for=upgrade.waiting_for,
                meaning="the version that was active before the cutover is active again, and no "
                "data is lost or duplicated",
            )
        if self.context.is_embedded and self.context.ended is None:
            # A web view must not confirm a send that would be discarded.
            self.sender.ended = _build_shadow_mode_error(self.context.app.conf.id, role)
        if is_start:
            return
        if self.inbox.machine.committed_offsets:
            if self.inbox.is_open:
                self.inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
        else:
            upgrade.adopt_latest_role()
            self.clients.select_producer_for_role()


def _build_shadow_mode_error(app_id: str, role: UpgradeRole) -> ApplicationEnded | None:
    if role.stage not in SHADOW_STAGES:
        return None
    return ApplicationEnded(
        f"{app_id} is not the active version (its role is '{role.stage}'), so its output is "
        f"discarded. Nothing was sent. Route requests to the web servers of {role.other}. See "
        "'onceflow docs blue-green'."
    )
