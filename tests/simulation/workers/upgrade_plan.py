"""Adds later versions to a plan, and the operator's script that upgrades to them.

A version that carries every table works with any program. One that computes a table from the input
reaches the same state only if that state does not depend on timing, so such plans are restricted.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import accumulate
from random import Random

from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.simulation.faults import SURVIVABLE_FAULTS, Fault, FaultKind
from simulation.workers.model import (
    AIMED_STAGES,
    DEADLINES,
    DIRECT_SOURCES,
    JOIN_SOURCES,
    LOOKUPS,
    PLAIN_TABLES,
    TTL_CALLBACK_STEPS,
    TTL_STEPS,
    WALL_TTL_STEPS,
    Action,
    Agent,
    AimedFault,
    Error,
    IdScope,
    Operation,
    Plan,
    Side,
    Step,
    Version,
)
from simulation.workers.program import FOLLOWED_TABLES, join_name
from simulation.workers.templates import TABLE_CODE

RECORDS = 16
SWITCHES = (Action.CUTOVER, Action.ROLLBACK)
SWITCH_S, OTHER_S = 2.0, 0.5
"""The share of the input's time that a switch gets, and that any other operation gets."""

SCRIPTS = (
    *[(Action.CUTOVER,)] * 10,
    *[(Action.CUTOVER, Action.ROLLBACK)] * 2,
    (Action.CUTOVER, Action.STOP_OLD, Action.ROLLBACK),
    (Action.CUTOVER, Action.ROLLBACK, Action.CUTOVER),
)
FAULT_KINDS = (*[FaultKind.KILL] * 24, *[FaultKind.STOP, FaultKind.PAUSE] * 3, *SURVIVABLE_FAULTS)
FAULTS_MAX = 3
"""More could make a worker take a good record for a poison pill, which a rebuild cannot repeat."""

SHORT_S, LONG_S = (0.02, 0.02, 0.2, 0.2, 1.0), (3.0, 3.0, 4.0, 12.0)
LONG_KINDS = (FaultKind.UNKNOWN_COMMIT, FaultKind.UNKNOWN_ABORT, FaultKind.LONG_BROKER_OUTAGE)
DELAYS_S = (0.0, 0.0, 0.02, 0.05, 0.1, 0.2, 0.5)

OPTIONAL_STEPS = (*(step for step in PLAIN_TABLES if step is not Step.BALANCE), Step.SET)
"""Steps that a version may lack without a change of its output."""


def is_small(plan: Plan) -> bool:
    """Return whether a plan is cheap enough to be run in several versions."""
    return len(plan.agents) <= 2 and len(plan.records) == RECORDS and plan.pause is None


def with_upgrades(rng: Random, plan: Plan) -> Plan:
    """Return a plan that upgrades once or twice, while its input arrives."""
    plan = replace(
        plan,
        agents=tuple(
            replace(each, on_error="wait") if each.on_error == "stop" else each
            for each in plan.agents
        ),
        workers=_draw_workers(rng, plan),
        faults=(),
        queries=(),
        state_edit=None,
        is_bounded=False,
        limits=tuple(_draw_limits(rng).items()),
    )
    plan = replace(plan, settings=plan.settings | _thrifty_settings(rng, plan))
    versions = [Version(number) for number in range(1, 4 if rng.random() < 0.15 else 3)]
    # With an idle timeout, the wall clock decides which records are late.
    if plan.idle_after_s is None and rng.random() < 0.45:
        plan = _without_timing(plan)
        versions = _with_computed_tables(rng, plan, versions)
    versions[1:] = [_with_new_names(rng, plan, each, versions) for each in versions[1:]]
    plan = replace(plan, versions=tuple(versions))
    plan = _with_faults(rng, _with_scripts(rng, plan))
    if any(each.action is Action.FINISH for each in plan.operations) and rng.random() < 0.8:
        plan = replace(plan, has_static_membership=False)  # It would wait for sessions to expire.
    return plan


def _draw_limits(rng: Random) -> dict[str, int]:
    if rng.random() < 0.85:  # The real intervals cost twice the CPU time.
        return {"role_look_ms": 300, "cutover_poll_ms": rng.choice((100, 200))}
    return {}


def _thrifty_settings(rng: Random, plan: Plan) -> dict[str, int]:
    """Return settings with few commits, which take most of a run's CPU time."""
    interval_ms = rng.choice((20, 100, 100, 100, 200))
    return {name: interval_ms for name in plan.settings if name.startswith("commit_interval")}


