"""Stops the worker if a sink has gone back to a time before the last cutover or reset.

Commit histories and progress rows cover only the rows of one application version, and a reset
discards the histories. So after either event, workers write a *baseline* to each sink, and then
record it in the offset backup. A database loses only its most recent writes: if it has the
baseline, it has all earlier rows.

In a two-phase sink, the baseline is a marker row. Operators may delete the marker rows that are
older than all workers, so each worker adds an equivalent row at its first takeover. In an outbox
sink, it is a progress row that belongs to no partition.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from msgspec import structs

from onceflow.decisions.outbox_progress import Progress
from onceflow.decisions.upgrade.cutover import UpgradeStage
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.execution.commit_event_queue import CommitEventInbox, EpochEnded, EpochListener
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.metadata.values import SinkBaseline, SinkKey
from onceflow.environment import env
from onceflow.errors import DataAtRisk, OnceflowError, ParticipantUnavailable
from onceflow.kafka.committed_offsets import OffsetsPending
from onceflow.limits import FINISH_S_MAX, PREPARE_S_MAX
from onceflow.sinks.participant import new_takeover_row_id

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.delivery.outbox_delivery_state import OutboxState
    from onceflow.engine.delivery.outbox_sinks import OutboxSinks
    from onceflow.engine.delivery.two_phase_participants import TwoPhaseSinkCaller, TwoPhaseSinkSet


_NO_PARTITION: Final = -1
_RENEWALS_MAX: Final = 16
_ROLE_POLL_S: Final = 0.5
_CHECK_INTERVAL_S: Final = 5.0


def build_baseline_requests(
    metadata: MetadataRecords, two_phase_sinks: Iterable[str]
) -> Iterator[MetadataRecord]:
    """Yield the records with which a reset accepts the present contents of the sinks."""
    keys = {SinkKey(name, is_outbox=False) for name in two_phase_sinks}
    for key in sorted(keys | metadata.scan(kinds.SINK_BASELINE).keys()):
        yield kinds.SINK_BASELINE.encode(key, SinkBaseline())


class _MarkerRowTarget:
    """Reads and writes the baseline of a two-phase sink."""

    def __init__(self, handle: TwoPhaseSinkCaller, scope: str) -> None:
        self.handle, self.name, self.scope = handle, handle.name, scope
        self.key = SinkKey(self.name, is_outbox=False)

    async def call[T](self, operation: Callable[..., T], *arguments: object) -> T:
        return await self.handle.call(operation, *arguments, timeout_s=FINISH_S_MAX)

    def has_baseline(self, baseline: SinkBaseline) -> bool:
        return any(map(self.handle.participant.marker_row, reversed(baseline.rows)))

    def write_baseline(self, role: int) -> SinkBaseline:
        row_id = new_takeover_row_id(env.token_bytes)
        self.handle.participant.raise_marker(row_id)
        return SinkBaseline(self.scope, role, (row_id,))

    def format_row(self, baseline: SinkBaseline) -> str:
        return f"('{self.scope}', '{self.name}', '{baseline.rows[0]}', 0, 'raised')"


class _ProgressRowTarget:
    """Reads and writes the baseline of an outbox sink."""

    def __init__(self, outbox: OutboxState) -> None:
        self._outbox, self.name, self.scope = outbox, outbox.sink.name, outbox.scope
        self.key = SinkKey(self.name, is_outbox=True)

    async def call[T](self, operation: Callable[..., T], *arguments: object) -> T:
        if self._outbox.failing_since_s is None:
            # A long delivery may occupy the sink's thread, which must not count as a stuck call.
            with suppress(TimeoutError):
                async with asyncio.timeout(PREPARE_S_MAX):
                    return await self._outbox.call_sink(operation, *arguments)
        raise ParticipantUnavailable(f"the sink {self.name} is busy or unavailable")

    def has_baseline(self, baseline: SinkBaseline) -> bool:
        row = self._outbox.sink.progress().get(_NO_PARTITION)
        return row is not None and row.offset >= baseline.role

    def write_baseline(self, role: int) -> SinkBaseline | None:
        """Return None if the sink lacks ``replace_progress``, or another worker has interfered."""
        sink, baseline = self._outbox.sink, SinkBaseline(self.scope, role)
        row = sink.progress().get(_NO_PARTITION)
        if row is None or row.offset < role:
            sink.replace_progress(_NO_PARTITION, row, Progress("baseline", role))
        return baseline if self.has_baseline(baseline) else None

    def format_row(self, baseline: SinkBaseline) -> str:
        return f"('{self.scope}', '{self.name}', {_NO_PARTITION}, 'baseline', {baseline.role})"


_Target = _MarkerRowTarget | _ProgressRowTarget


@dataclass(eq=False)
class SinkBaselines(EpochListener):
    """Writes and checks the baselines of all sinks."""

    context: WorkerContext
    inbox: CommitEventInbox
    participants: TwoPhaseSinkSet
    outbox_sinks: OutboxSinks
    offset_backup: OffsetBackup

    def __post_init__(self) -> None:
        self._unsaved: dict[SinkKey, SinkBaseline | None] = {}
        self._uncommitted: dict[SinkKey, SinkBaseline | None] = {}
        self._has_taken_over = False

    def _list_two_phase_targets(self) -> list[_MarkerRowTarget]:
        scope = self.participants.reports.scope
        return [_MarkerRowTarget(each, scope.scope) for each in self.participants if scope]

    def _list_targets(self) -> list[_Target]:
        outboxes = map(_ProgressRowTarget, self.outbox_sinks.appliers.values())
        return [*self._list_two_phase_targets(), *outboxes]

    def _get(self, target: _Target) -> SinkBaseline | None:
        store = self.offset_backup.store
        return self._unsaved.get(target.key) or store.get(kinds.SINK_BASELINE, target.key)

    async def take_over(self) -> None:
        """Renew the marker rows and forget removed sinks, at the worker's first takeover."""
        if self._has_taken_over or not self.offset_backup.is_enabled:
            return
        declared = {each.key for each in self._list_targets()}
        for key in sorted(self.offset_backup.store.scan(kinds.SINK_BASELINE).keys() - declared):
            self._unsaved[key] = None
        for target in self._list_two_phase_targets():
            if (old := self._get(target)) is None:
                continue
            call = target.handle.call_with_retries
            new = await call("raise_marker", target.write_baseline, old.role)
            if old.scope != new.scope:
                self._unsaved[target.key] = new
            elif await call("marker_row", target.has_baseline, old):
                first, *renewals = *old.rows, *new.rows
                rows = first, *renewals[-_RENEWALS_MAX:]
                self._unsaved[target.key] = structs.replace(old, rows=rows)
        self._has_taken_over = True

    async def check_periodically(self, report_own_losses: Callable[[], Awaitable[None]]) -> None:
        """Write the baselines that are due, and raise `DataAtRisk` if one is lost.

        ``report_own_losses`` runs before that, because its error also names input offsets.
        """
        checked_role, checked_s = None, 0.0
        while targets := self._list_targets():
            await asyncio.sleep(_ROLE_POLL_S)
            role = self.context.upgrade.role
            if self.inbox.stopped.is_set():
                return
            if (
                role.stage is not UpgradeStage.ACTIVE
                or not (self.offset_backup.is_enabled and self.inbox.machine.committed_offsets)
                or (role == checked_role and env.monotonic() - checked_s < _CHECK_INTERVAL_S)
            ):
                continue
            for target in targets:
                try:
                    if loss := await self._check(target, role.number if role.other else 0):
                        await report_own_losses()
                except ParticipantUnavailable, OffsetsPending:
                    continue  # The next round tries again.
                except OnceflowError as error:
                    self.context.transient_errors.record_or_raise(error)
                    continue
                if loss:
                    raise DataAtRisk(loss)
            checked_role, checked_s = role, env.monotonic()

    async def _check(self, target: _Target, role: int) -> str:
        """Write a sink's baseline if it is due. Return the error message if the last is lost."""
        new = None
        if self.context.is_stopping:
            return ""
        if not self._is_due(target, role) and not await self._explain_loss(target):
            return ""
        await self.offset_backup.read_metadata()  # The cached record may be outdated.
        if self.context.is_stopping:
            return ""
        if loss := await self._explain_loss(target):
            return loss
        if self._is_due(target, role):
            new = await target.call(target.write_baseline, role)
        # The write may have reached a lagging replica, where it would hide the loss.
        if new and not await self._explain_loss(target):
            self._unsaved[target.key] = new
        return ""

    def _is_due(self, target: _Target, role: int) -> bool:
        at = self._get(target)
        return role > 0 if at is None else at.scope != target.scope or at.role < role

    async def _explain_loss(self, target: _Target) -> str:
        at = self._get(target)
        if at is None or at.scope != target.scope or await target.call(target.has_baseline, at):
            return ""
        return (
            f"The sink {target.name} has gone back to a time before the last blue/green cutover or "
            "reset, so it may lack rows of the former version or from before the reset. Expected "
            f"baseline row: {target.format_row(at)}. Stop all workers, and follow "
            "'onceflow docs disaster-recovery#a-loss-from-before-a-cutover-or-reset'."
        )

    async def explain_losses(self) -> list[str]:
        """Return an error message for each available sink that has lost its baseline."""
        found: list[str] = []
        for target in self._list_targets():
            with suppress(ParticipantUnavailable):
                found.append(await self._explain_loss(target))
        return [each for each in found if each]

    def is_commit_due(self) -> bool:
        return bool(self._unsaved) and self.offset_backup.is_enabled

    def build_records(self) -> Iterator[MetadataRecord]:
        """Yield the keys and values that the committing transaction adds to the offset backup."""
        self._uncommitted = dict(self._unsaved) if self.is_commit_due() else {}
        for key, baseline in self._uncommitted.items():
            yield kinds.SINK_BASELINE.encode(key, baseline)

    def on_commit(self, ended: EpochEnded) -> None:
        del ended
        saved, self._uncommitted = self._uncommitted.items(), {}
        self._unsaved = dict(each for each in self._unsaved.items() if each not in saved)

    def on_abort(self, ended: EpochEnded) -> None:
        del ended
        self._uncommitted = {}
