"""Reports optional broker features that an application needs but cannot use."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from onceflow.engine.commit.replay_checkpointer import (
    COMPACTION_LAG_CONFIG,
    describe_compaction_lag_problem,
    get_compaction_lags_ms,
)
from onceflow.engine.runtime.topology_description import TopicRole
from onceflow.kafka import cluster_inspection
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.broker_features import (
    ACCEPT_NO_TOPIC_IDS,
    NO_TOPIC_IDS,
    BrokerFeature,
)
from onceflow.operate.check.rules import AppKafkaState, CheckFindingFactory, Finding
from onceflow.operate.topology_export import AclResourceType
from onceflow.settings import Settings

_TRIMMED_TOPIC_ROLES = frozenset({TopicRole.OUTBOX, TopicRole.REPARTITION})


def check_optional_broker_features(
    versions: Mapping[int, int],
    settings: Settings,
    facts: AppKafkaState | None,
) -> Iterator[Finding]:
    """Report optional broker features that the application needs but cannot use.

    Either the brokers lack such a feature, or ACLs deny it. ``versions`` has the brokers' API
    versions. ``facts`` is None if ``onceflow check`` was run without an application.
    """
    problems = {
        feature: problem
        for feature in _list_needed_features(facts)
        if (problem := _explain_missing_feature(feature, versions, facts))
    }
    for feature, problem in problems.items():
        if feature is BrokerFeature.TOPIC_IDS and settings.topic_ids == "required":
            message = f"{problem}, so workers will not start: {feature.consequence}"
            yield CheckFindingFactory("features", feature.name.lower()).failure(
                message, ACCEPT_NO_TOPIC_IDS
            )
        else:
            yield _build_feature_warning(feature, problem)
    if versions and not problems:
        yield CheckFindingFactory("features").ok(
            "the brokers provide the optional requests that are needed"
        )


def _list_needed_features(facts: AppKafkaState | None) -> Collection[BrokerFeature]:
    if facts is None:
        return [*BrokerFeature]
    unneeded = {BrokerFeature.ALTER_CONFIGS}  # `check_history_retention` tries the request.
    if not any(_TRIMMED_TOPIC_ROLES.intersection(topic.roles) for topic in facts.topology.topics):
        unneeded.add(BrokerFeature.DELETE_RECORDS)
    if not facts.may_make_topics:
        unneeded.add(BrokerFeature.CREATE_TOPICS)
    return [feature for feature in BrokerFeature if feature not in unneeded]


def _explain_missing_feature(
    feature: BrokerFeature, versions: Mapping[int, int], facts: AppKafkaState | None
) -> str:
    """Return the reason why a feature is unavailable, or "" if it is available."""
    topics: Mapping[str, cluster_inspection.TopicInspectionResult] = (
        {} if facts is None else facts.topics
    )
    if feature is BrokerFeature.TOPIC_IDS:
        is_missing = feature.is_missing(versions) or not all(t.has_id for t in topics.values())
        return NO_TOPIC_IDS if is_missing else ""
    if feature.is_missing(versions):
        return f"the brokers do not support {feature.request.name}"
    denied = [
        acl.name
        for acl in (() if facts is None else facts.resources.rights)
        if acl.resource is AclResourceType.TOPIC
        and feature.operation in acl.operations
        and acl.name in topics
        and (granted := topics[acl.name].operations) is not None
        and feature.operation not in granted
    ]
    return f"the {feature.operation} ACL is missing on {', '.join(denied)}" if denied else ""


def _build_feature_warning(feature: BrokerFeature, problem: str) -> Finding:
    action = f"{feature.action[0].upper()}{feature.action[1:]}."
    report = CheckFindingFactory("features", feature.name.lower())
    return report.warning(f"{problem}: {feature.consequence}", action)


async def check_history_retention(admin: KafkaAdmin, facts: AppKafkaState, keep_ms: int) -> Finding:
    """Check that compaction leaves old table values in the changelogs for ``keep_ms``.

    If a changelog's ``min.compaction.lag.ms`` is too low, also check that workers are allowed to
    increase it.
    """
    changelogs = {
        t.name: t.config for t in facts.topology.topics if COMPACTION_LAG_CONFIG in t.config
    }
    existing = {name: facts.configs.get(name) for name in changelogs.keys() & facts.topics.keys()}
    known = {name: config for name, config in existing.items() if config is not None}
    if unknown := sorted(existing.keys() - known.keys()):
        problem = f"{COMPACTION_LAG_CONFIG} of {', '.join(unknown)} cannot be read"
        return _build_feature_warning(BrokerFeature.ALTER_CONFIGS, problem)
    short = [name for name, lag_ms in get_compaction_lags_ms(known).items() if lag_ms < keep_ms]
    missing = changelogs.keys() - existing.keys() - facts.forbidden if facts.may_make_topics else ()
    rejection = await cluster_inspection.validate_config_change(
        admin, short, missing, {COMPACTION_LAG_CONFIG: str(keep_ms)}
    )
    if rejection is not None:
        return _build_feature_warning(
            BrokerFeature.ALTER_CONFIGS, f"workers cannot set {COMPACTION_LAG_CONFIG} ({rejection})"
        )
    report = CheckFindingFactory("history")
    if short:
        return report.warning(
            f"{describe_compaction_lag_problem(known, keep_ms)}, so Kafka can compact "
            "the state history away",
            "Start or restart a worker, which raises the setting. If a tool such as Strimzi or "
            f"Terraform manages the topics, set {COMPACTION_LAG_CONFIG}={keep_ms} there.",
        )
    return report.ok(f"state_history can delay the compaction of the changelogs by {keep_ms} ms")
