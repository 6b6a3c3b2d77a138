"""Calls back for windows and timers that an epoch deletes.

A callback runs like an agent with a record: its sends and table writes belong to the epoch. If it
raises or takes too long there is no record to blame, so the worker stops (or, with
``on_error="skip"``, deletes the row as if nothing had been called, and logs the failure). What a
skipped callback has sent or written is taken back by an abort; all such failures of an epoch are
found in one attempt.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Generator
from contextlib import suppress
from hashlib import sha256
from types import coroutine
from typing import TYPE_CHECKING, Any, NamedTuple

from onceflow.engine.clients.context import Context
from onceflow.engine.execution.epoch_inbox import EndsWithEpoch, EpochEnded
from onceflow.engine.execution.event import RecordEvent, RecordRef, current_event_ref
from onceflow.engine.execution.stream_reader import Batch
from onceflow.engine.execution.user_errors import reraise_interruption
from onceflow.engine.stores.stored_table import StoredTable
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.environment import env
from onceflow.errors import ProcessingError, StaleAttempt
from onceflow.ids import Partition, Stamp, TaskId
from onceflow.kafka.records import Run
from onceflow.limits import CLOSING_S_MAX, CLOSING_SHARE, CLOSING_TIMES_BOUNDED
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.safe_text import text_of
from onceflow.settings import OnError

if TYPE_CHECKING:
    from onceflow.engine.event_time.state_view import StateView
    from onceflow.engine.output.sender import Sender
    from onceflow.engine.stores.task import OpenTasks


log = EventLogger(__name__)


class ClosedRow(NamedTuple):
    """The window or timer that a callback gets."""

    table: str
    number: int
    key: bytes
    moment_ms: int = 0


class CallbackArguments(NamedTuple):
    """The arguments of a callback, also as a record."""

    key: Any
    value: Any
    moment_ms: int
    text: bytes
    row: bytes | None
    set_ms: int = 0


class _CallbackBatch(Batch):
    """The pseudo-record with which a callback runs. It has no offset that could identify it."""

    __slots__ = ("_arguments", "_table")

    def __init__(
        self, run: Run, stamp: Stamp, table: StoredTable, arguments: CallbackArguments
    ) -> None:
        super().__init__(run, stamp, 1)
        self._table = table
        self._arguments = arguments

    def identity(self, offset: int) -> str:
        """Return a name made of the table, the partition, the key and the time that was due."""
        del offset
        key = sha256(self._arguments.text).hexdigest()[:32]
        return f"{self._table.changelog_topic_name}-{self.number}-{key}-{self._arguments.moment_ms}"


class GivenUp(EndsWithEpoch):
    """Rows whose callback failed (``on_error="skip"``).

    If a callback fails after it has sent or written something, the epoch is repeated without it.
    All due callbacks run first, so that many failures cost one repetition.

    Fields:
        has_new: whether a callback failed in the present attempt, which cannot be committed.
        is_cut: whether the last attempt had no time for all callbacks. Then its repetition runs as
            few as it may: others that fail as slowly would keep it from being committed as well.
    """

    def __init__(self) -> None:
        self.has_new = False
        self.is_cut = False
        self._rows: set[ClosedRow] = set()
        self._left_out: set[ClosedRow] = set()

    def add(self, row: ClosedRow) -> None:
        self.has_new = True
        self._rows.add(row)

    @property
    def has_left_out(self) -> bool:
        """Whether the attempt has deleted an entry whose callback failed in an earlier one."""
        return bool(self._left_out)

    def leaves_out(self, row: ClosedRow) -> bool:
        if row not in self._rows:
            return False
        self._left_out.add(row)
        return True

    def committed(self, ended: EpochEnded) -> None:
        """Forget the rows whose callbacks were left out: they are deleted."""
        del ended
        self._rows -= self._left_out
        self._left_out.clear()
        self.is_cut = False

    def aborted(self, ended: EpochEnded) -> None:
        """Begin to repeat the attempt."""
        del ended
        self.has_new = False
        self._left_out.clear()


class Callbacks:
    """Passes windows to callbacks in one epoch, for a bounded time.

    Fields:
        context: of the worker.
        gate: has the stamp of the epoch.
        tasks: the open tasks.
        given_up: the rows whose callbacks are left out.
        called: number of windows passed. The first always is, so that each epoch closes some.
    """

    def __init__(
        self,
        context: Context,
        state: StateView,
        sender: Sender,
        tasks: OpenTasks,
        given_up: GivenUp,
    ) -> None:
        self.context = context
        self.state = state
        self.sender = sender
        self.gate = gate = sender.gate
        self.tasks = tasks
        self.given_up = given_up
        self.stamp = gate.stamp
        begun_s, is_bounded = env.monotonic(), context.is_bounded
        bound_s = CLOSING_S_MAX * (CLOSING_TIMES_BOUNDED if is_bounded else 1)
        self._until_s = begun_s + bound_s
        is_awaited = not is_bounded and any(each.batch or each.batches for each in gate.cursors)
        self._enough_s = begun_s + bound_s * (CLOSING_SHARE if is_awaited else 1)
        self.called = 0
        closing = [each for each in state.tables() if each.closes_windows()]
        self._changed = sum(len(part.dirty) for each in closing for part in each.parts.values())
        self._sources: dict[TablePartition, tuple[Partition, Any]] = {}

    def _source_of(self, table: StoredTable, part: TablePartition) -> tuple[Partition, Any]:
        """Return the input partition and topic of the record that callbacks seem to have."""
        source = self._sources.get(part)
        if source is None:
            inputs = self.tasks[TaskId(table.partition_count, part.number)].partitions
            # Tables with grace refuse records of these topics, and the window may be of another.
            refused = self.context.joined_topics
            partition = min(inputs, key=lambda each: (each.topic in refused, each))
            source = self._sources[part] = partition, self.context.app.topic(partition.topic)
        return source

    @property
    def is_over(self) -> bool:
        """Whether the other windows have to wait for the next epoch."""
        if self.called == 0:
            return False
        until_s = self._until_s if self.called < self._changed else self._enough_s
        return self.given_up.is_cut or env.monotonic() > until_s

    def has_failed(self) -> bool:
        """Return whether a callback failed, so that the epoch is to be repeated without it."""
        self.given_up.is_cut = self.is_over
        return self.given_up.has_new

    async def call(
        self, table: StoredTable, part: TablePartition, arguments: CallbackArguments, moment_ms: int
    ) -> None:
        """Call a table's callback, within the record bound.

        It runs like an agent with a record of the partition, so that its sends and writes join the
        epoch.
        """
        self.called += 1
        row = ClosedRow(table.name, part.number, arguments.text, arguments.set_ms)
        if self.given_up.leaves_out(row):
            return
        partition, topic = self._source_of(table, part)
        run = Run(partition, [0], [arguments.text], [arguments.row], [moment_ms], None, 0, 0)
        event = RecordEvent(topic, _CallbackBatch(run, self.stamp, table, arguments), 0, None)
        token = current_event_ref.set(RecordRef(event))
        try:
            failure = await self._run(table, arguments)
        finally:
            event.live = False
            current_event_ref.reset(token)
        if failure is None:
            return
        if self.context.settings.on_error is not OnError.SKIP:
            raise ProcessingError(
                f"{table.callback} of table {table.name} failed for {arguments.key!r}: "
                f"{text_of(failure).reason}. The current transaction was not committed, and the "
                "callback is called again when the worker restarts. Fix the callback, or set "
                "on_error='skip' to skip failed calls and discard their effects."
            ) from failure
        log.error(
            LogEvent.WINDOW_CLOSE_FAILED,
            table=table.name,
            key=repr(arguments.key),
            meaning="the call was skipped (on_error='skip'); its effects are discarded and it is "
            "not retried",
            exc_info=failure,
        )
        if not event.is_untouched:
            self.given_up.add(row)

    async def _run(self, table: StoredTable, arguments: CallbackArguments) -> BaseException | None:
        """Return why the callback failed; None if it did not."""
        failure: BaseException | None = None
        try:
            running = table.on_window_close(arguments.key, arguments.value)
            await _within(self.context.settings.record_bound_s, running)
        except asyncio.CancelledError as error:
            if (task := asyncio.current_task()) is None or task.cancelling():
                raise
            failure = error  # The callback awaited something that was cancelled elsewhere.
        except BaseException as error:  # noqa: BLE001 - loop root: the app's own code
            reraise_interruption(error)
            failure = error
        if self.gate.stamp is not self.stamp or self.gate.rejected is not None:
            raise StaleAttempt(
                f"The transaction in which {table.callback} of {table.name} ran was aborted. The "
                "callback is called again at the end of the next transaction. No action is needed."
            )
        return failure


async def _within(bound_s: float, running: Coroutine[Any, Any, None]) -> None:
    """Await a callback within a bound. Most never wait, and a timer would cost as much as they."""
    try:
        waited_for = running.send(None)
    except StopIteration:
        return
    async with asyncio.timeout(bound_s):
        await _resumed(running, waited_for)


@coroutine
def _resumed(running: Coroutine[Any, Any, None], waited_for: Any) -> Generator[Any, Any, None]:
    """Go on with a coroutine that waits for something."""
    with suppress(StopIteration):
        while True:
            try:
                answer = yield waited_for
            except BaseException as error:  # noqa: BLE001 - the coroutine gets it
                waited_for = running.throw(error)
            else:
                waited_for = running.send(answer)
