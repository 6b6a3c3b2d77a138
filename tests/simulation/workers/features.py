"""Names the features of a plan, and aims faults at one feature in every fourth seed."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import count, pairwise
from random import Random

from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.simulation.faults import Fault, FaultKind
from simulation.workers.ledger import Ledger
from simulation.workers.library import Service
from simulation.workers.model import JOIN_SOURCES, IdScope, Plan, Restart, Sink, Source, Step, Style

FEATURE_EVERY = 4

FEATURES = (
    *(f"step.{each}" for each in Step if each not in (Step.SLEEP, Step.SEND, Step.ROW)),
    *(f"style.{each}" for each in Style if each is not Style.PLAIN),
    *(f"source.{each}" for each in Source if each not in (Source.A, Source.B)),
    *(f"sink.{each}" for each in Sink),
    *(f"restart.{each}" for each in Restart),
    *(f"deduplicate.{each}" for each in (*IdScope, "concurrency", "ahead")),
    *("table_join", "foreign_key_join", "stream_join.outer", "idle_timeout", "concurrency"),
    *("isolated_partitions", "external_sends", "rejected_outbox_rows", "state_history"),
)

AIMED_PATHS = ("kafka.abortable_error", "fault.kill", "fault.lost_disk", "log.partitions_revoked")
"""What the seeds of each feature must meet."""

_SEALED = (CrashPoint.AFTER_PRODUCE, CrashPoint.AFTER_PRODUCE, CrashPoint.BEFORE_FLUSH)
_COMMITTING = (*_SEALED, CrashPoint.BEFORE_COMMIT, CrashPoint.BEFORE_APPLY, CrashPoint.AFTER_APPLY)


def feature_of(seed: int) -> str:
    """Return the feature at which a seed aims its faults, or ""."""
    return FEATURES[seed // FEATURE_EVERY % len(FEATURES)] if seed % FEATURE_EVERY == 1 else ""


def feature_seeds(feature: str, first: int) -> Iterator[int]:
    return (seed for seed in count(first) if feature_of(seed) == feature)


def with_aimed_faults(rng: Random, plan: Plan) -> Plan:
    """Replace a plan's faults with aborts after the seal, a kill, a lost disk and a rebalance."""
    end_s = plan.restart_s or plan.records[-1].at_s
    kinds = [FaultKind.KILL, FaultKind.LOST_DISK, FaultKind.STOP, *[FaultKind.ABORTABLE_ERROR] * 4]
    rng.shuffle(kinds)
    faults = [
        Fault(
            kind,
            round(end_s * (turn + 1) / (len(kinds) + 2), 3),
            rng.randrange(plan.workers),
            0.02,
            rng.choice(_SEALED if kind is FaultKind.ABORTABLE_ERROR else _COMMITTING).value,
        )
        for turn, kind in enumerate(kinds)
    ]
    return replace(plan, faults=tuple(faults))


def features_of(plan: Plan, ledger: Ledger, service: Service) -> list[str]:
    """Return the features of a plan, and the rare things that happened when it ran."""
    facts = {
        "state_set": ledger.edits,
        "dead_letter": ledger.dead_letters,
        "skipped_record": ledger.skipped,
    }
    failures = (f"failure.{event}" for event in service.events)
    return sorted({*planned_features(plan), *failures, *filter(facts.get, facts)})


def planned_features(plan: Plan) -> set[str]:
    features = {f"step.{step}" for step in plan.steps}
    features |= {f"sink.{sink}" for sink in plan.sinks}
    if plan.deduplication:
        features.add(f"deduplicate.{plan.deduplication.scope}")
    for agent in plan.all_agents:
        features |= {f"source.{agent.source}", f"style.{agent.style}", f"on_error.{agent.on_error}"}
        if agent.source in JOIN_SOURCES:
            features.add(f"stream_join.{plan.stream_join.how}")
    for old, new in pairwise(each.ttl_s for each in plan.versions if plan.ttl_tables):
        change = "added" if old is None else "removed" if new is None else "changed"
        features.add(f"ttl_{'kept' if old == new else change}")
    facts = {
        "concurrency": any(agent.concurrency > 1 for agent in plan.agents),
        "several_workers": plan.workers > 1,
        "static_membership": plan.has_static_membership,
        "consumer_protocol": plan.settings.get("group_protocol") == "consumer",
        "table_join": plan.table_join and not plan.table_join.has_foreign_key,
        "foreign_key_join": plan.table_join and plan.table_join.has_foreign_key,
        "idle_timeout": plan.idle_after_s,
        "agent_pause": plan.pause,
        f"restart.{plan.restart}": plan.restart,
        "isolated_partitions": any(agent.has_isolated_partitions for agent in plan.agents),
        "awaited_set_up": any(agent.set_up_s for agent in plan.agents),
        "external_sends": plan.external_sends_s,
        "rejected_outbox_rows": plan.rejects_outbox_rows,
        "state_history": "state_history" in plan.settings,
        "deduplicate.concurrency": plan.deduplication and plan.deduplication.agent.concurrency > 1,
        "deduplicate.ahead": plan.deduplication and "ahead" in plan.deduplication.agent.style,
        "malformed_record": any(each.is_malformed for each in plan.records),
        "unselected_record": any(each.unselected for each in plan.records),
        "addressed_record": any(each.reader for each in plan.records),
        "third_version": len(plan.versions) > 2,
        "rebuild": any(each.rebuild for each in plan.versions),
        "rebuild_all": any(each.rebuilds_all for each in plan.versions),
        "renamed_table": any(each.renamed for each in plan.versions),
        "new_table": any({*old.omitted} - {*new.omitted} for old, new in pairwise(plan.versions)),
        "dropped_table": any(
            {*new.omitted} - {*old.omitted} for old, new in pairwise(plan.versions)
        ),
    }
    return features.union(filter(facts.get, facts))
