"""Pauses or resumes an agent on all workers, by writing a control record to Kafka.

The record goes to the internal topic in which the application also backs up its offsets.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Any

from onceflow.engine.clients.kafka_clients import transactional_id
from onceflow.engine.clients.offset_backup import encode_pause_record
from onceflow.engine.clients.worker_context import offset_backup_topic_name
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError
from onceflow.kafka.cli_transaction_writer import CliTransactionWriter, OutgoingRecord


class PauseAction(Enum):
    """Whether to pause or resume an agent."""

    PAUSE = auto()
    RESUME = auto()


def pause_or_resume_agent(app: Any, agent: str, pause: PauseAction, by: str) -> str:
    """Pause or resume an agent on all workers, and return the agent's full name.

    ``agent`` may be just the last part of the dotted name. ``by`` names the operator. This call
    does blocking I/O.
    """
    names = [str(name) for name in app.agents]
    matches = [name for name in names if agent in (name, name.rpartition(".")[2])]
    if not matches:
        raise ConfigError(
            f"There is no agent {agent!r}. Nothing was changed. The application's agents are: "
            f"{', '.join(sorted(names))}."
        )
    if len(matches) > 1:
        raise ConfigError(
            f"{agent!r} matches {len(matches)} agents. Nothing was changed. Use a full name: "
            f"{', '.join(sorted(matches))}."
        )
    record = encode_pause_record(matches[0], by)
    value = record.value if pause is PauseAction.PAUSE else None
    config = get_runtime(app).clients.config
    with CliTransactionWriter(config, transactional_id(app.conf.id, "pause")) as writer:
        writer.take_over()
        writer.write([OutgoingRecord(offset_backup_topic_name(app.conf.id), 0, record.key, value)])
    return matches[0]
