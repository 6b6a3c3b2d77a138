"""Smaller variants of a plan, from which the shrinker picks those that still fail."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import chain
from typing import TypeVar

from simulation.workers.model import (
    AGGREGATES,
    JOIN_SOURCES,
    Action,
    Agent,
    Error,
    Plan,
    Sink,
    Source,
    Step,
    Style,
    Version,
)
from simulation.workers.upgrade_plan import rebuild_units, renamable

T = TypeVar("T")

SIMPLEST_VALUES = {
    "table_join": None,
    "deduplication": None,
    "reports_expiry_times": False,
    "restart": None,
    "external_sends_s": (),
    "rejects_outbox_rows": False,
    "expiry_sink": None,
    "lake_batches": None,
    "producer_queue": None,
    "pause": None,
    "state_edit": None,
    "is_bounded": False,
    "queries": (),
    "cleanups_s": (),
    "limits": (),
    "partitions": 1,
    "has_static_membership": False,
    "sleep_share": 0.0,
    "callback_s": 0.0,
    "callback_failure_share": 0.0,
}


def simplifications(plan: Plan) -> Iterator[Plan]:
    """Yield valid plans that are smaller than this one, the most aggressive changes first."""
    for variant in _variants(plan):
        if variant != plan and variant.topics:
            yield _without_dangling_references(variant)


def _variants(plan: Plan) -> Iterator[Plan]:
    yield from (replace(plan, faults=each) for each in _subsets(plan.faults))
    yield from (replace(plan, versions=each) for each in _simpler_upgrades(plan.versions))
    yield from (replace(plan, agents=each) for each in _subsets(plan.agents))
    yield from (replace(plan, workers=each) for each in range(1, plan.workers))
    yield from (replace(plan, **{name: value}) for name, value in SIMPLEST_VALUES.items())
    for agent in plan.agents:
        for simpler in _simpler_agents(agent):
            agents = tuple(simpler if each is agent else each for each in plan.agents)
            yield replace(plan, agents=agents)
    yield from (replace(plan, records=each) for each in _subsets(plan.records) if each)
    yield from (replace(plan, capacities=each) for each in _subsets(plan.capacities))
    yield from (replace(plan, queries=each) for each in _subsets(plan.queries))
    for plain in ({"gap": 0}, {"is_malformed": False}, {"reader": None}, {"at_s": 0.0}):
        yield replace(plan, records=tuple(replace(each, **plain) for each in plan.records))
    yield replace(plan, records=tuple(replace(each, unselected=0) for each in plan.records))
    for name in plan.settings:
        # The limit on records in flight must not be below the default batch size.
        if name != "run_records" or "in_flight_records" not in plan.settings:
            yield replace(plan, settings={k: v for k, v in plan.settings.items() if k != name})


def _simpler_upgrades(versions: tuple[Version, ...]) -> Iterator[tuple[Version, ...]]:
    yield from (versions[:count] for count in range(1, len(versions)))
    yield tuple(replace(each, omitted=()) for each in versions)
    yield tuple(replace(each, ttl_s=versions[0].ttl_s) for each in versions)
    for version in versions[1:]:
        for simpler in _simpler_versions(version, is_last=version is versions[-1]):
            yield tuple(simpler if each is version else each for each in versions)


def _simpler_versions(version: Version, *, is_last: bool) -> Iterator[Version]:
    operations = version.operations
    if is_last:  # A later version needs this one to become active.
        started = [each.action for each in operations].index(Action.START) + 1
        yield from (
            replace(version, operations=operations[:n]) for n in range(started, len(operations))
        )
    for operation in operations:
        if operation.action not in (Action.START, Action.CUTOVER):
            yield replace(version, operations=tuple(e for e in operations if e is not operation))
        for simpler in (
            *(replace(operation, faults=each) for each in _subsets(operation.faults)),
            *(replace(operation, kills=each) for each in _subsets(operation.kills)),
        ):
            changed = tuple(simpler if each is operation else each for each in operations)
            yield replace(version, operations=changed)
    for plain in ({"workers": 1}, {"renamed": ()}, {"rebuild": (), "rebuilds_all": False}):
        yield replace(version, **plain)


def _simpler_agents(agent: Agent) -> Iterator[Agent]:
    yield from (replace(agent, failures=each) for each in _subsets(agent.failures))
    for sinks in _subsets(agent.sinks):
        steps = tuple(step for step in agent.steps if sinks or step is not Step.ROW)
        yield replace(agent, sinks=sinks, steps=steps)
    for steps in _subsets(agent.steps):
        yield replace(agent, steps=steps, sinks=agent.sinks if Step.ROW in steps else ())
    yield replace(agent, concurrency=1)
    yield replace(agent, list_size=min(agent.list_size, 2))
    yield replace(agent, has_isolated_partitions=False)
    yield replace(agent, set_up_s=0.0)
    if agent.source is not Source.JOIN_AT_ONCE and set(agent.steps).isdisjoint(AGGREGATES):
        yield replace(agent, style=Style.PLAIN)
    if agent.source not in (Source.B, *JOIN_SOURCES):
        yield replace(agent, source=Source.A)


def _subsets[T](elements: tuple[T, ...]) -> Iterator[tuple[T, ...]]:
    """Yield the elements without all of them, without each half, and so on down to single ones."""
    size = len(elements)
    while size:
        for start in range(0, len(elements), size):
            yield elements[:start] + elements[start + size :]
        size //= 2


def _without_dangling_references(plan: Plan) -> Plan:
    topics, tables = plan.topics, plan.tables_of(Step.COUNT)
    records = tuple(
        replace(each, is_misrouted=each.is_misrouted and bool(plan.restart and each.at_s))
        for each in plan.records
        if each.topic in topics
    )
    ids = {each.id for each in records}
    agents = []
    for agent in plan.agents:
        failures = tuple(
            failure
            for failure in agent.failures
            if failure.record in ids
            and (failure.error is not Error.REJECTED_ROW or Sink.TWO_PHASE in agent.sinks)
        )
        agents.append(replace(agent, failures=failures))
    pause, edit = plan.pause, plan.state_edit
    declared = {*renamable(plan), *chain.from_iterable(rebuild_units(plan))}
    versions = tuple(
        replace(
            each,
            rebuild=tuple(filter(declared.__contains__, each.rebuild)),
            renamed=tuple(filter(declared.__contains__, each.renamed)),
        )
        for each in plan.versions
    )
    return replace(
        plan,
        agents=tuple(agents),
        versions=versions,
        records=records,
        queries=tuple(each for each in plan.queries if each.table in tables),
        pause=pause if pause and any(each.name == pause.agent for each in agents) else None,
        state_edit=edit if edit and edit.table in tables else None,
    )
