"""Has a sink read its table's columns in the background, and remembers what each *load* proves.

A table is altered before the records that need the change are produced. So a load *covers* the
records that were fetched before it began, and one load confirms all their rejections.

A record that cannot wait for a load within its transaction puts a *hold* on its partition. The
intake then delivers only covered records of it. Otherwise a newer bad record could abort every
transaction before the first one is committed.
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from onceflow.engine.execution.input_partition import DeliveryWaitReason
from onceflow.engine.execution.record_event import current_event_ref
from onceflow.environment import env
from onceflow.errors import OutcomeUnknown, ParticipantUnavailable
from onceflow.ids import MIN_OFFSET, Partition
from onceflow.limits import FINISH_S_MAX, PARTICIPANT_RETRY_S_MAX, REFUSED_BACKOFF_S
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.sinks.sql_table import SqlTableSink, can_check_at_write, get_columns_version

if TYPE_CHECKING:
    from onceflow.engine.execution.stream_reader import FailureOffsetRange
    from onceflow.engine.intake.record_intake import RecordIntake
    from onceflow.kafka.records import RecordRun

log = EventLogger(__name__)

_WAIT_SHARE: Final = 0.2
"""The share of the processing timeout that a record may spend waiting for tables' columns."""

_RECENT_S: Final = 10.0
"""How long a load confirms rejections, and how long none does after the table has changed."""

_CALLBACK_HOLD_S: Final = 60.0
"""How long a hold awaits its callback. No offset shows that the callback has run again."""


class _Load(NamedTuple):
    number: int
    begun_s: float
    ended_s: float
    fetched_to: dict[Partition, int]


@dataclass(slots=True)
class _Hold:
    records: FailureOffsetRange
    first_load: int
    """The number of the first load that begins after the rejection."""
    awaits_callback: bool
    confirmed_to: int
    """The end of the records that have waited under the partition's previous hold."""
    loaded_s: float = math.inf
    has_new_rejections: bool = False


