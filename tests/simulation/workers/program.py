"""Turns a plan into the Python source of an application.

Programs are generated as source, not interpreted, because the engine takes hints from an agent's
code. An interpreter would seem to use every table.
The source is also what a failure prints.
"""

from __future__ import annotations

import linecache
import zlib
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from textwrap import indent
from types import CodeType
from typing import Any

from onceflow.simulation.faults import FaultKind
from onceflow.simulation.sinks import SimulatedDatabase
from simulation.workers.library import Service, failure_place
from simulation.workers.model import (
    AGGREGATES,
    APP_ID,
    HOP_S,
    JOIN_SOURCES,
    SESSION_GAP_S,
    TTL_CALLBACK_STEPS,
    WALL_TTL_STEPS,
    WINDOW_S,
    Agent,
    Error,
    Plan,
    Sink,
    Source,
    Step,
    Style,
    Version,
)
from simulation.workers.templates import (
    AHEAD_CODE,
    AHEAD_OPTIONS,
    DEDUPLICATE_CODE,
    EXPIRY_ROW_CODE,
    GROUP_BY_CODE,
    HANDLER_CODE,
    HEADER,
    JOINED_TABLES_CODE,
    LOOP_CODE,
    OVERSIZED_SEND_CODE,
    OVERSIZED_WRITE_CODE,
    SINK_CODE,
    STEP_CODE,
    TABLE_CODE,
    TABLE_JOIN_CODE,
    WINDOW_OPTIONS,
)
from simulation.workers.versions import app_id

FOLLOWED_TABLES = {Step.LOOKUP: "latest", Step.VERSIONED_LOOKUP: "versions"}
SELECT_OPTIONS = {
    "key": ', select=lambda key, headers: not key.startswith(b"other")',
    "header": ', select=lambda key, headers: headers.get("type") != b"other"',
}
KEY_DIAGNOSTICS = "table_key_split", "table_key_elsewhere", "global_table_conflict"
ENGINE_RETRIES_MAX = 1000
"""Retries of joins, repartitions and callbacks: too many for crashes to use up."""


class Program:
    """A compiled plan, and the systems around it that outlive the workers.

    Attributes:
        without_flags: the versions whose new processes lack the upgrade settings.
    """

    def __init__(
        self, plan: Plan, directory: Path, databases: dict[Sink, SimulatedDatabase]
    ) -> None:
        self.plan = plan
        self._code: dict[int, CodeType] = {}
        for version in (plan.first_version, *plan.versions[1:]):
            self.deploy(version)
        self.without_flags: set[int] = set()
        self.service = Service(plan)
        self._globals = {"service": self.service, "directory": directory, "databases": databases}

    def deploy(self, version: Version) -> None:
        """Set the code that a version's new processes run."""
        self._code[version.number] = _compile(self.plan, version)

    def make_app(self, worker_id: str | None = None, version: int = 1) -> Any:
        """Run the source in a new namespace, as a new process would import it."""
        namespace = {"__name__": "program", "worker_id": worker_id, **self._globals}
        namespace["has_flags"] = version not in self.without_flags
        exec(self._code[version], namespace)
        return namespace["app"]


def _compile(plan: Plan, version: Version) -> CodeType:
    source = source_of(plan, version)
    # The engine caches by file name, and one process runs many seeds.
    name = f"<generated program {zlib.crc32(source.encode()):08x}, version {version.number}>"
    # The engine reads the source of agents that call group_by(), and so do tracebacks.
    linecache.cache[name] = len(source), None, source.splitlines(keepends=True), name
    return compile(source, name, "exec", dont_inherit=True)


