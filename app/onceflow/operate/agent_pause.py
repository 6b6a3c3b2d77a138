"""Pauses or resumes an agent on all workers, by writing a control record to Kafka.

The record goes to the internal topic in which the application also backs up its offsets.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import closing, suppress
from enum import Enum, auto
from typing import Any, NamedTuple

from onceflow.engine.clients.kafka_clients import transactional_id
from onceflow.engine.context.worker_context import offset_backup_topic_name
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.upgrade_records import find_manifest
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError, Unreachable
from onceflow.kafka.cli_transaction_writer import CliTransactionWriter, OutgoingRecord


class PauseAction(Enum):
    """Whether to pause or resume an agent."""

    PAUSE = auto()
    RESUME = auto()


class DeployedAgents(NamedTuple):
    """The names of the agents that the workers have published, and of those that are paused."""

    published: frozenset[str] = frozenset()
    paused: frozenset[str] = frozenset()
    has_topic: bool = True


def fetch_deployed_agents(app: Any) -> DeployedAgents:
    """Read the agents' names from Kafka; return none if ACLs deny that. Blocks."""
    runtime = get_runtime(app)
    backup, has_topic = runtime.offset_backup, True

    async def read() -> None:
        nonlocal has_topic
        if has_topic := bool(await runtime.clients.admin.describe_topics([backup.topic])):
            await backup.read_stable_metadata()

    with suppress(ConfigError), closing(runtime.clients.admin):
        asyncio.run(read())
    runtime.clients.discard_closed_admin_client()
    manifest = find_manifest(backup.store.snapshot)
    published = frozenset(manifest.agents if manifest else ())
    return DeployedAgents(published, backup.paused_agents, has_topic)


def pause_or_resume_agent(
    app: Any, agent: str, pause: PauseAction, by: str, deployed: DeployedAgents | None = None
) -> str:
    """Pause or resume an agent on all workers, and return the name that they know it by.

    ``agent`` may be just the last part of the dotted name. ``by`` names the operator. This call
    does blocking I/O.
    """
    names = resolve_agent_names(agent, {*map(str, app.agents)}, deployed or DeployedAgents())
    topic, is_paused = offset_backup_topic_name(app.conf.id), pause is PauseAction.PAUSE
    if deployed is not None and not deployed.has_topic:
        raise Unreachable(
            f"The topic {topic}, which stores pauses, does not exist. Nothing was changed. Start a "
            "worker of the application first, or check its id and the broker address."
        )
    records = [kinds.PAUSED_AGENT.encode(name, by if is_paused else None) for name in names]
    config = get_runtime(app).clients.config
    with CliTransactionWriter(config, transactional_id(app.conf.id, "pause")) as writer:
        writer.take_over()
        writer.write([OutgoingRecord(topic, 0, *each) for each in records])
    return names[0]


def resolve_agent_names(agent: str, declared: set[str], deployed: DeployedAgents) -> list[str]:
    """Return all full names of an agent, beginning with the one that the workers use.

    A name begins with the agent's module, which the workers, this process (``declared``) and an
    earlier command may each have imported under another name. The name in this process counts
    too, because its program may be about to be deployed.
    """
    matches = [name for name in declared if agent in (name, name.rpartition(".")[2])]
    if not matches and agent not in deployed.published:
        raise ConfigError(
            f"There is no agent {agent!r}. Nothing was changed. The application's agents are: "
            f"{', '.join(sorted(declared))}."
        )
    name = _require_one(agent, matches or [agent])
    others = deployed.published - (declared - {name})
    used = _require_one(agent, _find_closest_names(name, others) or [name])
    earlier = [
        each
        for each in sorted(deployed.paused - declared)
        if _find_closest_names(each, deployed.published) == [used]
    ]
    return [*dict.fromkeys([used, name, *earlier])]


def _find_closest_names(name: str, candidates: Collection[str]) -> list[str]:
    """Return the candidates that end with the most parts of a dotted name."""
    if name in candidates:
        return [name]
    while name:
        if found := [each for each in candidates if f".{each}".endswith(f".{name}")]:
            return found
        name = name.partition(".")[2]
    return []


def _require_one(agent: str, matches: list[str]) -> str:
    if len(matches) > 1:
        raise ConfigError(
            f"{agent!r} matches {len(matches)} agents. Nothing was changed. Use a full name: "
            f"{', '.join(sorted(matches))}."
        )
    return matches[0]
