"""Collects the facts from which a reset is planned, and carries out the plan.

Collecting changes nothing. The order of the steps of the plan lets it be killed at any moment:

1. Fence incarnations that did not release their partitions. If such a process was only suspended,
it can write nothing more when it wakes up.

2. Set the guard: give the committed offsets metadata that no worker accepts. Kafka allows this only
while the group has no members. From now on, workers that start exit with code 4. The positions that
the application keeps itself get the guard too, because Kafka deletes offsets after a week.

3. Write a tombstone to the changelogs for each row, and a discard for each member of a set.

4. Write the new positions that the application keeps itself, and take back its notes about topics.
Remove the local stores of this machine, and the pinned topic ids (``topics.json``).

5. Replace the guard by the new offsets, in one request.

Repeating all steps has the same result, so an interrupted reset simply runs again. The guard names
the run that set it. If a run was suspended meanwhile, it finds the guard of another run, or none if
the application works again. Then it changes nothing more.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any
from uuid import uuid4

from onceflow.decisions.commit.marker import KeptPosition
from onceflow.decisions.replay_checkpoints import reset_note
from onceflow.engine.clients.context import moments_topic, positions_topic, wall_ms
from onceflow.engine.clients.kafka_clients import transactional_id, transactional_ids
from onceflow.engine.clients.offset_backup import no_note_of_topic, record_of
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.engine.runtime.topology_description import topology_of
from onceflow.engine.stores.topic_id_check import FILE_NAME
from onceflow.engine.tables.row_layouts import shape_of
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition
from onceflow.kafka.admin import Admin, describe_group
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.offsets import CommittedOffsets, Stability, commit_from_outside
from onceflow.kafka.producer import Outgoing, ToolWriter, fence
from onceflow.limits import ADMIN_S_MAX, FENCE_S_MAX, OFFSETS_S_MAX, TOMBSTONES_MAX
from onceflow.operate.lag import asking, kept_positions, read_decided
from onceflow.operate.progress import Tell, progress
from onceflow.operate.reset.planning import (
    EMPTYING,
    GUARD,
    Bounds,
    Changelog,
    PresentState,
    ResetPlan,
    ResetWish,
    StartAt,
    Tables,
)
from onceflow.operate.state.changelog_rows import TableRows
from onceflow.state.directory import MARKER_NAME, StoreDirectory


async def look(app: Any, wish: ResetWish, in_doubt: Sequence[str]) -> PresentState:
    runtime = runtime_of(app)
    config = runtime.clients.config
    async with asking(config) as (admin, offsets):
        await app.tables.add_former_timers(admin)
        every = await admin.partitions()
        kept = await kept_positions(config, admin, app.conf.id, every)
        found, is_pending = await read_decided(
            offsets, app.conf.id, every, OFFSETS_S_MAX, ADMIN_S_MAX
        )
        topics = _topics_read(app) | {each.topic for each in kept.positions}
        committed = {
            partition: at
            for partition, at in found.items()
            if at.offset is not None or partition.topic in topics
        }
        existing = [each for each in committed if each in every]
        changelogs = {
            each.name: each.changelog_topic_name for each in runtime.state_registry.sources()
        }
        own = sorted(each for each in every if each.topic in changelogs.values())
        spans = {p: marks.high - marks.low for p, marks in (await admin.watermarks(own)).items()}
        partitions = {
            topic: [each for each in own if each.topic == topic] for topic in changelogs.values()
        }
        return PresentState(
            committed,
            await _bounds(admin, existing, wish),
            (await describe_group(admin, app.conf.id)).members,
            await _with_open_transactions(admin, own),
            is_pending,
            in_doubt,
            [
                Changelog(table, topic, partitions[topic], sum(spans[p] for p in partitions[topic]))
                for table, topic in sorted(changelogs.items())
            ],
            store_directories(app),
            kept.positions,
            kept.topic_ids,
            runtime.state_registry.followed,
            frozenset(runtime.context.repartition_topics),
            frozenset(
                str(topic)
                for join in runtime.state_registry.table_joins
                if join.left.followed or join.right.followed
                for topic in join.topics
            ),
            topology_of(runtime),
            kept.made_again,
            kept.known_topics,
            Partition(moments_topic(app.conf.id), 0) in every,
        )


def _topics_read(app: Any) -> frozenset[str]:
    """Return the topics that agents read by name, even those without a committed offset."""
    channels = [agent.channel for agent in app.agents.values()]
    return frozenset(
        topic for channel in channels if hasattr(channel, "topics") for topic in channel.topics
    )


async def _with_open_transactions(admin: Admin, partitions: list[Partition]) -> list[Partition]:
    # In this order, an end that moves in between looks like an open transaction. In the other
    # order, an open transaction could be missed.
    stable = await admin.last_stable_offsets(partitions)
    ends = await admin.end_offsets(partitions)
    return [each for each in partitions if stable[each] < ends[each]]


async def _bounds(
    admin: Admin, partitions: Sequence[Partition], wish: ResetWish
) -> Mapping[Partition, Bounds]:
    marks = await admin.watermarks(partitions)
    at_time: dict[Partition, int | None] = {}
    if wish.start_at is StartAt.TIME and wish.time_ms is not None:
        at_time = await admin.offsets_for_times(dict.fromkeys(partitions, wish.time_ms))
    return {p: Bounds(m.low, m.high, at_time.get(p)) for p, m in marks.items()}


def store_directories(app: Any) -> list[Path]:
    """Return the directories on this machine with stores of the application, for all its workers.

    A supervisor gives each of its workers the folder ``worker-<number>`` in the data directory.
    """
    own = Path(app.conf.appdir)
    datadir = Path(app.conf.datadir)
    places = [own / "onceflow"]
    if own.is_relative_to(datadir):
        inner = own.relative_to(datadir)
        places += [each / inner / "onceflow" for each in sorted(datadir.glob("worker-*"))]
    return [each for each in places if each.is_dir()]


WRITER = "reset"
"""Part of the transactional id that all resets and rescales of an application share. So a later one
fences an earlier one."""


def end_earlier_reset(app: Any) -> None:
    """Abort the transaction of a reset that was killed, so that nobody waits for it. Blocks."""
    fence(runtime_of(app).clients.config, transactional_id(app.conf.id, WRITER), FENCE_S_MAX)


def do_reset(app: Any, plan: ResetPlan, tell: Tell) -> dict[str, int]:
    """Reset an application, and return how many rows each table had. Blocks.

    Raises:
        OutcomeUnknown, Unreachable: Kafka did not answer. Run it again.
    """
    config = runtime_of(app).clients.config
    for incarnation in plan.to_fence:
        # The guard will replace the markers that name these incarnations, so fence them first.
        tell(f"fencing worker instance {incarnation}, which did not release its partitions")
        for each in transactional_ids(plan.app_id, incarnation):
            fence(config, each, FENCE_S_MAX)
    tell("locking the committed offsets, so that no worker can start during the reset")
    guard = Guard(config, plan, f"{GUARD} ({uuid4()})")
    guard.put()
    emptied = _empty_changelogs(app, plan, guard, tell)
    guard.check()
    for directory in plan.directories:
        tell(f"removing the state stores in {directory}")
        remove_stores(directory)
    for directory in store_directories(app):
        (directory / FILE_NAME).unlink(missing_ok=True)
    tell("committing the new offsets")
    guard.check()
    moved = {move.partition: (move.after, plan.stays[move.partition].marker) for move in plan.moves}
    commit_from_outside(config, plan.app_id, moved)
    return emptied


@dataclass(frozen=True, slots=True)
class Guard:
    """The guard of one run; it begins with ``text`` in every partition."""

    config: ClientConfig
    plan: ResetPlan
    text: str

    def of(self, partition: Partition) -> str:
        """Return the metadata that guards a partition."""
        is_emptying = self.plan.tables is Tables.EMPTIED
        return f"{self.text} {EMPTYING if is_emptying else self.plan.stays[partition].marker}"

    def put(self) -> None:
        """Write the guard, which keeps workers from starting."""
        at = {m.partition: m.after if m.before is None else m.before for m in self.plan.moves}
        guarded = {p: (offset, self.of(p)) for p, offset in at.items()}
        commit_from_outside(self.config, self.plan.app_id, guarded)

    def check(self) -> None:
        """Stop if the guard of this run is gone."""
        partitions = frozenset(move.partition for move in self.plan.moves)
        with closing(CommittedOffsets(self.config)) as offsets:
            found = offsets.read(self.plan.app_id, partitions, Stability.LATEST, ADMIN_S_MAX)
        if not all(each.metadata.startswith(self.text) for each in found.values()):
            raise DataAtRisk(
                f"Another reset or rescale of {self.plan.app_id} started after this command, so "
                "this command has stopped. Let the other command finish, and then check the "
                "application's offsets with 'onceflow lag'. If the other command is no longer "
                "running, run this command again with --execute."
            )


def _empty_changelogs(app: Any, plan: ResetPlan, guard: Guard, tell: Tell) -> dict[str, int]:
    runtime = runtime_of(app)
    shapes = {each.name: shape_of(each) for each in runtime.state_registry.sources()}
    emptied: dict[str, int] = {}
    with ToolWriter(runtime.clients.config, transactional_id(plan.app_id, WRITER)) as writer:
        # Needed even without rows: it fences another reset that was suspended in the middle.
        take_over(writer, guard)
        writer.write(new_positions(plan, guard.of))
        for table, topic, partitions, _ in plan.changelogs:
            tell(f"emptying {table} ({topic})")
            seen = progress(f"reading {topic}", tell)
            rows = TableRows(table, topic, shapes[table], seen=seen)
            emptied[table] = sum(
                _empty(guard, writer, rows, partition.number, tell) for partition in partitions
            )
        if not writer.holds_id:
            take_over(writer, guard)
        positions = new_positions(plan, lambda partition: plan.stays[partition].marker)
        # Without topic ids, the application has no offset backup topic.
        notes = plan.notes if plan.topic_ids else ()
        writer.write([*positions, *(Outgoing(positions_topic(plan.app_id), 0, *n) for n in notes)])
    return emptied


def new_positions(plan: ResetPlan, metadata_of: Callable[[Partition], str]) -> Iterator[Outgoing]:
    """Yield the records with the new positions, if the application has a topic for them.

    What is noted about topics goes: the next worker takes them as they are. The past ends here.
    """
    if plan.has_past:
        yield Outgoing(moments_topic(plan.app_id), 0, None, reset_note(wall_ms()))
    for name in sorted(plan.known_topics):
        yield Outgoing(positions_topic(plan.app_id), 0, *no_note_of_topic(name))
    for partition, _, offset in plan.moves:
        if (topic_id := plan.topic_ids.get(partition.topic)) is not None:
            tables, metadata = plan.stays[partition].tables, metadata_of(partition)
            kept = KeptPosition(topic_id, offset, metadata, is_last=True, tables=tables)
            yield Outgoing(positions_topic(plan.app_id), 0, *record_of(partition, kept))


def take_over(writer: ToolWriter, guard: Guard) -> None:
    """Take over the shared transactional id, unless another reset has set its guard since."""
    # If another reset has set its guard, end here without fencing that reset.
    guard.check()
    writer.take_over()
    # A reset that sets its guard after this check takes over the id later too, and fences this one.
    guard.check()


def _empty(guard: Guard, writer: ToolWriter, rows: TableRows, number: int, tell: Tell) -> int:
    """Write a tombstone for each row of a changelog partition. Return the number of rows."""
    live: set[bytes] = set()
    for piece in rows.pieces(guard.config, number):
        for part in rows.latest(piece.runs):
            live.difference_update(part)
            live.update(row for row, value in part.items() if value is not None)
    deleted, seen = 0, progress(f"emptying {rows.topic}[{number}]", tell)
    left = iter(live)
    while batch := [*islice(left, TOMBSTONES_MAX)]:
        if not writer.holds_id:
            take_over(writer, guard)
        writer.write([rows.records(number, batch, [None] * len(batch))])
        deleted += len(batch)
        seen(deleted, len(live) - deleted)
    return len(live)


def remove_stores(directory: Path) -> None:
    """Remove the stores in a directory and ``topics.json`` beside them. Leave other files alone."""
    for path in sorted(each.parent for each in directory.glob(f"*/{MARKER_NAME}")):
        StoreDirectory(path).remove()
    (directory / FILE_NAME).unlink(missing_ok=True)
