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
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.decisions.outbox_batch_size import OutboxBatchSizer
from onceflow.decisions.outbox_checkpoint import OutboxCheckpoint
from onceflow.decisions.outbox_progress import Progress, split_around_rejected_message
from onceflow.engine.clients.worker_context import WorkerContext
from onceflow.engine.delivery.outbox_checkpoints import OutboxCheckpointStore
from onceflow.engine.delivery.outbox_delivery_state import OutboxState
from onceflow.engine.delivery.outbox_progress_check import RECOVERY_ADVICE, OutboxProgressChecker
from onceflow.engine.delivery.two_phase_participants import STUCK_FACTOR
from onceflow.engine.failures.dead_letters import ROWS, SINK, build_dead_letter_headers
from onceflow.environment import env
from onceflow.errors import (
    DataAtRisk,
    OnceflowError,
    OutcomeUnknown,
    OutsideRecord,
    ParticipantUnavailable,
    RowsRefused,
    Unreachable,
)
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.changelog_reader import ChangelogReader
from onceflow.kafka.committed_offsets import OffsetsPending
from onceflow.kafka.records import RecordRun
from onceflow.limits import (
    ADMIN_S_MAX,
    DEAD_LETTER_HEADER_BYTES_MAX,
    OUTBOX_POLL_RECORDS,
    OUTBOX_POLL_S,
    OUTBOX_UNTOLD_MAX,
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
from onceflow.observe.redaction import redact_text
from onceflow.public_names import repr_error
from onceflow.sinks.gid import Scope
from onceflow.sinks.outbox import OnRefused, OutboxRun, OutboxSink, ProgressMoved, RefusedMessage
from onceflow.sinks.sql_outbox import outbox_message_to_json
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


class OutboxDeadLetterSender:
    """Copies outbox messages to the dead-letter topic if the sink's database rejected them.

    1. The database stores each rejected message exactly once, in table ``onceflow_refused``.
    2. This class sends a copy to the dead-letter topic, in the next Kafka transaction.
    3. After the commit, it marks the stored message as sent.

    The transaction of step 2 also records the message's offset (`OutboxCheckpointStore`). So no
    second copy is sent after a crash before step 3, or if the database loses the mark.

    The copy has the original key and value. To retry the message, send the copy to the topic
    and partition that its headers specify.
    """

    def __init__(
        self,
        context: WorkerContext,
        sender: OutputRecordSender,
        outbox: OutboxState,
        can_send: Callable[[], bool] = lambda: True,
    ) -> None:
        self._can_send = can_send
        self.context = context
        self.sender = sender
        self.outbox = outbox
        self._needs_rescan = False
        self._sent: dict[tuple[str, int, int], tuple[RefusedMessage, asyncio.Future[Any]]] = {}
        """The dead-letter records that were sent, but whose commit is not yet confirmed.

        The key is the rejected message's position in the outbox topic. The sender does not wait
        for the Kafka commit, so it needs this dict to avoid sending a record twice. The dict has
        at most ``OUTBOX_UNTOLD_MAX`` entries.
        """

    def request_rescan(self) -> None:
        """Make the next `copy_rejected_messages` call query the database for rejected messages.

        Call this method when there may be new rejected messages. Otherwise the query is skipped.
        """
        self._needs_rescan = True

    async def copy_rejected_messages(self) -> None:
        """Copy outbox messages that the sink rejected to the dead-letter topic.

        The sink's database keeps the rejected messages, and marks those that have been
        copied. A copy counts only once Kafka has committed it. So each call takes two steps:

        1. Check the copies from earlier calls. Mark each message whose copy has committed.
        2. Send copies of the unmarked messages, unless a copy is already awaiting its commit.

        Raises:
            ParticipantUnavailable: the database did not respond; try again.
        """
        await self._mark_committed_copies()
        capacity = OUTBOX_UNTOLD_MAX - len(self._sent)
        if not self._needs_rescan or self.context.is_stopping or capacity <= 0:
            return
        outbox = self.outbox
        # Query only our partitions: the result has a size limit, and other partitions could fill
        # it.
        found = await outbox.call_sink(outbox.sink.untold, outbox.partition_numbers)
        unsent = [each for each in found if each.place not in self._sent]
        copied = [each for each in unsent if self._has_committed_copy(each)]
        if copied:
            await outbox.call_sink(outbox.sink.told, copied)
        waiting = [each for each in unsent if each not in copied]
        if waiting and not self._can_send():
            return
        try:
            for message in waiting[:capacity]:
                self._sent[message.place] = (
                    message,
                    asyncio.ensure_future(self._send_dead_letter(message)),
                )
        except OutsideRecord:
            # Too many sends wait for a commit; these can wait longer.
            return
        if len(found) < OUTBOX_UNTOLD_MAX and len(waiting) <= capacity:
            self._needs_rescan = False

    def withdraw_aborted_copies(self) -> None:
        """Keep an aborted transaction's copies out of the next one, which may lack the partition.

        A copy that a broker has rejected stays queued, so that its second rejection ends it.
        """
        aborted = {each.future: each for each in self.sender.in_epoch if each.rejection is None}
        for place, (_, future) in list(self._sent.items()):
            if future in aborted:
                self.sender.in_epoch.remove(aborted[future])
                del self._sent[place]
                self.request_rescan()

    def _has_committed_copy(self, message: RefusedMessage) -> bool:
        index = self.outbox.checkpoints.find_dead_lettered(message.number, [message.offset])
        return index is not None and is_same_topic(message.topic_id, self.outbox.topic_id)

    def list_copies_in_transaction(self) -> list[tuple[int, int]]:
        """Return the partition number and offset of each message that this transaction copies."""
        if not self._sent:
            return []
        futures = {each.future for each in self.sender.in_epoch}
        return [
            (message.number, message.offset)
            for message, future in self._sent.values()
            if future in futures and is_same_topic(message.topic_id, self.outbox.topic_id)
        ]

    async def _mark_committed_copies(self) -> None:
        """Mark rejected messages as copied, once Kafka has committed their dead-letter records.

        The mark is stored in the sink's database, so that the message is not copied again. If a
        send failed, the error is logged and the message stays unmarked. A later scan for rejected
        messages then finds it again.
        """
        done = {place: each for place, each in self._sent.items() if each[1].done()}
        committed: list[RefusedMessage] = []
        for message, future in done.values():
            error = None if future.cancelled() else future.exception()
            if error is None and not future.cancelled():
                committed.append(message)
                continue
            log.error(
                LogEvent.OUTBOX_REFUSED,
                sink=self.outbox.sink.name,
                topic=self.outbox.topic,
                partition=message.number,
                offset=message.offset,
                error=repr_error(error),
                meaning="the rejected row is stored in the table onceflow_refused of the target "
                "database; its copy may not have reached the dead-letter queue, and will be sent "
                "again at the next check of this sink",
            )
        if committed:
            await self.outbox.call_sink(self.outbox.sink.told, committed)
        for place in done:
            del self._sent[place]

    def _send_dead_letter(self, message: RefusedMessage) -> Any:
        outbox = self.outbox
        partition = Partition(outbox.topic, message.number)
        error = redact_text(message.error)
        headers = build_dead_letter_headers(
            partition, message.offset, [(SINK, outbox.sink.name)], error
        )
        rows = outbox_message_to_json(message.message).decode()
        headers.append((ROWS, encode_utf8(rows, slice(DEAD_LETTER_HEADER_BYTES_MAX))))
        topic = self.context.dead_letter_topic
        return self.sender.send(topic, outbox.identity, message.message, headers=headers)


class OutboxMonitor:
    """Measures the lag of an outbox topic, and deletes messages whose retention has ended.

    The monitor also detects if the topic was deleted or recreated. It runs in its own asyncio
    task, so it keeps working while the sink's database is down.
    """

    def __init__(self, context: WorkerContext, clients: KafkaClients, outbox: OutboxState) -> None:
        self.context = context
        self.clients = clients
        self.outbox = outbox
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
        why = f"rows are waiting in the outbox, and none was delivered for {stalled_s:.0f} s"
        self.context.health.set_outbox_stall(
            outbox.sink.name, why if stalled_s > OUTBOX_STALL_S else ""
        )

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
            context, sender, self, self._can_send_dead_letters
        )
        self._monitor = OutboxMonitor(context, clients, self)
        self._tasks: list[asyncio.Task[None]] = []
        self._wait_s = PARTICIPANT_RETRY_S
        self._failed_reads = 0
        self._checker = OutboxProgressChecker(clients, self)
        self._sizer = OutboxBatchSizer()
        self._verified_s = env.monotonic()
        self._verifications: list[asyncio.Future[bool]] = []

    async def open(self, scope: Scope) -> None:
        """Open the sink. Any error of `OutboxSink.open` is propagated."""
        opened = self.call_sink(self.sink.open, scope, timeout_s=SINK_OPEN_S_MAX)
        self.identity = (await opened).encode()
        self.scope = scope.scope

    async def check_before_start(self, declared: Collection[str]) -> None:
        """Check the sink's progress before the worker adds messages to the outbox.

        ``declared`` has the names of all outbox sinks of the application.
        """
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

    async def stop(self, timeout_s: float) -> None:
        """Write the remaining committed messages to the sink, then close the sink.

        Writing stops after ``timeout_s`` seconds, even if messages are left.
        """
        if self._assigned and not any(task.done() for task in self._tasks):
            with suppress(TimeoutError, Unreachable):
                await asyncio.wait_for(self._wait_until_drained(), timeout_s)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        with suppress(OutcomeUnknown):
            await self.thread.run(self._close, timeout_s=PARTICIPANT_STOP_S)
        self.thread.stop()

    def _close(self) -> None:
        if self._reader is not None:
            self._reader.close()
        self.sink.close()

    async def _wait_until_drained(self) -> None:
        partitions = [Partition(self.topic, number) for number in sorted(self._assigned)]
        ends = await self.clients.admin.fetch_end_offsets(partitions)
        while not (await self._request_verification() and self._has_applied_up_to(ends)):
            if self.failing_since_s is not None and self._has_applied_up_to(ends):
                return  # The next owner verifies the progress.

    def _has_applied_up_to(self, ends: Mapping[Partition, int]) -> bool:
        return all(self.read_to.get(p.number, 0) >= end for p, end in ends.items())

    async def is_drained(self) -> bool:
        """Return whether the sink confirms that it has all messages of this worker's partitions."""
        if self.partition_numbers != self.refresh_assignment():
            return False
        ends = await self.clients.admin.fetch_end_offsets(self.partitions)
        return not ends or (
            self._reader is not None
            and self._has_applied_up_to(ends)
            and await self._request_verification()
            and self._has_applied_up_to(ends)
        )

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
        numbers = frozenset(p.number for p in claimed if p.topic == self._source)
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
            self.context.transient_errors.record(error)
        else:
            self.context.transient_errors.record_or_raise(error)
            log.warning(LogEvent.KAFKA_UNREACHABLE, error=str(error))
        self.expired = {}
        self._answer_verifications(is_verified=False)
        await self._close_reader()
        await asyncio.sleep(self._wait_s)
        self._wait_s = min(self._wait_s * 2, PARTICIPANT_RETRY_S_MAX)

    def _record_sink_failure(self, error: ParticipantUnavailable) -> None:
        if self.failing_since_s is None:
            self.failing_since_s = env.monotonic()
        self.context.metrics.update(metric_definitions.PARTICIPANT_FAILURES, 1, self.sink.name)
        log.error(
            LogEvent.PARTICIPANT_UNAVAILABLE,
            participant=self.sink.name,
            operation="apply",
            since_s=round(self.sink_failure_duration_s, 1),
            error=str(error),
            meaning="processing continues, and the rows wait in the outbox topic; the worker "
            "retries until the sink is available",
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
        await self._write_batches_to_sink(
            self._group_messages_by_partition(await self._poll_outbox(reader))
        )
        self.pending_ms = None
        for partition in self.partitions:
            self.read_to[partition.number] = reader.position(partition)
        if self._verifications or env.monotonic() - self._verified_s > OUTBOX_MEASURE_S:
            await self._verify_progress()
        self._record_advance()
        await self.dead_letters.copy_rejected_messages()

    def _record_advance(self) -> None:
        self._wait_s, self.failing_since_s = PARTICIPANT_RETRY_S, None
        self.advanced_s = env.monotonic()

    async def _verify_progress(self) -> None:
        """Raise `ProgressMoved` unless the database still has everything that was written."""
        found = await self.read_progress()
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
        reading = self.thread.run(
            reader.poll, OUTBOX_POLL_RECORDS, OUTBOX_POLL_S, timeout_s=ADMIN_S_MAX
        )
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
        if reader is not None:
            await self.thread.run(reader.close, timeout_s=ADMIN_S_MAX)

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
        if not numbers:
            return
        found = await self._checker.read_checked_progress()
        self.progress = {number: found.get(number) for number in sorted(numbers)}
        for number, at in self.progress.items():
            self.read_to[number] = self._adopt_progress(number, at)
        positions = {each: self.read_to[each.number] for each in self.partitions}
        reader = await self.thread.run(
            self.clients.open_reader, positions, timeout_s=ADMIN_S_MAX * STUCK_FACTOR
        )
        self._reader = reader
        for partition, wanted in positions.items():
            if reader.position(partition) != wanted:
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

    def _group_messages_by_partition(self, runs: list[RecordRun]) -> list[OutboxRun]:
        """Merge the polled messages into one batch per partition."""
        joined: dict[int, tuple[list[int], list[bytes]]] = {}
        for run in runs:
            offsets, messages = joined.setdefault(run.number, ([], []))
            if any(key != self.identity for key in run.keys) or None in run.values:
                raise DataAtRisk(
                    f"From offset {run.offsets[0]}, {self.topic}[{run.number}] contains rows that "
                    f"a worker produced for a different target than {self.sink.where}. None of "
                    "these rows were written. All workers must write to the same target: a SQLite "
                    "file cannot be shared between hosts, and a database that replaces another "
                    f"must be a copy of it. {RECOVERY_ADVICE}"
                )
            offsets += run.offsets
            messages += cast("list[bytes]", run.values)
            oldest_ms = self.pending_ms
            first_ms = run.kafka_timestamps[0]
            self.pending_ms = first_ms if oldest_ms is None else min(oldest_ms, first_ms)
        collected: list[OutboxRun] = []
        for number, (offsets, messages) in joined.items():
            at = self.progress[number]
            # The progress row keeps its topic id, even if the brokers had none at that time.
            topic_id, expected = (self.topic_id, None) if at is None else at
            collected.append(
                OutboxRun(number, topic_id, expected, offsets[-1] + 1, offsets, messages)
            )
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
                    raise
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
            meaning="the rejected row is stored in the table onceflow_refused of the target "
            "database and sent to the dead-letter queue; its input record and the rest of the "
            "transaction were committed",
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
        self._sizer.record_success(size_bytes, took_s)
        self._record_advance()
        for run in runs:
            self.progress[run.number] = Progress(run.topic_id, run.next_offset)
            self.read_to[run.number] = run.next_offset
            self.checkpoints.record_progress(run.number, run.next_offset)
        self.context.metrics.update(
            metric_definitions.OUTBOX_APPLY_DURATION, took_s, self.sink.name
        )
        self.context.metrics.update(metric_definitions.OUTBOX_APPLIED, messages, self.sink.name)
