"""Advice from comparing a program with its topics, at a worker's start and in ``onceflow check``.

The start of an unchanged program sends no request for it.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from onceflow.decisions.topic_spelling import is_evident_misspelling, is_misspelling
from onceflow.engine.metadata import kinds
from onceflow.engine.topology.agent_inspection import get_topic_names
from onceflow.engine.topology.expected_edges import is_onceflow_function
from onceflow.errors import ConfigError
from onceflow.kafka.committed_offsets import OffsetReadConsistency
from onceflow.observe.diagnostic_kinds import DiagnosticKind

if TYPE_CHECKING:
    from onceflow.engine.runtime.component_wiring import EngineComponents


async def report_topic_advice(components: EngineComponents) -> None:
    """Run the checks, after the offset backup has been read, and before topics are created."""
    with suppress(ConfigError):  # A missing ACL stops no worker for the sake of advice.
        await _report_misspelt_topics(components)
        await _report_skipped_history(components)


async def _report_misspelt_topics(components: EngineComponents) -> None:
    admin, plans = components.clients.admin, components.topic_creator.plans
    declared = {name for name, plan in plans.items() if not plan.is_internal}
    declared.discard(components.context.dead_letter_topic)
    if not (missing := declared.difference(await admin.describe_topics(declared))):
        return
    foreign = {each.topic for each in await admin.list_partitions()} - plans.keys()
    for name in sorted(missing):
        own = {each for each in declared if is_evident_misspelling(name, each)}
        if similar := sorted(each for each in foreign | own if is_misspelling(name, each)):
            components.context.diagnostics.report(
                DiagnosticKind.TOPIC_MISSPELT,
                topic=name,
                meaning=f"the topic is new, and its name resembles {' and '.join(similar)}. If "
                "that is a typo, the application reads an empty topic, or writes to an unread one",
            )


def _list_added_agents(components: EngineComponents) -> list[Any]:
    """Return the user's agents that the last deployment lacked; none if one may be renamed."""
    manifest, agents = components.offset_backup.store.get(kinds.MANIFEST), components.app.agents
    if manifest is None or not manifest.agents:
        return []
    added: list[Any] = [agent for name, agent in agents.items() if name not in manifest.agents]
    # The default name begins with the module, so an agent that has only moved keeps the last part.
    removed = {name.rpartition(".")[2] for name in manifest.agents if name not in agents}
    if removed - {each.name.rpartition(".")[2] for each in added}:
        return []
    return [
        each
        for each in added
        if each.name.rpartition(".")[2] not in removed and not is_onceflow_function(each.fun)
    ]


async def _report_skipped_history(components: EngineComponents) -> None:
    if components.app.conf.consumer_auto_offset_reset == "latest":
        return  # The application asks for new records only.
    inputs = {
        each.name: components.graph.find_origin_topics(get_topic_names(each.input))
        for each in _list_added_agents(components)
    }
    consumed = await _find_consumed_topics(components, set[str]().union(*inputs.values()))
    for name, topics in inputs.items():
        if skipped := sorted(topics & consumed):
            components.context.diagnostics.report(
                DiagnosticKind.HISTORY_SKIPPED,
                agent=name,
                meaning="the agent is new, and starts at the application's committed offsets. It "
                f"does not get the earlier records of {', '.join(skipped)}",
            )


async def _find_consumed_topics(components: EngineComponents, topics: set[str]) -> set[str]:
    """Return the input topics whose logs begin before the application's committed offsets."""
    clients, inputs = components.clients, topics - components.context.topology.repartition_topics
    if not inputs:
        return set()
    partitions = [each for each in await clients.admin.list_partitions() if each.topic in inputs]
    if not partitions:
        return set()
    committed = await clients.read_offsets(partitions, OffsetReadConsistency.LATEST)
    marks = await clients.admin.fetch_watermarks(partitions)
    return {each.topic for each, at in committed.items() if (at.offset or 0) > marks[each].low}
