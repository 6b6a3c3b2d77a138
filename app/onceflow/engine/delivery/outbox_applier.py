"""Writes the messages of an outbox topic into the sink's target, each exactly once.

A worker has one applier per sink. It reads the outbox partitions with the numbers that it owns,
from the offset in the target's progress row, and moves that row in the transaction that writes the
rows. So a late applier, or one beside its successor, cannot write a message twice. Nothing is
remembered across a failure: the progress is read again and compared with the log.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar, cast

from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.decisions.outbox import OutboxLog, Progress, mismatch, parts_of
from onceflow.engine.clients.context import Context, wall_ms
from onceflow.engine.delivery.participants import STUCK_FACTOR
from onceflow.engine.failures.dead_letters import ROWS, SINK, headers_of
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
from onceflow.kafka.changelog_reader import LOG_START, ChangelogReader
from onceflow.kafka.records import Run
from onceflow.kafka.threads import CallThread
from onceflow.limits import (
    ADMIN_S_MAX,
    DEAD_LETTER_HEADER_BYTES_MAX,
    OUTBOX_MEASURE_S,
    OUTBOX_POLL_RECORDS,
    OUTBOX_POLL_S,
    OUTBOX_UNTOLD_MAX,
    PARTICIPANT_RETRY_S,
    PARTICIPANT_RETRY_S_MAX,
    PARTICIPANT_STOP_S,
    PREPARE_S_MAX,
    SEEKS_AGAIN_MAX,
    SINK_OPEN_S_MAX,
    TRIM_INTERVAL_S,
)
from onceflow.observe import catalogue
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.redaction import redact_text
from onceflow.safe_text import utf8
from onceflow.sinks.gid import Scope
from onceflow.sinks.outbox import OnRefused, OutboxRun, OutboxSink, ProgressMoved, RefusedMessage
from onceflow.sinks.sql_outbox import readable

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.execution.epoch_inbox import Inbox
    from onceflow.engine.output.sender import Sender

log = EventLogger(__name__)

T = TypeVar("T")


class OutboxState:
    """How far a worker has applied one outbox, and the thread that calls its sink.

    Fields:
        topic_id: empty until it was read.
        identity: of the target; the key of every message for it.
        numbers: the partitions that this worker applies.
        progress: per partition, as in the target; None if nothing was applied.
        read_to: per partition, the offset before which all is applied, control records included.
        pending_ms: timestamp of the oldest message that is read and not applied.
        failing_since_s: when the target began to fail, on the monotonic clock.
        thread: makes all calls of the sink except ``encode``.
    """

    def __init__(self, sink: OutboxSink, topic: str) -> None:
        self.sink = sink
        self.topic = topic
        self.topic_id = ""
        self.identity = b""
        self.numbers: frozenset[int] = frozenset()
        self.progress: dict[int, Progress | None] = {}
        self.read_to: dict[int, int] = {}
        self.pending_ms: int | None = None
        self.failing_since_s: float | None = None
        self.thread = CallThread(f"onceflow-{sink.name}")

    async def call(
        self, operation: Callable[..., T], *arguments: object, bound_s: float = PREPARE_S_MAX
    ) -> T:
        """Call the sink once, on its thread; its errors are raised.

        Raises:
            OutcomeUnknown: the call is stuck; the worker must end.
        """
        return await self.thread.run(operation, *arguments, timeout_s=bound_s * STUCK_FACTOR)

    @property
    def partitions(self) -> list[Partition]:
        """The outbox partitions that this worker applies."""
        return [Partition(self.topic, number) for number in sorted(self.numbers)]

    @property
    def failing_s(self) -> float:
        """For how many seconds the target has failed."""
        since_s = self.failing_since_s
        return 0.0 if since_s is None else env.monotonic() - since_s

    def behind_s(self) -> float:
        """Return the age of the oldest message that is not applied, in seconds."""
        if self.pending_ms is None:
            return self.failing_s
        return max(self.failing_s, (wall_ms() - self.pending_ms) / 1000, 0.0)


class OutboxRefused:
    """Copies the messages that a target refused to the dead-letter topic.

    The target's table ``onceflow_refused`` has each of them exactly once. The copy is sent with the
    next epoch and noted in the table afterwards, so a crash in between may send it twice; its
    headers identify the message. Key and value are unchanged: sent to the topic and partition in
    the headers, the message is applied again.

    Each copy is remembered until its commit is known, so that it is not sent again while commits
    stand still. Nothing here waits for a commit, because the applier has other work.
    """

    def __init__(self, context: Context, sender: Sender, outbox: OutboxState) -> None:
        self.context = context
        self.sender = sender
        self.outbox = outbox
        self._may_be_there = False
        self._sent: dict[tuple[str, int, int], tuple[RefusedMessage, asyncio.Future[Any]]] = {}
        """Copies without a known commit, by place; at most ``OUTBOX_UNTOLD_MAX``."""

    def search_again(self) -> None:
        """Search the table again at the next `copy`."""
        self._may_be_there = True

    async def copy(self) -> None:
        """Note the copies that are committed, and send missing ones.

        Raises:
            ParticipantUnavailable: the target did not answer; try again.
        """
        await self._note()
        room = OUTBOX_UNTOLD_MAX - len(self._sent)
        if not self._may_be_there or self.context.is_stopping or room <= 0:
            return
        outbox = self.outbox
        # Only of our partitions: the list has a size limit, and others could fill it.
        found = await outbox.call(outbox.sink.untold, outbox.numbers)
        waiting = [each for each in found if each.place not in self._sent]
        try:
            for message in waiting[:room]:
                self._sent[message.place] = message, asyncio.ensure_future(self._send(message))
        except OutsideRecord:
            # Too many sends wait for a commit; these can wait longer.
            return
        if len(found) < OUTBOX_UNTOLD_MAX and len(waiting) <= room:
            self._may_be_there = False

    async def _note(self) -> None:
        """Note in the target which copies are committed."""
        done = {place: each for place, each in self._sent.items() if each[1].done()}
        told: list[RefusedMessage] = []
        for message, future in done.values():
            error = None if future.cancelled() else future.exception()
            if error is None and not future.cancelled():
                told.append(message)
                continue
            log.error(
                LogEvent.OUTBOX_REFUSED,
                sink=self.outbox.sink.name,
                topic=self.outbox.topic,
                partition=message.number,
                offset=message.offset,
                error=repr(error),
                meaning="the rejected row is stored in the table onceflow_refused of the target "
                "database; its copy may not have reached the dead-letter queue, and will be sent "
                "again at the next check of this sink",
            )
        if told:
            await self.outbox.call(self.outbox.sink.told, told)
        for place in done:
            del self._sent[place]

    def _send(self, message: RefusedMessage) -> Any:
        outbox = self.outbox
        partition = Partition(outbox.topic, message.number)
        error = redact_text(message.error)
        headers = headers_of(partition, message.offset, [(SINK, outbox.sink.name)], error)
        rows = readable(message.message).decode()
        headers.append((ROWS, utf8(rows, slice(DEAD_LETTER_HEADER_BYTES_MAX))))
        topic = self.context.dead_letter_topic
        return self.sender.send(topic, outbox.identity, message.message, headers=headers)


class OutboxWatch:
    """Measures the lag of an outbox topic, deletes applied messages, and detects a replaced topic.

    Runs beside the applier, so that it works while the target is away. Deletes only up to the
    progress that the target confirmed.
    """

    def __init__(self, context: Context, clients: Clients, outbox: OutboxState) -> None:
        self.context = context
        self.clients = clients
        self.outbox = outbox
        self._trimmed_s = env.monotonic()

    async def run(self) -> None:
        """Loop root: measure and trim every few seconds; retries while brokers are away."""
        while True:
            await asyncio.sleep(OUTBOX_MEASURE_S)
            try:
                await self._look()
                await self._trim()
            except OnceflowError as error:
                self.context.trouble.note_or_raise(error)
                log.warning(LogEvent.KAFKA_UNREACHABLE, error=str(error))

    async def _look(self) -> None:
        outbox, admin = self.outbox, self.clients.admin
        read_to = dict(outbox.read_to)
        partitions = [Partition(outbox.topic, number) for number in read_to]
        if not partitions:
            self._measure(0, 0.0)
            return
        topic = (await admin.topics([outbox.topic])).get(outbox.topic)
        if topic is None or not is_same_topic(topic.topic_id, outbox.topic_id):
            raise DataAtRisk(
                f"The outbox topic {outbox.topic} was deleted while the worker was running. "
                f"Committed rows that had not yet been written to {outbox.sink.where} are lost, "
                "and no more rows will be written. Restore the topic, or give the sink a new name "
                "and refill its table from scratch."
            )
        ends = await admin.end_offsets(partitions)
        lag = sum(max(0, end - read_to[p.number]) for p, end in ends.items())
        behind_s = outbox.behind_s() if lag else 0.0
        self._measure(lag, behind_s)

    def _measure(self, lag: int, behind_s: float) -> None:
        update, name = self.context.metrics.update, self.outbox.sink.name
        update(catalogue.OUTBOX_REFUSED, 0, name)
        update(catalogue.OUTBOX_LAG, lag, name)
        update(catalogue.OUTBOX_TIME_LAG, behind_s, name)

    async def _trim(self) -> None:
        now_s = env.monotonic()
        if now_s - self._trimmed_s < TRIM_INTERVAL_S:
            return
        self._trimmed_s = now_s
        done = {
            Partition(self.outbox.topic, number): at.offset
            for number, at in self.outbox.progress.items()
            if at is not None
        }
        await self.clients.features.delete_records(done)


class Applier(OutboxState):
    """Applies the topic of one outbox sink."""

    def __init__(
        self,
        context: Context,
        clients: Clients,
        inbox: Inbox,
        sender: Sender,
        sink: OutboxSink,
        topic: str,
    ) -> None:
        super().__init__(sink, topic)
        self.context = context
        self.clients = clients
        self.inbox = inbox
        self.partition_count = 0
        self._source = ""
        self._reader: ChangelogReader | None = None
        self._refused = OutboxRefused(context, sender, self)
        self._watch = OutboxWatch(context, clients, self)
        self._tasks: list[asyncio.Task[None]] = []
        self._wait_s = PARTICIPANT_RETRY_S
        self._readings_failed = 0
        self._advanced = asyncio.Event()

    async def open(self, scope: Scope) -> None:
        """Open the sink. Raises as `OutboxSink.open` does."""
        opened = self.call(self.sink.open, scope, bound_s=SINK_OPEN_S_MAX)
        self.identity = (await opened).encode()

    def follow(self, source: str, partition_count: int) -> None:
        """Apply the partitions with the same numbers as the owned ones of topic ``source``."""
        self._source, self.partition_count = source, partition_count

    def start(self) -> None:
        """Start to apply. Idempotent."""
        if not self._tasks:
            self._tasks = [
                asyncio.ensure_future(job) for job in (self._follow(), self._watch.run())
            ]
            for task in self._tasks:
                task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        """End the worker if applying ended by itself: rows would wait unnoticed."""
        if not task.cancelled():
            self.context.fail(task.exception())

    async def stop(self, bound_s: float) -> None:
        """Apply the messages that are committed now, for at most ``bound_s``, and close."""
        if self.numbers and not any(task.done() for task in self._tasks):
            with suppress(TimeoutError, Unreachable):
                await asyncio.wait_for(self._drained(), bound_s)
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

    async def _drained(self) -> None:
        ends = await self.clients.admin.end_offsets(self.partitions)
        while not self._has_read(ends):
            self._advanced.clear()
            await self._advanced.wait()

    def _has_read(self, ends: Mapping[Partition, int]) -> bool:
        return all(self.read_to.get(p.number, 0) >= end for p, end in ends.items())

    async def is_drained(self) -> bool:
        """Return whether everything is applied that this worker has to apply at this moment."""
        if self.numbers != self._owned():
            return False
        return self._has_read(await self.clients.admin.end_offsets(self.partitions))

    def _owned(self) -> frozenset[int]:
        """Return the numbers of the partitions to apply; while stopping, the last ones."""
        if self.context.is_stopping:
            return self.numbers
        claimed = self.inbox.machine.committed_offsets
        return frozenset(p.number for p in claimed if p.topic == self._source)

    async def _follow(self) -> None:
        """Loop root: apply; while Kafka or the target is away, retry with growing delays."""
        while True:
            try:
                await self._turn()
                continue
            except ProgressMoved as error:
                log.info(LogEvent.OUTBOX_MOVED, sink=self.sink.name, error=str(error))
            except ParticipantUnavailable as error:
                self._failed(error)
            except OnceflowError as error:
                self.context.trouble.note_or_raise(error)
                log.warning(LogEvent.KAFKA_UNREACHABLE, error=str(error))
            await self._drop_reader()
            await asyncio.sleep(self._wait_s)
            self._wait_s = min(self._wait_s * 2, PARTICIPANT_RETRY_S_MAX)

    def _failed(self, error: ParticipantUnavailable) -> None:
        if self.failing_since_s is None:
            self.failing_since_s = env.monotonic()
        self.context.metrics.update(catalogue.PARTICIPANT_FAILURES, 1, self.sink.name)
        log.error(
            LogEvent.PARTICIPANT_UNAVAILABLE,
            participant=self.sink.name,
            operation="apply",
            since_s=round(self.failing_s, 1),
            error=str(error),
            meaning="processing continues, and the rows wait in the outbox topic; the worker "
            "retries until the sink is available",
        )

    async def _turn(self) -> None:
        numbers = self._owned()
        if numbers != self.numbers or (numbers and self._reader is None):
            await self._position(numbers)
        reader = self._reader
        if reader is None:
            await asyncio.sleep(OUTBOX_POLL_S)
            return
        await self._apply(self._collected(await self._read(reader)))
        self.pending_ms = None
        self._wait_s, self.failing_since_s = PARTICIPANT_RETRY_S, None
        for partition in self.partitions:
            self.read_to[partition.number] = reader.position(partition)
        self._advanced.set()
        await self._refused.copy()

    async def _read(self, reader: ChangelogReader) -> list[Run]:
        """Poll; if the log lacks the next offset, have the progress read again."""
        reading = self.thread.run(
            reader.poll, OUTBOX_POLL_RECORDS, OUTBOX_POLL_S, timeout_s=ADMIN_S_MAX
        )
        try:
            runs = await reading
        except DataAtRisk as error:
            # Another worker may have applied and deleted it; the progress shows that.
            self._readings_failed += 1
            if self._readings_failed > SEEKS_AGAIN_MAX:
                raise
            raise Unreachable(str(error)) from error
        self._readings_failed = 0
        return runs

    async def _drop_reader(self) -> None:
        reader, self._reader = self._reader, None
        if reader is not None:
            await self.thread.run(reader.close, timeout_s=ADMIN_S_MAX)

    async def _position(self, numbers: frozenset[int]) -> None:
        """Start reading at the target's progress.

        Raises:
            ParticipantUnavailable, Unreachable: try again.
        """
        await self._drop_reader()
        self.numbers, self.progress, self.read_to = numbers, {}, {}
        if not numbers:
            return
        found = await self.call(self.sink.progress)
        while (problem := await self._problem(found)) is not None:
            again = await self.call(self.sink.progress)
            if all(again.get(number) == found.get(number) for number in numbers):
                raise DataAtRisk(
                    f"The rows in the outbox topic {self.topic} cannot be applied to "
                    f"{self.sink.where}: {problem}. Rows may be missing from the target. No more "
                    "rows will be written, because they could be duplicated or skipped. Restore "
                    "the target or the topic to a point at which the two are consistent, or give "
                    "the sink a new name and refill its table from scratch."
                )
            # Another worker applied and deleted messages between the two readings.
            found = again
        positions = {
            Partition(self.topic, number): found[number].offset if number in found else LOG_START
            for number in numbers
        }
        reader = await self.thread.run(
            self.clients.open_reader, positions, timeout_s=ADMIN_S_MAX * STUCK_FACTOR
        )
        self._reader = reader
        for partition, wanted in positions.items():
            if reader.position(partition) != max(wanted, 0):
                raise ProgressMoved(
                    f"The offsets of {self.topic} changed while it was being opened; retrying."
                )
        self.progress = {number: found.get(number) for number in numbers}
        self.read_to = {number: at.offset if at else 0 for number, at in self.progress.items()}
        self._refused.search_again()

    async def _problem(self, found: object) -> str | None:
        """Return why the progress does not fit the log, or None."""
        progress = cast("dict[int, Progress]", found)
        admin = self.clients.admin
        topic = (await admin.topics([self.topic])).get(self.topic)
        if topic is None or not is_same_topic(topic.topic_id, self.topic_id or topic.topic_id):
            return "the topic was deleted while the worker was running"
        self.topic_id = topic.topic_id
        for partition, mark in (await admin.watermarks(self.partitions)).items():
            at = progress.get(partition.number)
            problem = mismatch(at, OutboxLog(topic.topic_id, mark.low, mark.high))
            if problem is not None:
                return f"in partition {partition.number}, {problem}"
        return None

    def _collected(self, runs: list[Run]) -> list[OutboxRun]:
        """Join the messages that were read into one run per partition."""
        joined: dict[int, tuple[list[int], list[bytes]]] = {}
        for run in runs:
            offsets, messages = joined.setdefault(run.number, ([], []))
            if any(key != self.identity for key in run.keys) or None in run.values:
                raise DataAtRisk(
                    f"From offset {run.offsets[0]}, {self.topic}[{run.number}] contains rows that "
                    f"a worker produced for a different target than {self.sink.where}. None of "
                    "these rows were written. All workers must write to the same target: a SQLite "
                    "file cannot be shared between hosts, and a database that replaces another "
                    "must be a copy of it."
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

    async def _apply(self, runs: list[OutboxRun]) -> None:
        """Apply all runs together, or one by one if a row is refused."""
        if not runs:
            return
        try:
            await self._apply_together(runs)
        except RowsRefused:
            await self._apply_apart(runs)

    async def _apply_apart(self, runs: Iterable[OutboxRun]) -> None:
        """Apply all messages except refused ones, which are set aside."""
        left = deque(runs)
        while left:
            run = left.popleft()
            try:
                await self._apply_together([run])
            except RowsRefused as error:
                if len(run.messages) > 1:
                    parts = parts_of(len(run.messages), error.culprit)
                    left.extendleft(reversed([run.part(part) for part in parts]))
                elif self.sink.on_error is OnRefused.STOP:
                    raise
                else:
                    await self._set_aside(run, error)

    async def _set_aside(self, run: OutboxRun, error: RowsRefused) -> None:
        await self._apply_together([run.kept_aside(utf8(str(error)).decode())])
        self.context.metrics.update(catalogue.OUTBOX_REFUSED, 1, self.sink.name)
        self._refused.search_again()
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

    async def _apply_together(self, runs: list[OutboxRun]) -> None:
        started_s = env.monotonic()

        def apply() -> None:
            self.context.crash(CrashPoint.BEFORE_OUTBOX_APPLY)
            self.sink.write(runs)
            self.context.crash(CrashPoint.DURING_OUTBOX_APPLY)
            self.sink.commit()
            self.context.crash(CrashPoint.AFTER_OUTBOX_APPLY)

        await self.call(apply)
        for run in runs:
            self.progress[run.number] = Progress(run.topic_id, run.next_offset)
        messages = sum(len(run.messages) for run in runs)
        took_s = env.monotonic() - started_s
        self.context.metrics.update(catalogue.OUTBOX_APPLY_DURATION, took_s, self.sink.name)
        self.context.metrics.update(catalogue.OUTBOX_APPLIED, messages, self.sink.name)
