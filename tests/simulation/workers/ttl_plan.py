"""Adds tables with a TTL and ``deduplicate`` to some plans."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from simulation.workers.model import (
    AHEAD_STYLES,
    ALWAYS,
    KEYS,
    LIST_STYLES,
    WALL_TTL_STEPS,
    Agent,
    Deduplication,
    Error,
    Failure,
    IdScope,
    Plan,
    Record,
    Restart,
    Source,
    Step,
    Style,
)

TTL_SHARE, DEDUPLICATION_SHARE = 0.22, 0.13
"""The shares of the freely drawn plans that get each feature."""

DEDUPLICATED_RECORDS = 16

TTLS_S = (1, 3, 5, 12, 40)
EVENT_TIME_STEPS = (Step.TTL, Step.TTL_CALLBACK, Step.TTL_CALLBACK)


def with_ttl_features(rng: Random, plan: Plan) -> Plan:
    """Return a plan that may have tables with a TTL, and an agent that deduplicates."""
    if rng.random() < TTL_SHARE:
        agents = tuple(_with_ttl_steps(rng, each) for each in plan.agents)
        plan = replace(plan, agents=agents)
    return _with_deduplication(rng, plan) if rng.random() < DEDUPLICATION_SHARE else plan


def with_ttls(rng: Random, plan: Plan) -> Plan:
    """Choose the TTL of each version. An upgrade that carries all tables may change it."""
    if not plan.ttl_tables:
        return plan
    may_differ = plan.operations and plan.may_delete_input(plan.versions[1]) and rng.random() < 0.7
    choices = (*TTLS_S, None, None) if may_differ else (rng.choice(TTLS_S),)
    if not (plan.operations or plan.state_edit or plan.pause) and rng.random() < 0.15:
        at_s = plan.records[len(plan.records) // 2].at_s or 0.001
        plan = replace(plan, restart=Restart.ADD_TTL, restart_at_s=at_s)
    reports_times = not plan.operations and rng.random() < 0.4
    versions = tuple(replace(each, ttl_s=rng.choice(choices)) for each in plan.versions)
    return replace(plan, versions=versions, reports_expiry_times=reports_times)


def _with_ttl_steps(rng: Random, agent: Agent) -> Agent:
    # A list of records has no single event time.
    candidates = [*WALL_TTL_STEPS, *EVENT_TIME_STEPS * 3 * (agent.style not in LIST_STYLES)]
    steps = list(agent.steps)
    for step in sorted(set(rng.choices(candidates, k=rng.choice((1, 1, 2))))):
        steps.insert(rng.randint(0, len(steps)), step)
    return replace(agent, steps=tuple(steps))


def _with_deduplication(rng: Random, plan: Plan) -> Plan:
    records = _draw_duplicates(rng, plan)
    on_error = rng.choice(("retry", "retry", "wait", "dead_letter", "skip"))
    # A skipped record leaves no trace, so the oracle has to know the outcome in advance.
    times = {"wait": (1, 2), "skip": (ALWAYS,)}.get(on_error, (1, 2, ALWAYS, ALWAYS))
    errors = (Error.VALUE_ERROR, Error.OS_ERROR, Error.TIMEOUT)
    failures = tuple(
        Failure(each.id, rng.choice(("send", "end")), rng.choice(errors), rng.choice(times))
        for each in rng.sample(records, rng.choice((0, 2, 4)))
    )
    style = rng.choice((Style.PLAIN, Style.PLAIN, Style.EVENTS, Style.TAKE))
    agent = Agent(
        "unique", Source.DEDUPLICATED, style, (Step.SLEEP, Step.SEND), on_error, failures=failures
    )
    scope = rng.choice(tuple(IdScope))
    if scope is not IdScope.TOPIC:  # A repartition supports neither async I/O nor concurrency.
        style = rng.choice((style, style, *AHEAD_STYLES))
        agent = replace(agent, style=style, concurrency=rng.choice((1, 1, 3)))
    call = Deduplication(
        agent,
        scope=scope,
        within_s=rng.choice((1, 4, 15)),
        grace_s=rng.choice((None, 0, 3, 30)),
        has_late_topic=rng.random() < 0.6,
    )
    merged = sorted((*plan.records, *records), key=lambda each: each.at_s)
    return replace(plan, deduplication=call, records=tuple(merged))


def _draw_duplicates(rng: Random, plan: Plan) -> list[Record]:
    """Return the records of topic c. They have few ids, and the times of other input records."""
    positions = sorted(rng.choices(range(len(plan.records)), k=DEDUPLICATED_RECORDS))
    # With whole seconds, records are often exactly ``within`` or ``grace`` apart.
    unit_ms, keys = rng.choice((1, 1000)), KEYS[: rng.choice((2, 4, 5))]
    records = [
        Record(
            id=f"c{number}",
            topic="c",
            key=rng.choice(keys),
            group=rng.choice(KEYS[:3]),
            time_ms=(other.time_ms // unit_ms) * unit_ms - rng.choice((0, 0, 0, 1000, 4000)),
            at_s=other.at_s,
        )
        for number, position in enumerate(positions)
        for other in [plan.records[position]]
    ]
    # A producer's retry has the timestamp of the original, so it lags behind the stream time.
    for number in rng.sample(range(1, len(records)), len(records) // 3):
        retry, original = records[number], rng.choice(records[:number][-4:])
        key = rng.choice((original.key, original.key, retry.key))
        records[number] = replace(original, id=retry.id, key=key, at_s=retry.at_s)
    return records
