"""Stops the worker if a two-phase sink has lost committed rows.

`decisions.commit.sink_commit_history` explains the evidence. This module compares it with the sinks
at each takeover, around each PREPARE, and regularly while the worker has no rows to write.

A partition's history is a metadata record of the offset backup topic. The transactions that claim
and release the partition write it, and a few in between. The commit marker supplies the last commit
since then, so an ordinary commit writes nothing more to Kafka.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final, NoReturn

from msgspec import structs

from onceflow.decisions.commit.epoch_states import EpochState
from onceflow.decisions.commit.offset_metadata_codec import (
    NO_COMMIT_EPOCH,
    CommittedOffset,
    PartitionReleaseState,
)
from onceflow.decisions.commit.prepared_txn_recovery import (
    SinkKafkaMismatchFound,
    SinkKafkaMismatchKind,
    extract_commit_markers,
)
from onceflow.decisions.commit.sink_commit_history import (
    SinkCheckpoint,
    SinkCommitHistory,
    SinkHistory,
    SinkLoss,
    explain_sink_losses,
    find_sink_loss,
    resume_history,
)
from onceflow.engine.clients.kafka_clients import log_pending_offsets
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.environment import env
from onceflow.errors import DataAtRisk, ParticipantUnavailable
from onceflow.ids import BranchId, Partition
from onceflow.kafka.committed_offsets import OffsetReadConsistency, OffsetsPending
from onceflow.limits import FINISH_S_MAX
from onceflow.observe import metric_definitions
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.sinks.participant import new_takeover_row_id

if TYPE_CHECKING:
    from onceflow.decisions.commit.state_machine_effects import PositionToCommit
    from onceflow.decisions.commit.state_machine_events import PartitionStartPosition
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.delivery.sink_baselines import SinkBaselines
    from onceflow.engine.delivery.two_phase_participants import TwoPhaseSinkCaller, TwoPhaseSinkSet
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.sinks.participant import Participant

log = EventLogger(__name__)

CHECK_INTERVAL_S: Final = 5.0
"""How often a worker without rows to write checks its sinks. A check reads about one row."""

_STORE_INTERVAL_S: Final = 100.0
"""The least time between two periodic records of a history, which every starting worker reads."""


def find_recorded_commits(metadata: MetadataRecords) -> frozenset[BranchId]:
    """Return the sink transactions that the stored histories prove to be committed in Kafka."""
    return frozenset(
        checkpoint.commit
        for history in metadata.scan(kinds.SINK_COMMITS).values()
        for each in history.sinks.values()
        for checkpoint in each.checkpoints
    )


def find_recorded_sinks(metadata: MetadataRecords) -> Iterator[str]:
    """Yield the sink names of each stored history."""
    for history in metadata.scan(kinds.SINK_COMMITS).values():
        yield from history.sinks


@dataclass(frozen=True, slots=True)
class ExpectedCommits:
    """The commits that one sink must have."""

    sink: Participant
    histories: Mapping[Partition, SinkHistory]
    required: Sequence[BranchId]

    def find_loss(self) -> SinkLoss:
        """Compare the commits with the marker rows. Call this on the sink's thread."""
        read_row = cache(self.sink.marker_row)

        def has_commit(commit: BranchId) -> bool:
            row = read_row(commit.incarnation)
            return row is not None and row.commit_epoch >= commit.commit_epoch

        return find_sink_loss(self.histories, self.required, has_commit)

    def confirm_after_prepare(self) -> None:
        """Raise if the PREPARE reached a lagging replica, where its commit would hide the gap."""
        if self.find_loss().commits:
            raise ParticipantUnavailable(
                f"the sink {self.sink.name} reverted to an earlier state during a PREPARE"
            )


