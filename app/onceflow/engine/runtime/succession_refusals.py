"""What a version cannot have that begins behind another one: its results would be wrong."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from onceflow.decisions.succession import ALONE, Role
from onceflow.engine.clients.positions import Positions
from onceflow.engine.records.agent_inspection import calling_agents
from onceflow.engine.stores.by_clock import Clock
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.changelog import next_timestamps
from onceflow.limits import ADMIN_S_MAX
from onceflow.settings import SilentCalls

if TYPE_CHECKING:
    from onceflow.engine.runtime.parts import Parts


def refuse_loud(parts: Parts, role: Role) -> None:
    """Refuse what has effects although the application is silent, or writes elsewhere.

    Raises:
        ConfigError: it names them; exit 2.
    """
    by_wall = [
        each.name
        for each in parts.tables()
        if each.kind.clock is Clock.WALL and each.closes_windows()
    ]
    if by_wall and role is not ALONE:
        raise ConfigError(
            f"Wall-clock timers ({', '.join(by_wall)}) are not supported in a blue/green upgrade: "
            f"when {parts.app.conf.id} replaces {role.other}, a timer could fire in both versions "
            "or in neither. No records were processed. Use event-time timers, or stop the old "
            "version and start the new one without after=. See app/docs/blue-green.md."
        )
    calling = calling_agents(parts.app)
    if calling and parts.settings.silent_calls is SilentCalls.REFUSE:
        raise ConfigError(
            f"These agents may call external services: {calling}. {parts.app.conf.id} reprocesses "
            "the input from the beginning, and would repeat the calls for every past record. No "
            "records were processed. If that is harmless, add --with-calls (the setting "
            "silent_calls='allow'). Otherwise, first make the agents skip the calls while "
            "app.is_silent is true, and then add the option. See app/docs/blue-green.md."
        )


async def refuse_moved_keys(parts: Parts, other: str) -> None:
    """Refuse to build tables from topics whose keys have moved to other partitions.

    The former version took their rows along when it got more partitions. Whoever reads everything
    again has a part of them where the key was first, and the rest where it is now.

    Raises:
        ConfigError: it names the topics; exit 2.
    """
    growth = await Positions(other, parts.clients, parts.declarations).growth()
    if growth is None:
        return
    tables = [each for each in parts.tables() if not each.is_global]
    feeding = parts.partition_counts.keys() & frozenset().union(*map(parts.graph.feeds, tables))
    grown = {**growth.earlier, **growth.topics}
    old = [Partition(name, n) for name in grown.keys() & feeding for n in range(grown[name].before)]
    starts = await parts.clients.admin.earliest(old)
    first = await asyncio.to_thread(next_timestamps, parts.clients.config, starts, ADMIN_S_MAX)
    if moved := {at.topic for at, ms in first.items() if ms is not None and ms < growth.since_ms}:
        raise ConfigError(
            f"{other} was rescaled, and records from before the rescale remain in "
            f"{', '.join(sorted(moved))}. {parts.app.conf.id} would find the records of one key in "
            "two partitions, so its state would be wrong. No records were processed. Repartition "
            "the input: let the agents read app.group_by(topic, key, name=..., partitions=...). "
            "See app/docs/rescaling.md."
        )