def describe(plan: Plan) -> str:
    """Return the program, the input and the faults of a plan as text."""
    membership = "static" if plan.has_static_membership else "dynamic"
    lines = [source_of(plan, plan.versions[-1])]
    lines.append(f"# {plan.workers} worker(s) with {membership} membership")
    lines.append(
        f"# sleep_share={plan.sleep_share} callback_s={plan.callback_s} "
        f"callback_failure_share={plan.callback_failure_share} cleanups_s={plan.cleanups_s} "
        f"is_bounded={plan.is_bounded} limits={dict(plan.limits)}"
    )
    lines.append(f"# restart={plan.restart} at {plan.restart_s} sends={plan.external_sends_s}")
    lines += [f"# {name} = {value}" for name, value in plan.capacities]
    lines += [
        f"# {agent.name} fails on {each.record} before {failure_place(agent, each)}: "
        f"{each.error}, {each.times} time(s)"
        for agent in plan.all_agents
        for each in agent.failures
    ]
    lines += [f"# {replace(each, operations=())}" for each in plan.versions if plan.operations]
    events = [*plan.records, *plan.queries, plan.pause, plan.state_edit, *plan.faults]
    events += plan.operations
    lines += [f"# {each}" for each in sorted(filter(None, events), key=lambda each: each.at_s)]
    return "\n".join(lines)


def source_of(plan: Plan, version: Version) -> str:
    """Return the source of a module that defines ``app``."""
    settings = {
        "version": version.number,
        "topic_partitions": plan.partitions,
        "retries_max": ENGINE_RETRIES_MAX,
        "memory_budget_bytes": "1GiB",  # Simulated fetches have no total size to choose.
        **({} if plan.idle_after_s else {"idle_after_ms": 3_600_000}),
        **plan.settings,
    }
    if ignored := [*_iter_ignored_diagnostics(plan, version)]:
        settings["ignore_diagnostics"] = ignored
    if plan.producer_queue:
        settings["kafka"] = {"queue.buffering.max.messages": plan.producer_queue, "linger.ms": 2}
    flags = _arguments(_upgrade_settings(plan, version))
    parts = [HEADER.format(app_id=APP_ID, settings=_arguments(settings), flags=flags)]
    parts += _inputs(plan)
    parts += [SINK_CODE[sink] for sink in plan.sinks]
    for agent in plan.all_agents:
        parts += _channels(plan, version, agent)
        parts += _tables(plan, version, agent)
        parts.append(_agent(plan, version, agent))
    if join := plan.table_join:
        by = "group" if join.has_foreign_key else None
        parts += [JOINED_TABLES_CODE.format(left=join.left)] * ("left_table" not in version.omitted)
        parts += [TABLE_JOIN_CODE.format(how=join.how, by=by)] * ("tables" not in version.omitted)
    # Agents that share a table or a channel declare it once.
    return "\n".join(dict.fromkeys(parts)) + "\n"


def _iter_ignored_diagnostics(plan: Plan, version: Version) -> Iterator[str]:
    """Yield what a program does on purpose, in order to test the documented result."""
    if any(each.source is Source.JOIN_AT_ONCE for each in plan.all_agents):
        yield "order_not_kept"  # Its pairs are not sorted, even for timers.
    for agent in plan.all_agents:
        has_big_key = any(each.error is Error.OVERSIZED for each in agent.failures)
        for step in agent.steps:
            has_fee = step is Step.BALANCE and Step.TIMER in agent.steps  # A timer has its own key.
            if has_fee or (has_big_key and step in OVERSIZED_WRITE_CODE):
                name = plan.name_in(version, agent.table(step))
                yield from (f"{each}:{name}" for each in KEY_DIAGNOSTICS)


def _upgrade_settings(plan: Plan, version: Version) -> dict[str, Any]:
    if version.number == 1:
        return {}
    old = plan.versions[version.number - 2]
    renamed = (f"{plan.name_in(version, e)}={plan.name_in(old, e)}" for e in version.renamed)
    settings = {
        "after" if version.rebuilds_all else "upgrade_from": app_id(old.number),
        "rebuild": [plan.name_in(version, each) for each in version.rebuild],
        "renamed": ",".join(renamed),
    }
    return {name: value for name, value in settings.items() if value}


