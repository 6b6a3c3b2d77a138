"""Per-topic idle timeouts, as in ``app.topic("rides", idle_after=60)``."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from mode.utils.times import want_seconds

from onceflow.decisions.event_time.watermarks import PartitionIdleTimeout
from onceflow.decisions.topic_patterns import for_each_topic
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.topology.dataflow_graph import DataflowGraph


def get_idle_timeout(context: WorkerContext, topic: str) -> PartitionIdleTimeout:
    """Return the idle timeout that the application has set for a topic, or else the default."""
    return context.topology.idle_timeouts.get(topic) or _get_default(context)


def get_inherited_idle_timeout(
    context: WorkerContext, graph: DataflowGraph, topic: str
) -> PartitionIdleTimeout:
    """Return the idle timeout of a topic, as it applies behind repartitions and sends.

    The topic of a repartition or join has the longest timeout of its sources.
    """
    default, declared = _get_default(context), context.topology.idle_timeouts
    if not declared:
        return default
    roots = graph.find_origin_topics([topic]).difference(graph.origins)
    timeouts = [declared.get(each, default) for each in roots] or [default]
    return declared.get(topic) or PartitionIdleTimeout(
        max(each.idle_after_ms for each in timeouts), all(each.is_exact for each in timeouts)
    )


def get_longest_declared_timeout_ms(
    context: WorkerContext, graph: DataflowGraph, topics: Iterable[str]
) -> int:
    """Return the longest ``idle_after=`` that applies behind these topics, or 0."""
    timeouts = {get_inherited_idle_timeout(context, graph, each) for each in topics}
    return max((each.idle_after_ms for each in timeouts - {_get_default(context)}), default=0)


def _get_default(context: WorkerContext) -> PartitionIdleTimeout:
    return PartitionIdleTimeout(context.settings.idle_after_ms)


def set_idle_timeout(context: WorkerContext, topics: Iterable[str], idle_after: Any) -> None:
    """Validate and record the idle timeout that the application sets for these topics."""
    try:
        idle_timeout = PartitionIdleTimeout(round(want_seconds(idle_after) * 1000), is_exact=True)
    except TypeError, ValueError, OverflowError:
        idle_timeout = PartitionIdleTimeout(-1)
    if idle_timeout.idle_after_ms < 0:
        raise ConfigError(
            f"idle_after={idle_after!r} is not a valid duration. No records were processed. Pass "
            "seconds or a timedelta."
        )

    def register(name: str) -> None:
        known = context.topology.idle_timeouts.setdefault(name, idle_timeout)
        if known != idle_timeout:
            both = " and ".join(f"{e.idle_after_ms / 1000:.15g}" for e in (known, idle_timeout))
            raise ConfigError(
                f"The topic {name} is declared twice with different values of idle_after: {both} "
                "seconds. No records were processed. Use the same value in both declarations, or "
                "set it in only one."
            )

    for_each_topic(topics, register)
