"""Collects the facts from which a rescale is planned, and carries out the plan.

Collecting changes nothing. Moving rows has the same frame as a reset that keeps the tables: the
committed offsets get a guard that no worker accepts, and lose it in the last step. In between,
each step is a transaction that also writes how far the move is. So it can be killed at any moment,
and goes on from there when it is run again.

What the application has sent to itself and not read yet (`group_by()`, joins) is sent again to
where it belongs, if the rows move at once: nobody else writes to those topics, so the order stays.

To undo a move, rows are first copied back from the new partitions, and then deleted there. What was
sent again is sent once more, behind what is there. Then workers go on as before the move, while the
new partitions wait.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from math import inf
from typing import Any
from uuid import uuid4

from onceflow.decisions.commit.marker import KeptPosition, parse
from onceflow.decisions.rescale import (
    Copied,
    Grown,
    Growth,
    Stage,
    new_partitions,
    steps,
    used_counts,
)
from onceflow.engine.clients.context import positions_topic, wall_ms
from onceflow.engine.clients.kafka_clients import transactional_id
from onceflow.engine.clients.rescale_state import (
    GROWTH_KEY,
    GROWTH_PARTITION,
    encode_growth,
    read_growth,
)
from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX, outbox_topic
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.engine.tables.row_layouts import shape_of
from onceflow.errors import DataAtRisk
from onceflow.ids import LEADER_SUFFIX, Partition
from onceflow.kafka.admin import Admin
from onceflow.kafka.changelog_reader import ChangelogReader, next_timestamps
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.offsets import CommittedOffsets, Stability, commit_from_outside
from onceflow.kafka.partitioner import partition_for
from onceflow.kafka.producer import Outgoing, OutgoingRows, ToolWriter
from onceflow.limits import ADMIN_S_MAX, OFFSETS_S_MAX, RESCALE_SEEN_RECORDS
from onceflow.operate.lag import asking
from onceflow.operate.progress import Tell, progress
from onceflow.operate.rescale.planning import (
    SAME,
    Producers,
    RescaleFacts,
    RescalePlan,
    RescaleWish,
    TableFacts,
    Way,
    grown_together,
    is_interrupted,
)
from onceflow.operate.rescale.preconditions import (
    cannot_move,
    misplaced_key,
    needs_stop,
    passes_on_alone,
    unread_stray,
)
from onceflow.operate.rescale.row_migration import (
    Mover,
    Remembered,
    forms_of,
    look_at_rows,
)
from onceflow.operate.reset import execute
from onceflow.operate.reset.execute import WRITER, Guard, new_positions, remove_stores, take_over
from onceflow.operate.reset.planning import (
    RESCALE_GUARD,
    Again,
    Move,
    PresentState,
    ResetPlan,
    ResetWish,
    StartAt,
    Stay,
    Tables,
    unguarded,
)
from onceflow.operate.state.changelog_rows import TableRows, pieces
from onceflow.sinks.gid import Scope

_BATCH_BYTES = 200_000
"""Of the rows that move. Topics accept a million by default."""

Find = Callable[[str], Any]
"""Imports what ``module:name`` names."""


async def has_guard(app: Any) -> bool:
    """Return whether a rescale moves rows, or was killed while it did.

    It began when nothing was in doubt, and no worker has started since.
    """
    config = runtime_of(app).clients.config
    async with asking(config) as (admin, offsets):
        every = await admin.partitions()
        found = await offsets.committed(app.conf.id, every, Stability.LATEST, ADMIN_S_MAX)
    return is_interrupted(found)


async def look_at(
    app: Any, wish: RescaleWish, in_doubt: Collection[str], find: Find, tell: Tell
) -> RescaleFacts:
    """Return the present state of an application. Reads all changelogs that are to grow."""
    runtime = runtime_of(app)
    config = runtime.clients.config
    kept = ResetWish(StartAt.KEPT, tables=Tables.KEPT)
    state = await execute.look(app, kept, [*in_doubt])
    read = {each.topic for each in state.bounds if not each.topic.endswith(LEADER_SUFFIX)}
    between = {each for each in read if each in state.between or each.endswith(REPARTITION_SUFFIX)}
    sinks = {
        outbox_topic(app.conf.id, sink.name): sink
        for agent in app.agents.values()
        for sink in agent.outbox_sinks
    }
    own = f"{app.conf.id}-"
    changelogs = {each.topic for each in state.changelogs if each.topic.startswith(own)}
    with closing(Admin(config)) as admin:
        last = await _last_growth(config, admin, app.conf.id)
        if last is not None:
            last = replace(last, stage=_present_stage(last, state, wish.way))
        growth = None if last is None or last.stage is Stage.DONE else last
        found = await admin.topics(read | changelogs | sinks.keys())
        cluster_id = await admin.cluster_id()
        present = {name: each.partition_count for name, each in found.items()}
        begun = [each for each, at in state.committed.items() if at.offset is not None]
        counts = used_counts(present, begun, read & found.keys())
        topics = grown_together(wish, last, counts, found)
        if growth is not None and any(
            present[each] < topics[each].count for each in read & topics.keys()
        ):
            growth = None  # The last run was killed before all topics had their partitions.
    is_new = last is None or last.stage is Stage.DONE
    has_more = is_new and any(present[name] > at.before for name, at in topics.items())
    began_s = time.monotonic()
    is_moving = growth is not None and growth.stage is not Stage.SETTLING
    tables = [
        await asyncio.to_thread(_table_facts, app, source, wish, topics, find, tell, is_moving)
        for source in runtime.state_registry.sources()
        if source.changelog_topic_name in topics
    ]
    took_s = time.monotonic() - began_s
    scope = Scope.of(cluster_id, app.conf.id)
    waiting = {
        name: await asyncio.to_thread(_has_rows, config, sink, scope, name, topics[name].before)
        for name, sink in sinks.items()
        if name in topics
    }
    inputs = frozenset(read - between) & topics.keys()
    misplaced = ""
    if growth is None:
        args = config, state, {name: topics[name] for name in inputs}, present
        misplaced = await asyncio.to_thread(_misplaced_in, *args)
    stray = await asyncio.to_thread(_stray_in, config, state, topics, inputs, growth, wish)
    return RescaleFacts(
        state,
        growth,
        {} if last is None else last.settled,
        topics,
        sorted(name for name in read - topics.keys() if counts[name] == wish.count),
        inputs,
        frozenset(between) & topics.keys(),
        waiting,
        tables,
        stray,
        wall_ms(),
        took_s,
        has_more,
        misplaced,
    )


def _misplaced_in(
    config: ClientConfig,
    state: PresentState,
    topics: Mapping[str, Grown],
    present: Mapping[str, int],
) -> str:
    """Return one of the latest records that lies elsewhere than its key says. Blocks."""
    latest = {
        at: max(state.bounds[at].low, state.bounds[at].high - RESCALE_SEEN_RECORDS)
        for at in _positions_in(state, topics)
    }
    return misplaced_key(config, topics, latest, present)


def _stray_in(
    config: ClientConfig,
    state: PresentState,
    topics: Mapping[str, Grown],
    inputs: Collection[str],
    growth: Growth | None,
    wish: RescaleWish,
) -> str:
    """Return an unread record that would be in another partition than its state. Blocks."""
    if growth is not None and growth.stage is not Stage.SETTLING:
        return ""
    unread = _positions_in(state, topics)
    sent = {at: offset for at, offset in unread.items() if at.topic in inputs}
    stray = unread_stray(config, sent, wish.count, _settled_ms(growth, wish))
    if stray or growth is None:
        return stray
    # Workers have run since the topics grew, so that what the application has sent to itself has to
    # be read before what waits. Before that, it can be sent again.
    own = {at: offset for at, offset in unread.items() if at.topic not in inputs}
    return unread_stray(config, own, wish.count)


def _positions_in(state: PresentState, topics: Mapping[str, Grown]) -> dict[Partition, int]:
    """Return where the application is in the partitions that these topics had before."""
    return {
        partition: at.offset
        for partition, at in state.committed.items()
        if partition.topic in topics
        and at.offset is not None
        and partition.number < topics[partition.topic].before
    }


def _settled_ms(growth: Growth | None, wish: RescaleWish) -> float:
    """Return when all producers knew the new partitions.

    Workers pass on what a later one sends to old partitions, as it does after the rescale.
    """
    if growth is None or wish.producers is Producers.STOPPED:
        return inf
    return growth.since_ms + wish.settle_s * 1000


def _present_stage(last: Growth, state: PresentState, way: Way) -> Stage:
    """Return how far a change of partitions is, whose last step may be missing: the offsets."""
    if last.stage is Stage.DONE and (is_interrupted(state.committed) or way is Way.BACK):
        return Stage.MOVING
    if last.stage is Stage.SETTLING and is_interrupted(state.committed) and way is Way.BACK:
        return Stage.RETURNING
    return last.stage


async def _last_growth(config: ClientConfig, admin: Admin, app_id: str) -> Growth | None:
    """Return how the partitions of an application grew last."""
    topic = positions_topic(app_id)
    found = (await admin.topics([topic])).get(topic)
    if found is None or found.partition_count <= GROWTH_PARTITION:
        return None
    return await asyncio.to_thread(read_growth, partial(ChangelogReader, config), topic)


def _table_facts(
    app: Any,
    source: Any,
    wish: RescaleWish,
    topics: Mapping[str, Grown],
    find: Find,
    tell: Tell,
    is_moving: bool,  # noqa: FBT001 - a fact
) -> TableFacts:
    """Look at the rows of a table, unless they are on their way already. Blocks."""
    runtime, name, topic = runtime_of(app), str(source.name), str(source.changelog_topic_name)
    stopped = needs_stop(runtime, source, wish.settle_s)
    if is_moving:
        return TableFacts(name, topic, None, stopped)
    rows, before = (
        _rows_of(app, source, wish.record_keys.get(name, SAME), find, tell),
        topics[topic].before,
    )
    cannot = cannot_move(runtime, source, rows, before)
    placing = None
    if not cannot and not passes_on_alone(runtime, source):
        placing = look_at_rows(runtime.clients.config, rows, before)
    return TableFacts(name, topic, placing, stopped, cannot)


def _rows_of(app: Any, source: Any, form: str, find: Find, tell: Tell) -> TableRows:
    shape = shape_of(source)
    has_bytes = any(agent.channel.key_type in (None, bytes) for agent in app.agents.values())
    forms = forms_of(shape, form, find, has_bytes=has_bytes)
    topic = str(source.changelog_topic_name)
    return TableRows(str(source.name), topic, shape, forms, progress(f"reading {topic}", tell))


def _has_rows(config: Any, sink: Any, scope: Scope, topic: str, count: int) -> bool:
    """Return whether an outbox has rows that its sink does not have yet. Blocks."""
    sink.open(scope)
    try:
        progress = sink.progress()
    finally:
        sink.close()
    starts = {
        Partition(topic, number): progress[number].offset if number in progress else 0
        for number in range(count)
    }
    found = next_timestamps(config, starts, OFFSETS_S_MAX)
    return any(found.get(each, 0) is not None for each in starts)


def do_rescale(app: Any, plan: RescalePlan, facts: RescaleFacts, find: Find, tell: Tell) -> int:
    """Carry out a plan; return how many rows moved. Blocks.

    Raises:
        OutcomeUnknown, Unreachable: Kafka did not answer. Run it again.
    """
    move = _Move(app, plan, facts, find, tell)
    if plan.way is Way.BACK:
        return move.finish()
    if facts.growth is None:
        move.begin()
    if plan.stage is Stage.SETTLING:
        return 0
    return move.finish()


@dataclass(eq=False)
class _Move:
    """One run of the command."""

    app: Any
    plan: RescalePlan
    facts: RescaleFacts
    find: Find
    tell: Tell

    def __post_init__(self) -> None:
        self.runtime = runtime_of(self.app)
        self.config = self.runtime.clients.config
        self.positions = positions_topic(self.plan.app_id)
        self.growth = self.facts.growth or Growth(
            Stage.SETTLING, wall_ms(), self.facts.topics, earlier=self.facts.earlier
        )
        self.rows = 0

    def _noted(self, growth: Growth) -> Outgoing:
        """Return the record of how far the rescale is."""
        self.growth = growth
        return Outgoing(self.positions, GROWTH_PARTITION, GROWTH_KEY, encode_growth(growth))

    def _grow(self, names: Collection[str]) -> None:
        counts = {name: self.facts.topics[name].count for name in names}
        asyncio.run(self._add_partitions(counts))

    async def _add_partitions(self, counts: Mapping[str, int]) -> None:
        with closing(Admin(self.config)) as admin:
            await admin.grow_topics(counts)

    def begin(self) -> None:
        """Let all that is read have its new partitions, which no worker reads yet.

        Topics between parts of the application as well: the group gives a worker the same numbers
        of all topics only if they have as many partitions.
        """
        asyncio.run(self._add_partitions({self.positions: GROWTH_PARTITION + 1}))
        with self._writer() as writer:
            writer.take_over()
            writer.write([self._noted(self.growth)])
        read = self.facts.inputs | self.facts.between
        self.tell(f"adding partitions to {', '.join(sorted(read))}")
        self._grow(read)

    def _writer(self) -> ToolWriter:
        return ToolWriter(self.config, transactional_id(self.plan.app_id, WRITER), _BATCH_BYTES)

    def finish(self) -> int:
        """Move all rows, and let workers use their partitions; return how many rows moved."""
        guard = Guard(self.config, self._as_reset(), f"{RESCALE_GUARD} ({uuid4()})")
        self._check_offsets()
        guard.put()
        with self._writer() as writer:
            if self.plan.way is Way.BACK:
                ended = self._return(writer, guard)
            else:
                ended = self._move(writer, guard)
            guard = replace(guard, plan=self._as_reset())
            if not writer.holds_id:
                take_over(writer, guard)
            done, stays = self._noted(ended), guard.plan.stays
            writer.write([*new_positions(guard.plan, lambda each: stays[each].marker), done])
        guard.check()
        for directory in self.facts.state.directories:
            self.tell(f"removing the state stores in {directory}")
            remove_stores(directory)
        guard.check()
        moves = guard.plan.moves
        new = {each.partition: (each.after, stays[each.partition].marker) for each in moves}
        commit_from_outside(self.config, self.plan.app_id, new)
        return self.rows

    def _move(self, writer: ToolWriter, guard: Guard) -> Growth:
        """Move all rows into new partitions; return what is to be noted then."""
        self._grow(self.facts.topics)
        take_over(writer, guard)
        if self.growth.stage is Stage.SETTLING:
            topics, forms = self.facts.topics, self.plan.forms
            moving = replace(self.growth, stage=Stage.MOVING, topics=topics, forms=forms)
            writer.write([self._noted(moving)])
        self._move_tables(writer, guard)
        self._carry_over(writer, guard)
        markers = [parse(stay.marker) for stay in guard.plan.stays.values()]
        owners = sorted({each.incarnation for each in markers if each is not None})
        return replace(self.growth, stage=Stage.DONE, owners=owners)

    def _return(self, writer: ToolWriter, guard: Guard) -> Growth:
        """Move all rows back; return what is to be noted then."""
        take_over(writer, guard)
        was_interrupted = self.growth.stage is Stage.RETURNING
        writer.write([self._noted(replace(self.growth, stage=Stage.RETURNING))])
        sources = {
            str(each.changelog_topic_name): each for each in self.runtime.state_registry.sources()
        }
        for partition in sorted(self.growth.copied):
            if partition.topic in self.facts.between:
                continue
            self.tell(f"moving the entries of {partition.topic}[{partition.number}] back")
            at = self.growth.topics[partition.topic]
            others = new_partitions(partition.number, at.before, at.count)
            mover = self._mover(sources[partition.topic])
            if self.growth.has_left(partition):
                for back in mover.back(partition.number, was_interrupted=was_interrupted):
                    self.rows += len(back.keys)
                    self._write(writer, guard, [back], self.growth)
                self._write(writer, guard, [], self.growth.with_returned(partition))
            for gone in chain.from_iterable(
                mover.rows.emptied(self.config, each) for each in others
            ):
                self._write(writer, guard, [gone], self.growth)
            self._write(writer, guard, [], self.growth.without(partition))
        self._carry_back(writer, guard)
        # The offsets first, as the progress by which they are known is not noted any more.
        plan = self._as_reset()
        moved = [each._replace(before=each.after) for each in plan.moves]
        guard.check()
        replace(guard, plan=replace(plan, moves=moved)).put()
        return replace(self.growth, stage=Stage.SETTLING, forms={}, copied={}, owners=())

    def _check_offsets(self) -> None:
        """Stop if a worker ran since the offsets were read: the guard would set them back."""
        known = self.facts.state.committed
        with closing(CommittedOffsets(self.config)) as offsets:
            found = offsets.read(self.plan.app_id, frozenset(known), Stability.LATEST, ADMIN_S_MAX)
        if found != known:
            raise DataAtRisk(
                f"A worker of {self.plan.app_id} ran while the command was reading the tables. No "
                "state was moved. Stop all workers, and run the command again."
            )

    def _as_reset(self) -> ResetPlan:
        """Return the offsets with which the application goes on, as a reset that keeps tables."""
        moves: list[Move] = []
        stays: dict[Partition, Stay] = {}
        state = self.facts.state
        for name in sorted(self.facts.inputs | self.facts.between):
            grown = self.facts.topics[name]
            for number in range(grown.before):
                partition = Partition(name, number)
                last = _last(state, partition)
                moves.append(Move(partition, last.offset, self._position(partition, last.offset)))
                stays[partition] = Stay(last.metadata, last.tables)
                marker = parse(last.metadata)
                begun = "" if marker is None else replace(marker, attempts=0).encode()
                for other in range(number + grown.before, grown.count, grown.before):
                    stays[Partition(name, other)] = Stay(begun, last.tables)
        new = sorted(each for each in stays if each.number >= self.plan.before)
        starts = asyncio.run(self._starts(new))
        for each in new:
            at = state.committed.get(each)
            known = None if at is None else at.offset  # of an interrupted run, or of a reset
            after = self._position(each, starts[each] if known is None else known)
            moves.append(Move(each, known, after))
        return ResetPlan(
            self.plan.app_id,
            moves,
            (),
            (),
            (),
            (),
            is_unfinished=True,
            stays=stays,
            tables=Tables.KEPT,
            topic_ids=state.topic_ids,
            again=Again(),
        )

    async def _starts(self, partitions: Collection[Partition]) -> dict[Partition, int]:
        with closing(Admin(self.config)) as admin:
            return await admin.earliest(partitions)

    def _position(self, partition: Partition, committed: int) -> int:
        """Return where a partition goes on: behind what was sent again, if it was."""
        copied = self.growth.copied.get(partition)
        return committed if copied is None else copied.end

    def _mover(self, source: Any) -> Mover:
        form = self.growth.forms.get(str(source.name), "json")
        rows = _rows_of(self.app, source, form, self.find, self.tell)
        return Mover(self.config, rows, form, self.plan.before, self.plan.count)

    def _move_tables(self, writer: ToolWriter, guard: Guard) -> None:
        sources = {str(each.name): each for each in self.runtime.state_registry.sources()}
        for table in self.plan.tables:
            if passes_on_alone(self.runtime, sources[table]):
                continue  # it is empty
            mover = self._mover(sources[table])
            self.tell(f"moving the rows of {table}")
            every = [Partition(mover.rows.topic, number) for number in range(mover.before)]
            for partition, is_copied in [*steps(self.growth, every)]:
                at = self.growth.copied.get(partition)
                known = Remembered(at)
                if not is_copied:
                    for copies in mover.copies(partition.number, at):
                        self.rows += len(copies.left)
                        growth = self.growth.with_copied(partition, copies.copied)
                        self._write(writer, guard, copies.written, growth)
                        known.add(copies)
                at = self.growth.copied[partition]
                for deleted in mover.deletions(partition.number, at.end, known):
                    self._write(writer, guard, [deleted], self.growth)
                growth = self.growth.with_copied(partition, at._replace(is_cleaned=True))
                self._write(writer, guard, [], growth)

    def _write(
        self,
        writer: ToolWriter,
        guard: Guard,
        records: Collection[Outgoing | OutgoingRows],
        growth: Growth,
    ) -> None:
        """Write records together with how far the move is then."""
        if not writer.holds_id:
            take_over(writer, guard)
        writer.write([*records, self._noted(growth)])

    def _carry_over(self, writer: ToolWriter, guard: Guard) -> None:
        """Send again what the application has sent to itself and not read yet."""
        for name in sorted(self.facts.between):
            for number in range(self.plan.before):
                partition = Partition(name, number)
                start = {partition: _last(self.facts.state, partition).offset}
                if partition in self.growth.copied or unread_stray(
                    self.config, start, self.plan.count
                ):
                    self._send_again(writer, guard, partition, self.plan.count)

    def _carry_back(self, writer: ToolWriter, guard: Guard) -> None:
        """Send unread records from new partitions to the end of their old ones."""
        before, count = self.plan.before, self.plan.count
        if not any(each.topic in self.facts.between for each in self.growth.copied):
            return
        self._carry_over(writer, guard)  # to its end, so that the order of each key stays
        for topic, number in sorted(self.growth.copied):
            others = new_partitions(number, before, count) if number < before else ()
            for other in others:
                self._send_again(writer, guard, Partition(topic, other), before)

    def _send_again(
        self, writer: ToolWriter, guard: Guard, partition: Partition, count: int
    ) -> None:
        """Send all that is unread in a partition to where it belongs among ``count``."""
        at = self.growth.copied.get(partition)
        if at is not None and at.position >= at.end:
            return
        start = _last(self.facts.state, partition).offset if at is None else at.position
        for piece in pieces(self.config, partition, start, None if at is None else at.end):
            records = [*self._records_again(piece.runs, piece.end, count)]
            growth = self.growth.with_copied(partition, Copied(piece.position, piece.end))
            self._write(writer, guard, records, growth)

    def _records_again(self, runs: Collection[Any], end: int, count: int) -> Iterator[Outgoing]:
        before = self.plan.before
        for run in runs:
            old = run.number % before
            for index, key in enumerate(run.keys):
                if run.offsets[index] < end:
                    chosen = partition_for(key, count)
                    if chosen is None or chosen % before != old:
                        chosen = old  # the application chose it by itself
                    value, at_ms = run.values[index], run.kafka_timestamps[index]
                    headers = None if run.headers is None else run.headers[index]
                    yield Outgoing(run.topic, chosen, key, value, at_ms, headers)


def _last(state: PresentState, partition: Partition) -> KeptPosition:
    """Return where the application was in a partition, without the guard of an earlier run."""
    at, kept = state.committed[partition], state.kept.get(partition)
    tables = None if kept is None else kept.tables
    return KeptPosition("", at.offset or 0, unguarded(at.metadata), is_last=True, tables=tables)