def _arguments(values: dict[str, Any]) -> str:
    return ", ".join(f"{name}={value!r}" for name, value in values.items())


def _inputs(plan: Plan) -> Iterator[str]:
    idle = f", idle_after={plan.idle_after_s}" if plan.idle_after_s else ""
    for topic in plan.topics:
        options = idle + SELECT_OPTIONS.get(dict(plan.selections).get(topic, ""), "")
        yield f'{topic} = app.topic("{topic}", key_type=str, value_serializer="json"{options})'


def join_name(agent: Agent) -> str:
    """Return the name of the stream-stream join that an agent reads."""
    return "joined" if agent.source is Source.JOIN else f"joined_{agent.name}"


def _channels(plan: Plan, version: Version, agent: Agent) -> Iterator[str]:
    join = plan.stream_join
    is_join = agent.source in JOIN_SOURCES
    if agent.source is Source.REPARTITIONED:
        yield 'repartitioned = app.group_by(a, operator.itemgetter("group"), name="shared")'
    if is_join and join.is_repartitioned:
        yield 'a_by_key = app.group_by(a, operator.itemgetter("key"), name="key")'
    if is_join:
        name = join_name(agent)
        left, right = (
            "a_by_key" if join.is_repartitioned and side == "a" else side
            for side in ("a", join.right)
        )
        options = {"within": join.within_s, "grace": plan.grace_s, "how": join.how}
        options |= {"late": f"late-{name}", "name": plan.name_in(version, name)}
        yield f"{name} = app.join({left}, {right}, {_arguments(options)})"


def _tables(plan: Plan, version: Version, agent: Agent) -> Iterator[str]:
    fee = f"\n    {agent.table(Step.BALANCE)}[key] += weight('fee ' + tag)"
    for step in sorted(set(agent.steps) & TABLE_CODE.keys()):
        if agent.table(step) in version.omitted:
            continue
        sinks = plan.callback_sinks.get(agent.table(step), ())
        yield TABLE_CODE[step].format(
            table=agent.table(step),
            name=plan.name_in(version, agent.table(step)),
            grace=plan.grace_s,
            size=WINDOW_S,
            hop=HOP_S,
            window_options=WINDOW_OPTIONS[plan.seed % len(WINDOW_OPTIONS)],
            value_type=", value_type=list[int]" * (plan.seed % 5 < 2),
            key_index=", key_index=True" * (plan.seed % 3 == 0 and not plan.operations),
            gap=SESSION_GAP_S,
            history=plan.history_s,
            fee=fee if Step.BALANCE in agent.steps else "",
            ttl_options=_ttl_options(version, agent, step, sinks),
            expiry_time="faust.current_event().timestamp" if plan.reports_expiry_times else None,
            expiry_row=EXPIRY_ROW_CODE.format(table=agent.table(step)) if sinks else "",
        )


def _ttl_options(version: Version, agent: Agent, step: Step, sinks: tuple[Sink, ...]) -> str:
    if (ttl_ms := version.ttl_ms(step)) is None:
        return ""
    options = [f"ttl={ttl_ms / 1000}", *['ttl_clock="wall"'] * (step in WALL_TTL_STEPS)]
    if step in TTL_CALLBACK_STEPS:
        options += [f"on_expire=expire_{agent.table(step)}", *_sink_option(sinks)]
    return ", ".join(options)


def _sink_option(sinks: tuple[Sink, ...]) -> list[str]:
    return [f"sink=[{', '.join(f'{sink}_sink' for sink in sinks)}]"] if sinks else []


