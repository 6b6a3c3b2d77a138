"""Checks the timeouts of an application against each other and against the brokers' limits."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from onceflow.kafka.cluster_inspection import ClusterInspectionResult
from onceflow.operate.check.rules import CheckFindingFactory, Finding, format_days
from onceflow.settings import GroupProtocol, Settings


def check_broker_settings(
    cluster: ClusterInspectionResult, settings: Settings
) -> Iterator[Finding]:
    """Check that the brokers' configuration is compatible with the application's settings."""
    broker = cluster.settings
    if broker is None:
        yield CheckFindingFactory("broker-settings").skipped(
            "not authorized to describe the brokers' configuration",
            "Grant DESCRIBE_CONFIGS on the cluster to the principal that runs this command.",
        )
        return
    for check, name, compare in (
        ("transaction-timeout", "transaction.max.timeout.ms", _check_transaction_timeout),
        ("session-timeout", "group.max.session.timeout.ms", _check_session_timeout),
        ("offsets-retention", "offsets.retention.minutes", _check_offsets_retention),
    ):
        if name in broker:
            yield compare(CheckFindingFactory(check), broker, settings)
        else:  # some managed services hide these settings
            yield CheckFindingFactory(check).skipped(
                f"the brokers do not report {name}",
                "Look it up in the documentation of your Kafka service.",
            )
    if settings.group_protocol is GroupProtocol.CONSUMER:
        protocols = broker.get("group.coordinator.rebalance.protocols", "classic")
        if "consumer" not in protocols.split(","):
            yield CheckFindingFactory("group-protocol").failure(
                f"group_protocol is consumer, but the brokers enable only {protocols}",
                "Set group_protocol=classic, or add consumer to the brokers' "
                "group.coordinator.rebalance.protocols.",
            )


def _check_transaction_timeout(
    report: CheckFindingFactory, broker: Mapping[str, str], settings: Settings
) -> Finding:
    ours, maximum = settings.transaction_timeout_ms, int(broker["transaction.max.timeout.ms"])
    if ours > maximum:
        return report.failure(
            f"the transaction timeout is {ours} ms, but the brokers allow at most {maximum} ms "
            "(transaction.max.timeout.ms): no worker can start",
            "Lower record_timeout_s (the transaction timeout is twice its value), or raise "
            "transaction.max.timeout.ms on the brokers.",
        )
    return report.ok(f"{ours} ms; the brokers allow {maximum} ms")


def _check_session_timeout(
    report: CheckFindingFactory, broker: Mapping[str, str], settings: Settings
) -> Finding:
    ours = settings.session_timeout_ms
    minimum = int(broker.get("group.min.session.timeout.ms", 6_000))
    maximum = int(broker["group.max.session.timeout.ms"])
    if not minimum <= ours <= maximum:
        return report.failure(
            f"session_timeout_ms is {ours}, but the brokers allow {minimum} to {maximum}: no "
            "worker can join the consumer group",
            "Set session_timeout_ms within that range.",
        )
    return report.ok(f"{ours} ms; the brokers allow {minimum} to {maximum} ms")


def _check_offsets_retention(
    report: CheckFindingFactory, broker: Mapping[str, str], _settings: Settings
) -> Finding:
    """Check how long Kafka retains committed offsets.

    `decisions.commit.offset_metadata_codec` describes what happens after the offsets expire.
    """
    minutes = int(broker["offsets.retention.minutes"])
    days = minutes / 1_440
    if days < 1:
        return report.warning(
            f"the brokers delete the offsets of an empty consumer group after {minutes} min. "
            "After a longer outage, an application that was shut down gracefully resumes from its "
            "offset backup, but one whose workers were killed while processing exits with code 4 "
            "until its offsets are set",
            "Raise offsets.retention.minutes above the longest outage.",
        )
    return report.ok(
        f"offsets are kept for {format_days(days)} after the last worker leaves the group"
    )


def check_poll_interval(settings: Settings) -> Finding:
    """Check ``max.poll.interval.ms`` against the processing timeout and the session timeout."""
    interval_ms, processing_timeout_ms = (
        settings.max_poll_interval_ms,
        round(settings.record_timeout_s * 1000),
    )
    is_classic = settings.group_protocol is GroupProtocol.CLASSIC
    report = CheckFindingFactory("poll-interval")
    if is_classic and interval_ms < settings.session_timeout_ms:
        return report.failure(
            f"kafka.max.poll.interval.ms is {interval_ms}, below session_timeout_ms "
            f"({settings.session_timeout_ms}): the Kafka client will not start",
            "Remove kafka.max.poll.interval.ms, or raise it above the session timeout.",
        )
    if interval_ms <= processing_timeout_ms:
        return report.failure(
            f"kafka.max.poll.interval.ms is {interval_ms}, but a record may take "
            f"{processing_timeout_ms} ms (record_timeout_s): a slow record would get its worker "
            "removed from the consumer group",
            "Raise kafka.max.poll.interval.ms, or lower record_timeout_s.",
        )
    return report.ok(f"{interval_ms} ms; the processing timeout is {processing_timeout_ms} ms")
