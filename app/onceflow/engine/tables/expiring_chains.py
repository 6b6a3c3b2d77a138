"""Lets windows with ``expires=`` close by the watermark if their own clock would be too early.

A callback may write or read other windows, or set timers, also through topics. Only watermarks
order such stages, so that no result is late for the next one. Both ends of a link must use them.
Likewise, only watermarks wait for the new topics of a pattern.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from onceflow.decisions.dataflow import CALLBACK, Access, find_transitive_closure
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.stores.window_expiry import ExpiryTimeSource
from onceflow.engine.topology.dataflow_graph import get_dataflow_graph

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.decisions.dataflow import Edge
    from onceflow.engine.tables.windowed_aggregate import WindowedAggregate


def move_chains_to_watermark(sources: Sequence[StoredTable | WindowedAggregate]) -> None:
    """Change the clock of each table with ``expires=`` that is part of a chain, if it can."""
    movable = [each for each in sources if isinstance(each, StoredTable) and _is_movable(each)]
    stages = [*movable, *filter(_is_stage, sources)]
    emitting = [each.name for each in stages if each.closes_windows()]
    if not movable or not emitting or len(stages) == 1:
        return
    names = {each.name for each in stages}
    edges = get_dataflow_graph(movable[0].app).preview_edges()
    linked: set[str] = set()
    for name in emitting:
        if targets := (_find_reached_tables(edges, CALLBACK + name) & names) - {name}:
            linked |= {name, *targets}
    for table in [each for each in movable if each.name in linked]:
        _move_to_watermark(table)


def move_pattern_readers_to_watermark(
    app: AppT, sources: Sequence[StoredTable | WindowedAggregate]
) -> None:
    """Change the clock of each table and aggregate with ``expires=`` that a pattern feeds."""
    patterns = get_context(app).topology.patterns
    if not patterns or not any(e.can_have_late_records and not e.follows_clock for e in sources):
        return
    edges = get_dataflow_graph(app).preview_edges()
    reached = {table for pattern in patterns for table in _find_reached_tables(edges, pattern)}
    for source in [each for each in sources if each.name in reached]:
        if not isinstance(source, StoredTable):
            source.move_to_watermark()
        elif _is_movable(source):
            _move_to_watermark(source)


def _move_to_watermark(table: StoredTable) -> None:
    table.set_kind(table.kind._replace(time_source=ExpiryTimeSource.TASK))
    table.context.topology.on_change()


def _is_movable(table: StoredTable) -> bool:
    is_expiring = table.kind.time_source is ExpiryTimeSource.PARTITION
    return is_expiring and table.uses_record_time and not table.is_replicated


def _is_stage(source: StoredTable | WindowedAggregate) -> bool:
    """Return whether the source closes windows or fires callbacks by the watermark."""
    is_silent_ttl = (
        isinstance(source, StoredTable)
        and source.kind.ttl_ms is not None
        and not source.closes_windows()
    )
    return source.follows_clock and not (is_silent_ttl or source.materialized_topics)


def _find_reached_tables(edges: Iterable[Edge], start: str) -> set[str]:
    """Return the tables that a callback uses, or an agent that a callback or a topic reaches."""
    flows: dict[str, list[str]] = {}
    used: dict[str, list[str]] = {}
    for processor, access, target in edges:
        if access is Access.READS:
            flows.setdefault(target, []).append(processor)
        else:
            (flows if access is Access.SENDS else used).setdefault(processor, []).append(target)
    reached = find_transitive_closure([start], flows)
    return {table for processor in reached for table in used.get(processor, ())}
