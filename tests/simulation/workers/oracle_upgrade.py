"""What must be true of the versions of an upgrade after every commit, and after ``finish``."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from onceflow.decisions.upgrade.cutover import UpgradeRole, UpgradeStage
from onceflow.engine.context.worker_context import offset_backup_topic_name
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.metadata.upgrade_records import find_role, find_standby_plan, find_version_info
from onceflow.simulation.kafka import Cluster, CommittedTransaction, StoredRecord
from onceflow.simulation.simulation import GuaranteeViolation, Simulation
from simulation.workers.ledger import Ledger
from simulation.workers.library import Service
from simulation.workers.model import Version
from simulation.workers.oracle import compare
from simulation.workers.upgrade_plan import renamable
from simulation.workers.versions import app_id, common_name, internal_topics, owner_of

ACTIVE_STAGES = (UpgradeStage.ACTIVE, UpgradeStage.DRAINING)


class UpgradeChecker:
    """Follows the roles of all versions, and tells the ledger which one is active.

    Attributes:
        roles: of the versions that have claimed partitions, and have not been deleted.
    """

    def __init__(self, simulation: Simulation, ledger: Ledger, service: Service) -> None:
        self.roles: dict[int, UpgradeRole] = {}
        self._simulation = simulation
        self._ledger = ledger
        self._service = service
        self._notes = defaultdict[int, MetadataRecords](MetadataRecords)
        self._received: dict[int, int] = {}
        """What `Service.received` was when each version was last deactivated."""

    def check_commit(self, transaction: CommittedTransaction) -> Iterator[GuaranteeViolation]:
        """Take in a transaction that the ledger already has."""
        ledger, writer = self._ledger, owner_of(transaction.transactional_id)
        shared = {each.topic for each in transaction.records if owner_of(each.topic) is None}
        if shared and writer != ledger.active.number:
            yield GuaranteeViolation(
                "output of a version that is not active", f"{writer}: {sorted(shared)}"
            )
        for record in transaction.records:
            self._add_note(record)
        active = [number for number, role in self.roles.items() if role.stage in ACTIVE_STAGES]
        if self.roles and len(active) != 1:
            yield GuaranteeViolation("not exactly one active version", str(self.roles))
        elif active and active != [ledger.active.number]:
            version = ledger.plan.versions[active[0] - 1]
            yield from self._check_cutover(ledger.active, version)
            self._received[ledger.active.number] = self._service.received[ledger.active.number]
            ledger.activate(version)

    def check_finished(self, version: Version) -> Iterator[GuaranteeViolation]:
        """Check that Kafka has nothing of a version any more, except its late topic."""
        kafka = self._simulation.kafka
        self.roles.pop(version.number, None)
        # A late topic stays if it has offsets, even if only those of aborted records.
        topics = kafka.topics().keys() - {f"{app_id(version.number)}-late"}
        if left := sorted(name for name in topics if owner_of(name) == version.number):
            yield GuaranteeViolation("finish: topics remain", str(left))
        if offsets := kafka.committed(app_id(version.number)):
            yield GuaranteeViolation("finish: offsets remain", str(sorted(offsets)))

    def _add_note(self, record: StoredRecord) -> None:
        number = owner_of(record.topic)
        if number is None or record.topic != offset_backup_topic_name(app_id(number)):
            return
        notes = self._notes[number] = self._notes[number].with_records([(record.key, record.value)])
        if number == 1 or find_version_info(notes).after:
            self.roles[number] = find_role(notes)

    def _check_cutover(self, old: Version, new: Version) -> Iterator[GuaranteeViolation]:
        """Check the commit that makes ``new`` active, which in a rollback is the earlier one."""
        plan, kafka = self._ledger.plan, self._simulation.kafka
        yield from _check_offsets(kafka, old, new)
        later = max(old, new, key=lambda each: each.number)
        standby_plan = find_standby_plan(self._notes[new.number])
        carried = standby_plan.carried if standby_plan else {}
        for name, table in carried.items():
            copy, source = table.definition.changelog, table.source_changelog
            for problem in compare("carried table", _entries(kafka, copy), _entries(kafka, source)):
                yield GuaranteeViolation(problem.kind, f"{name}: {problem.detail}")
        if plan.carries_all(later):
            if missing := set(renamable(plan)).difference(later.omitted, map(common_name, carried)):
                yield GuaranteeViolation("table was not carried", f"{missing} in {standby_plan}")
            # A zombie processes records until it finds out that it has lost its partitions.
            may_have_zombie = new.number in self._received and plan.all_faults
            is_idle = self._service.received[new.number] == self._received.get(new.number, 0)
            if not (is_idle or may_have_zombie):
                yield GuaranteeViolation("agent of a standby received records", app_id(new.number))


def _entries(kafka: Cluster, changelog: str) -> list[tuple[int, bytes | None, bytes]]:
    records = sorted(kafka.records(changelog), key=lambda each: each.offset)
    latest = {(each.partition, each.key): each.value for each in records}
    return [(*key, value) for key, value in latest.items() if value is not None]


def _check_offsets(kafka: Cluster, old: Version, new: Version) -> Iterator[GuaranteeViolation]:
    """Check that both versions have processed the same input, and all of their own records."""
    committed = [kafka.committed(app_id(each.number)) for each in (old, new)]
    for partition in committed[0]:
        if owner_of(partition.topic) is None:
            offsets = [
                (each[partition].offset or 0) if partition in each else 0 for each in committed
            ]
            if any(
                each.partition == partition.number and min(offsets) <= each.offset < max(offsets)
                for each in kafka.records(partition.topic)
            ):
                yield GuaranteeViolation("cutover at different offsets", f"{partition}: {offsets}")
    for version in (old, new):
        own = [name for name in internal_topics(kafka, version.number) if owner_of(name)]
        if lag := kafka.lag(app_id(version.number), own):
            yield GuaranteeViolation("cutover strands internal records", f"{lag} in {own}")
