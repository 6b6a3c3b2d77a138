"""Introduces key order to an application that has run without it.

A worker stays out of its group while other members run without its pending topics. The group would
assign an input topic and its pending topic independently, and `check_tasks_not_split` would stop
this worker.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

from onceflow.environment import env
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetReadConsistency
from onceflow.observe.health import HeartbeatSource, WorkerState
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.runtime.component_wiring import EngineComponents

log = EventLogger(__name__)

_RECHECK_S: Final = 1.0
_LOG_INTERVAL_S: Final = 60.0


async def wait_for_key_order_rollout(components: EngineComponents) -> bool:
    """Return when the worker can join its group or is stopping, and whether it has waited."""
    context, logged_s = components.context, None
    if components.intake.poll is not None:
        return False
    for name, agent in [*components.app.agents.items()]:
        if (order := agent.key_order) is None:
            continue
        find = partial(_list_earlier_members, components, *order.source.topics, *order.topic.topics)
        while not context.is_stopping and (
            members := await components.clients.retry_transient_errors(find)
        ):
            if logged_s is None and not context.is_stopping:
                # A rolling restart replaces the next worker only when this one is ready.
                context.health.set_assigned_tasks(())
                context.report_state(WorkerState.RUNNING)
            if logged_s is None or env.monotonic() - logged_s >= _LOG_INTERVAL_S:
                logged_s = env.monotonic()
                log.warning(
                    LogEvent.JOIN_POSTPONED,
                    agent=name,
                    members=members,
                    meaning="other workers run the agent without its pending topic. They "
                    "process all input; this worker joins when they have left",
                    action="continue the rolling restart",
                )
            await asyncio.sleep(_RECHECK_S)
    return logged_s is not None


async def _list_earlier_members(
    components: EngineComponents, source: str, pending: str
) -> list[str]:
    """Return the other members, if they read ``source`` without ``pending``."""
    context, clients = components.context, components.clients
    context.health.record_heartbeat(HeartbeatSource.POLL)  # Nothing polls yet.
    # Assignments are not visible during a rebalance, but the last owners are.
    partitions = {Partition(source, 0), Partition(pending, 0)}
    offsets = await clients.read_offsets(partitions, OffsetReadConsistency.LATEST)
    if len({at.marker and at.marker.incarnation for at in offsets.values()}) == 1:
        return []
    group = await clients.features.describe_group(context.app.conf.id)
    others = {
        member.instance_id or member.member_id: {each.topic for each in member.partitions}
        for member in (group.members if group else ())
        if member.instance_id != context.settings.worker_id  # This worker replaces that one.
    }
    readers = [topics for topics in others.values() if source in topics]
    return [] if readers and all(pending in each for each in readers) else sorted(others)
