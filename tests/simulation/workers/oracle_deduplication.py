"""What must be true of ``deduplicate`` after every commit.

The oracle takes the records in the order in which they were checked, and compares the fate of each
with the earlier records of its id. As for a TTL, it may know only bounds of the stream time.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import inf

from onceflow.engine.clients.topic_creation import DEDUPLICATED_SUFFIX, REPARTITION_SUFFIX
from onceflow.simulation.simulation import GuaranteeViolation
from simulation.workers.inputs import partition_of
from simulation.workers.ledger import Delivery, Ledger, delivery_of
from simulation.workers.library import SENTINEL, failure_of
from simulation.workers.model import ALWAYS, Agent, Deduplication, IdScope, Record
from simulation.workers.oracle import compare, dropped_positions, is_from
from simulation.workers.oracle_ttl import Bounds


def check_deduplication(ledger: Ledger) -> Iterator[GuaranteeViolation]:
    """Check that each duplicate is dropped or late, and that all other records pass once."""
    if (call := ledger.plan.deduplication) is None:
        return
    agent = call.agent
    sent = [
        (each.key, each.fields[0].partition(":")[2])
        for each in ledger.outputs["send"]
        if is_from([agent], each.fields[0])
    ]
    if call.scope is not IdScope.TOPIC:
        checked = _without_failed(ledger, agent, ledger.consumed["c"])
        yield from _check_verdicts(ledger, call, checked, [name for _, name in sent])
        return
    by_id, unique = (
        f"{agent.name}-deduplicate-in{REPARTITION_SUFFIX}",
        agent.name + DEDUPLICATED_SUFFIX,
    )
    dropped = dropped_positions(ledger, agent)
    forwarded = [(e.id, e.time_ms) for e in ledger.consumed["c"] if e.position not in dropped]
    found = [(each.id, each.time_ms) for each in ledger.deliveries(by_id)]
    yield from compare("deduplicate: records by id", found, forwarded)
    passed = ledger.deliveries(unique)
    checked = [each for each in ledger.consumed[by_id] if each.position not in dropped]
    yield from _check_verdicts(ledger, call, checked, [each.id for each in passed])
    origins = [ledger.records[each.id] for each in passed]
    yield from compare(
        "deduplicate: returned records",
        [(each.id, each.key, each.time_ms, each.position.partition) for each in passed],
        [
            (each.id, each.key, each.time_ms, partition_of(ledger.plan, each.key))
            for each in origins
        ],
    )
    received = _without_failed(ledger, agent, ledger.consumed[unique])
    yield from compare("deduplicate: sends", sent, [(each.key, each.id) for each in received])


def _without_failed(ledger: Ledger, agent: Agent, deliveries: list[Delivery]) -> list[Delivery]:
    """Leave out the records that the agent has dead-lettered or skipped. They have no effects."""
    dropped = dropped_positions(ledger, agent)
    dropped |= {
        each.position
        for each in deliveries
        if (agent.name, each.position) in ledger.skipped
        if (failure := failure_of(agent, each.id)) and failure.times == ALWAYS
    }
    return [each for each in deliveries if each.position not in dropped]


def _check_verdicts(
    ledger: Ledger, call: Deduplication, checked: list[Delivery], passed: list[str]
) -> Iterator[GuaranteeViolation]:
    late_topic = f"late-{call.agent.name}" if call.has_late_topic else "late"
    table = "onceflow-late-table", f"{call.agent.name}-deduplicate".encode()
    copies = [delivery_of(each).id for each in ledger.topic(late_topic) if table in each.headers]
    late = [each for each in copies if SENTINEL not in each]
    kept = [each.id for each in checked if each.id in passed or each.id in late]
    yield from compare("deduplicate: passed and late records", [*passed, *late], kept)
    within_ms = call.within_s * 1000
    grace_ms = within_ms if call.grace_s is None else call.grace_s * 1000
    passed_ms: dict[tuple[str, ...], list[int]] = {}
    for record in (ledger.records[each.id] for each in checked):
        now, own_ms = _get_stream_time(ledger, call, record), record.time_ms
        others_ms = passed_ms.setdefault(_get_id(call, record), [])
        first_ms = max([e for e in others_ms if abs(own_ms - e) < within_ms], default=-inf)
        is_duplicate, expiry_ms = own_ms - first_ms < within_ms, first_ms + within_ms + grace_ms
        problems = {
            "unique record dropped": record.id not in kept and not is_duplicate,
            "expired id used": record.id not in kept and expiry_ms <= now.min_ms,
            "duplicate passed on": record.id in passed and is_duplicate,
            "late record passed on": record.id in passed and now.min_ms - own_ms > grace_ms,
            "late within the grace period": record.id in late and now.max_ms - own_ms <= grace_ms,
            "known duplicate is late": record.id in late
            and is_duplicate
            and expiry_ms > now.max_ms,
        }
        for kind in filter(problems.get, problems):
            yield GuaranteeViolation(f"deduplicate: {kind}", f"{record} after {first_ms} at {now}")
        if record.id in passed:
            others_ms.append(own_ms)


def _get_id(call: Deduplication, record: Record) -> tuple[str, ...]:
    if call.scope is IdScope.KEY:
        return record.key, record.group
    return (record.group if call.scope is IdScope.TOPIC else record.key,)


def _get_stream_time(ledger: Ledger, call: Deduplication, record: Record) -> Bounds:
    stream_ms = max(record.time_ms, ledger.stream_time_before_ms(record.id))
    # The watermark of a repartition topic trails that of its source by an unknown time.
    min_ms = record.time_ms if call.scope is IdScope.TOPIC else stream_ms
    return Bounds(min_ms, inf if ledger.plan.idle_after_s else stream_ms)