@dataclass(eq=False)
class SinkLossDetector:
    """Keeps the sink commit histories of this worker's partitions, and checks the sinks."""

    context: WorkerContext
    clients: KafkaClients
    inbox: CommitEventInbox
    participants: TwoPhaseSinkSet
    offset_backup: OffsetBackup
    baselines: SinkBaselines

    def __post_init__(self) -> None:
        self._histories: dict[Partition, SinkCommitHistory] = {}
        self._stored_s: dict[Partition, float] = {}

    @property
    def _scope(self) -> str:
        scope = self.participants.reports.scope
        return "" if scope is None else scope.scope

    @property
    def _last_commit(self) -> BranchId:
        machine = self.inbox.machine
        # While the incarnation is being replaced, the epoch still belongs to the old one.
        is_new = machine.state is EpochState.RESTARTING
        epoch = NO_COMMIT_EPOCH if is_new else machine.branch.last_committed
        return BranchId(self.context.incarnation, epoch)

    def _update_histories(self) -> dict[Partition, SinkCommitHistory]:
        """Add this worker's last commit to the histories of its partitions, and return them."""
        last, names = self._last_commit, self.participants.names
        owned = {
            partition: self._histories[partition].with_commit(last, offset, names)
            for partition, offset in self.inbox.machine.committed_offsets.items()
        }
        self._histories.update(owned)
        return owned

    def build_expected_commits(self, handle: TwoPhaseSinkCaller) -> ExpectedCommits:
        """Return what a sink must have before this worker may write more to it."""
        return _expect(handle, self._update_histories(), [self._last_commit])

    async def take_over(
        self,
        starts: Mapping[Partition, PartitionStartPosition],
        markers: Mapping[Partition, CommittedOffset],
    ) -> None:
        """Load the histories of new partitions, and stop the worker if a sink is behind them."""
        await self.baselines.take_over()
        if not self.participants.handles:
            return
        offsets = {p: CommittedOffset(at.offset, markers[p].marker) for p, at in starts.items()}
        histories = await self._load_histories(offsets)
        if any(at.offset and at.marker for at in offsets.values()):
            commit = await self._write_takeover_checkpoint(histories)
            histories = {
                p: each.with_checkpoint(
                    SinkCheckpoint(commit, starts[p].offset), self.participants.names
                )
                for p, each in histories.items()
            }
        for partition, each in histories.items():
            self._histories[partition] = structs.replace(each, as_of=self._last_commit)

    async def _write_takeover_checkpoint(
        self, histories: Mapping[Partition, SinkCommitHistory]
    ) -> BranchId:
        """Write a marker row whose presence in a sink proves that of all earlier commits."""
        expected = [(handle, _expect(handle, histories, [])) for handle in self.participants]
        while True:
            for handle, each in expected:
                await self.recommit_or_stop(handle, each)
            row_id = new_takeover_row_id(env.token_bytes)
            for handle, each in expected:
                await handle.call_with_retries("raise_marker", each.sink.raise_marker, row_id)
                if (await handle.call_with_retries("marker_row", each.find_loss)).commits:
                    break
            else:
                return BranchId(row_id, NO_COMMIT_EPOCH)

    async def read_metadata(self) -> MetadataRecords:
        """Read the offset backup topic to its end, however long an open transaction blocks it."""
        while self.offset_backup.is_enabled:
            try:
                return await self.clients.retry_transient_errors(self.offset_backup.read_metadata)
            except OffsetsPending as pending:
                log_pending_offsets(self.context, pending)
        return NO_METADATA

    async def _load_histories(
        self, offsets: Mapping[Partition, CommittedOffset]
    ) -> dict[Partition, SinkCommitHistory]:
        metadata = await self.read_metadata() if extract_commit_markers(offsets) else NO_METADATA
        return {
            partition: resume_history(
                metadata.get(kinds.SINK_COMMITS, partition),
                at.marker,
                at.offset,
                self._scope,
                self.participants.names,
            )
            for partition, at in offsets.items()
            if at.offset is not None
        }

    def build_records(
        self, offsets: Mapping[Partition, PositionToCommit]
    ) -> Iterator[MetadataRecord]:
        """Yield the keys and values that the pending transaction writes to the offset backup."""
        machine, names = self.inbox.machine, self.participants.names
        pending = machine.pending_transaction
        if pending is None or not self.offset_backup.is_enabled:
            return
        for partition, at in offsets.items():
            if at.backup is None or partition not in pending.positions:
                continue
            is_claim = not machine.owns_partitions([partition])
            if not names:
                # A sink that is added later may have the name of a removed one.
                if is_claim and self.offset_backup.store.get(kinds.SINK_COMMITS, partition):
                    yield kinds.SINK_COMMITS.encode(partition, None)
            elif (
                is_claim
                or pending.positions[partition].released is not PartitionReleaseState.HELD
                or partition not in self._stored_s  # The backup was disabled at the claim.
                or env.monotonic() - self._stored_s[partition] > _STORE_INTERVAL_S
            ):
                self._stored_s[partition] = env.monotonic()
                last = BranchId(self.context.incarnation, pending.with_participants)
                history = self._histories[partition].with_commit(last, at.offset, names)
                yield kinds.SINK_COMMITS.encode(partition, history)

    async def check_periodically(self) -> None:
        """Check the sinks whenever no PREPARE has done so for a while, until the worker stops."""
        while True:
            before = self._last_commit
            await asyncio.sleep(CHECK_INTERVAL_S)
            for handle in self.participants:
                if self.inbox.stopped.is_set():
                    return
                if self._last_commit != before or self.inbox.machine.branch.is_pending:
                    break
                expected = self.build_expected_commits(handle)
                # An outage delays no work while there are no rows; the next round tries again.
                with suppress(ParticipantUnavailable):
                    if (await handle.call(expected.find_loss, timeout_s=FINISH_S_MAX)).commits:
                        await self.recommit_or_stop(handle, expected)

    async def recommit_or_stop(self, handle: TwoPhaseSinkCaller, expected: ExpectedCommits) -> None:
        """Return once the sink has the expected commits; stop the worker if they are lost."""
        loss = await self._recommit_prepared(handle, expected)
        if loss.commits:
            await self._stop({handle.name: loss} | await self._find_application_losses())

    async def stop_if_rows_are_lost(self) -> None:
        """Check all partitions of the application, and stop the worker if commits are lost."""
        partitions = self.context.topology.subscribed_partitions
        if self.participants.handles and (losses := await self._find_losses(partitions)):
            await self._stop(losses | await self._find_application_losses())

    async def explain_losses(self) -> str:
        """Describe what the sinks lack in all partitions of the application."""
        return await self._explain(await self._find_application_losses())

    async def _explain(self, losses: Mapping[str, SinkLoss]) -> str:
        earlier = await self.baselines.explain_losses()
        return " ".join([explain_sink_losses(losses, self._scope), *earlier])

    async def _recommit_prepared(
        self, handle: TwoPhaseSinkCaller, expected: ExpectedCommits
    ) -> SinkLoss:
        """Commit what a sink has lost but still holds as prepared, and return what remains lost."""
        confirmed = None
        # Another worker may commit such a transaction between the two reads, so read again.
        while (loss := await handle.call_with_retries("marker_row", expected.find_loss)).commits:
            prepared = await handle.call_with_retries("branches", expected.sink.branches)
            again = [(handle.name, each) for each in prepared if each in loss.commits]
            if not again and loss == confirmed:
                break
            await self.participants.commit_prepared_transactions(again)
            confirmed = None if again else loss
        return loss

    async def _find_application_losses(self) -> dict[str, SinkLoss]:
        """Return the losses by sink, for a report.

        A repair also needs those of the other workers' partitions, and of the topics that an agent
        has yet to open.
        """
        context, clients = self.context, self.clients
        subscriptions: Any = context.app.topics
        opened = {name for each in subscriptions for name in each.topics}
        partitions = context.topology.subscribed_partitions
        if (
            context.topology.starting_agents
            or not opened <= context.topology.partition_counts.keys()
        ):
            # Only those with committed offsets of this application have a history.
            partitions |= await clients.retry_transient_errors(clients.admin.list_partitions)
        return await self._find_losses(partitions)

    async def _find_losses(self, partitions: frozenset[Partition]) -> dict[str, SinkLoss]:
        read = partial(self.clients.read_offsets, partitions, OffsetReadConsistency.LATEST)
        offsets = await self.clients.retry_transient_errors(read)
        histories = await self._load_histories(offsets)
        for partition, own in self._update_histories().items():
            stored = histories.get(partition, own)
            if stored.as_of.incarnation == own.as_of.incarnation:
                histories[partition] = own  # It has more checkpoints.
        losses: dict[str, SinkLoss] = {}
        for handle in self.participants:
            required = [
                BranchId(marker.incarnation, marker.with_participants)
                for marker in extract_commit_markers(offsets)
                if handle.name in marker.participants
            ]
            expected = _expect(handle, histories, [*required, self._last_commit])
            if (loss := await self._recommit_prepared(handle, expected)).commits:
                losses[handle.name] = loss
                await self._unlock_marker_rows(handle, loss)
        return losses

    async def _unlock_marker_rows(self, handle: TwoPhaseSinkCaller, loss: SinkLoss) -> None:
        """Roll back the prepared transactions that precede a lost commit, and would block a repair.

        Their outcome is no longer known, but the reported offsets include their rows.
        """
        await self.participants.roll_back_prepared_transactions(
            (handle.name, each)
            for each in await handle.call_with_retries("branches", handle.participant.branches)
            if each.commit_epoch < loss.last_epochs.get(each.incarnation, NO_COMMIT_EPOCH)
        )

    async def _stop(self, losses: Mapping[str, SinkLoss]) -> NoReturn:
        message = await self._explain(losses)
        error = DataAtRisk(message)
        log.critical(LogEvent.HEURISTIC_OUTCOME, error=message)
        self.context.metrics.update(metric_definitions.HEURISTIC_OUTCOMES, 1)
        # A rebalance may cancel the reports, but the worker must end in any case.
        try:
            for name, loss in losses.items():
                behind = SinkKafkaMismatchKind.BEHIND
                found = SinkKafkaMismatchFound(message, name, max(loss.commits), behind)
                await self.participants.reports.report_contradiction(found)
        finally:
            self.context.fail(error)
        raise error


def _expect(
    handle: TwoPhaseSinkCaller,
    histories: Mapping[Partition, SinkCommitHistory],
    required: Sequence[BranchId],
) -> ExpectedCommits:
    own = {partition: each.sinks[handle.name] for partition, each in histories.items()}
    return ExpectedCommits(handle.participant, own, required)
