"""What ``onceflow check`` reports about standby replicas."""

from __future__ import annotations

from dataclasses import replace

import pytest

from onceflow.engine.runtime.topology_description import TopicNode, TopicRole, Topology
from onceflow.kafka.admin import ConsumerGroupInfo, GroupMember
from onceflow.kafka.cluster_inspection import TopicInspectionResult
from onceflow.operate.check.rules import AppKafkaState, FindingLevel, check_app_kafka_resources
from onceflow.operate.check.standby_replicas import check_standby_replicas
from onceflow.operate.topology_export import list_required_resources
from onceflow.settings import Settings

HINTS = "shop-onceflow-standbys"
DEAD_LETTERS = TopicNode("shop-dead-letter", (TopicRole.DEAD_LETTER,), 1, -1, {})
SHOP = Topology("shop", (DEAD_LETTERS,), (), (), (), (), ())


def load_settings(**arguments):
    return Settings.load({"standby_replicas": 1, **arguments}, {})


def build_topics(*operations, is_denied=False):
    allowed = frozenset(operations) or None
    return {
        HINTS: TopicInspectionResult(
            HINTS, is_denied=is_denied, partition_count=1, operations=allowed
        )
    }


def build_group(size):
    members = (GroupMember(f"m{n}", "client", "host", f"worker-{n}", ()) for n in range(size))
    return ConsumerGroupInfo("stable" if size else "empty", tuple(members), None)


HEALTHY = AppKafkaState(
    SHOP,
    list_required_resources(SHOP, load_settings()),
    may_make_topics=True,
    topics=build_topics("READ", "WRITE"),
    configs={},
    group=build_group(2),
    brokers="kafka:9092",
)


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({}, id="running"),
        pytest.param({"topics": {}, "group": build_group(0)}, id="before the first start"),
        pytest.param({"topics": build_topics()}, id="brokers that report no ACLs"),
        pytest.param({"may_make_topics": False}, id="a topic that an administrator created"),
    ],
)
def test_check_passes_if_workers_can_keep_replicas(changes):
    finding = check_standby_replicas(load_settings(), replace(HEALTHY, **changes))
    assert (finding.check, finding.subject) == ("standby-replicas", HINTS)
    assert finding.level is FindingLevel.OK


@pytest.mark.parametrize(
    ("changes", "action"),
    [
        ({"topics": {}, "may_make_topics": False}, "Create it"),
        ({"topics": build_topics(is_denied=True)}, "Grant READ and WRITE"),
        ({"topics": build_topics("READ")}, "Grant READ and WRITE"),
        ({"topics": build_topics("WRITE")}, "Grant READ and WRITE"),
        ({"group": None}, "Grant DESCRIBE"),
        ({"group": build_group(1)}, "Start a second worker"),
    ],
)
def test_check_warns_of_an_obstacle_and_names_the_fix(changes, action):
    finding = check_standby_replicas(load_settings(), replace(HEALTHY, **changes))
    assert finding.level is FindingLevel.WARNING
    assert action in finding.action


def test_the_consumer_protocol_needs_a_worker_id():
    finding = check_standby_replicas(load_settings(group_protocol="consumer"), HEALTHY)
    assert finding.level is FindingLevel.WARNING
    assert "worker_id" in finding.action
    named = load_settings(group_protocol="consumer", worker_id="a")
    assert check_standby_replicas(named, HEALTHY).level is FindingLevel.OK


@pytest.mark.parametrize("topics", [{}, build_topics("DESCRIBE"), build_topics(is_denied=True)])
def test_an_unusable_hint_topic_fails_no_other_check(topics):
    findings = check_app_kafka_resources(replace(HEALTHY, topics=topics))
    assert [each for each in findings if each.level is FindingLevel.FAILURE] == []


@pytest.mark.parametrize("replicas", [0, 1])
def test_the_hint_topic_is_required_only_with_replicas(replicas):
    resources = list_required_resources(SHOP, load_settings(standby_replicas=replicas))
    assert [each.name for each in resources.topics].count(HINTS) == replicas
    assert any(each.name == HINTS for each in resources.rights) == bool(replicas)
