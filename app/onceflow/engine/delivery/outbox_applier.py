"""Writes each message of an outbox topic to the sink's target database exactly once.

A worker has one `OutboxSinkWriter` per sink. If the worker owns input partition N, its writer reads
outbox partition N.

The target stores the next offset to read in a *progress row*. The writer updates the progress row
and writes the data in the same database transaction. So a message cannot be written twice, even
while a partition's old and new owner run concurrently.

After a failure, the writer relies on nothing in its memory. It reads the progress row again, and
checks the offset against the topic. It also reads the row every few seconds, because a database can
lose commits in a failover or a restore. Applied messages stay in the topic for
``outbox_retention``, so the writer then simply continues from the earlier offset.

For a sink with a `BatchPolicy`, the writer collects several polls in an `OutboxBuffer`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, cast

from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.decisions.outbox_batch_size import BulkBatchSizer, OutboxBatchSizer
from onceflow.decisions.outbox_buffer import OutboxBuffer
from onceflow.decisions.outbox_checkpoint import OutboxCheckpoint
from onceflow.decisions.outbox_progress import Progress, split_around_rejected_message
from onceflow.engine.clients.kafka_clients import log_pending_offsets
from onceflow.engine.context.worker_context import WorkerContext, wall_ms
from onceflow.engine.delivery.outbox_checkpoints import OutboxCheckpointStore
from onceflow.engine.delivery.outbox_dead_letters import OutboxDeadLetterSender
from onceflow.engine.delivery.outbox_delivery_state import OutboxState
from onceflow.engine.delivery.outbox_markers import OutboxMarkerRecorder
from onceflow.engine.delivery.outbox_progress_check import RECOVERY_ADVICE, OutboxProgressChecker
from onceflow.engine.delivery.two_phase_participants import STUCK_FACTOR
from onceflow.engine.serde.kafka_sink_codecs import install_sink_codecs
from onceflow.environment import env
from onceflow.errors import (
    ConfigError,
    DataAtRisk,
    OnceflowError,
    OutcomeUnknown,
    ParticipantUnavailable,
    RowsRefused,
    Unreachable,
)
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.changelog_reader import ChangelogReader
from onceflow.kafka.committed_offsets import OffsetsPending
from onceflow.kafka.configuration import BACKGROUND_READING, BATCH_READING
from onceflow.kafka.records import RecordRun
from onceflow.limits import (
    ADMIN_S_MAX,
    OUTBOX_POLL_RECORDS,
    OUTBOX_POLL_S,
    PARTICIPANT_RETRY_S,
    PARTICIPANT_RETRY_S_MAX,
    PARTICIPANT_STOP_S,
    SEEK_RETRIES_MAX,
    SINK_OPEN_S_MAX,
    TRIM_INTERVAL_S,
)
from onceflow.observe import metric_definitions
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.sinks.gid import Scope
from onceflow.sinks.kafka.sink import Kafka
from onceflow.sinks.outbox import OnRefused, OutboxRun, OutboxSink, ProgressMoved
from onceflow.text_sanitizing import encode_utf8

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.output.sender import OutputRecordSender

log = EventLogger(__name__)

OUTBOX_MEASURE_S = 5.0
"""How often an outbox topic and its progress rows are checked, and its lag is measured."""


OUTBOX_STALL_S = 30.0
"""A worker is not ready if committed rows have waited this long without any delivery."""


class OutboxMonitor:
    """Measures the lag of an outbox topic, and deletes messages whose retention has ended.

    The monitor also detects if the topic was deleted or recreated. It runs in its own asyncio
    task, so it keeps working while the sink's database is down.
    """

    def __init__(self, context: WorkerContext, clients: KafkaClients, outbox: OutboxState) -> None:
        self.context = context
        self.clients = clients
        self.outbox = outbox
        self.markers = OutboxMarkerRecorder(clients, outbox.checkpoints.backup)
        self._trimmed_s = env.monotonic()

    async def run(self) -> None:
        """Periodically measure the outbox topic's lag, and delete expired messages.

        The loop runs every few seconds, and keeps retrying while brokers are unavailable.
        """
        while True:
            await asyncio.sleep(OUTBOX_MEASURE_S)
            try:
                await self._check_topic_and_measure_lag()
                await self._delete_applied_records()
                await self.markers.write_if_due()
            except OnceflowError as error:
                self.context.transient_errors.record_or_raise(error)
                log.warning(LogEvent.KAFKA_UNREACHABLE, error=str(error))

    async def _check_topic_and_measure_lag(self) -> None:
        outbox, admin = self.outbox, self.clients.admin
        read_to = dict(outbox.read_to)
        partitions = [Partition(outbox.topic, number) for number in read_to]
        if not partitions:
            self._update_metrics(0, 0.0)
            self._report_stall(0)
            return
        topic = (await admin.describe_topics([outbox.topic])).get(outbox.topic)
        if topic is None or not is_same_topic(topic.topic_id, outbox.topic_id):
            raise DataAtRisk(
                f"The outbox topic {outbox.topic} was deleted while the worker was running. "
                f"Committed rows that had not yet been written to {outbox.sink.where} are lost, "
                f"and no more rows will be written. {RECOVERY_ADVICE}"
            )
        ends = await admin.fetch_end_offsets(partitions)
        lag = sum(max(0, end - read_to[p.number]) for p, end in ends.items())
        behind_s = outbox.time_lag_s() if lag else 0.0
        self._update_metrics(lag, behind_s)
        self._report_stall(lag)

    def _report_stall(self, lag: int) -> None:
        outbox, now_s = self.outbox, env.monotonic()
        if not lag:
            outbox.advanced_s = now_s
        stalled_s = now_s - outbox.advanced_s
        why = ""
        if stalled_s > OUTBOX_STALL_S + (outbox.policy.timeout_s if outbox.policy else 0):
            why = (
                f"rows for {outbox.describe_target()} are waiting in the outbox, and none was "
                f"delivered for {stalled_s:.0f} s"
            )
        self.context.health.set_outbox_stall(outbox.sink.name, why)

    def _update_metrics(self, lag: int, behind_s: float) -> None:
        update, name = self.context.metrics.update, self.outbox.sink.name
        update(metric_definitions.OUTBOX_REFUSED, 0, name)
        update(metric_definitions.OUTBOX_LAG, lag, name)
        update(metric_definitions.OUTBOX_TIME_LAG, behind_s, name)

    async def _delete_applied_records(self) -> None:
        outbox, now_s = self.outbox, env.monotonic()
        expired, outbox.expired = outbox.expired, {}
        if not expired or now_s - self._trimmed_s < TRIM_INTERVAL_S:
            return
        self._trimmed_s = now_s
        await self.clients.features.delete_records(
            {Partition(outbox.topic, number): offset for number, offset in expired.items()}
        )
        outbox.checkpoints.record_trim(expired)


class OutboxSinkWriter(OutboxState):
    """Writes the messages of one outbox topic to its sink."""

    def __init__(
        self,
        context: WorkerContext,
        clients: KafkaClients,
        inbox: CommitEventInbox,
        sender: OutputRecordSender,
        sink: OutboxSink,
        topic: str,
        checkpoints: OutboxCheckpointStore,
    ) -> None:
        super().__init__(sink, topic, checkpoints)
        self.context = context
        self.clients = clients
        self.inbox = inbox
        self.partition_count = 0
        self._source = ""
        self._assigned: frozenset[int] = frozenset()
        self._reader: ChangelogReader | None = None
        self.dead_letters = OutboxDeadLetterSender(
            context, sender, self, inbox, self._can_send_dead_letters
        )
        self._monitor = OutboxMonitor(context, clients, self)
        self._tasks: list[asyncio.Task[None]] = []
        self._wait_s = PARTICIPANT_RETRY_S
        self._failed_reads = 0
        self._open_error: Unreachable | None = None
        self._checker = OutboxProgressChecker(clients, self)
        self._sizer = BulkBatchSizer(self.policy.timeout_s) if self.policy else OutboxBatchSizer()
        self._buffer = self._create_buffer()
        self._backlog_ends: Mapping[Partition, int] = {}
        """The offsets up to which a due buffer is still filled."""
        self._flush_ends: Mapping[Partition, int] = {}
        """The offsets up to which messages must not wait for the batch interval."""
        self._polled_to: dict[int, int] = {}
        """The offset after each partition's last polled message. It outlasts a failed write."""
        self._verified_s = env.monotonic()
        self._verifications: list[asyncio.Future[bool]] = []

    async def open(self, scope: Scope) -> None:
        """Open the sink. Its errors are propagated, except an outage that it can start with."""
        self.scope = scope.scope
        if isinstance(self.sink, Kafka):
            await install_sink_codecs(self.context.app, self.sink)
        try:
            await self._open_sink()
        except Unreachable as error:
            if not self.sink.can_start_during_outage:
                raise
            self._open_error = error

    async def _open_sink(self) -> None:
        timeout_s = max(SINK_OPEN_S_MAX, self.timeout_s)
        try:
            identity = await self.call_sink(self.sink.open, Scope(self.scope), timeout_s=timeout_s)
        except ConfigError as error:
            if self._open_error:  # A target that is coming back may still lack a topic or an ACL.
                raise ParticipantUnavailable(str(error)) from error
            raise
        if self._open_error and self.identity != identity.encode():
            raise ConfigError(
                f"The rows in {self.topic} were produced for a different target than "
                f"{self.sink.where}. None were written there. Correct the sink's address."
            )
        self.identity, self._open_error = identity.encode(), None

    async def check_before_start(self, declared: Collection[str]) -> None:
        """Check the sink's progress before the worker adds messages to the outbox.

        ``declared`` has the names of all outbox sinks of the application.
        """
        if self.sink.can_start_during_outage and not self._tasks:
            # Other output must not wait for the target. Each delivery begins with the same check.
            if await self.clients.retry_transient_errors(self._checker.adopt_checkpointed_identity):
                return
            if self._open_error:
                raise self._open_error
        while not self._tasks:
            try:
                await self._checker.check_for_abandoned_outboxes(self.context.app.conf.id, declared)
                await self._checker.read_checked_progress()
            except Unreachable as error:
                await self._back_off(error)
            else:
                return

    def set_source_topic(self, source: str, partition_count: int) -> None:
        """Set the input topic whose assignment decides which outbox partitions to read.

        If this worker owns partition N of ``source``, it writes outbox partition N to the sink.
        """
        self._source, self.partition_count = source, partition_count

    def start(self) -> None:
        """Start writing outbox messages to the sink in the background. Idempotent."""
        if not self._tasks:
            self._tasks = [
                asyncio.ensure_future(job) for job in (self._run_apply_loop(), self._monitor.run())
            ]
            for task in self._tasks:
                task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Stop the worker with an error if a background task ends without being cancelled.

        Otherwise, rows would accumulate in the outbox topic unnoticed.
        """
        if not task.cancelled():
            self.context.fail(task.exception())

    async def drain(self, timeout_s: float) -> None:
        """Write the remaining committed messages to the sink, for at most ``timeout_s``."""
        if self._assigned and not any(task.done() for task in self._tasks):
            with suppress(TimeoutError, Unreachable):
                await asyncio.wait_for(self._wait_until_drained(), timeout_s)

    async def stop(self, timeout_s: float) -> None:
        """Drain the outbox for at most ``timeout_s``, then close the sink."""
        await self.drain(timeout_s)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._monitor.markers.write()
        with suppress(OutcomeUnknown):
            await self.thread.run(self._close, timeout_s=PARTICIPANT_STOP_S)
        self.thread.stop()

    def _close(self) -> None:
        if self._reader is not None:
            self._reader.close()
        self.sink.close()

    async def _wait_until_drained(self) -> None:
        partitions = [Partition(self.topic, number) for number in sorted(self._assigned)]
        ends = self._flush_ends = await self.clients.admin.fetch_end_offsets(partitions)
        while self.policy and not self._has_applied_up_to(ends):  # noqa: ASYNC110 - one waiter
            await asyncio.sleep(OUTBOX_POLL_S)  # Such a sink is too slow to ask after every poll.
        while not (await self._request_verification() and self._has_applied_up_to(ends)):
            if self.failing_since_s is not None and self._has_applied_up_to(ends):
                return  # The next owner verifies the progress.

    def _has_applied_up_to(self, ends: Mapping[Partition, int]) -> bool:
        return all(self.read_to.get(p.number, 0) >= end for p, end in ends.items())

    async def is_drained(self) -> bool:
        """Return whether the sink confirms that it has all messages of this worker's partitions.

        If not, the missing messages no longer wait for the batch interval.
        """
        if self.partition_numbers != self.refresh_assignment():
            return False
        ends = self._flush_ends = await self.clients.admin.fetch_end_offsets(self.partitions)
        return not ends or (
            self._reader is not None
            and self._has_applied_up_to(ends)
            and await self._request_verification()
            and self._has_applied_up_to(ends)
        )

    async def has_foreign_backlog(self, ends: Mapping[Partition, int]) -> bool:
        """Return whether other partitions than this worker's have undelivered messages.

        Only messages before ``ends`` count. Such a partition may have no owner at all.
        """
        foreign = {p: end for p, end in ends.items() if p.number not in self.partition_numbers}
        return bool(foreign) and await self._checker.has_undelivered_messages(foreign)

    async def flush_up_to(self, ends: Mapping[Partition, int]) -> bool:
        """End the batch interval, and return whether all workers have delivered up to ``ends``."""
        self._flush_ends = {p: max(end, self._flush_ends.get(p, 0)) for p, end in ends.items()}
        own = {p: end for p, end in ends.items() if p.number in self.partition_numbers}
        if self._open_error or not self._tasks or not self._has_applied_up_to(own):
            return False
        try:
            return not await self._checker.has_undelivered_messages(ends)
        except ParticipantUnavailable:
            return False

    def _request_verification(self) -> asyncio.Future[bool]:
        """Make the apply loop read the progress rows. The result is False if that fails."""
        self._verifications.append(asyncio.get_running_loop().create_future())
        return self._verifications[-1]

    def _answer_verifications(self, *, is_verified: bool) -> None:
        waiting, self._verifications = self._verifications, []
        for future in waiting:
            if not future.done():
                future.set_result(is_verified)

    def refresh_assignment(self) -> frozenset[int]:
        """Update and return the numbers of the outbox partitions that this worker applies.

        Outbox partitions follow the assignment of one input topic (see `set_source_topic`).
        The worker that owns partition N of that topic applies outbox partition N. During a
        shutdown, the worker keeps its outbox partitions, even after it has released its input
        partitions.
        """
        claimed = self.inbox.machine.committed_offsets
        count = self.partition_count  # An input that has grown has more.
        numbers = frozenset(n for topic, n in claimed if topic == self._source and n < count)
        self._assigned = numbers | self._assigned if self.context.is_stopping else numbers
        return self._assigned

    def _can_send_dead_letters(self) -> bool:
        """Return whether a send would join an open transaction that owns the outbox partitions.

        A queued send could commit after a rebalance, in addition to the next owner's copy.
        """
        return (
            self.dead_letters.sender.transaction is not None
            and not self.context.is_stopping
            and self.partition_numbers == self.refresh_assignment()
        )

    async def _run_apply_loop(self) -> None:
        """Write outbox messages to the sink in an endless loop.

        Retry with backoff while Kafka or the sink's database is unavailable.
        """
        while True:
            try:
                await self._poll_and_apply()
            except OnceflowError as error:
                await self._back_off(error)

    async def _back_off(self, error: OnceflowError) -> None:
        """Log a transient error and wait before the next attempt. Raise any other error."""
        if isinstance(error, ProgressMoved):
            log.info(LogEvent.OUTBOX_MOVED, sink=self.sink.name, error=str(error))
        elif isinstance(error, ParticipantUnavailable):
            self._record_sink_failure(error)
        elif isinstance(error, OffsetsPending):
            log_pending_offsets(self.context, error)
        else:
            self.context.transient_errors.record_or_raise(error)
            log.warning(LogEvent.KAFKA_UNREACHABLE, error=str(error))
        # The frames are in a cycle, and would keep each failed batch until a garbage collection.
        error.__traceback__ = None
        self.expired = {}
        self._answer_verifications(is_verified=False)
        await self._close_reader()
        await asyncio.sleep(self._wait_s)
        self._wait_s = min(self._wait_s * 2, PARTICIPANT_RETRY_S_MAX)

    def _record_sink_failure(self, error: Unreachable) -> None:
        if self.failing_since_s is None:
            self.failing_since_s = env.monotonic()
        self.context.metrics.update(metric_definitions.PARTICIPANT_FAILURES, 1, self.sink.name)
        effect = "processing continues, and the rows wait in the outbox topic"
        if not self._tasks:
            effect = "processing begins once the worker has read the sink's progress"
        log.error(
            LogEvent.PARTICIPANT_UNAVAILABLE,
            participant=self.sink.name,
            operation="apply",
            since_s=round(self.sink_failure_duration_s, 1),
            error=str(error),
            meaning=f"{effect}; the worker retries until the sink is available",
        )

    async def _poll_and_apply(self) -> None:
        numbers = self.refresh_assignment()
        if numbers != self.partition_numbers or (numbers and self._reader is None):
            await self._seek_to_sink_offsets(numbers)
        reader = self._reader
        if reader is None:
            self._answer_verifications(is_verified=True)
            await asyncio.sleep(OUTBOX_POLL_S)
            return
        runs = await self._poll_outbox(reader)
        self._add_to_buffer(runs)
        if await self._should_write(reader, has_polled=bool(runs)):
            await self._write_batches_to_sink(self._take_buffered_runs())
        for partition in self.partitions:
            if partition.number not in self._buffer.messages:
                read_to = self.read_to[partition.number] = reader.position(partition)
                progress = self._get_checkpoint_offset(partition.number)
                self._monitor.markers.note(partition, self.topic_id, progress, read_to)
        unverified_s = env.monotonic() - self._verified_s
        if self._verifications or unverified_s > max(OUTBOX_MEASURE_S, self.interval_s):
            await self._verify_progress()
        if self._is_on_schedule():
            self.pending_ms = self._buffer.oldest_ms
            self._record_advance()
        await self.dead_letters.copy_rejected_messages()

    def _create_buffer(self) -> OutboxBuffer:
        return OutboxBuffer(self.interval_s, self.policy.size_bytes if self.policy else 0)

    def _discard_buffer(self) -> None:
        self._buffer, self._backlog_ends = self._create_buffer(), {}

    async def _should_write(self, reader: ChangelogReader, *, has_polled: bool) -> bool:
        """Return whether the buffer is full, or is due and has all that was committed by then."""
        buffer = self._buffer
        if buffer.is_full:
            return True
        is_flushed = any(
            offsets[0] < self._flush_ends.get(Partition(self.topic, number), 0)
            for number, (offsets, _) in buffer.messages.items()
        )
        if not (is_flushed or buffer.is_due(env.monotonic())):
            return False
        if not has_polled:
            return True
        # In a backlog every message is due, and each poll would become a commit.
        if not self._backlog_ends:
            self._backlog_ends = await self.clients.admin.last_stable_offsets(self.partitions)
        return all(reader.position(each) >= end for each, end in self._backlog_ends.items())

    def _is_on_schedule(self) -> bool:
        """Return False while messages are overdue, or must be read again after a failure."""
        if self._buffer.messages:
            return not self._buffer.is_due(env.monotonic())
        return all(at >= self._polled_to.get(number, 0) for number, at in self.read_to.items())

    def _record_advance(self) -> None:
        self._wait_s, self.failing_since_s = PARTICIPANT_RETRY_S, None
        self.advanced_s = env.monotonic()

    async def _verify_progress(self) -> None:
        """Raise `ProgressMoved` unless the database still has everything that was written."""
        found = await self.call_sink(self.sink.read_partition_progress, self.partition_numbers)
        if any(found.get(number) != at for number, at in self.progress.items()):
            raise ProgressMoved(f"The progress rows of {self.topic} have changed.")
        self._verified_s, self.expired = env.monotonic(), self.checkpoints.find_expired_offsets()
        self._answer_verifications(is_verified=True)

    async def _poll_outbox(self, reader: ChangelogReader) -> list[RecordRun]:
        """Return the next messages of the outbox topic.

        The messages at the reader's position may be gone, because another worker has delivered
        and deleted them. In that case, raise `Unreachable`, so that the caller rereads the
        delivered offsets from the sink. If this happens more than `SEEK_RETRIES_MAX` times in
        a row, raise `DataAtRisk` instead.
        """
        count = OUTBOX_POLL_RECORDS
        if self.policy:
            count = min(count, self._buffer.estimate_missing_messages())
        reading = self.run_on_thread(reader.poll, count, OUTBOX_POLL_S, timeout_s=ADMIN_S_MAX)
        try:
            runs = await reading
        except DataAtRisk as error:
            # Another worker may have applied and deleted it; the progress shows that.
            self._failed_reads += 1
            if self._failed_reads > SEEK_RETRIES_MAX:
                raise
            raise Unreachable(str(error)) from error
        self._failed_reads = 0
        return runs

    async def _close_reader(self) -> None:
        reader, self._reader = self._reader, None
        self._discard_buffer()
        if reader is not None:
            await self.run_on_thread(reader.close, timeout_s=ADMIN_S_MAX)

    async def _seek_to_sink_offsets(self, numbers: frozenset[int]) -> None:
        """Start reading the outbox partitions ``numbers`` where the sink left off.

        The sink's database stores the next offset to read for each partition.

        Raises:
            ParticipantUnavailable, Unreachable: the sink or Kafka is unavailable; try again.
        """
        await self._close_reader()
        self.partition_numbers = numbers
        # The last known offsets keep the lag measurable while the database is unavailable.
        self.read_to = {n: self.read_to.get(n, self._get_checkpoint_offset(n)) for n in numbers}
        self.progress = {n: at for n, at in self.progress.items() if n in numbers}
        first = OutboxCheckpoint(self.scope, self.topic_id, self.identity.decode())
        await self.checkpoints.assign(numbers, first)
        if numbers and self._open_error:
            await self._open_sink()
        await self.call_sink(self.sink.take_over_partitions, numbers)
        if not numbers:
            return
        found = await self._checker.read_checked_progress()
        self.progress = {number: found.get(number) for number in sorted(numbers)}
        for number, at in self.progress.items():
            self.read_to[number] = self._adopt_progress(number, at)
        positions = {each: self.read_to[each.number] for each in self.partitions}
        reader = await self.run_on_thread(
            partial(
                self.clients.open_reader,
                options=BATCH_READING if self.policy else BACKGROUND_READING,
            ),
            positions,
            timeout_s=ADMIN_S_MAX * STUCK_FACTOR,
        )
        self._reader = reader
        reader.takes_turns = True
        for partition, wanted in positions.items():
            row, start = Progress(self.topic_id, wanted), reader.position(partition)
            if (await self._checker.skip_deleted_markers(partition, row, start)).offset != start:
                raise ProgressMoved(
                    f"The offsets of {self.topic} changed while it was being opened; retrying."
                )
        self.dead_letters.request_rescan()

    def _get_checkpoint_offset(self, number: int) -> int:
        checkpoint = self.checkpoints.get(number)
        return 0 if checkpoint is None else checkpoint.offset

    def _adopt_progress(self, number: int, row: Progress | None) -> int:
        """Return the offset at which a partition continues, and log if the database lost rows."""
        checkpoint = self.checkpoints.get(number)
        if row is None and checkpoint is not None and not checkpoint.has_row:
            return checkpoint.offset
        offset = 0 if row is None else row.offset
        delivered = self.checkpoints.record_progress(number, offset)
        if offset < delivered:
            log.warning(
                LogEvent.OUTBOX_REDELIVERING,
                sink=self.sink.name,
                topic=self.topic,
                partition=number,
                offset=offset,
                delivered_offset=delivered,
                meaning="the database has lost committed rows, as after a failover or a restore; "
                "they are still in the outbox topic, and are delivered again",
            )
        return offset

    def _add_to_buffer(self, runs: list[RecordRun]) -> None:
        for run in runs:
            if any(key != self.identity for key in run.keys) or None in run.values:
                raise DataAtRisk(
                    f"From offset {run.offsets[0]}, {self.topic}[{run.number}] contains rows that "
                    f"a worker produced for a different target than {self.sink.where}. None of "
                    "these rows were written. All workers must write to the same target: a SQLite "
                    "file cannot be shared between hosts, and a database that replaces another "
                    f"must be a copy of it. {RECOVERY_ADVICE}"
                )
            self._buffer.add(run.number, run.offsets, cast("list[bytes]", run.values))
            self._buffer.record_timestamp(run.kafka_timestamps[0], wall_ms(), env.monotonic())
            self._polled_to[run.number] = run.offsets[-1] + 1
            self.pending_ms = self._buffer.oldest_ms

    def _take_buffered_runs(self) -> list[OutboxRun]:
        """Empty the buffer, and return its messages as one batch per partition."""
        collected: list[OutboxRun] = []
        for number, (offsets, messages) in self._buffer.messages.items():
            at = self.progress[number]
            # The progress row keeps its topic id, even if the brokers had none at that time.
            topic_id, expected = (self.topic_id, None) if at is None else at
            collected.append(
                OutboxRun(number, topic_id, expected, offsets[-1] + 1, offsets, messages)
            )
        self._discard_buffer()
        return collected

    async def _write_batches_to_sink(self, runs: list[OutboxRun]) -> None:
        """Write the polled messages to the sink, in transactions that it can finish in time.

        If the sink rejects a row, the batches are written separately to isolate that row.
        """
        left = deque(runs)
        while left:
            if self.partition_numbers != self.refresh_assignment():
                raise ProgressMoved(f"The assignment of {self.topic} has changed.")
            batch = self._take_batch(left)
            try:
                await self._apply_in_transaction(batch)
            except RowsRefused:
                await self._write_skipping_rejected_rows(batch)

    def _take_batch(self, left: deque[OutboxRun]) -> list[OutboxRun]:
        """Remove the messages for one transaction from ``left``. Partitions take turns."""
        batch: list[OutboxRun] = []
        size_bytes = 0
        while left and (count := self._sizer.count_fitting(left[0].messages, size_bytes)):
            run = left.popleft()
            rejected = self.checkpoints.find_dead_lettered(run.number, run.offsets[:count])
            count = count if rejected is None else max(rejected, 1)
            part = run.part(range(count))
            if rejected == 0:
                # The database may accept the rows now, but a DLQ replay would duplicate them.
                part = part.kept_aside("rejected in an earlier delivery; see the dead-letter queue")
                self.dead_letters.request_rescan()
            batch.append(part)
            size_bytes += sum(map(len, part.messages))
            if count < len(run.messages):
                left.append(run.part(range(count, len(run.messages))))
                break
        return batch

    async def _write_skipping_rejected_rows(self, runs: Iterable[OutboxRun]) -> None:
        """Write outbox messages to the sink, and store rejected ones in ``onceflow_refused``.

        If the sink is configured to stop on errors, a rejection raises `RowsRefused` instead.
        """
        left = deque(runs)
        while left:
            run = left.popleft()
            try:
                await self._apply_in_transaction([run])
            except RowsRefused as error:
                if len(run.messages) > 1:
                    parts = split_around_rejected_message(len(run.messages), error.culprit)
                    left.extendleft(reversed([run.part(part) for part in parts]))
                elif self.sink.on_error is OnRefused.STOP:
                    raise RowsRefused(
                        f"{str(error).rstrip('.')}. The rows stay in {self.topic}[{run.number}] at "
                        f"offset {run.offsets[0]}; 'onceflow outbox read' shows them.",
                        culprit=error.culprit,
                    ) from error
                else:
                    await self._store_rejected_row(run, error)

    async def _store_rejected_row(self, run: OutboxRun, error: RowsRefused) -> None:
        await self._apply_in_transaction([run.kept_aside(encode_utf8(str(error)).decode())])
        self.context.metrics.update(metric_definitions.OUTBOX_REFUSED, 1, self.sink.name)
        self.dead_letters.request_rescan()
        log.error(
            LogEvent.OUTBOX_REFUSED,
            sink=self.sink.name,
            topic=self.topic,
            partition=run.number,
            offset=run.offsets[0],
            error=str(error),
            meaning="the rejected row is stored in the target (a database has the table "
            "onceflow_refused) and sent to the dead-letter queue; its input record and the rest "
            "of the transaction were committed",
        )

    async def _apply_in_transaction(self, runs: list[OutboxRun]) -> None:
        started_s = env.monotonic()
        messages = sum(len(run.messages) for run in runs)
        size_bytes = sum(sum(map(len, run.messages)) for run in runs)
        timeout_s = self._sizer.get_timeout_s(messages)
        runs = [replace(run, timeout_s=timeout_s) for run in runs]

        def apply() -> None:
            self.context.crash_if_configured(CrashPoint.BEFORE_OUTBOX_APPLY)
            self.sink.write(runs)
            self.context.crash_if_configured(CrashPoint.DURING_OUTBOX_APPLY)
            self.sink.commit()
            self.context.crash_if_configured(CrashPoint.AFTER_OUTBOX_APPLY)

        try:
            await self.call_sink(apply, timeout_s=timeout_s)
        except ParticipantUnavailable as error:
            if not isinstance(error, ProgressMoved):
                self._sizer.record_failure(size_bytes, messages, env.monotonic() - started_s)
            raise
        took_s = env.monotonic() - started_s
        self._sizer.record_success(size_bytes, self.steps.longest_s if self.steps else took_s)
        self._record_advance()
        for run in runs:
            self.progress[run.number] = Progress(run.topic_id, run.next_offset)
            self.read_to[run.number] = run.next_offset
            self.checkpoints.record_progress(run.number, run.next_offset)
        self.context.metrics.update(
            metric_definitions.OUTBOX_APPLY_DURATION, took_s, self.sink.name
        )
        self.context.metrics.update(metric_definitions.OUTBOX_APPLIED, messages, self.sink.name)
