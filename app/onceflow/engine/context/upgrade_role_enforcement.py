"""Decides what this worker may read and send during a blue/green upgrade.

The decision depends on the *role* of the worker's application version, such as active or shadow.
`decisions.upgrade.cutover` defines the roles.

Each version stores its role and its workers' progress in its offset backup topic.
`upgrade.role_watcher` reads these records.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any, cast

from onceflow.decisions.event_time.watermarks import max_ignoring_none
from onceflow.decisions.upgrade.cutover import (
    SHADOW_STAGES,
    STANDALONE_ROLE,
    UpgradeStage,
    WindowClosingProgress,
    Windows,
)
from onceflow.decisions.upgrade.policy import UpgradePolicy
from onceflow.decisions.upgrade.table_manifest import ActiveVersionPosition, Manifest, ShadowPlan
from onceflow.engine.metadata.cross_version_dead_letters import VersionLineage
from onceflow.engine.metadata.values import AppVersionInfo, Fingerprint, WorkerUpgradeReport
from onceflow.ids import LEADER_SUFFIX, Partition
from onceflow.kafka.idempotent_producer import DeliveryReport

if TYPE_CHECKING:
    from onceflow.kafka.client_protocols import TxnProducerProtocol
    from onceflow.kafka.records import RecordRun


def map_renamed_tables_and_agents(
    other: AppVersionInfo, app_id: str, own: AppVersionInfo
) -> dict[str, str]:
    """Return the tables and agents that were renamed in a blue/green upgrade.

    The result maps each name in the other version to the name in this version.

    Args:
        other: The other version's description.
        app_id: This version's id.
        own: This version's description.
    """
    if other.after == app_id:
        return dict(other.renamed)
    return {former: name for name, former in own.renamed.items()}


def merge_closed_windows(
    reports: Iterable[WorkerUpgradeReport], names: Mapping[str, str]
) -> dict[str, WindowClosingProgress]:
    """Combine the workers' reports on how far each table's windows have closed.

    The result is keyed by table name. ``names`` renames tables, as ``{name in the reports: name
    in the result}``. Tables that are not in ``names`` keep their names.
    """
    together: dict[str, WindowClosingProgress] = {}
    for own_name, closed in [each for report in reports for each in report.closed.items()]:
        name = names.get(own_name, own_name)
        known = together.get(name)
        together[name] = closed if known is None or known[:2] != closed[:2] else known.merge(closed)
    return together


class UpgradeState:
    """This worker's view of its application version's role in a blue/green upgrade.

    A version that is not active is the *standby*. It runs in shadow mode, in which its
    external output is dropped.

    During a cutover, the active version first *drains*: it stops reading input and finishes
    its remaining work. The standby then passes through the role READY, and becomes active.
    Each worker writes *progress reports*, which say whether its work for a role is done.

    Fields:
        latest_role: The role that was most recently read from Kafka.
        role: The role that applies to the current transaction.
        is_role_verified: Whether the role was read again after this worker took over its
            partitions. The second read is needed because a CLI command may have changed the
            role just before the takeover.
        key_switches: The partitions that wait until their new key ranges are stored; see
            `upgrade.key_switch`.
        is_delivered: Whether the sinks have received all rows of committed transactions. The
            value is known only while the version is draining.
        version_info: This version's description. If the version has a predecessor, internal
            topic names contain this version's application id.
        must_return_input: Whether the agents must drop their queued input, because draining
            has begun. The other version will process those records, so the cutover does not
            have to wait for a long queue.
        reported: The `UpgradeRole.number` and the ``is_done`` flag of this worker's last
            progress report.
        last_report: That report, if this instance of the worker has committed one.
        ready_limits: The offsets up to which this worker may read internal topics in the role
            READY. Other workers of this version may already be active. Their records must
            wait until this worker is active too, or the resulting output would be dropped. So
            the worker fetches the end offsets, confirms that the role is still READY, and
            uses those offsets as the limits.
        limits: Maps each partition to the offset up to which agents may read in shadow mode.
            A partition has a limit only if the other version reads it.
        closed: Maps each table to how far the other version has closed its windows. None
            until the other version reports this.
        names: Maps the name of each renamed table or agent in the other version to its name
            in this version.
        intermediate_topics: The topics that this version both writes and reads, and that the
            other version does not read. This version must read them to the end before it
            becomes inactive.
        private_topics: The intermediate topics that the other version does not write to. This
            version must write to them even in shadow mode.
        ancestors: The application ids of this version's predecessors, as in the `Manifest`.
        allows_calls: Whether external calls are permitted in shadow mode despite this
            version's own setting. The new version or the rollback command can give this
            permission.
        manifest: The description of this version's tables and topics. It is published when
            the worker next takes ownership of partitions.
        plan: The plan by which this version builds its state while it is the standby.
        policy: What ``role`` and ``plan`` allow the current transaction to do.
        active_positions: The active version's position in each partition that both versions
            read. For any other partition that ``plan`` skips, the position is the log start
            offset.
        outputs_while_draining: A count of the commits that produced output during draining.
            Each such commit makes an earlier check of ``is_delivered`` obsolete.
        waiting_for: The reasons why this worker was not done at its last progress report.
        on_adopted: The callbacks to run when ``role`` changes.
        lineage: The versions that were active earlier. This version processes their replayed
            dead-letter records.
        left_out: The input records that the other version dead-lettered, as
            ``{partition: {offset: {(agent, fingerprint)}}}``. In this version, the listed agents
            skip each record until it is replayed from the dead-letter queue.
    """

    def __init__(self, repartition_topics: Collection[str]) -> None:
        self.latest_role = self.role = STANDALONE_ROLE
        self.is_role_verified = self.is_delivered = True
        self.key_switches: set[Partition] = set()
        self.reported: tuple[int, bool] = (0, False)
        self.last_report: WorkerUpgradeReport | None = None
        self.version_info = AppVersionInfo()
        self.limits: Mapping[Partition, int] = {}
        self.ready_limits: Mapping[Partition, int] = {}
        self.closed: Mapping[str, WindowClosingProgress] | None = None
        self.names: Mapping[str, str] = {}
        self.intermediate_topics = self.private_topics = frozenset[str]()
        self.must_return_input = False
        self.ancestors: tuple[str, ...] = ()
        self.allows_calls = False
        self.manifest = Manifest()
        self._plan = ShadowPlan()
        self.policy = UpgradePolicy.of(self.role.stage, self._plan)
        self.active_positions: Mapping[Partition, ActiveVersionPosition] = {}
        self.waiting_for: list[str] = []
        self.outputs_while_draining = 0
        self.on_adopted: list[Callable[[], None]] = []
        self.lineage = VersionLineage()
        self.left_out: dict[Partition, dict[int, set[tuple[str, Fingerprint | None]]]] = {}
        self._repartition_topics = repartition_topics

    @property
    def plan(self) -> ShadowPlan:
        return self._plan

    @plan.setter
    def plan(self, plan: ShadowPlan) -> None:
        self._plan = plan
        self.policy = UpgradePolicy.of(self.role.stage, self._plan)

    @property
    def predecessor_app_ids(self) -> tuple[str, ...]:
        """The additional application ids for which this version processes replayed records.

        A record that is replayed from the dead-letter queue is addressed to an application id.
        Besides its own id, this version accepts the ids of its predecessors in blue/green
        upgrades.

        A standby accepts two more ids: the id of the active version, and ``lineage.repair_id``,
        which addresses a record to the standby alone.
        """
        # Release 0.1.3 records no lineage, only the version that it began after.
        former = *self.lineage.former, self.version_info.after
        return (
            (*former, self.role.other, self.lineage.repair_id) if self.policy.is_shadow else former
        )

    @property
    def is_changing(self) -> bool:
        """Whether this version is in the middle of a role change in a blue/green upgrade.

        The other version is waiting for the change to finish.
        """
        return (
            self.role.stage in {UpgradeStage.DRAINING, UpgradeStage.READY}
            or self.latest_role is not self.role
        )

    @property
    def unsettled(self) -> Collection[str]:
        """In the role READY, the tables whose results may not all be processed yet."""
        if self.role.stage is not UpgradeStage.READY:
            return ()
        return self.plan.computed if self.role.unsettled is None else self.role.unsettled

    def adopt_latest_role(self) -> None:
        """Switch this worker to the upgrade role that was most recently read from Kafka.

        Call this only between transactions. A change of role runs the ``on_adopted`` callbacks.
        """
        is_draining = self.latest_role.stage is UpgradeStage.DRAINING
        self.must_return_input = is_draining and (
            self.must_return_input or self.role.stage is not UpgradeStage.DRAINING
        )
        self.is_delivered &= not self.must_return_input
        if self.role is not self.latest_role:
            self.role = self.latest_role
            self.policy = UpgradePolicy.of(self.role.stage, self._plan)
            for notify in self.on_adopted:
                notify()

    def is_report_due(self, *, is_done: bool) -> bool:
        """Return whether this worker must commit so that a blue/green upgrade can proceed.

        A worker adopts a new role and reports its progress only in a commit. So a commit is due
        if the role has changed, or if the last report is out of date. ``is_done`` says whether
        the worker has completed the work for its current role.
        """
        return self.latest_role is not self.role or (
            bool(self.role.other) and self.reported != (self.role.number, is_done)
        )

    def force_new_report(self) -> None:
        """Make the worker send a new upgrade progress report.

        This is needed when the worker's instance id has changed, because the last report has the
        old id.
        """
        self.reported, self.last_report = (0, False), None

    def withdraw_report(self) -> WorkerUpgradeReport | None:
        """Return the report that a claim must publish, if any, and make a new one due.

        A report covers only the tasks that the worker had. Otherwise, a cutover would take it for
        that of the claimed tasks too, although they may have windows or timers left to close.
        """
        if self.last_report is None or not self.role.other:
            return None
        self.reported = (0, False)
        return self.last_report._replace(is_done=False)

    def should_consume_topic(self, topic: str) -> bool:
        """Return whether this version consumes a topic in its current upgrade role."""
        stage = self.role.stage
        if stage is UpgradeStage.ACTIVE or topic.endswith(LEADER_SUFFIX):
            return True
        if stage is UpgradeStage.SHADOW:
            return topic not in self.policy.unread_topics
        return stage is not UpgradeStage.INACTIVE and self._is_intermediate_topic(topic)

    def count_processable_records(self, run: RecordRun) -> int:
        """Return how many records from the start of the polled batch ``run`` may be processed now.

        During a blue/green upgrade, a version in the shadow or ready role may process a partition
        only up to an offset limit. The result is 0 if:

        - the version does not consume the topic in its current role;
        - a new role has been read, but has not taken effect yet;
        - the partition is switching its idempotency keys; or
        - the role has not been read again since this worker took over its partitions.
        """
        if (
            self.latest_role is not self.role
            or not self.is_role_verified
            or (self.key_switches and run.partition in self.key_switches)
            or not self.should_consume_topic(run.topic)
        ):
            return 0
        limit = self._get_offset_limit(run.partition)
        return len(run) if limit is None else bisect_left(run.offsets, limit)

    def can_process(self, partition: Partition, position: int) -> bool:
        """Return whether this version may currently process the record at ``position``.

        In a blue/green upgrade, a version's role limits which topics it reads, and up to
        which offset. The active version has no such limits.
        """
        limit = self._get_offset_limit(partition)
        return self.should_consume_topic(partition.topic) and (limit is None or position < limit)

    def _get_offset_limit(self, partition: Partition) -> int | None:
        if self.role.stage is UpgradeStage.READY:
            return self.ready_limits.get(partition, 0)
        return self.limits.get(partition) if self.role.stage is UpgradeStage.SHADOW else None

    def is_private_topic(self, topic: str) -> bool:
        """Return whether this application is the only known writer of a topic."""
        return topic in self._repartition_topics or topic in self.private_topics

    def _is_intermediate_topic(self, topic: str) -> bool:
        return topic in self._repartition_topics or topic in self.intermediate_topics

    def cap_watermark_ms(
        self,
        table: str,
        place: tuple[int, int],
        windows: Windows,
        watermark_ms: int | None,
        senders: Collection[str] = (),
    ) -> int | None:
        """Limit a watermark, so that a standby closes no windows ahead of the active version.

        The standby is the version of a blue/green upgrade that is not active. If this version is
        active, ``watermark_ms`` is returned unchanged. A result of None means that no window may
        close.

        Args:
            table: The table's name.
            place: The partition number and the table's partition count.
            windows: The table's window settings.
            watermark_ms: The watermark of the table's input, or None if it is unknown.
            senders: The tables whose results reach this one through a topic.
        """
        stage = self.role.stage
        if stage not in SHADOW_STAGES:
            return watermark_ms
        if (
            stage is UpgradeStage.INACTIVE
            or self.closed is None
            or table in self.policy.frozen_tables
        ):
            return None
        if table not in self.closed or self.plan.is_retimed(table):
            return watermark_ms
        limit_ms = self.closed[table].watermark_limit_ms(*place, windows)
        if stage is UpgradeStage.READY and not any(e in senders for e in self.unsettled):
            return max_ignoring_none(limit_ms)  # No on-time record can still arrive.
        return None if watermark_ms is None or limit_ms is None else min(watermark_ms, limit_ms)


class ShadowProducer:
    """Wraps a transactional producer, and drops all records except those to internal topics.

    The standby version of a blue/green upgrade uses this wrapper, so that it can build its state
    without emitting output. Each send checks again whether its topic is internal, because more
    topics may become internal after the transaction has begun.
    """

    def __init__(
        self, producer: TxnProducerProtocol, own: Collection[str], upgrade: UpgradeState
    ) -> None:
        self.wrapped = producer
        self._own = own
        self._upgrade = upgrade

    def __getattr__(self, name: str) -> Any:
        return getattr(self.wrapped, name)

    def produce(self, topic: str, *arguments: Any, **options: Any) -> None:
        """Produce a record if its topic is internal; otherwise drop it."""
        if topic in self._own or self._upgrade.is_private_topic(topic):
            self.wrapped.produce(topic, *arguments, **options)

    def produce_many(
        self, topic: str, partition: int | None, keys: Any, values: Any, *rest: Any
    ) -> int:
        """Produce records if ``topic`` is internal, and drop them otherwise.

        Return the number of records that were accepted. Dropped records count as accepted.
        """
        if topic in self._own or self._upgrade.is_private_topic(topic):
            return self.wrapped.produce_many(topic, partition, keys, values, *rest)
        return len(values)


class ShadowPlainProducer:
    """Replaces the non-transactional producer in shadow mode, and drops every record.

    Shadow mode is the mode in which the standby version of a blue/green upgrade runs.
    """

    queued = 0

    async def send(self, topic: str, *_: Any) -> DeliveryReport:
        """Drop the record instead of sending it, and return a dummy delivery report."""
        return DeliveryReport(topic, -1, -1, 0)

    def flush_at_exit(self) -> None:
        """Do nothing, because no record is queued."""


def wrap_for_shadow_mode(
    producer: TxnProducerProtocol, own: Collection[str], upgrade: UpgradeState
) -> TxnProducerProtocol:
    """Wrap a producer so that it suppresses the output of a version in shadow mode.

    ``own`` holds the version's internal topics. Records to other topics are dropped, unless
    the topic has become internal since (see `UpgradeState.is_private_topic`).
    """
    return cast("TxnProducerProtocol", ShadowProducer(producer, own, upgrade))


def unwrap_producer(producer: object) -> object:
    """Return the producer inside a `ShadowProducer`, or the argument itself."""
    return producer.wrapped if isinstance(producer, ShadowProducer) else producer
