"""Adds the features that cannot be combined with an upgrade to some plans."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from simulation.workers.model import (
    AGGREGATES,
    JOIN_SOURCES,
    LIST_STYLES,
    MODELLED_STEPS,
    SHARED_TABLES,
    Agent,
    Plan,
    Restart,
    Sink,
    Source,
    Step,
)

RESCALABLE_STEPS = (
    *(each for each in SHARED_TABLES if each is not Step.GLOBAL),
    *(Step.SESSION, Step.SLIDING, *AGGREGATES, Step.SEND, Step.TASK, Step.ROW, Step.SLEEP),
)
"""Steps whose tables have the record's key, and whose oracles do not look at partitions."""


def with_extensions(rng: Random, plan: Plan) -> Plan:
    """Return a plan that may have modelled tables, external sends, a history or a restart."""
    plan = replace(
        plan,
        agents=tuple(_with_modelled_steps(rng, each) for each in plan.agents),
        rejects_outbox_rows=Sink.OUTBOX in plan.sinks and rng.random() < 0.5,
    )
    if rng.random() < 0.1:
        plan = replace(plan, settings=plan.settings | {"state_history": "1h"})
    if rng.random() < 0.12:
        sends_s = sorted(each.at_s + rng.random() for each in rng.sample(plan.records, 6))
        plan = replace(plan, external_sends_s=tuple(sends_s))
    if plan.restart_s or plan.pause or plan.is_bounded or plan.idle_after_s:
        return plan
    return _with_restart(rng, plan)


def _with_modelled_steps(rng: Random, agent: Agent) -> Agent:
    if not agent.is_ordered or agent.source is Source.JOIN_AT_ONCE or rng.random() > 0.3:
        return agent
    candidates = (Step.MAPPING, Step.MAPPING, Step.MEMBERS)
    candidates += () if agent.style in LIST_STYLES else MODELLED_STEPS * 2
    steps = list(agent.steps)
    steps.insert(rng.randint(0, len(steps)), rng.choice(candidates))
    return replace(agent, steps=tuple(steps))


def _with_restart(rng: Random, plan: Plan) -> Plan:
    middle_s = plan.records[len(plan.records) * 2 // 3].at_s or 0.001
    restarted = replace(plan, restart_at_s=middle_s, queries=())
    if plan.table_join and rng.random() < 0.4:
        return replace(restarted, restart=rng.choice((Restart.ADD_JOIN, Restart.ADD_TABLES)))
    has_windows = plan.steps & {Step.TUMBLING, Step.HOPPING, Step.SESSION, *AGGREGATES}
    if has_windows and plan.grace_s < 10 and Step.DEADLINE not in plan.steps and rng.random() < 0.3:
        records = tuple(
            replace(each, time_ms=each.time_ms - rng.choice((0, 20_000)) * (each.at_s >= middle_s))
            for each in plan.records
        )
        return replace(restarted, restart=Restart.RAISE_GRACE, records=records)
    # A reset leaves the rows of sinks, and the records of the application's ordinary topics.
    if not plan.sinks and Step.DOWNSTREAM not in plan.steps and rng.random() < 0.1:
        return replace(restarted, restart=Restart.RESET)
    has_join = "right" in plan.topics or any(each.source in JOIN_SOURCES for each in plan.agents)
    if has_join or plan.deduplication or rng.random() > 0.1:
        return plan
    agents = tuple(
        replace(each, steps=tuple(step for step in each.steps if step in RESCALABLE_STEPS))
        for each in plan.agents
    )
    records = tuple(
        replace(each, is_misrouted=each.at_s >= middle_s and rng.random() < 0.4)
        for each in plan.records
    )
    # A forwarded record is overtaken by others, which must not make it late.
    return replace(restarted, restart=Restart.RESCALE, agents=agents, records=records, grace_s=500)
