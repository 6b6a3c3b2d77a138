"""The records of a join that wait for partners: a table that each record searches, then enters.

Records come in runs; `join_partition` says where they wait. A record that is passed on even without
a partner, as in an outer join, also has a timer (`timers`), which its first partner cancels.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

import orjson
from faust.types import AppT
from faust.windows import TumblingWindow

from onceflow.decisions.joins.stream_join import JoinInterval, JoinKind, Side
from onceflow.engine.clients.components import components_of
from onceflow.engine.event_time.grace_window_table import set_aside
from onceflow.engine.event_time.windowed_table import CLOSING, WindowedCodec
from onceflow.engine.execution.event import RecordEvent
from onceflow.engine.intake.topic_registry import TopicRegistry
from onceflow.engine.joins.join_buffer import (
    DueBlocks,
    JoinPartition,
    Role,
    Search,
    is_full,
    role_of,
)
from onceflow.engine.stores.epoch_seal import SealedRows
from onceflow.engine.tables.table import Table
from onceflow.kafka.records import Run
from onceflow.observe import catalogue
from onceflow.schemas.registered_schema import without_prefix
from onceflow.state.join_buffer_rows import Block, Waiting, pack_block, pack_pair, unpack_block

if TYPE_CHECKING:
    from onceflow.engine.tables.timers import Timers

_RECORDS_AT_ONCE: Final = 2_048
_PAIRS_AT_ONCE: Final = 1_024
"""Records after which the rest of the event loop may run, and pairs after which no further record
is looked at: some 10 ms. Longer batches cost their reader less per record."""


class Met:
    """Results of some records, as columns: pairs, and records without a partner.

    Fields:
        keys: the records' own keys.
        lefts, rights: the values of both sides; None where there is no partner.
        times_ms: the time of the later record.
        offsets: of the records that found a partner, or can have none.
    """

    __slots__ = ("keys", "lefts", "offsets", "rights", "times_ms")

    def __init__(self) -> None:
        self.keys: list[bytes | None] = []
        self.lefts: list[bytes | None] = []
        self.rights: list[bytes | None] = []
        self.times_ms: list[int] = []
        self.offsets: list[int] = []

    def sides(self, side: Side) -> tuple[list[bytes | None], list[bytes | None]]:
        """Return the values of a side, and those of its partners."""
        return (self.lefts, self.rights) if side is Side.LEFT else (self.rights, self.lefts)


def text_of(key: bytes) -> bytes:
    """Return a key as JSON; different bytes give different JSON."""
    if key.isalnum():  # ASCII letters and digits, which JSON has as they are
        return b'"%b"' % key
    try:
        return orjson.dumps(key.decode())
    except UnicodeDecodeError:
        return orjson.dumps({"hex": key.hex()})


class JoinTable(Table):
    """The records of a join that wait for partners.

    Args:
        app: the application.
        interval: which times belong together.
        sides: per topic the sides that its records are on.
        alone: timers of records that have no partner yet; None for an inner join.
        kind: which records are passed on without a partner.
        options: of a table.

    Fields:
        sides: as they were given.
        former_timers: makes the timers that an inner join has in place of ``alone`` if it was of
            another kind before. Records that find a partner now are not passed on alone when the
            join has its former kind again.
    """

    former_timers: Callable[[], Timers]

    def __init__(
        self,
        app: AppT,
        interval: JoinInterval,
        sides: Mapping[str, Collection[Side]],
        alone: Timers | None,
        kind: JoinKind,
        **options: Any,
    ) -> None:
        super().__init__(app, value_type=bytes, **options)
        self.using_window(TumblingWindow(interval.block_ms / 1000))
        self.split_keys = None  # Each partition has its own records of a key.
        self.sides = {topic: [*played] for topic, played in sides.items()}
        self.fed_by = frozenset(sides)
        if alone is not None:
            alone.fed_by, alone.alone_in = self.fed_by, self
        part = partial(JoinPartition, self.sides, interval)
        codec = partial(WindowedCodec, encode=pack_block, decode=unpack_block)
        self.become(CLOSING._replace(part=part, codec=codec, grace=interval, due=DueBlocks))
        self._roles = {
            topic: tuple([role_of(side, kind, interval) for side in played])
            for topic, played in sides.items()
        }
        self.alone = alone
        naming = components_of(app)[TopicRegistry].naming
        self._named = {topic for topic, each in naming.items() if each.keys is not None}
        self._count = 0

    def meet(self, event: RecordEvent, stop: int) -> tuple[int, Met]:
        """Look for the partners of records, and let the records wait for later ones.

        A late record takes no part, and is set aside. A record without a value is ignored.

        Returns:
            The index behind the last record that was looked at, and the results of all.

        Raises:
            StaleAttempt, TopologyError: as for writes to a table.
        """
        part = cast("JoinPartition", self.part_for_write())
        run, index, met = event.batch.run, event.index, Met()
        stop = min(stop, index + _RECORDS_AT_ONCE)
        for other in (*_without_part(run, index, stop, part.late.some_before_s), stop):
            if index < other:
                index = self._meet(part, run, index, other, met)
            if index == stop or len(met.keys) >= _PAIRS_AT_ONCE:
                break
            self._pass_by(part, event, index, met)
            index += 1
        return index, met

    def _pass_by(self, part: JoinPartition, event: RecordEvent, index: int, met: Met) -> None:
        """Handle a record that can have no partner."""
        run = event.batch.run
        value, at_ms, roles = run.values[index], run.event_times[index], self._roles[run.topic]
        if value is None:
            return
        if at_ms / 1000 < part.late.some_before_s:
            missed = [((at_ms + r.first_ms) / 1000, (at_ms + r.last_ms) / 1000) for r in roles]
            late = RecordEvent(event.channel, event.batch, index, None)
            set_aside(self, part, late, missed)
            return
        # The record has no key. As in SQL, that equals no other key.
        for role in roles:
            if role.is_kept:
                own, partners = met.sides(role.side)
                own.append(value)
                partners.append(None)
                met.keys.append(None)
                met.times_ms.append(at_ms)
                met.offsets.append(run.offsets[index])

    def _meet(self, part: JoinPartition, run: Run, start: int, stop: int, met: Met) -> int:
        """Look for partners until there are many; return the index behind the last record."""
        roles, index = self._roles[run.topic], start
        keys = cast("list[bytes]", run.keys[start:stop])
        if run.topic in self._named:
            keys = [without_prefix(key) for key in keys]
        texts = [text_of(key) for key in keys]
        reaches = part.reaches(roles, run.event_times[start:stop])
        part.read_for(reaches, texts)
        for reach, count in reaches:
            there = texts[index - start : index - start + count]
            index = self._meet_on(reach.searches, run, index, there, met)
            if len(met.keys) >= _PAIRS_AT_ONCE:
                break
        values = cast("list[bytes]", run.values[start:index])
        part.entered(index - start, (sum(map(len, values)) + index - start) * len(roles))
        return index

    def _meet_on(
        self, searches: tuple[Search, ...], run: Run, index: int, texts: list[bytes], met: Met
    ) -> int:
        """Look for the partners of records that have the same shelves."""
        # Records of a topic that is joined with itself also meet those before them in the run.
        step = len(texts) if len(searches) == 1 else 1
        for start in range(0, len(texts), step):
            some = texts[start : start + step]
            alone = [self._search(search, run, index, some, met) for search in searches]
            stop = index + len(alone[0])
            for search, names in zip(searches, alone, strict=True):
                waiting = zip(
                    run.event_times[index:stop], names, run.values[index:stop], strict=True
                )
                search.own.enter(some, cast("Iterable[Waiting]", waiting))
            index = stop
            if len(met.keys) >= _PAIRS_AT_ONCE:
                break
        return index

    def _search(
        self, search: Search, run: Run, index: int, texts: list[bytes], met: Met
    ) -> list[str]:
        """Add the pairs of records with those that wait, until there are many.

        Returns:
            For each record that was looked at, the timer that passes it on alone; or nothing.
        """
        role, _, others = search
        names: list[str] = []
        found = zip(*[map(shelf.rows.get, texts) for shelf in others], strict=True)
        for blocks in found:
            at, before = index + len(names), len(met.keys)
            for shelf, block in zip(others, blocks, strict=True):
                if block is not None:
                    rows = shelf.rows_of(texts[len(names)]) if is_full(block) else (block,)
                    self._pair(role, rows, run, at, met)
            is_alone = role.is_kept and len(met.keys) == before
            names.append(self._come_later(role, run, at) if is_alone else "")
            if len(met.keys) >= _PAIRS_AT_ONCE:
                break
        return names

    def _pair(self, role: Role, rows: Sequence[Block], run: Run, index: int, met: Met) -> None:
        """Add the pairs of a record with those that wait in some rows."""
        value, at_ms, key = run.values[index], run.event_times[index], run.keys[index]
        first_ms, last_ms = at_ms + role.first_ms, at_ms + role.last_ms
        (own, partners), keys, times_ms = met.sides(role.side), met.keys, met.times_ms
        before = len(keys)
        for block in rows:
            waiting = False
            for partner_ms, name, partner in block:
                if first_ms <= partner_ms <= last_ms:
                    own.append(value)
                    partners.append(partner)
                    keys.append(key)
                    times_ms.append(max(at_ms, partner_ms))
                    waiting = waiting or bool(name)
            if waiting and self.alone is not None:
                self._cancel(self.alone, block, first_ms, last_ms)
        met.offsets += [run.offsets[index]] * (len(keys) - before)
        self._count += len(keys) - before

    def _cancel(self, alone: Timers, block: Block, first_ms: int, last_ms: int) -> None:
        """Cancel the timers that would pass records of a row on alone."""
        for place, (at_ms, name, value) in enumerate(block):
            if name and first_ms <= at_ms <= last_ms:
                alone.cancel(name)
                # The row in the store may keep the name: a cancelled timer does not fire.
                block[place] = (at_ms, "", value)

    def _come_later(self, role: Role, run: Run, index: int) -> str:
        """Set a timer that passes a record on alone when no partner can come; return its name."""
        name = f"{role.side}/{run.topic}/{run.offsets[index]}"
        at_ms = run.event_times[index]
        reach_ms = max(at_ms, at_ms + role.last_ms)
        value = run.values[index]
        pair = pack_pair(value, None) if role.side is Side.LEFT else pack_pair(None, value)
        content = pack_pair(run.keys[index], pair)
        cast("Timers", self.alone).set_new(name, reach_ms + 1, content)
        return name

    def seal(self) -> dict[int, SealedRows]:
        sealed = {
            number: part.seal()
            for number, part in self.parts.items()
            if part.is_dirty or (part.closed is not None and part.closed.is_new)
        }
        return {number: rows for number, rows in sealed.items() if len(rows)}

    def settle(self) -> None:
        """Mark the epoch's changes as committed, and count its pairs."""
        super().settle()
        if self._count:
            self.context.metrics.update(catalogue.PAIRS_JOINED, self._count, self.name)
            self._count = 0

    def drop(self) -> None:
        super().drop()
        self._count = 0


def _without_part(run: Run, start: int, stop: int, late_before_s: float) -> list[int]:
    """Return the indexes of the records that can have no partner."""
    keys, values, times_ms = run.keys, run.values, run.event_times
    if (
        None not in keys[start:stop]
        and None not in values[start:stop]
        and min(times_ms[start:stop]) / 1000 >= late_before_s
    ):
        return []
    return [
        index
        for index in range(start, stop)
        if keys[index] is None or values[index] is None or times_ms[index] / 1000 < late_before_s
    ]
