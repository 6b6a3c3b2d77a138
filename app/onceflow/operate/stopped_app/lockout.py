"""Keeps workers from starting while a command writes state in several transactions.

The steps are ordered so that the command can be killed at any time:

1. Fence the worker instances that did not release their partitions. A suspended worker
   then cannot write when it resumes.
2. Lock out workers by committing a *guard*, which is offset metadata that no worker
   accepts. Kafka allows this commit only while the group has no members. From now on, a
   worker that starts exits with code 4. The guard is also written to the offset backup,
   because Kafka deletes offsets after a week.
3. Let the command write its state.
4. Write the new offsets to the offset backup, and delete the topic metadata that is
   stored there. Remove this machine's local stores and the saved topic ids
   (``topics.json``).
5. Replace the guard with the new offsets, in one request.

All steps are idempotent, so an interrupted command is simply run again.

A command may be suspended while a second one starts. To detect this, each command puts a
unique id in its guard, and stops as soon as it finds that its own guard is gone.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from uuid import uuid4

from onceflow.decisions.commit.offset_metadata_codec import OffsetBackupRecord
from onceflow.decisions.replay_checkpoints import encode_reset_checkpoint
from onceflow.engine.clients.kafka_clients import transactional_id
from onceflow.engine.clients.rescale_state_storage import (
    RESCALE_KEY,
    RESCALE_PARTITION,
    encode_rescale_state,
)
from onceflow.engine.context.worker_context import (
    offset_backup_topic_name,
    replay_checkpoint_topic,
    wall_ms,
)
from onceflow.engine.metadata import kinds
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.stores.topic_id_check import FILE_NAME
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition
from onceflow.kafka.cli_transaction_writer import (
    CliTransactionWriter,
    OutgoingPartitionBatch,
    OutgoingRecord,
)
from onceflow.kafka.committed_offsets import (
    CommittedOffsetReader,
    OffsetReadConsistency,
    commit_as_non_member,
)
from onceflow.kafka.configuration import ClientConfig
from onceflow.limits import ADMIN_S_MAX
from onceflow.operate.progress_reporting import PrintLine
from onceflow.operate.stopped_app.fencing import RESET_WRITER_NAME, fence_former_workers
from onceflow.operate.stopped_app.guards import EMPTYING_SUFFIX
from onceflow.operate.stopped_app.inspection import find_store_directories
from onceflow.operate.stopped_app.lockout_plan import LockoutPlan, TableResetMode
from onceflow.state.store_directory import MARKER_NAME, StoreDirectory


@contextmanager
def lock_out_workers(
    app: Any, plan: LockoutPlan, report: PrintLine, config: ClientConfig | None = None
) -> Generator[GuardedWriter]:
    """Keep workers from running while the block writes state, and then commit the plan's offsets.

    If the block raises, the workers stay locked out. ``config`` replaces the application's client
    settings. This call does blocking I/O.
    """
    config = config or get_runtime(app).clients.config
    # The guard will replace the markers that name these instances, so fence them first.
    fence_former_workers(config, plan.app_id, plan.to_fence, report)
    report("locking the committed offsets, so that no worker can start meanwhile")
    guard = WorkerLockoutGuard(config, plan, f"{plan.guard} ({uuid4()})")
    guard.install()
    writer_id = transactional_id(plan.app_id, RESET_WRITER_NAME)
    with CliTransactionWriter(config, writer_id, plan.batch_bytes) as kafka:
        writer = GuardedWriter(plan, guard, kafka)
        if plan.backs_up_guard:
            # Needed even without rows: it fences another command that was suspended in the middle.
            writer.write(build_offset_backup_records(plan, guard.build_guard_metadata))
        yield writer
        plan = writer.plan
        writer.write([*_iter_final_records(plan), *writer.final_records])
    guard.check_still_held()
    for directory in plan.directories:
        report(f"removing the state stores in {directory}")
        remove_stores(directory)
    for directory in find_store_directories(app):
        (directory / FILE_NAME).unlink(missing_ok=True)
    report("committing the new offsets")
    guard.check_still_held()
    moved = {move.partition: (move.after, plan.stays[move.partition].marker) for move in plan.moves}
    commit_as_non_member(config, plan.app_id, moved)


@dataclass(frozen=True, slots=True)
class WorkerLockoutGuard:
    """Keeps workers from starting while a reset or rescale is in progress.

    Before a worker processes a partition, it reads the metadata of the committed offset. The
    guard commits metadata that every worker rejects.

    The metadata begins with ``text``. The reset or rescale later looks for this prefix, to
    check that no other command has replaced the metadata.
    """

    config: ClientConfig
    plan: LockoutPlan
    text: str

    def build_guard_metadata(self, partition: Partition) -> str:
        """Return the offset metadata that keeps workers from processing a partition."""
        is_emptying = self.plan.tables is TableResetMode.EMPTIED
        return (
            f"{self.text} {EMPTYING_SUFFIX if is_emptying else self.plan.stays[partition].marker}"
        )

    def install(self) -> None:
        """Commit offset metadata that no worker accepts, so that workers cannot start."""
        at = {m.partition: m.after if m.before is None else m.before for m in self.plan.moves}
        guarded = {p: (offset, self.build_guard_metadata(p)) for p, offset in at.items()}
        commit_as_non_member(self.config, self.plan.app_id, guarded)

    def check_still_held(self) -> None:
        """Raise `DataAtRisk` if another reset or rescale has started since this command did.

        This command keeps workers from running by committing special offset metadata, the
        *guard*. Another reset or rescale overwrites the guard with its own.
        """
        partitions = frozenset(move.partition for move in self.plan.moves)
        with closing(CommittedOffsetReader(self.config)) as offsets:
            found = offsets.read_blocking(
                self.plan.app_id, partitions, OffsetReadConsistency.LATEST, ADMIN_S_MAX
            )
        if not all(each.metadata.startswith(self.text) for each in found.values()):
            raise DataAtRisk(
                f"Another reset or rescale of {self.plan.app_id} started after this command, so "
                "this command has stopped. Let the other command finish, and then check the "
                "application's offsets with 'onceflow lag MODULE:APP'. If the other command is no "
                "longer running, run this command again with --execute."
            )


@dataclass(slots=True)
class GuardedWriter:
    """Writes transactions for a command that has locked out the workers.

    The command may replace ``plan``, whose offsets and notes are written last, in one transaction
    with ``final_records``.
    """

    plan: LockoutPlan
    guard: WorkerLockoutGuard
    transactions: CliTransactionWriter
    final_records: list[OutgoingRecord] = field(default_factory=list[OutgoingRecord])

    @property
    def config(self) -> ClientConfig:
        return self.guard.config

    def take_over(self) -> None:
        """Fence earlier commands, which aborts their transactions. `write` does so if needed."""
        take_over_reset_transactional_id(self.transactions, self.guard)

    def write(self, records: Iterable[OutgoingRecord | OutgoingPartitionBatch]) -> None:
        """Commit one transaction, unless a later command has taken over."""
        if not self.transactions.holds_transactional_id:
            self.take_over()
        self.transactions.write(records)


def _iter_final_records(plan: LockoutPlan) -> Iterator[OutgoingRecord]:
    yield from build_offset_backup_records(plan, lambda partition: plan.stays[partition].marker)
    yield from _forget_old_partition_times(plan)
    # Without topic ids, the application has no offset backup topic.
    for note in plan.notes if plan.topic_ids else ():
        yield OutgoingRecord(offset_backup_topic_name(plan.app_id), 0, *note)


def _forget_old_partition_times(plan: LockoutPlan) -> Iterator[OutgoingRecord]:
    """Yield the record that keeps an earlier shuffle from making reprocessed records late."""
    if plan.tables is TableResetMode.EMPTIED and plan.rescale and plan.rescale.old_times:
        topic = offset_backup_topic_name(plan.app_id)
        value = encode_rescale_state(replace(plan.rescale, old_times=()))
        yield OutgoingRecord(topic, RESCALE_PARTITION, RESCALE_KEY, value)


def build_offset_backup_records(
    plan: LockoutPlan, metadata_of: Callable[[Partition], str]
) -> Iterator[OutgoingRecord]:
    """Yield the records that a reset or rescale writes to onceflow's own metadata topics.

    The records do three things:

    - Mark the end of the state history, if ``plan.has_past`` is set.
    - Delete the saved metadata about ``plan.known_topics``, so that the next worker accepts
      these topics as they are. Only their first topic ids are preserved.
    - Back up each partition's new offset, with the metadata that ``metadata_of`` returns.
    """
    # This checkpoint marks the end of the state history.
    if plan.has_past:
        yield OutgoingRecord(
            replay_checkpoint_topic(plan.app_id), 0, None, encode_reset_checkpoint(wall_ms())
        )
    for record in (*plan.first_id_records, *plan.key_range_records, *plan.table_records):
        yield OutgoingRecord(offset_backup_topic_name(plan.app_id), 0, *record)
    # Delete the saved metadata about topics, so that the next worker accepts them as they are.
    for name in sorted(plan.known_topics):
        yield OutgoingRecord(
            offset_backup_topic_name(plan.app_id), 0, *kinds.TOPIC.encode(name, None)
        )
    for partition, _, offset in plan.moves:
        if (topic_id := plan.topic_ids.get(partition.topic)) is not None:
            kept, metadata = plan.stays[partition], metadata_of(partition)
            backup = OffsetBackupRecord(
                topic_id, offset, metadata, is_last=True, tables=kept.tables, has_key_ranges=True
            )
            backup = replace(backup, delay_ms=kept.delay_ms, held_ms=kept.held_ms)
            yield OutgoingRecord(
                offset_backup_topic_name(plan.app_id), 0, *kinds.POSITION.encode(partition, backup)
            )


def take_over_reset_transactional_id(
    writer: CliTransactionWriter, guard: WorkerLockoutGuard
) -> None:
    """Fence earlier reset and rescale commands, so that they can no longer write.

    All resets and rescales of an application use the same transactional id, so taking over
    the id fences the earlier commands.

    This command has already locked out workers by committing special offset metadata, the
    ``guard``. Raise `DataAtRisk` if a newer reset or rescale has overwritten the guard.
    """
    # If another reset has set its guard, end here without fencing that reset.
    guard.check_still_held()
    writer.take_over()
    # A reset that sets its guard after this check takes over the id later too, and fences this one.
    guard.check_still_held()


def remove_stores(directory: Path) -> None:
    """Remove the state stores and ``topics.json`` in a directory, but no other files."""
    for path in sorted(each.parent for each in directory.glob(f"*/{MARKER_NAME}")):
        StoreDirectory(path).remove()
    (directory / FILE_NAME).unlink(missing_ok=True)
