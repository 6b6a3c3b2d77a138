"""Keeps the carried tables of a standby version current; see `decisions.upgrade.manifest`.

A background task reads the active version's changelogs, for the tasks of this worker. Each epoch
appends the buffered records to the standby's own changelogs, and applies them to its stores like
any other change. So restoration, global tables and a later upgrade need no special case.

The position in the source is committed as a note, with the records or after them. A new owner
resumes there, and may copy some records twice. That sets entries back for a moment, which is why
a cutover requires the *recorded* position to be at the end of the source.

A copy that could have missed tombstones, because Kafka removes them after a while, is cleared and
begins again.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

from msgspec.structs import replace

from onceflow.decisions.upgrade.cutover import Role, Stage
from onceflow.decisions.upgrade.manifest import CopyPosition, TablePlan
from onceflow.engine.clients.context import wall_ms
from onceflow.engine.clients.upgrade_metadata import Note, copy_note, copy_position_in
from onceflow.engine.execution.epoch_inbox import EndsWithEpoch, EpochEnded
from onceflow.engine.stores.epoch_seal import SealedRows
from onceflow.engine.stores.store_manager import DELETE_RETENTION_MS
from onceflow.environment import env
from onceflow.errors import DataAtRisk, OnceflowError
from onceflow.ids import Partition, is_same_topic
from onceflow.limits import REPLICA_POLL_S, RESTORE_POLL_RECORDS, SWITCH_S_MAX
from onceflow.observe import catalogue
from onceflow.observe.health import task_name
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.state.keys import to_changelog_many
from onceflow.state.restore import KeyLayout, store_rows

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.clients.offset_backup import Positions
    from onceflow.engine.execution.epoch_inbox import Inbox
    from onceflow.engine.stores.store_manager import Stores
    from onceflow.engine.stores.task import OpenTasks, Task
    from onceflow.engine.tables.state_registry import StateRegistry
    from onceflow.kafka.blocking_requests import Watermarks
    from onceflow.kafka.changelog_reader import ChangelogReader
    from onceflow.kafka.records import Run

log = EventLogger(__name__)

T = TypeVar("T")

EPOCH_RECORDS_MAX: Final = 50_000
EPOCH_BYTES_MAX: Final = 16_000_000
"""How much one epoch copies; the event loop is busy with it for about 0.2 s. Twice as much is
buffered."""

_NOTE_S: Final = 10.0
"""How often a position is recorded outside of a cutover. Every worker reads all notes."""

_MEASURE_S: Final = 5.0
"""How often the ends of the sources are looked up."""


@dataclass(slots=True, eq=False)
class _Copy:
    """The copy of one changelog partition.

    Attributes:
        is_global: whether other workers need to know its position, because they read the table.
        position: how far committed epochs have copied; None until the source has been checked.
        noted: the position that Kafka has.
        noted_s: when this worker recorded that.
        requested: the last role number with which it recorded a position, and when it first did.
        clearing_from: the store key at which clearing continues; None if the table is not cleared.
        is_outdated: whether it has to be replaced by a copy that clears the table.
        runs: the records that were read and are not committed.
        read_to: the offset after those records, and after any transaction markers behind them.
        end: an end offset of the source, and the Unix time at which it was looked up.
        trusted_ms: how long the copy may be incomplete before it could miss tombstones.
    """

    task: Task
    table: str
    plan: TablePlan
    layout: KeyLayout
    is_global: bool
    position: CopyPosition | None = None
    noted: CopyPosition | None = None
    noted_s: float = float("-inf")
    requested: tuple[int, float] = (-1, float("-inf"))
    clearing_from: bytes | None = None
    is_outdated: bool = False
    runs: deque[Run] = field(default_factory=deque["Run"])
    read_to: int = 0
    end: tuple[int, int] | None = None
    trusted_ms: int = DELETE_RETENTION_MS // 2

    @property
    def source(self) -> Partition:
        return Partition(self.plan.source_changelog, self.task.id.number)

    def position_after(self, known: CopyPosition, runs: int) -> CopyPosition:
        """Return the position once the first ``runs`` of the buffer are committed."""
        offset = self.runs[runs].offsets[0] if runs < len(self.runs) else self.read_to
        if self.end is not None and offset >= self.end[0]:
            return replace(known, offset=offset, complete_ms=self.end[1])
        return replace(known, offset=offset)

    def is_note_due(self, position: CopyPosition, role: Role) -> bool:
        """Return whether to record a position.

        A new role number is a command's request for positions. It lasts as long as a cutover can,
        because the active version still commits while it drains.
        """
        noted, (number, requested_s), now_s = self.noted, self.requested, env.monotonic()
        if noted is None or position.complete_ms - noted.complete_ms > self.trusted_ms // 8:
            return True
        is_requested = role.number != number or now_s - requested_s < SWITCH_S_MAX
        is_awaited = self.is_global or role.stage is Stage.READY or is_requested
        is_old = now_s - self.noted_s > _NOTE_S
        return position.offset != noted.offset and (is_awaited or is_old)

    def may_miss_tombstones(self, position: CopyPosition, end: int) -> bool:
        """Return whether compaction may have removed a deletion between a position and the end."""
        is_old = wall_ms() - position.complete_ms > self.trusted_ms
        return is_old and 0 < position.offset < end and not self.layout.has_sets

    def can_resume(self, position: CopyPosition, topic_id: str, marks: Watermarks) -> bool:
        """Return whether the source still has every deletion from a position on.

        The changelog of a windowed table may have a retention time, if Faust created it.
        """
        is_cut = 0 < position.offset < marks.low and self.layout is KeyLayout.WINDOWED
        return is_same_topic(position.topic_id, topic_id) and not (
            is_cut or self.may_miss_tombstones(position, marks.high)
        )


class _Progress(NamedTuple):
    """What the open epoch does to one copy."""

    copy: _Copy
    runs: int
    position: CopyPosition
    is_noted: bool = False
    clearing_from: bytes | None = None


@dataclass(slots=True)
class CopiedTable:
    """The records that an epoch copies into one table; a `Sealable`."""

    name: str
    changelog_topic_name: str
    rows: dict[int, SealedRows] = field(default_factory=dict[int, SealedRows])

    def seal(self) -> dict[int, SealedRows]:
        return self.rows


@dataclass(eq=False)
class TableCopies(EndsWithEpoch):
    """Copies the carried tables of this worker's tasks.

    Attributes:
        wake: called when there is something to commit.
    """

    context: Context
    state_registry: StateRegistry
    clients: Clients
    inbox: Inbox
    positions: Positions
    stores: Stores
    tasks: OpenTasks
    wake: Callable[[], None]

    def __post_init__(self) -> None:
        self._copies: dict[Partition, _Copy] = {}
        self._sealed: list[_Progress] = []
        self._job: asyncio.Task[None] | None = None
        self._has_room = asyncio.Event()

    def follow_tasks(self) -> None:
        """Copy the carried tables of exactly the running tasks; call it between two epochs."""
        succession = self.context.succession
        if not (succession.is_silent or self._copies):
            return
        # Until the notes were read after a claim, they may lack the last owner's position.
        is_settled = succession.is_sure and succession.heard is succession.role
        carried = succession.plan.carried if succession.is_silent else {}
        sources = {source.name: source for source in self.state_registry.sources()}
        global_tables = {table.name for table in self.state_registry.tables() if table.is_global}
        copies: dict[Partition, _Copy] = {}
        for name, plan in carried.items():
            for task in self.tasks.values():
                if task.is_running and task.id.partition_count == plan.definition.partitions:
                    source = Partition(plan.source_changelog, task.id.number)
                    known = self._copies.get(source)
                    if known is not None and known.task is task and not known.is_outdated:
                        copies[source] = known
                    elif is_settled:
                        layout = sources[name].layout
                        copies[source] = _Copy(task, name, plan, layout, name in global_tables)
        if copies != self._copies:
            for gone in self._copies.values():
                self._show_lag(gone, 0)
            if self._job is not None:
                self._job.cancel()
            self._copies = copies
            self._job = self.inbox.spawn(self._run(copies)) if copies else None

    def has_reached(self, ends: Mapping[Partition, int]) -> bool:
        """Return whether the copies, here or on other workers, have these source offsets."""
        period = self.context.succession.plan.period
        for source, end in ends.items():
            copy = self._copies.get(source)
            if copy is not None and self.tasks.get(copy.task.id) is copy.task:
                position = copy.position if copy.clearing_from is None else None
            else:
                position = copy_position_in(self.positions.seen, source, period)
            if end and (position is None or position.offset < end):
                return False
        return True

    # -- reading --

    async def _run(self, copies: Mapping[Partition, _Copy]) -> None:
        """Fill the buffers until the job is cancelled. Retries transient errors."""
        while True:
            try:
                await self._start([each for each in copies.values() if each.position is None])
                await self._read(copies)
            except OnceflowError as error:
                self.context.trouble.note_or_raise(error)
                await asyncio.sleep(REPLICA_POLL_S)

    async def _start(self, copies: list[_Copy]) -> None:
        """Find out where new copies resume, and check that they can."""
        if not copies:
            return
        admin, period = self.clients.admin, self.context.succession.plan.period
        names = {each.source.topic for each in copies}
        marks = await admin.watermarks([each.source for each in copies])
        topics = await admin.topics(names)
        configs = await self.clients.features.topic_configs(names)
        noted = {
            each: copy_position_in(self.positions.seen, each.source, period) for each in copies
        }
        for copy, position in noted.items():
            retention = configs.get(copy.source.topic, {}).get("delete.retention.ms")
            copy.trusted_ms = int(retention or DELETE_RETENTION_MS) // 2
            if position is None:
                continue
            if copy.can_resume(position, topics[copy.source.topic].topic_id, marks[copy.source]):
                copy.noted, copy.read_to = position, position.offset
            else:
                log.warning(
                    LogEvent.STORE_REBUILT,
                    task=task_name(copy.task.id),
                    table=copy.table,
                    reason=f"{copy.source.topic} was recreated, or may have lost tombstones that "
                    "this copy lacks; see its delete.retention.ms and retention.ms",
                    meaning="the carried table is cleared, and copied again from the beginning",
                )
        cut = [each for each in copies if each.read_to < marks[each.source].low]
        if lasting := {each.table: each.source.topic for each in cut if each.layout.is_lasting}:
            await self.stores.check_beginnings(lasting)
        for copy in copies:
            topic_id = topics[copy.source.topic].topic_id
            copy.position = copy.noted or CopyPosition(period, topic_id, 0, wall_ms())
            copy.clearing_from = b"" if copy.noted is None else None

    async def _read(self, copies: Mapping[Partition, _Copy]) -> None:
        thread, loop = env.executor(1, "onceflow-copies"), asyncio.get_running_loop()
        opened: list[ChangelogReader] = []

        def on_thread(call: Callable[[], T]) -> asyncio.Future[T]:
            return loop.run_in_executor(thread, call)

        try:
            starts = {source: copy.read_to for source, copy in copies.items()}
            await on_thread(lambda: opened.append(self.clients.open_reader(starts)))
            reader, measured_s = opened[0], float("-inf")
            while True:
                if env.monotonic() - measured_s > _MEASURE_S:
                    await self._measure(copies)
                    measured_s = env.monotonic()
                while self._buffered_share() >= 2:  # noqa: PLR2004 - epochs
                    self._has_room.clear()
                    await self._has_room.wait()
                runs = await on_thread(lambda: reader.poll(RESTORE_POLL_RECORDS, REPLICA_POLL_S))
                for run in runs:
                    copies[run.partition].runs.append(run)
                for source, copy in copies.items():
                    copy.read_to = reader.position(source)
                if self.has_effects():
                    self.wake()
        finally:
            thread.submit(lambda: [each.close() for each in opened])
            thread.shutdown(wait=False)

    async def _measure(self, copies: Mapping[Partition, _Copy]) -> None:
        """Update the lag, and notice copies that have been behind for too long."""
        now_ms = wall_ms()
        ends = await self.clients.admin.end_offsets(copies)
        for source, copy in copies.items():
            if (position := copy.position) is not None:
                self._show_lag(copy, max(0, ends[source] - position.offset))
                copy.is_outdated = copy.may_miss_tombstones(position, ends[source])
                if copy.end is None or position.offset >= copy.end[0]:
                    copy.end = ends[source], now_ms

    def _show_lag(self, copy: _Copy, offsets: int) -> None:
        if self.tasks.get(copy.task.id) is copy.task:
            task = task_name(copy.task.id)
            self.context.metrics.update(catalogue.COPY_LAG, offsets, task, copy.table)

    def _buffered_share(self) -> float:
        """Return how many full epochs the buffers hold."""
        return sum(_share(run) for copy in self._copies.values() for run in copy.runs)

    # -- epochs --

    def has_effects(self) -> bool:
        """Return whether an epoch would copy records or record a position."""
        role = self.context.succession.role
        return any(
            copy.position is not None
            and (copy.runs or copy.is_note_due(copy.position_after(copy.position, 0), role))
            for copy in self._copies.values()
        )

    def has_backlog(self) -> bool:
        """Return whether the next epoch should end without waiting for the commit interval."""
        if self.context.succession.role.stage is Stage.READY:
            return self.has_effects()
        return self._buffered_share() >= 1

    def is_clearing(self) -> bool:
        """Return whether a table may have entries that its recorded position does not cover."""
        return any(each.noted is None or each.is_outdated for each in self._copies.values())

    def take(self) -> tuple[list[CopiedTable], list[Note]]:
        """Return the records and notes of the open epoch. They stay buffered until it commits."""
        room = 1.0
        tables: dict[str, CopiedTable] = {}
        self._sealed = []
        for copy in sorted(self._copies.values(), key=lambda each: len(each.runs)):
            if copy.position is None or room <= 0:
                continue
            if keys := self._keys_to_clear(copy):
                rows, room = _tombstones(copy, keys), room - len(keys) / _records_max()
                self._sealed.append(_Progress(copy, 0, copy.position, False, keys[-1] + b"\0"))
            else:
                runs: list[Run] = []
                while room > 0 and len(runs) < len(copy.runs):
                    runs.append(copy.runs[len(runs)])
                    room -= _share(runs[-1])
                rows, position = _rows(copy, runs), copy.position_after(copy.position, len(runs))
                is_noted = copy.is_note_due(position, self.context.succession.role)
                self._sealed.append(_Progress(copy, len(runs), position, is_noted))
            if len(rows):
                table = CopiedTable(copy.table, copy.plan.definition.changelog)
                tables.setdefault(copy.table, table).rows[copy.source.number] = rows
        noted = [each for each in self._sealed if each.is_noted]
        return [*tables.values()], [copy_note(each.copy.source, each.position) for each in noted]

    def _keys_to_clear(self, copy: _Copy) -> list[bytes]:
        """Return the next store keys that must be deleted before the copy can begin."""
        store = copy.task.store
        if copy.clearing_from is None or store is None:
            return []
        keys = list(islice(store.scan_keys(copy.table, copy.clearing_from or None), _records_max()))
        if keys and copy.layout.has_sets:
            raise DataAtRisk(
                f"Set table {copy.table} of {self.context.app.conf.id} has members that were not "
                f"copied from {copy.source.topic}. The active version is not affected. Run "
                "'onceflow reset MODULE:APP --execute' for this version, so that it copies the "
                "tables again. See app/docs/blue-green.md."
            )
        return keys

    def committed(self, ended: EpochEnded) -> None:
        """Advance the positions, and free the buffered records of the epoch."""
        del ended
        for copy, runs, position, is_noted, clearing_from in self._sealed:
            for _ in range(runs):
                copy.runs.popleft()
            copy.position, copy.clearing_from = position, clearing_from
            if is_noted:
                copy.noted, copy.noted_s = position, env.monotonic()
                if (number := self.context.succession.role.number) != copy.requested[0]:
                    copy.requested = number, copy.noted_s
        self._sealed = []
        self._has_room.set()

    def aborted(self, ended: EpochEnded) -> None:
        """Keep the records of the epoch for the next one."""
        del ended
        self._sealed = []


def _records_max() -> int:
    return env.limit("copied_records", EPOCH_RECORDS_MAX)


def _share(run: Run) -> float:
    """Return how much of an epoch's limits a run takes."""
    return max(len(run) / _records_max(), run.size_bytes / EPOCH_BYTES_MAX)


def _tombstones(copy: _Copy, store_keys: list[bytes]) -> SealedRows:
    rows, is_windowed = SealedRows(), copy.layout is KeyLayout.WINDOWED
    rows.store_keys, rows.values = store_keys, [None] * len(store_keys)
    rows.changelog_keys = to_changelog_many(store_keys) if is_windowed else store_keys
    return rows


def _rows(copy: _Copy, runs: list[Run]) -> SealedRows:
    keys = [key for run in runs for key in run.keys]
    values = [value for run in runs for value in run.values]
    changes = store_rows(copy.table, copy.layout, keys, values)
    rows = SealedRows()
    rows.store_keys, rows.values = list(changes), list(changes.values())
    rows.changelog_keys, rows.changelog_values = [key or b"" for key in keys], values
    return rows