def _draw_workers(rng: Random, plan: Plan) -> int:
    return min(plan.partitions, rng.choice((1, 1, 1, 2)))


def _without_timing(plan: Plan) -> Plan:
    """Return a plan in which no record is late, and only the input decides which ones fail."""
    times_ms = accumulate(
        (each.time_ms for each in plan.records), lambda last_ms, own_ms: max(last_ms + 1, own_ms)
    )
    if call := plan.deduplication:
        call = replace(call, agent=_with_repeatable_failures(call.agent))
    return replace(
        plan,
        deduplication=call,
        agents=tuple(map(_with_repeatable_failures, plan.agents)),
        records=tuple(
            replace(each, time_ms=time_ms)
            for each, time_ms in zip(plan.records, times_ms, strict=True)
        ),
        settings=plan.settings | {"record_timeout_s": 60},
    )


def _with_repeatable_failures(agent: Agent) -> Agent:
    # A standby knows the dead letters of the input, but not those of the other's internal topics.
    may_fail = agent.source in DIRECT_SOURCES or agent.on_error in ("wait", "skip")
    failures = [each for each in agent.failures if may_fail and each.error is not Error.HANG]
    # No sink rejects a standby's rows, and a skipped record leaves no dead letter.
    if agent.source not in DIRECT_SOURCES or agent.on_error == "skip":
        failures = [each for each in failures if each.error is not Error.REJECTED_ROW]
    # The reader of a join that may use any table requires the join to be rebuilt with each of them.
    is_join = agent.source in JOIN_SOURCES
    steps = tuple(each for each in agent.steps if not (is_join and each is Step.CURRENT_EVENT))
    return replace(agent, steps=steps, failures=tuple(failures), retries_max=2 * FAULTS_MAX)


def _with_computed_tables(rng: Random, plan: Plan, versions: list[Version]) -> list[Version]:
    """Let versions rebuild some tables or all of them, and add or drop one."""
    units = list(rebuild_units(plan))
    optional = [
        agent.table(step)
        for agent in plan.agents
        for step in agent.steps
        if step in OPTIONAL_STEPS and agent.source not in JOIN_SOURCES
    ]
    changed = rng.choice(optional) if optional and rng.random() < 0.4 else None
    is_repeatable = not any(_depends_on_timing(e, step) for e in plan.agents for step in e.steps)
    is_repeatable &= not (plan.deduplication and plan.deduplication.scope is IdScope.TOPIC)
    drawn = []
    for version in versions:
        omitted = (changed,) if changed and rng.random() < 0.5 else ()
        is_rebuilt = version.number > 1 and rng.random() < 0.8
        rebuilds_all = is_rebuilt and is_repeatable and rng.random() < 0.35
        chosen = rng.sample(units, min(len(units), rng.choice((1, 1, 2))))
        rebuild = {name for unit in chosen for name in unit if is_rebuilt and not rebuilds_all}
        drawn.append(
            replace(
                version,
                omitted=omitted,
                rebuilds_all=rebuilds_all,
                rebuild=tuple(sorted(rebuild.difference(omitted))),
            )
        )
    return drawn


def rebuild_units(plan: Plan) -> Iterator[tuple[str, ...]]:
    """Yield each table that can be rebuilt, with the state that its entries are computed from."""
    if plan.table_join:
        yield "left_table", "right_table", "tables"
    for agent in plan.agents:
        join = (join_name(agent),) * (agent.source in JOIN_SOURCES)
        if join:
            yield join
        for step in agent.steps:
            table = agent.table(step)
            if step in LOOKUPS:
                yield (FOLLOWED_TABLES[step],)
            elif step is Step.BALANCE:
                yield *join, table, agent.table(Step.TIMER)
            elif step is Step.CHAINED:
                yield *join, table, f"{table}_timers", f"{table}_rollup"
            elif step is Step.DOWNSTREAM:
                yield from ((table,), (f"{table}_total",), (table, f"{table}_total"))
            elif step in TABLE_CODE and not _depends_on_timing(agent, step):
                yield *join, table, *[f"{table}_archive"] * (step in TTL_CALLBACK_STEPS)


