"""Checks that workers can keep standby replicas. They also run without, so nothing fails."""

from __future__ import annotations

from onceflow.engine.clients.standby_topic import standby_topic_name
from onceflow.operate.check.rules import AppKafkaState, CheckFindingFactory, Finding
from onceflow.settings import Settings


def check_standby_replicas(settings: Settings, facts: AppKafkaState) -> Finding:
    name = standby_topic_name(facts.topology.app)
    report, topic = CheckFindingFactory("standby-replicas", name), facts.topics.get(name)
    if settings.standby_obstacle:
        return report.warning("no replicas are kept", settings.standby_obstacle)
    if topic is None and not facts.may_make_topics:
        return report.warning("the topic is missing", "Create it with one partition.")
    allowed = topic and topic.operations
    if (topic and topic.is_denied) or (allowed and not {"READ", "WRITE"} <= allowed):
        return report.warning("workers may not use the topic", "Grant READ and WRITE on it.")
    if facts.group is None:
        return report.warning("the consumer group cannot be described", "Grant DESCRIBE on it.")
    if len(facts.group.members) == 1:
        return report.warning("the only worker has no replicas", "Start a second worker.")
    return report.ok("each task gets one replica, so plan for twice the disk space")
