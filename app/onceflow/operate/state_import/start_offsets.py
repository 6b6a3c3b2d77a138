"""Decides where the input continues after an import.

An export includes the input up to some point. Starting earlier counts records twice, and starting
later loses them. Only the user knows that point, so an import never chooses it while records are
waiting. It also moves no offset on which other state depends; that is the job of a reset.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace

from onceflow.decisions.commit.partition_takeover import OffsetResetPolicy
from onceflow.decisions.harms import Harm, HarmName
from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX
from onceflow.engine.runtime.runtime import EngineRuntime
from onceflow.engine.runtime.topology_description import (
    EdgeKind,
    TopologyEdge,
    describe_topology,
    find_reachable_nodes,
)
from onceflow.errors import ConfigError, Unreachable
from onceflow.ids import Partition
from onceflow.limits import ADMIN_S_MAX
from onceflow.operate.replay.finished_records import list_key_orders
from onceflow.operate.reset.planning import ResetPlan, ResetRequest, ResetStartPosition, plan_reset
from onceflow.operate.state_import.position_checks import find_busy_at, find_newer_than_file
from onceflow.operate.stopped_app.guards import IMPORT_GUARD, strip_offset_guard
from onceflow.operate.stopped_app.lockout_plan import TableResetMode
from onceflow.operate.stopped_app.state import StoppedAppState
from onceflow.operate.undelivered_rows import find_undelivered_rows


@dataclass(frozen=True, slots=True)
class ExportEnd:
    """The first input that a file does not include. ``position`` is None if nobody said."""

    position: ResetStartPosition | None = None
    time_ms: int | None = None
    offsets: Mapping[Partition, int] = field(default_factory=dict[Partition, int])


class StartPlanner:
    """Plans the offsets for an import into ``table``, which ``inputs`` write."""

    def __init__(
        self,
        runtime: EngineRuntime,
        table: str,
        inputs: Collection[str],
        end: ExportEnd,
        state: StoppedAppState,
    ) -> None:
        self._runtime, self._table, self._end, self._state = runtime, table, end, state
        self._edges = [e for e in describe_topology(runtime).edges if e.kind is not EdgeKind.LOGS]
        reverse = [TopologyEdge(each.end, each.start, each.kind) for each in self._edges]
        ends = [f"topic:{each}" for each in inputs]
        if not runtime.app.tables[table].is_global:
            ends.append(f"table:{table}")
        upstream = find_reachable_nodes(ends, reverse)
        self._feeds = {
            each
            for each in state.bounds
            if f"topic:{each.topic}" in upstream and each.topic not in state.followed
        }
        self._known = {p: at.offset for p, at in state.kept.items()}
        for partition, at in state.committed.items():
            backup = state.kept.get(partition)
            if at.offset is not None and (
                at.metadata or not (backup and backup.is_rewound_to(at.offset))
            ):
                self._known[partition] = at.offset

    def plan(self, *, keeps_entries: bool) -> ResetPlan:
        """Return the offsets, and the reasons to refuse. This call does blocking I/O.

        ``keeps_entries`` says whether the table will have entries that are not from the file.
        """
        state, end = self._state, self._end
        movable = {each for each in self._feeds if not self._is_internal(each.topic)}
        if others := end.offsets.keys() - movable:
            raise ConfigError(
                f"--offset names {_format(others)}, which is no input of {self._table}. Nothing "
                "was changed."
            )
        now = {each: self._get_position(each) for each in state.bounds}
        waiting = self._fetch_waiting({each: now[each] for each in self._feeds})
        starts = now | {p: self._choose_start(p, now[p], waiting.get(p)) for p in movable}
        changed = {p: at for p, at in starts.items() if at != self._known.get(p)}
        request = ResetRequest(ResetStartPosition.KEPT, None, changed, tables=TableResetMode.KEPT)
        plan = plan_reset(self._runtime.app.conf.id, request, state, IMPORT_GUARD)
        guard = f"{IMPORT_GUARD} for {self._table}"
        moved = [p for p in changed if starts[p] != now[p] or not self._known]
        refusals = [
            *plan.refusals,
            *self._iter_other_imports(guard),
            *self._iter_undecided(waiting, movable),
            *self._iter_forbidden_moves(moved, keeps_entries=keeps_entries),
        ]
        stays = {
            p: at._replace(delay_ms=kept.delay_ms, held_ms=kept.held_ms) if kept else at
            for p, at in plan.stays.items()
            for kept in [state.kept.get(p)]
        }
        # Unlike a reset, an import must not make workers accept topics that have changed.
        return replace(plan, guard=guard, refusals=refusals, stays=stays, known_topics=frozenset())

    async def find_harms(self, plan: ResetPlan, written_ms: int | None) -> list[Harm]:
        """Return the signs of a wrong offset. ``written_ms`` is when the file was last changed."""
        admin, end, harms = self._runtime.clients.admin, self._end, list[Harm]()
        starts = {
            p: at for p, _, at in plan.moves if p in self._feeds and not self._is_internal(p.topic)
        }
        if written_ms and (newer := await find_newer_than_file(admin, starts, written_ms)):
            text = (
                f"{_format(newer)} would continue after records that are newer than the file, so "
                f"{self._table} would lack them. Check --to and --offset, or use a newer export."
            )
            harms.append(Harm(HarmName.SKIPPED_INPUT, text))
        timed = starts.keys() - end.offsets.keys()
        if end.time_ms and (busy := await find_busy_at(admin, timed, end.time_ms)):
            text = (
                f"{_format(busy)} received records within seconds of --to. Those that were on "
                "their way to the database would be lost or count twice. Use --offset with offsets "
                "that the database has stored, or pause the producers for the export."
            )
            harms.append(Harm(HarmName.INEXACT_START, text))
        skipped = {p.topic for p, at in starts.items() if at > self._get_position(p)}
        reached = find_reachable_nodes([f"topic:{each}" for each in skipped], self._edges)
        own = {each.finished.name for each in list_key_orders(self._runtime.app)} | {self._table}
        if empty := [
            each.table
            for each in self._state.changelogs
            if f"table:{each.table}" in reached and not each.offsets and each.table not in own
        ]:
            text = (
                f"All agents skip the earlier records of {', '.join(sorted(skipped))}, so these "
                f"tables would lack them too: {', '.join(empty)}. Accept this if you import them "
                "from the same point before you start the workers."
            )
            harms.append(Harm(HarmName.UNFILLED_TABLES, text))
        offsets = {partition: after for partition, _, after in plan.moves}
        return harms + await find_undelivered_rows(self._runtime, self._state, offsets)

    def _is_internal(self, topic: str) -> bool:
        return topic in self._state.between or topic.endswith(REPARTITION_SUFFIX)

    def _get_position(self, partition: Partition) -> int:
        """Return where a partition continues if the file includes none of the waiting records."""
        topic, (low, high, _) = partition.topic, self._state.bounds[partition]
        is_skipped = self._runtime.context.reset_policy is OffsetResetPolicy.LATEST and not (
            partition in self._feeds
            or topic in self._state.followed
            or self._is_internal(topic)
            or Partition(topic, 0) in self._known
        )
        return self._known.get(partition, high if is_skipped else low)

    def _fetch_waiting(self, positions: Mapping[Partition, int]) -> dict[Partition, int]:
        """Return the timestamp of the next record in each partition that has one."""
        clients, bounds = self._runtime.clients, self._state.bounds
        behind = {p: at for p, at in positions.items() if bounds[p].low <= at < bounds[p].high}
        found = clients.factories.next_timestamps(clients.config, behind, ADMIN_S_MAX)
        if missing := behind.keys() - found.keys():
            raise Unreachable(f"{_format(missing)} could not be read. Nothing was changed.")
        backlog = {p: 0 for p, at in positions.items() if at < 0}
        return backlog | {p: at_ms for p, at_ms in found.items() if at_ms is not None}

    def _choose_start(self, partition: Partition, position: int, next_ms: int | None) -> int:
        end, (low, high, at_time) = self._end, self._state.bounds[partition]
        if partition in end.offsets:
            return end.offsets[partition]
        if end.position is ResetStartPosition.EARLIEST:
            return low
        if end.time_ms is None:
            return position
        start = high if at_time is None else min(at_time, high)
        if start == low > 0 and self._known.get(partition) != low:
            raise ConfigError(
                f"Kafka has deleted the records of {_format([partition])} before offset {low}, and "
                "some of them may be newer than --to. Nothing was changed. Use a newer export. If "
                f"the file includes them all, add --offset {partition.topic}:{partition.number}="
                f"{low}."
            )
        # Perhaps only transaction markers and aborted records lie between the two.
        is_same = low <= position <= start and (next_ms is None or next_ms >= end.time_ms)
        return position if is_same else start

    def _iter_other_imports(self, guard: str) -> Iterator[str]:
        for other in sorted({each.partition(" (")[0] for each in self._state.guards}):
            if other.startswith(IMPORT_GUARD) and other != guard:
                yield f"the import into {other.split()[-1]} is unfinished: run that command again"

    def _iter_undecided(
        self, waiting: Mapping[Partition, int], movable: set[Partition]
    ) -> Iterator[str]:
        end = self._end
        undecided = waiting.keys() - end.offsets.keys()
        if undecided and end.position is None:
            yield (
                f"records are waiting in {_format(undecided)}, and the file may already include "
                "some: add --to TIME with the time of the export, or --to kept if it includes none"
            )
        elif end.position is not ResetStartPosition.KEPT and (own := undecided - movable):
            yield (
                f"earlier input is still on its way through {_format(own)}: let the workers "
                "process it first"
            )

    def _iter_forbidden_moves(
        self, moved: Collection[Partition], *, keeps_entries: bool
    ) -> Iterator[str]:
        state = self._state
        reached = find_reachable_nodes([f"topic:{each.topic}" for each in moved], self._edges)
        # A table whose input is unknown may depend on any offset.
        inputs = [f"topic:{e.topic}" for e in state.bounds if not self._is_internal(e.topic)]
        unaffected = find_reachable_nodes(inputs, self._edges) - reached
        has_state = keeps_entries or any(
            each.offsets and each.table != self._table and f"table:{each.table}" not in unaffected
            for each in state.changelogs
        )
        last = [at for p in moved for at in (state.committed[p], state.kept.get(p)) if at]
        if moved and (has_state or any(strip_offset_guard(each.metadata) for each in last)):
            yield (
                f"the application's state is not at the position where the file ends in "
                f"{_format(moved)}: start over from there with 'onceflow reset MODULE:APP --to "
                "TIME --accept lost_input --execute', which empties all tables, and then import "
                "each table"
            )


def _format(partitions: Collection[Partition]) -> str:
    topic, number = min(partitions)
    return f"{topic}[{number}]" + (
        f" and {len(partitions) - 1} more" if len(partitions) > 1 else ""
    )