def _depends_on_timing(agent: Agent, step: Step) -> bool:
    """Return whether two runs on the same input can give a step's table different entries."""
    has_fixed_order = agent.source in DIRECT_SOURCES and agent.is_ordered
    return step in (*DEADLINES, *WALL_TTL_STEPS) or (step in TTL_STEPS and not has_fixed_order)


def renamable(plan: Plan) -> list[str]:
    """Return the tables and joins that a version can declare under another name."""
    names = {join_name(agent) for agent in plan.agents if agent.source in JOIN_SOURCES}
    steps = TABLE_CODE.keys() - set(LOOKUPS)
    return sorted(names.union(*map(plan.tables_of, steps)))


def _with_new_names(rng: Random, plan: Plan, version: Version, versions: list[Version]) -> Version:
    names = [name for name in renamable(plan) if all(name not in e.omitted for e in versions)]
    renamed = (rng.choice(names),) if names and rng.random() < 0.25 else ()
    return replace(version, renamed=renamed, workers=_draw_workers(rng, plan))


def _with_scripts(rng: Random, plan: Plan) -> Plan:
    """Give each later version its operations, and spread the input over them."""
    first, *later = plan.versions
    at_s, versions = OTHER_S, [first]
    for version in later:
        is_last = version is later[-1]
        script = rng.choice(SCRIPTS if len(later) == 1 else (*SCRIPTS, *SCRIPTS[:1] * 40))
        actions = [Action.START, *script]
        if not is_last and actions[-1] is Action.ROLLBACK:
            actions.append(Action.CUTOVER)
        if actions[-1] is Action.CUTOVER:
            actions += rng.choice(([], [Action.STOP_OLD], [Action.FINISH], [Action.FINISH]))
        if rng.random() < 0.3:
            actions.insert(rng.randint(1, len(actions)), Action.RESTART)
        if plan.may_delete_input(version) and rng.random() < 0.6:
            actions.insert(rng.choice((0, 0, 0, rng.randrange(len(actions)))), Action.DELETE_INPUT)
        operations = []
        for action in actions:
            operations.append(Operation(action, at_s))
            at_s += SWITCH_S if action in SWITCHES else OTHER_S
        versions.append(replace(version, operations=tuple(operations)))
    backlog = rng.choice((2, 4, 6))
    times_s = sorted(round(rng.uniform(0, at_s + OTHER_S), 3) for _ in plan.records[backlog:])
    return replace(
        plan,
        versions=tuple(versions),
        records=tuple(
            replace(each, at_s=time_s)
            for each, time_s in zip(plan.records, [0.0] * backlog + times_s, strict=True)
        ),
        cleanups_s=tuple(sorted(rng.uniform(0, at_s) for _ in plan.cleanups_s)),
    )


def _with_faults(rng: Random, plan: Plan) -> Plan:
    """Aim faults at the workers and the commands of some operations."""
    operations = plan.operations
    weights = [4 if each.action in SWITCHES else 1 for each in operations]
    disturbed = rng.choices(operations, weights, k=rng.randint(0, FAULTS_MAX))

    def with_faults(operation: Operation) -> Operation:
        faults = tuple(_draw_fault(rng, each) for each in disturbed if each is operation)
        is_killed = operation.action in (*SWITCHES, Action.FINISH) and rng.random() < 0.25
        writes = 16 if operation.action is Action.FINISH else 28
        return replace(
            operation,
            faults=faults,
            kills=tuple(rng.randrange(writes) for _ in range(is_killed * rng.choice((1, 1, 1, 2)))),
            is_abandoned=is_killed and rng.random() < 0.05,
        )

    versions = (replace(e, operations=tuple(map(with_faults, e.operations))) for e in plan.versions)
    return replace(plan, versions=tuple(versions))


def _draw_fault(rng: Random, operation: Operation) -> AimedFault:
    kind = rng.choice(FAULT_KINDS)
    is_long = kind in LONG_KINDS or rng.random() < (0.5 if kind is FaultKind.PAUSE else 0.04)
    fault = Fault(
        kind,
        rng.choice(DELAYS_S),
        rng.randrange(2),
        rng.choice(LONG_S[-1:] if kind in LONG_KINDS else LONG_S if is_long else SHORT_S),
        rng.choice([*CrashPoint]).value if rng.random() < 0.4 else None,
    )
    stage = rng.choice(AIMED_STAGES)
    return AimedFault(fault, rng.choice([*Side]), stage if operation.action in SWITCHES else None)
