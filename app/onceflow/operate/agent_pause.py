"""Tells the workers of an application to pause an agent, by a note in its topic of positions."""

from __future__ import annotations

from enum import Enum, auto
from typing import Any

from onceflow.engine.clients.context import positions_topic
from onceflow.engine.clients.kafka_clients import transactional_id
from onceflow.engine.clients.offset_backup import note_of_pause
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.errors import ConfigError
from onceflow.kafka.producer import Outgoing, ToolWriter


class Pause(Enum):
    """What happens to the pause of an agent."""

    BEGINS = auto()
    ENDS = auto()


def tell_workers(app: Any, agent: str, pause: Pause, by: str) -> str:
    """Pause an agent, or let it go on; return its whole name. Blocks.

    ``agent`` may be the last part of the name; ``by`` says who did it.
    """
    names = [str(name) for name in app.agents]
    meant = [name for name in names if agent in (name, name.rpartition(".")[2])]
    if not meant:
        raise ConfigError(
            f"There is no agent {agent!r}. Nothing was changed. The application's agents are: "
            f"{', '.join(sorted(names))}."
        )
    if len(meant) > 1:
        raise ConfigError(
            f"{agent!r} matches {len(meant)} agents. Nothing was changed. Use a full name: "
            f"{', '.join(sorted(meant))}."
        )
    record = note_of_pause(meant[0], by)
    value = record.value if pause is Pause.BEGINS else None
    config = runtime_of(app).clients.config
    with ToolWriter(config, transactional_id(app.conf.id, "pause")) as writer:
        writer.take_over()
        writer.write([Outgoing(positions_topic(app.conf.id), 0, record.key, value)])
    return meant[0]