class ColumnLoader:
    """Runs the loads of one sink, one at a time.

    Attributes:
        wait_s: How long a transaction may wait for a load.
        can_hold: Whether a record waits for a slow load. Otherwise its rows continue unchecked.
        changes: How many loads have found other columns.
    """

    def __init__(
        self,
        name: str,
        sink: SqlTableSink,
        load: Callable[[], Awaitable[None]],
        intake: RecordIntake,
    ) -> None:
        self._name, self._sink, self._load, self._intake = name, sink, load, intake
        self.can_hold = not can_check_at_write(sink)
        timeout_s = intake.context.settings.record_timeout_s
        self.wait_s = min(_WAIT_SHARE * timeout_s, FINISH_S_MAX)
        self.changes = 0
        self._pause_s = max(timeout_s, PARTICIPANT_RETRY_S_MAX)
        self._version = get_columns_version(sink)
        self._last = _Load(0, -math.inf, -math.inf, {})
        self._begun = self._wanted = 0
        self._changed_load = -1
        self._is_running = False
        self._ended = asyncio.Event()
        self._changed_s = self._slow_until_s = -math.inf
        self._holds: dict[Partition, _Hold] = {}
        self._unreviewed = 0
        """The number of rejections that no later load has followed yet."""

    # -- what the last load proves --

    def _get_covered_end(self, partition: Partition, run: RecordRun) -> int:
        if run.log_offsets is not None and run.arrived_s > self._last.begun_s:
            return MIN_OFFSET  # After a rewind, the sorter may give an offset to a newer record.
        return self._last.fetched_to.get(partition, MIN_OFFSET)

    def covers(self, origin: Sequence[FailureOffsetRange], run: RecordRun) -> bool:
        """Return whether the last load began after these records were fetched."""
        return all(e.end_offset <= self._get_covered_end(e.partition, run) for e in origin)

    @property
    def is_recent(self) -> bool:
        """Whether the last load is recent, and nobody seems to be altering the table."""
        is_in_time = self._changed_s < env.monotonic() - _RECENT_S < self._last.ended_s
        return is_in_time and not self._is_slow

    @property
    def _is_slow(self) -> bool:
        return env.monotonic() < self._slow_until_s

    def review_later(self) -> None:
        """Count a rejection, to warn if a later load finds other columns."""

        async def review(number: int) -> None:
            await asyncio.sleep(_RECENT_S)
            if self._begun == number:
                self.request()

        if not self._unreviewed:
            self._intake.inbox.spawn(review(self._begun))
        self._unreviewed += 1

    # -- holds --

    def hold(self, origin: Sequence[FailureOffsetRange], *, is_callback: bool) -> None:
        """Keep back these records and later ones. The caller must abort the transaction."""
        for each in origin:
            known = self._holds.get(each.partition)
            if known is None or known.first_load <= self._last.number:
                end = MIN_OFFSET if known is None else known.records.end_offset
                self._holds[each.partition] = _Hold(each, self._begun + 1, is_callback, end)
            elif each.offset < known.records.offset:
                known.records = known.records._replace(offset=each.offset)
        self.request()

    def try_confirm_held(self, origin: Sequence[FailureOffsetRange], *, is_callback: bool) -> bool:
        """Return whether covered records have already waited for a load."""
        holds = [self._holds[each.partition] for each in origin if each.partition in self._holds]
        loaded = [each for each in holds if each.first_load <= self._last.number]
        if holds and not is_callback:
            end, hold = origin[0].end_offset, holds[0]
            if end <= hold.confirmed_to:
                return True
            # The load before the hold's is the one that its record could not wait for.
            if end > hold.records.end_offset and self._changed_load >= hold.first_load - 1:
                return False  # The agent may be altering the table for one record after another.
        for each in loaded:
            each.has_new_rejections = True
            each.awaits_callback &= not is_callback
        return bool(loaded)

    def count_deliverable(self, run: RecordRun) -> int:
        """Return how many records at the start of a queued run need not wait for a load."""
        if (hold := self._holds.get(run.partition)) is None:
            return len(run)
        end = hold.records.offset
        if hold.first_load <= self._last.number:
            end = max(end, self._get_covered_end(run.partition, run))
        count = bisect_left(run.offsets, end)
        if not (count or self._is_running):
            self.request()
        return count

    def release_holds(self) -> None:
        """End the holds whose records are committed, unless further bad records are likely."""
        committed, now_s = self._intake.inbox.machine.committed_offsets, env.monotonic()
        for partition, hold in [*self._holds.items()]:
            if partition not in committed or (
                committed[partition] >= hold.records.end_offset
                and now_s >= hold.loaded_s + _CALLBACK_HOLD_S * hold.awaits_callback
                and not (hold.has_new_rejections and self._is_running)
            ):
                del self._holds[partition]

    # -- loads --

    def request(self) -> int:
        """Have another load begin as soon as possible, and return its number."""
        self._wanted = self._begun + 1
        if not self._is_running:
            self._is_running = True
            self._intake.inbox.spawn(self._run_loads())
        return self._wanted

    async def try_load(self, since_s: float) -> bool:
        """Wait for a new load, until `wait_s` after ``since_s``. A slow load continues."""
        if self._is_slow:
            return False
        number = self.request()
        with suppress(TimeoutError):
            async with asyncio.timeout(since_s + self.wait_s - env.monotonic()):
                while self._last.number < number and not self._is_slow:
                    self._ended.clear()
                    await self._ended.wait()
        if self._last.number < number and not self._is_slow:
            self._slow_until_s = math.inf  # until the load ends
        return self._last.number >= number

    async def _run_loads(self) -> None:
        current_event_ref.set(None)  # The task outlives the record that has started it.
        while self._begun < self._wanted:
            if not await self._load_once() and self.can_hold:
                for hold in self._holds.values():
                    hold.has_new_rejections = False
                self.release_holds()
                failures = self._begun - self._last.number
                await asyncio.sleep(min(failures * REFUSED_BACKOFF_S, PARTICIPANT_RETRY_S_MAX))
            if self._begun < self._wanted:
                self._intake.deliver_waiting_records(DeliveryWaitReason.COLUMNS)
        self._is_running = False
        self._intake.deliver_waiting_records(DeliveryWaitReason.COLUMNS)

    async def _load_once(self) -> bool:
        self._begun += 1
        begun_s, known = env.monotonic(), self._last.fetched_to
        fetched_to = {
            partition: max(at.progress.reached, known.get(partition, MIN_OFFSET))
            for partition, at in self._intake.inputs.items()
        }
        reviewed, self._unreviewed = self._unreviewed, 0
        try:
            await self._load()
        except (ParticipantUnavailable, OutcomeUnknown) as error:
            self._unreviewed += reviewed
            self._slow_until_s = env.monotonic() + self._pause_s
            self._report_failure(error)
            return False
        finally:
            self._ended.set()
        now_s = env.monotonic()
        self._last = _Load(self._begun, begun_s, now_s, fetched_to)
        self._compare_columns(reviewed)
        if now_s - begun_s < self.wait_s:
            self._slow_until_s = -math.inf
            self._holds.clear()
        else:
            self._slow_until_s = now_s + self._pause_s
        for hold in self._holds.values():
            if hold.first_load <= self._begun:
                hold.loaded_s, hold.has_new_rejections = min(hold.loaded_s, now_s), False
        return True

    def _compare_columns(self, reviewed: int) -> None:
        before, self._version = self._version, get_columns_version(self._sink)
        if before == self._version:
            return
        self.changes += 1
        self._changed_s, self._changed_load = env.monotonic(), self._begun
        rejections, self._unreviewed = reviewed + self._unreviewed, 0
        if rejections:
            log.warning(
                LogEvent.SINK_TABLE_CHANGED,
                sink=self._name,
                rejections=rejections,
                meaning="the table was altered at about the time of these rejections, so the rows "
                "may fit it now",
                action="if so, run 'onceflow dlq replay'; alter a table before you produce the "
                "records that need the change",
            )

    def _report_failure(self, error: Exception) -> None:
        if self._holds:  # Otherwise the next write meets the same failure, and reports it.
            self._intake.context.transient_errors.record(error)
            log.error(
                LogEvent.PARTITIONS_HELD_BACK,
                partitions=sorted(f"{each.topic}-{each.number}" for each in self._holds),
                error=str(error),
                meaning=f"these partitions wait until the sink {self._name} can check a rejected "
                "row against its table; other partitions continue",
            )
