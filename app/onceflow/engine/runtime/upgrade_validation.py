"""Rejects tables that a new version could not compute correctly from the input."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from onceflow.engine.clients.offset_backup import Positions
from onceflow.engine.stores.expiry import Clock
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import next_timestamps
from onceflow.limits import ADMIN_S_MAX

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.clients.topic_creation import Declarations
    from onceflow.engine.tables.state_registry import StateRegistry
    from onceflow.engine.topology.dataflow_graph import Graph


def refuse_wall_timers(context: Context, state_registry: StateRegistry, other: str) -> None:
    """Refuse wall-clock timers that a new version would have to compute from the input.

    Raises:
        ConfigError: it names them; exit 2.
    """
    by_wall = [
        each.name
        for each in context.unfrozen(state_registry.tables())
        if each.kind.clock is Clock.WALL and each.closes_windows()
    ]
    if by_wall:
        raise ConfigError(
            f"Wall-clock timers ({', '.join(by_wall)}) cannot be computed from the input: when "
            f"{context.app.conf.id} replaces {other}, they would fire for all past records. No "
            "records were processed. Carry them over with upgrade_from=, add new ones with a "
            "rolling restart, or use event-time timers. See app/docs/blue-green.md."
        )


async def refuse_moved_keys(
    context: Context,
    state_registry: StateRegistry,
    graph: Graph,
    clients: Clients,
    declarations: Declarations,
    other: str,
) -> None:
    """Refuse to build tables from topics whose keys have moved to other partitions.

    The former version took their rows along when it got more partitions. Whoever reads everything
    again has a part of them where the key was first, and the rest where it is now.

    Raises:
        ConfigError: it names the topics; exit 2.
    """
    growth = await Positions(other, clients, declarations).growth()
    if growth is None:
        return
    tables = [each for each in context.unfrozen(state_registry.tables()) if not each.is_global]
    feeding = context.partition_counts.keys() & frozenset().union(*map(graph.feeds, tables))
    grown = {**growth.earlier, **growth.topics}
    old = [Partition(name, n) for name in grown.keys() & feeding for n in range(grown[name].before)]
    starts = await clients.admin.earliest(old)
    first = await asyncio.to_thread(next_timestamps, clients.config, starts, ADMIN_S_MAX)
    if moved := {at.topic for at, ms in first.items() if ms is not None and ms < growth.since_ms}:
        raise ConfigError(
            f"{other} was rescaled, and records from before the rescale remain in "
            f"{', '.join(sorted(moved))}. {context.app.conf.id} would find the records of one key "
            "in two partitions, so its state would be wrong. No records were processed. Carry the "
            "tables over with upgrade_from=, or repartition the input: let the agents read "
            "app.group_by(topic, key, name=..., partitions=...). See app/docs/rescaling.md."
        )
