"""``onceflow check`` predicts which settings of its topics a worker corrects or refuses."""

from __future__ import annotations

import pytest

from onceflow.engine.clients.topic_creation import RETAIN_FOREVER
from onceflow.engine.runtime.topology_description import TableNode, TopicNode, TopicRole, Topology
from onceflow.kafka.cluster_inspection import TopicInspectionResult
from onceflow.operate.check.rules import AppKafkaState, FindingLevel, check_app_kafka_resources
from onceflow.operate.topology_export import list_required_resources
from onceflow.settings import Settings

OK, WARNING, FAILURE = FindingLevel.OK, FindingLevel.WARNING, FindingLevel.FAILURE
COMPACT = {"cleanup.policy": "compact"}
WEEK = {"cleanup.policy": "delete", "retention.ms": "604800000"}
FAUST = {"cleanup.policy": "compact,delete", "retention.ms": "3600000"}
ACLS = frozenset({"READ", "WRITE", "DESCRIBE", "DESCRIBE_CONFIGS"})


def declare(role, config, name="own", replication_factor=-1):
    return TopicNode(name, (role,), 1, replication_factor, config)


def check(own, config, kind, *, may_alter=False, replicas=(3, 3), table="Table"):
    """Return the findings of one kind for a topic. ``replicas`` are the input's and its own."""
    tables = [TableNode("t", table, own.name, 1, table == "SetTable", None)]
    source = TopicNode("in", (TopicRole.SOURCE,), 1, -1, {})
    is_changelog = TopicRole.CHANGELOG in own.roles
    topology = Topology("shop", (source, own), (), tuple(tables * is_changelog), (), (), ())
    acls = ACLS | {"ALTER_CONFIGS"} if may_alter else ACLS
    topics = {
        name: TopicInspectionResult(
            name, is_denied=False, partition_count=1, replicas_min=count, operations=acls
        )
        for name, count in zip(("in", own.name), replicas, strict=True)
    }
    resources = list_required_resources(topology, Settings.load({}, {}))
    facts = AppKafkaState(topology, resources, True, topics, {own.name: config}, None, "kafka:9092")
    return [e for e in check_app_kafka_resources(facts) if (e.check, e.subject) == (kind, own.name)]


@pytest.mark.parametrize(
    ("own", "config", "table", "wanted"),
    [
        (declare(TopicRole.DEAD_LETTER, RETAIN_FOREVER), WEEK, "", "retention.ms=-1"),
        (declare(TopicRole.DEAD_LETTER, RETAIN_FOREVER), COMPACT, "", "cleanup.policy=delete"),
        (declare(TopicRole.LATE, RETAIN_FOREVER), WEEK, "", "retention.ms=-1"),
        (declare(TopicRole.SOURCE, RETAIN_FOREVER, "shop-late"), WEEK, "", "retention.ms=-1"),
        (declare(TopicRole.OUTBOX, RETAIN_FOREVER), WEEK, "", "retention.ms=-1"),
        (declare(TopicRole.REPARTITION, RETAIN_FOREVER), WEEK, "", "retention.ms=-1"),
        (declare(TopicRole.POSITIONS, COMPACT), WEEK, "", "cleanup.policy=compact"),
        (declare(TopicRole.REPLAYED, COMPACT), WEEK, "", "cleanup.policy=compact"),
        (declare(TopicRole.CHANGELOG, COMPACT), FAUST, "Table", "cleanup.policy=compact"),
        (declare(TopicRole.CHANGELOG, {}), WEEK, "Table", "cleanup.policy=compact"),
        (declare(TopicRole.CHANGELOG, RETAIN_FOREVER), WEEK, "SetTable", "retention.ms=-1"),
    ],
)
def test_retention_fails_with_its_command_unless_it_will_be_corrected(own, config, table, wanted):
    kind = "changelog" if table else "topic-settings"
    [denied] = check(own, config, kind, table=table)
    assert denied.level is FAILURE
    assert denied.action == (
        "kafka-configs.sh --bootstrap-server kafka:9092 --alter --entity-type topics "
        f"--entity-name {own.name} --add-config {wanted}"
    )
    [allowed] = check(own, config, kind, table=table, may_alter=True)
    assert (allowed.level, "will correct" in allowed.message) == (OK, True)


@pytest.mark.parametrize("role", [TopicRole.OUTBOX, TopicRole.REPARTITION])
def test_compaction_of_unprocessed_records_is_left_to_an_operator(role):
    [finding] = check(declare(role, RETAIN_FOREVER), COMPACT, "topic-settings", may_alter=True)
    assert finding.level is FAILURE


def test_a_declared_retention_of_dead_letters_is_accepted():
    own = declare(TopicRole.DEAD_LETTER, RETAIN_FOREVER | {"retention.ms": "1000"})
    assert not check(own, WEEK, "topic-settings")


@pytest.mark.parametrize(("declared", "table"), [(FAUST, "Table"), ({}, "GlobalTable")])
def test_a_changelog_that_workers_leave_alone_gets_a_warning(declared, table):
    own = declare(TopicRole.CHANGELOG, declared)
    [finding] = check(own, FAUST, "changelog", table=table, may_alter=True)
    assert finding.level is WARNING


@pytest.mark.parametrize("role", [TopicRole.CHANGELOG, TopicRole.DEAD_LETTER, TopicRole.POSITIONS])
@pytest.mark.parametrize(
    ("replicas", "declared", "level"),
    [((3, 1), -1, FAILURE), ((3, 1), 1, WARNING), ((1, 1), -1, WARNING), ((3, 3), -1, OK)],
)
def test_one_replica_fails_beside_a_replicated_input(role, replicas, declared, level):
    own = declare(role, {}, replication_factor=declared)
    config = {"min.insync.replicas": str(min(replicas[1], 2))}
    [finding] = check(own, config, "replication", replicas=replicas)
    assert finding.level is level
    assert level is not FAILURE or "topic_replication_factor=1" in finding.action


def test_three_replicas_need_two_in_sync():
    own = declare(TopicRole.CHANGELOG, COMPACT)
    [finding] = check(own, {"min.insync.replicas": "1"}, "replication")
    assert finding.action.endswith("--entity-name own --add-config min.insync.replicas=2")
