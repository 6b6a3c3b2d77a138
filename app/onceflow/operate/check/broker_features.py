"""The part of ``onceflow check`` that reports the optional features which an application lacks."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from onceflow.engine.commit.replay_checkpointer import LAG, compaction_lags_ms, lag_problem
from onceflow.engine.runtime.topology_description import TopicRole
from onceflow.kafka import broker_probe
from onceflow.kafka.admin import Admin
from onceflow.kafka.features import ACCEPT_NO_TOPIC_IDS, NO_TOPIC_IDS, Feature
from onceflow.operate.check.rules import About, AppFacts, Finding
from onceflow.operate.topology import ResourceType
from onceflow.settings import Settings

_TRIMMED = frozenset({TopicRole.OUTBOX, TopicRole.REPARTITION})


def check_features(
    versions: Mapping[int, int], settings: Settings, facts: AppFacts | None
) -> Iterator[Finding]:
    """Report the features that the brokers lack or deny; with an application, only its own."""
    problems = {
        feature: problem
        for feature in _needed(facts)
        if (problem := _problem(feature, versions, facts))
    }
    for feature, problem in problems.items():
        if feature is Feature.TOPIC_IDS and settings.topic_ids == "required":
            message = f"{problem}, so workers will not start: {feature.consequence}"
            yield About("features", feature.name.lower()).failure(message, ACCEPT_NO_TOPIC_IDS)
        else:
            yield _warning(feature, problem)
    if versions and not problems:
        yield About("features").ok("the brokers provide the optional requests that are needed")


def _needed(facts: AppFacts | None) -> Collection[Feature]:
    if facts is None:
        return [*Feature]
    unneeded = {Feature.ALTER_CONFIGS}  # `look_at_history` tries the request.
    if not any(_TRIMMED.intersection(topic.roles) for topic in facts.topology.topics):
        unneeded.add(Feature.DELETE_RECORDS)
    if not facts.may_make_topics:
        unneeded.add(Feature.CREATE_TOPICS)
    return [feature for feature in Feature if feature not in unneeded]


def _problem(feature: Feature, versions: Mapping[int, int], facts: AppFacts | None) -> str:
    """Return why a feature is not available; empty if it is."""
    topics: Mapping[str, broker_probe.TopicFacts] = {} if facts is None else facts.topics
    if feature is Feature.TOPIC_IDS:
        is_missing = feature.is_missing(versions) or not all(t.has_id for t in topics.values())
        return NO_TOPIC_IDS if is_missing else ""
    if feature.is_missing(versions):
        return f"the brokers do not support {feature.request.name}"
    denied = [
        right.name
        for right in (() if facts is None else facts.resources.rights)
        if right.resource is ResourceType.TOPIC
        and feature.operation in right.operations
        and right.name in topics
        and (held := topics[right.name].operations) is not None
        and feature.operation not in held
    ]
    return f"the {feature.operation} ACL is missing on {', '.join(denied)}" if denied else ""


def _warning(feature: Feature, problem: str) -> Finding:
    action = f"{feature.action[0].upper()}{feature.action[1:]}."
    about = About("features", feature.name.lower())
    return about.warning(f"{problem}: {feature.consequence}", action)


async def look_at_history(admin: Admin, facts: AppFacts, keep_ms: int) -> Finding:
    """Check that the changelogs retain the history, or that a worker can configure them to."""
    changelogs = {t.name: t.config for t in facts.topology.topics if LAG in t.config}
    existing = {name: facts.configs.get(name) for name in changelogs.keys() & facts.topics.keys()}
    known = {name: config for name, config in existing.items() if config is not None}
    if unknown := sorted(existing.keys() - known.keys()):
        problem = f"{LAG} of {', '.join(unknown)} cannot be read"
        return _warning(Feature.ALTER_CONFIGS, problem)
    short = [name for name, lag_ms in compaction_lags_ms(known).items() if lag_ms < keep_ms]
    missing = changelogs.keys() - existing.keys() - facts.forbidden if facts.may_make_topics else ()
    refusal = await broker_probe.examine_change(admin, short, missing, {LAG: str(keep_ms)})
    if refusal is not None:
        return _warning(Feature.ALTER_CONFIGS, f"workers cannot set {LAG} ({refusal})")
    about = About("history")
    if short:
        return about.warning(
            f"{lag_problem(known, keep_ms)}, so Kafka can compact the state history away",
            "Start or restart a worker, which raises the setting. If a tool such as Strimzi or "
            f"Terraform manages the topics, set {LAG}={keep_ms} there.",
        )
    return about.ok(f"keep_past can delay the compaction of the changelogs by {keep_ms} ms")
