"""Keeps the grace period of a deduplication as long as the windows behind it need.

`decisions.event_time.id_retention` has the rules.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from onceflow.decisions.event_time.end_of_input import compute_topic_lag_ms
from onceflow.decisions.event_time.id_retention import IdRetention, find_reached_tables
from onceflow.decisions.event_time.watermark_holds import NO_HOLD
from onceflow.engine.metadata import kinds
from onceflow.engine.stores.table_base import StoredTable
from onceflow.serialization.stored_value import read_write_time_ms

if TYPE_CHECKING:
    from onceflow.decisions.event_time.stage_graph import StageGraph
    from onceflow.decisions.event_time.window_grid import WindowGrid
    from onceflow.engine.event_time.ttl_partition import TtlPartition
    from onceflow.engine.stores.state_source import StateSource
    from onceflow.engine.tables.windowed_aggregate import WindowedAggregate
    from onceflow.engine.watermarks.chained_stages import ChainedStages

_SAMPLED_ROWS_MAX: Final = 32


class DeduplicationInterval(NamedTuple):
    """The ``within`` and ``grace`` arguments of ``Stream.deduplicate``."""

    within_ms: int
    grace_ms: int


class _WindowSpan(NamedTuple):
    """For how long after a record's timestamp a table's windows are open, if they close at all."""

    open_ms: int
    closes: bool


def _get_longest_window_ms(grid: WindowGrid) -> int:
    # A calendar period exceeds its nominal length by a clock change, or by a month's 31st day.
    return grid.size_ms if grid.is_regular else grid.size_ms * 11 // 10


def _find_window_span(source: StateSource) -> _WindowSpan | None:
    """Return None unless ``source`` is a windowed table, an aggregate or a stream-stream join."""
    if not isinstance(source, StoredTable):
        spec = cast("WindowedAggregate", source).spec
        delay_ms = spec.expires_ms if spec.grace_ms is None else spec.grace_ms
        length_ms = spec.gap_ms or _get_longest_window_ms(spec.grid)
        return _WindowSpan(length_ms + (delay_ms or 0), delay_ms is not None)
    closes = source.can_have_late_records and source.kind.ttl_ms is None
    length_ms = source.kind.window_type.gap_ms
    if source.windows is not None:
        length_ms += _get_longest_window_ms(source.windows.grid)
    if not closes:
        return _WindowSpan(length_ms, closes=False) if length_ms else None
    return _WindowSpan(length_ms + source.callback_delay_ms, closes=True)


def compute_window_grace_ms(
    graph: StageGraph, sources: Iterable[StateSource], table: str, outputs: Iterable[str]
) -> int:
    """Return how old a record can be that a window behind the deduplication ``table`` accepts."""
    flow = graph.flow
    spans = {each.name: span for each in sources if (span := _find_window_span(each))}
    closing = {name for name, span in spans.items() if span.closes}
    return max(
        [
            spans[name].open_ms
            + graph.holds.get(name, NO_HOLD).longest_ms
            + compute_topic_lag_ms(flow, flow.get_feeds(name), frozenset())
            for name in find_reached_tables(flow, table, outputs, closing) & spans.keys()
        ],
        default=0,
    )


def _infer_grace_ms(part: TtlPartition, interval: DeduplicationInterval) -> int:
    """Return the grace period of ids that have no `IdRetention`, as after a rescale.

    An entry has its record's timestamp and its expiry time. If none is left, or ``within`` has
    grown beyond their lifetime, assume no more than the default grace period.
    """
    rows = [row for _, row, _ in islice(part.iter_rows(), _SAMPLED_ROWS_MAX)]
    kept_ms = [(read_write_time_ms(row) or 0) - part.codec.decode_value(row) for row in rows]
    grace_ms = min(kept_ms, default=0) - interval.within_ms
    return min(interval) if grace_ms < 0 else grace_ms


class _KnownRetention(NamedTuple):
    graph: StageGraph
    store: object
    retention: IdRetention


class IdRetentionTracker:
    """Provides and stores the `IdRetention` of each partition of one deduplication table.

    Attributes:
        outputs: The internal topics that get the records without duplicates.
    """

    def __init__(self, table: str, stages: ChainedStages) -> None:
        self._table = table
        self._stages = stages
        self._known: dict[int, _KnownRetention] = {}
        self.outputs: list[str] = []

    def get(self, part: TtlPartition, interval: DeduplicationInterval, now_ms: int) -> IdRetention:
        """Return a partition's retention. A change is stored in the current transaction."""
        known = self._known.get(part.number)
        if known is None or known.store is not part.store:
            stored = self._stages.metadata.get(kinds.ID_RETENTION, (self._table, part.number))
        elif known.graph is self._stages.graph:
            return known.retention
        else:
            stored = known.retention
        return self._update(part, stored, interval, now_ms)

    def _update(
        self,
        part: TtlPartition,
        stored: IdRetention | None,
        interval: DeduplicationInterval,
        now_ms: int,
    ) -> IdRetention:
        stages = self._stages
        sources = stages.state.list_state_sources()
        windows_ms = compute_window_grace_ms(stages.graph, sources, self._table, self.outputs)
        retention = IdRetention(max(interval.grace_ms, windows_ms))
        if part.dirty or part.store.changelog_position(self._table):
            before = stored or IdRetention(_infer_grace_ms(part, interval))
            retention = before.change_to(retention.current_ms, now_ms, interval.within_ms)
        if retention != stored:
            stages.metadata.put(kinds.ID_RETENTION, (self._table, part.number), retention)
        self._known[part.number] = _KnownRetention(stages.graph, part.store, retention)
        return retention
