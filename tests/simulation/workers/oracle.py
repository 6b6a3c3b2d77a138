"""What must be true after every commit: the effects are those of the records below the offsets.

A worker can be killed after any commit, so a correct result at the end of a run proves less. Each
check yields the problems that it finds.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import Any

from onceflow.simulation.faults import FaultKind
from onceflow.simulation.simulation import GuaranteeViolation
from simulation.workers.ledger import DeadLetter, Delivery, Ledger, Output
from simulation.workers.library import (
    failure_of,
    is_oversized_timer,
    oversized_timer_share,
    passes_filter,
    weight,
)
from simulation.workers.model import (
    ALWAYS,
    DEADLINES,
    DIRECT_SOURCES,
    LOOKUPS,
    MODELLED_STEPS,
    OWN_GROUP_BYS,
    PLAIN_TABLES,
    TTL_STEPS,
    Agent,
    Error,
    Plan,
    Sink,
    Source,
    Step,
    Style,
)
from simulation.workers.versions import common_name

SENDING_STEPS = (Step.SEND, Step.SEND_HEADERS, Step.TASK, Step.SLIDING, *LOOKUPS, *MODELLED_STEPS)
"""Steps that send one record per item, whose kind is the step and whose first field is the tag."""

Processed = dict[Agent, list[Delivery]]
"""Per agent the records whose effects must exist."""


def compare(
    what: str, found: Iterable[Any], expected: Iterable[Any]
) -> Iterator[GuaranteeViolation]:
    """Compare two multisets."""
    found, expected = Counter(found), Counter(expected)
    if dict(found) == dict(expected):
        return
    if surplus := found - expected:
        yield GuaranteeViolation(f"{what}: duplicated or unexpected", str(dict(surplus)))
    if missing := expected - found:
        yield GuaranteeViolation(f"{what}: lost", str(dict(missing)))


def tag_of(agent: Agent, delivery: Delivery) -> str:
    return f"{agent.name}:{delivery.id}"


def tags_for(sink: Sink, processed: Processed) -> list[str]:
    """Return the tags of the rows that a sink must have."""
    agents = [agent for agent in processed if sink in agent.sinks]
    return [tag_of(agent, each) for agent in agents for each in processed[agent]]


def ttl_outputs(ledger: Ledger, table: str) -> list[Output]:
    """Return the reports of an agent and of ``on_expire`` about a table with a TTL."""
    return [each for each in ledger.outputs["ttl"] if each.fields[0] == table]


def is_from(agents: Iterable[Agent], tag: str) -> bool:
    return any(tag.startswith(f"{agent.name}:") for agent in agents)


def processed_records(ledger: Ledger) -> Processed:
    """Return the processed records of all agents that read a topic, and so have offsets."""
    processed: Processed = {}
    for agent in ledger.plan.agents:
        if agent.source is not Source.JOIN_AT_ONCE:
            dropped = dropped_positions(ledger, agent)
            processed[agent] = [
                each
                for each in ledger.consumed[ledger.source_topic(agent) or ""]
                if _reaches_steps(ledger, agent, each)
                and not _always_fails(ledger, agent, each)
                and each.position not in dropped
            ]
    return processed


def check_commit(ledger: Ledger, processed: Processed) -> Iterator[GuaranteeViolation]:
    """Check everything in Kafka that the given agents and the repartitions have written."""
    yield from _check_dead_letters(ledger)
    yield from _check_failed_records(ledger)
    yield from _check_repartitions(ledger)
    for agent, deliveries in processed.items():
        yield from _check_sends(ledger, agent, deliveries)
    yielded = [json.loads(each.value)["tag"] for each in ledger.topic("yielded")]
    own = [tag for tag in yielded if is_from(processed, tag)]
    yield from compare("yielded records", own, tags_for(Sink.TOPIC, processed))
    for step in PLAIN_TABLES:
        for table, entries in table_writes(processed, step).items():
            found = ledger.changelogs[table]
            for problem in check_table(ledger, step, table, entries, found):
                yield GuaranteeViolation(f"changelog of {problem.kind}", problem.detail)


def check_all_input_read(ledger: Ledger) -> Iterator[GuaranteeViolation]:
    """Check at the end that each record was read once in the partition of its key."""
    read = [each.id for topic in ledger.plan.topics for each in ledger.consumed[topic]]
    return compare("input", read, ledger.records.keys())


def table_writes(processed: Processed, step: Step) -> dict[str, dict[str, Delivery]]:
    """Return per table of a step the records that have been written to it, by tag."""
    tables: defaultdict[str, dict[str, Delivery]] = defaultdict(dict)
    for agent, deliveries in processed.items():
        if step in agent.steps:
            tables[agent.table(step)] |= {tag_of(agent, each): each for each in deliveries}
    return tables


def check_table(
    ledger: Ledger, step: Step, table: str, writes: dict[str, Delivery], found: dict[str, Any]
) -> Iterator[GuaranteeViolation]:
    """Check the entries of a table without windows."""
    if table in ledger.active.omitted:
        return
    if step in (Step.LIST, Step.NESTED, Step.MODEL, Step.SET):
        members = [
            (key, tag)
            for key, value in found.items()
            for tag in (value["nested"]["tags"] if step in (Step.NESTED, Step.MODEL) else value)
        ]
        yield from compare(step, members, [(each.key, tag) for tag, each in writes.items()])
        return
    sums = {key: added for (name, key), added in ledger.edits.items() if name == table}
    for tag, each in writes.items():
        sums[each.key] = sums.get(each.key, 0) + weight(tag)
    if step is Step.BALANCE:
        for fired in ledger.outputs["fired"]:
            if (tag := fired.fields[0]) in writes:
                sums[fired.key] += weight(f"fee {tag}")
    if found != sums:
        yield GuaranteeViolation(f"{step}: wrong sum", f"{table} has {found}, expected {sums}")


def _check_sends(
    ledger: Ledger, agent: Agent, deliveries: list[Delivery]
) -> Iterator[GuaranteeViolation]:
    expected = [(each.key, tag_of(agent, each)) for each in deliveries]
    prefix = f"{agent.name}:"
    for step in agent.steps:
        if step in SENDING_STEPS:
            sent = [(each.key, each.fields[0]) for each in ledger.outputs[step]]
        elif step in DEADLINES:
            outputs, start = ledger.outputs["deadline"], [agent.table(step), "set"]
            sent = [(each.key, each.fields[2]) for each in outputs if each.fields[:2] == start]
        elif step in TTL_STEPS:
            uses = (e for e in ttl_outputs(ledger, agent.table(step)) if e.fields[1] != "expire")
            sent = [(each.key, each.fields[2]) for each in uses]
        else:
            continue
        sent = [(key, tag) for key, tag in sent if tag.startswith(prefix)]
        problems = list(compare(step, sent, expected))
        yield from problems
        # A stable sort by key keeps the order in which each key's records were sent.
        is_checked = agent.is_ordered and agent.source is not Source.JOIN_AT_ONCE and not problems
        if is_checked and _by_key(sent) != _by_key(expected):
            yield GuaranteeViolation(
                f"{step}: out of order", f"{_by_key(sent)}, expected {_by_key(expected)}"
            )


def _by_key(entries: list[tuple[str, str]]) -> list[tuple[str, str]]:
    return sorted(entries, key=lambda entry: entry[0])


def _check_repartitions(ledger: Ledger) -> Iterator[GuaranteeViolation]:
    owners = {ledger.source_topic(each): each for each in ledger.plan.agents}
    for topic in ledger.repartition_topics():
        owner = owners.get(topic)
        is_own = owner is not None and owner.source in OWN_GROUP_BYS
        dropped = dropped_positions(ledger, owner) if is_own else ()
        expected = [
            (record.id, record.group if owner else record.key, record.time_ms)
            for each in ledger.consumed["a"]
            if not (record := ledger.records[each.id]).is_malformed and each.position not in dropped
        ]
        found = [(each.id, each.key, each.time_ms) for each in ledger.deliveries(topic)]
        yield from compare("repartitioned records", found, expected)


def _check_dead_letters(ledger: Ledger) -> Iterator[GuaranteeViolation]:
    letters = Counter((each.agent, each.position) for each in ledger.dead_letters)
    agents = {agent.name: agent for agent in ledger.plan.all_agents}
    for tag in ledger.dead_lettered_timers:
        if not is_oversized_timer(oversized_timer_share(ledger.plan), str(tag)):
            yield GuaranteeViolation("dead letter: of a good callback", str(tag))
    for letter in ledger.dead_letters:
        consumed = ledger.consumed[common_name(letter.position.topic)]
        delivery = next((each for each in consumed if each.position == letter.position), None)
        if letters[letter.agent, letter.position] > 1:
            yield GuaranteeViolation("dead letter: duplicated", str(letter))
        elif delivery is None:
            if not _is_sentinel_given_up(ledger, agents.get(letter.agent), letter):
                yield GuaranteeViolation("dead letter: committed without its offset", str(letter))
        elif not _may_be_dead_lettered(ledger, agents.get(letter.agent), delivery, letter):
            yield GuaranteeViolation("dead letter: of a good record", f"{delivery.id}: {letter}")


def _check_failed_records(ledger: Ledger) -> Iterator[GuaranteeViolation]:
    letters = {(each.agent, each.position) for each in ledger.dead_letters}
    for agent in ledger.plan.agents:
        if agent.on_error == "skip":
            continue
        consumed = ledger.consumed[ledger.source_topic(agent) or ""]
        if agent.source in OWN_GROUP_BYS:
            consumed = [*consumed, *(e for e in ledger.consumed["a"] if _is_malformed(ledger, e))]
        for each in consumed:
            if _always_fails(ledger, agent, each) and (agent.name, each.position) not in letters:
                yield GuaranteeViolation("dead letter: lost", tag_of(agent, each))


def _is_sentinel_given_up(ledger: Ledger, agent: Agent | None, letter: DeadLetter) -> bool:
    topic, number, offset = letter.position
    is_consumed = offset < ledger.offsets.get((topic, number), 0)
    return (
        is_consumed and agent is not None and _is_caused_by_faults(ledger.plan, agent, letter.error)
    )


SLOWEST_RECORD_S = 3
"""How long a record or a list can take without a fault, with the resolution of the timeout."""

PROGRAM_ERRORS = {
    Error.VALUE_ERROR: "ValueError",
    Error.OS_ERROR: "OSError",
    Error.TIMEOUT: "TimeoutError",
    Error.HANG: "TimeoutError",
    Error.OVERSIZED: " bytes",
    Error.REJECTED_ROW: "constraint",
}
"""What the error of a dead letter contains if the program has failed the record."""

HARMLESS_TO_OWNERS = (
    *(FaultKind.DAMAGED_STORE, FaultKind.SINK_OUTAGE, FaultKind.ABORTABLE_ERROR),
    *(FaultKind.GARBAGE_COLLECTION, FaultKind.CLOCK_AHEAD, FaultKind.CLOCK_BEHIND),
    *(FaultKind.LOSSY_SINK, FaultKind.COMMIT_REQUEST_LOST, FaultKind.COMMIT_RESPONSE_LOST),
)
"""Faults after which a worker keeps its partitions."""


def _may_be_dead_lettered(
    ledger: Ledger, agent: Agent | None, delivery: Delivery, letter: DeadLetter
) -> bool:
    if agent is None:  # a repartition or a join
        return _is_malformed(ledger, delivery)
    if agent.on_error == "skip":
        return False
    if _is_caused_by_faults(ledger.plan, agent, letter.error):
        return True
    if _is_malformed(ledger, delivery):
        return _is_addressed(ledger, agent, delivery)
    failure = failure_of(agent, delivery.id)
    is_planned = failure is not None and PROGRAM_ERRORS[failure.error] in letter.error
    if not (is_planned and _reaches_steps(ledger, agent, delivery)):
        return False
    # An agent that fails on 16 records in a row gets no more retries.
    letters = sum(each.agent == agent.name for each in ledger.dead_letters)
    retries = 0 if letters > 16 else agent.retries_max
    return agent.on_error == "dead_letter" or (
        agent.on_error == "retry" and failure.times > retries
    )


def _is_caused_by_faults(plan: Plan, agent: Agent, error: str) -> bool:
    """Return whether the injected faults can make an agent give up a good record with an error."""
    if "record_timeout_s" in error:  # a suspended process exceeds the processing timeout
        paused_s = sum(
            fault.duration_s for fault in plan.all_faults if fault.kind is FaultKind.PAUSE
        )
        return paused_s > 0 and paused_s + SLOWEST_RECORD_S >= plan.settings.get(
            "record_timeout_s", 15
        )
    # A record is taken for a poison pill when its partition has lost several owners in a row.
    kinds = [fault.kind for fault in plan.all_faults if fault.kind not in HARMLESS_TO_OWNERS]
    losses = len(kinds) + kinds.count(FaultKind.STALE_DISK)
    return "the process died" in error and losses > max(1, agent.retries_max)


def dropped_positions(ledger: Ledger, agent: Agent) -> set[Any]:
    """Return the positions that an agent has dead-lettered, or has skipped because of faults."""
    dropped = {each.position for each in ledger.dead_letters if each.agent == agent.name}
    for (name, position), errors in ledger.skipped.items():
        if name == agent.name and _is_caused_by_faults(ledger.plan, agent, errors[-1]):
            dropped.add(position)
    return dropped


def _is_malformed(ledger: Ledger, delivery: Delivery) -> bool:
    return delivery.id in ledger.records and ledger.records[delivery.id].is_malformed


def _is_addressed(ledger: Ledger, agent: Agent, delivery: Delivery) -> bool:
    """Return whether a record is for an agent. One for an unknown agent is for all."""
    reader = ledger.records[delivery.id].reader if agent.source in DIRECT_SOURCES else None
    if reader in (None, agent.name):
        return True
    return all(each.name != reader or each.source != agent.source for each in ledger.plan.agents)


def _reaches_steps(ledger: Ledger, agent: Agent, delivery: Delivery) -> bool:
    has_filter = agent.style in (Style.FILTER, Style.FILTER_TAKE)
    return _is_addressed(ledger, agent, delivery) and (not has_filter or passes_filter(delivery.id))


def _always_fails(ledger: Ledger, agent: Agent, delivery: Delivery) -> bool:
    if _is_malformed(ledger, delivery):
        return _is_addressed(ledger, agent, delivery)
    failure = failure_of(agent, delivery.id)
    is_permanent = failure is not None and failure.times == ALWAYS
    return is_permanent and _reaches_steps(ledger, agent, delivery)
