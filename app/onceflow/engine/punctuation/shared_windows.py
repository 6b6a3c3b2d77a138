"""Decides whether the windows that two agents of one topic use can close between records.

A record must be late for both agents or for neither. If they are merged, they take turns on each
record, and see the same watermark. Otherwise the watermark may advance only at commits.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from onceflow.decisions.dataflow import CALLBACK, Access, Dataflow
from onceflow.decisions.order.order_plan import DisorderCause
from onceflow.engine.ordering.order_reports import report_disorder

if TYPE_CHECKING:
    from onceflow.decisions.order.order_plan import OrderPlan
    from onceflow.engine.execution.cursor import SubscriptionCursor
    from onceflow.ids import Partition
    from onceflow.observe.diagnostics import DiagnosticReporter


def is_close_order_visible(
    flow: Dataflow, windows: Collection[str], timers: Collection[str]
) -> bool:
    """Return whether timers or agents could tell that these windows close only at commits."""
    used_by_timers = {*timers}.union(*[flow.downstream_tables[each] for each in timers])
    written = set[str]().union(*[flow.downstream_tables[each] - {each} for each in windows])
    users = [user for each in written for user in flow.get_processors(Access.USES, each)]
    is_used_by_agent = not all(each.startswith(CALLBACK) for each in users)
    return is_used_by_agent or not used_by_timers.isdisjoint(written.union(windows))


def check_readers_take_turns(
    table: str,
    readers: Mapping[Partition, Sequence[SubscriptionCursor]],
    order: OrderPlan,
    diagnostics: DiagnosticReporter,
) -> bool:
    """Return whether all readers of a shared window's inputs are merged, and warn if not."""
    for partition, cursors in readers.items():
        merge = order.merges.get(partition.topic, ())
        if not all(each.is_ordered and (partition.topic, each.owner) in merge for each in cursors):
            report_disorder(
                diagnostics,
                partition.topic,
                DisorderCause.SHARED,
                meaning=f"two agents of one topic use {table}, and not all readers of "
                f"{partition.topic} are merged. Windows therefore close only at commits, so in a "
                "backlog, agents and callbacks can miss their contents or results",
                action=f"use {table} in only one agent of each topic",
                is_refused=partition.topic in order.explicit_merges | order.timer_topics,
            )
            return False
    return True