def _agent(plan: Plan, version: Version, agent: Agent) -> str:
    places = {failure_place(agent, each) for each in agent.failures}
    steps = []
    for step in (*agent.steps, "end"):
        if step in places:
            places.remove(step)
            steps.append(f'await service.attempt(item, "{step}")')
            steps += _oversized_effect(version, agent, step)
        if step in STEP_CODE and agent.table(step) not in version.omitted:
            code = STEP_CODE[step].format(table=agent.table(step), step=step, seed=plan.seed)
            steps.append(_with_handler(plan, code))
    each_item = f'for item in items("{agent.name}", "{agent.key_field}", values):\n'
    updates = [f"{agent.table(step)}.update(batch)\n" for step in agent.steps if step in AGGREGATES]
    received = f"service.receive({version.number})\n"
    body = received + "".join(updates) + each_item + indent("\n".join(steps) or "pass", " " * 4)
    decode = "pairs_in(batch)" if agent.source in JOIN_SOURCES else "values_in(batch)"
    loop = LOOP_CODE[agent.style].format(
        body=indent(body, " " * (8 if agent.style is Style.TWO_TASKS else 4)),
        size=agent.list_size,
        decode=decode,
    )
    set_up = f"await asyncio.sleep({agent.set_up_s})\n" if agent.set_up_s else ""
    return (
        AHEAD_CODE.get(agent.style, "").format(name=agent.name, key_field=agent.key_field)
        + f"\n@app.agent({_channel(agent)}, {_options(agent)})\n"
        + f"async def {agent.name}(stream):\n"
        + indent(set_up + _stream_operation(plan, agent) + loop, " " * 4)
        + "\n"
    )


def _oversized_effect(version: Version, agent: Agent, step: Any) -> Iterator[str]:
    if any(each.error is Error.OVERSIZED for each in agent.failures):
        code = OVERSIZED_SEND_CODE
        if step in OVERSIZED_WRITE_CODE and agent.table(step) not in version.omitted:
            code = OVERSIZED_WRITE_CODE[step].format(table=agent.table(step))
        yield f'if text := service.oversized_text(item, "{step}"):\n    {code}'


def _with_handler(plan: Plan, code: str) -> str:
    """Let a step swallow or replace its exceptions, in most plans that damage a store."""
    handler = HANDLER_CODE[plan.seed % len(HANDLER_CODE)]
    if not handler or all(each.kind is not FaultKind.DAMAGED_STORE for each in plan.all_faults):
        return code
    return f"try:\n{indent(code, ' ' * 4)}\nexcept Exception as error:\n    {handler}"


def _stream_operation(plan: Plan, agent: Agent) -> str:
    """Return the code that regroups or deduplicates an agent's stream."""
    if (call := plan.deduplication) and agent is call.agent:
        options: dict[str, Any] = {"within": call.within_s, "grace": call.grace_s}
        options |= {"late": f"late-{agent.name}"} if call.has_late_topic else {}
        return DEDUPLICATE_CODE[call.scope].format(options=_arguments(options))
    return GROUP_BY_CODE.get(agent.source, "").format(name=agent.name)


def _channel(agent: Agent) -> str:
    if agent.source is Source.DEDUPLICATED:
        return "c"
    if agent.source in JOIN_SOURCES:
        return join_name(agent) + ".at_once()" * (agent.source is Source.JOIN_AT_ONCE)
    return str(agent.source) if agent.source in (Source.B, Source.REPARTITIONED) else "a"


def _options(agent: Agent) -> str:
    values = {"name": agent.name, "on_error": agent.on_error, "retries_max": agent.retries_max}
    if agent.concurrency > 1:
        values["concurrency"] = agent.concurrency
    if agent.has_isolated_partitions:
        values["isolated_partitions"] = True
    options = [_arguments(values)]
    if any(each.error in {Error.TIMEOUT, Error.HANG} for each in agent.failures):
        options.append("transient=()")  # The oracle counts retries; see `service_failures`.
    if agent.style in AHEAD_OPTIONS:
        options.append(AHEAD_OPTIONS[agent.style].format(name=agent.name))
    options += _sink_option(agent.sinks)
    if followed := [table for step, table in FOLLOWED_TABLES.items() if step in agent.steps]:
        options.append(f'after=[{", ".join(followed)}], wait=float("inf")')
    return ", ".join(options)
